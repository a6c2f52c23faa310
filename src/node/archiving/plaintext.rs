//! Decides whether this node may write to a backup target that has neither recipients nor `plaintext = true`.
//!
//! Such a node stays out of an encrypted archive, and leaves a target to the members that have recipients for it. If it
//! is encrypted itself, it continues a plaintext archive but begins none. A node that stays out reports itself as
//! unhealthy, so members of every version choose another one.

use crate::backup::protection::Protection;

/// Whether this node may write to a target.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Verdict {
    /// The archive or the other members' settings are not known yet.
    Undecided,
    Allowed,
    /// This node is encrypted, and continues an existing plaintext archive.
    Tolerated,
    Refused(Refusal),
}

impl Verdict {
    pub(super) const fn allows_writes(self) -> bool {
        matches!(self, Self::Allowed | Self::Tolerated)
    }
}

/// Why plaintext is not written.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(super) enum Refusal {
    #[error("the archive is encrypted, but the target has no recipients on this node")]
    ArchiveIsEncrypted,
    #[error("the target has recipients on other members, but none on this node")]
    PeersEncrypt,
    #[error("this node is encrypted, but the target has no recipients")]
    NodeIsEncrypted,
    #[error("the change would remove all recipients of the target")]
    RecipientsRemoved,
}

/// The two ways out of a [`Refusal`].
pub(super) const ADVICE: &str = "set the target's recipients, or ask for a plaintext archive with plaintext=true";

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
