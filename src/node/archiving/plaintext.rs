//! Decides whether this node may write to a backup target that has neither recipients nor `plaintext = true`.
//!
//! Such a node stays out of an encrypted archive, and leaves a target to the members that have recipients for it. If it
//! is encrypted itself, it continues a plaintext archive but begins none. A node that stays out reports itself as
//! unhealthy, so members of every version choose another one.

use super::target::BackupTarget;
use super::verdict::{Refusal, Verdict};
use super::{Archiving, PEER_TIMEOUT, selection};
use crate::backup::format::protection::Protection;

/// The members' settings for one target, from their last statuses.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct MemberSettings {
    /// The number of other members that have the target with recipients.
    pub(super) encrypting: usize,
    /// The number of other members that have it without.
    pub(super) not_encrypting: usize,
    /// Whether a member with recipients can archive now.
    pub(super) can_encrypt: bool,
    /// Whether the settings of at least half of the voters are known, including this node's.
    pub(super) is_representative: bool,
}

/// The verdict for a target that is plaintext by omission. `archive` is `None` until it was read.
pub(super) fn decide(archive: Option<Protection>, is_node_encrypted: bool, members: MemberSettings) -> Verdict {
    // A minority that has recipients and can't archive must not stop the others.
    let peers_encrypt = members.can_encrypt || members.encrypting > members.not_encrypting;
    match archive {
        Some(Protection::Encrypted) => Verdict::Refused(Refusal::ArchiveIsEncrypted),
        _ if peers_encrypt => Verdict::Refused(Refusal::PeersEncrypt),
        None => Verdict::Undecided,
        Some(Protection::Plaintext) if is_node_encrypted => Verdict::Tolerated,
        Some(Protection::NoArchive) if is_node_encrypted => Verdict::Refused(Refusal::NodeIsEncrypted),
        Some(Protection::NoArchive) if !members.is_representative => Verdict::Undecided,
        Some(Protection::Plaintext | Protection::NoArchive) => Verdict::Allowed,
    }
}

impl Archiving {
    /// Decides for each target that is plaintext by omission whether this node may write to it.
    pub(super) fn update_verdicts(&self) {
        for target in self.list().iter().filter(|target| target.settings.is_plaintext_by_omission()) {
            let members = self.member_settings(target);
            target.set_verdict(decide(target.handle.protection(), self.0.data.is_encrypted, members));
        }
    }

    /// The last status of a member that is down counts too, because it still has its settings.
    fn member_settings(&self, target: &BackupTarget) -> MemberSettings {
        let me = self.0.peers.raft.id();
        let roster = self.0.peers.raft.roster();
        let received = self.0.received.lock();
        let voters = || roster.members.keys().filter(|id| roster.voters.contains(id));
        let known = voters().filter(|id| **id == me || received.contains_key(id)).count();
        let mut members =
            MemberSettings { is_representative: known > 0 && 2 * known >= voters().count(), ..<_>::default() };
        for status in roster.members.keys().filter_map(|id| received.get(id)) {
            match status.reported.targets.iter().find(|peer| target.matches(peer)) {
                Some(peer) if peer.encrypted => {
                    members.encrypting += 1;
                    members.can_encrypt |=
                        status.at.elapsed() < PEER_TIMEOUT && selection::is_eligible(peer, target.open_for());
                }
                Some(_) => members.not_encrypting += 1,
                None => {}
            }
        }
        members
    }

    /// The names of the peers that do not stay out of an archive that this node encrypts. They have `plaintext = true`,
    /// or run a version without that rule.
    pub(super) fn plaintext_peers(&self, target: &BackupTarget) -> Vec<String> {
        if target.settings.recipients.is_empty() {
            return Vec::new();
        }
        let peers = self.peer_statuses(&target.settings.name, target.url_hash);
        let plaintext = peers.iter().filter(|(.., peer)| peer.healthy && !peer.encrypted);
        plaintext.filter_map(|(id, ..)| Some(self.0.peers.raft.roster().members.get(id)?.name.clone())).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn members(encrypting: usize, not_encrypting: usize) -> MemberSettings {
        MemberSettings { encrypting, not_encrypting, can_encrypt: false, is_representative: true }
    }

    #[test]
    fn members_with_recipients_that_cannot_archive_stop_the_others_unless_they_are_a_minority() {
        let refused = Verdict::Refused(Refusal::PeersEncrypt);
        for archive in [Some(Protection::NoArchive), Some(Protection::Plaintext)] {
            assert_eq!(decide(archive, false, members(1, 1)), Verdict::Allowed);
            assert_eq!(decide(archive, false, MemberSettings { can_encrypt: true, ..members(1, 1) }), refused);
            assert_eq!(decide(archive, false, members(1, 0)), refused);
            assert_eq!(decide(archive, false, members(2, 0)), refused);
        }
    }

    #[test]
    fn a_plaintext_archive_is_begun_only_once_the_store_and_the_other_members_are_known() {
        let alone = MemberSettings::default();
        assert_eq!(decide(None, false, members(0, 2)), Verdict::Undecided);
        assert_eq!(decide(Some(Protection::NoArchive), false, alone), Verdict::Undecided);
        assert_eq!(decide(Some(Protection::Plaintext), false, alone), Verdict::Allowed);
    }
}
