//! What the rollback detectors of a running member have found, and the table of what each finding forbids.
//!
//! A detector only reports. Code that takes an [`Action`] asks [`Findings::forbids`], which takes no lock.
//!
//! These files keep findings across a restart, as JSON:
//!
//! - `log/fork.json` holds the [`Fork`]. It is removed when the fork ends. If it is unreadable, the node does not start.
//! - `snapshots/lost.witness` holds the lost floor, because the leader's next write to the witness erases that evidence.
//!   Only the operator removes it.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::{fs, io};

use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::host::data_files::{self, FORK, WITNESS_LOST};
use crate::host::{self};
use crate::raft::types::LeaderId;
use crate::types::{LogIndex, LogPosition, NodeId, WallTime};

/// What a finding can forbid.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::raft) enum Action {
    /// Counting another member as the leader, and installing a refill under its vote. Its read indexes and snapshots
    /// would be of another history. `history_check` decides about each of its requests.
    Follow,
    /// Asking any voter for its vote. As the leader, this member would take the others' logs for copies of its own.
    Campaign,
    /// Asking for the witness's vote, and engaging the witness.
    UseWitness,
}

impl Action {
    const fn bit(self) -> u8 {
        1 << self as u8
    }
}

#[derive(Debug, Clone, Copy)]
enum FindingKind {
    Fork,
    ForkWithReusedIds,
    Rollback,
    RepairedRollback,
    LostFloor,
    LostEntries,
}

impl FindingKind {
    /// Change the table in docs/internals/architecture.md together with this one.
    const fn forbidden(self) -> &'static [Action] {
        match self {
            Self::Fork => &[Action::Follow],
            Self::ForkWithReusedIds => &[Action::Follow, Action::Campaign],
            Self::Rollback => &[Action::UseWitness],
            Self::RepairedRollback | Self::LostFloor | Self::LostEntries => &[],
        }
    }
}

/// A leader whose log is of another history than this member's. This is the format of `log/fork.json`.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(in crate::raft) struct Fork {
    /// The last leader that was rejected.
    pub(in crate::raft) leader: LeaderId,
    /// An entry of this node that the leader lacks.
    pub(in crate::raft) entry: LogPosition,
    /// Whether the other history uses the id of that entry, or of a later one, for other content.
    pub(super) is_id_reused: bool,
}

/// Evidence in the witness's record that this member was rolled back.
#[derive(Debug, Clone)]
pub(in crate::raft) struct Rollback {
    pub(in crate::raft) evidence: String,
    /// `false` if a change of the membership that this member has missed would explain the evidence too.
    pub(in crate::raft) is_certain: bool,
    /// The record's vote at that time.
    pub(in crate::raft) vote: LeaderId,
}

/// A member that has lost entries which it had acknowledged.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LostEntries {
    /// The member's id.
    pub id: NodeId,
    /// The last entry that it had acknowledged.
    pub acknowledged: LogIndex,
    /// An entry that it does not have any more.
    pub missing: LogIndex,
    /// When this node first detected the loss, since it started.
    pub since: WallTime,
}

#[derive(Debug, Default)]
struct FindingSet {
    fork: Option<Fork>,
    /// The evidence, and whether the log was up to date again at the last check.
    rollback: Option<(Rollback, bool)>,
    /// A floor that this node's log lacked while it led. It was elected while the store could not be read.
    lost_floor: Option<LogPosition>,
    lost_entries: BTreeMap<NodeId, LostEntries>,
}

impl FindingSet {
    fn kinds(&self) -> impl Iterator<Item = FindingKind> {
        let fork = self.fork.map(|fork| match fork.is_id_reused {
            true => FindingKind::ForkWithReusedIds,
            false => FindingKind::Fork,
        });
        let rollback = self.rollback.as_ref().map(|(_, is_repaired)| match *is_repaired {
            true => FindingKind::RepairedRollback,
            false => FindingKind::Rollback,
        });
        let lost_floor = self.lost_floor.map(|_| FindingKind::LostFloor);
        let lost_entries = (!self.lost_entries.is_empty()).then_some(FindingKind::LostEntries);
        [fork, rollback, lost_floor, lost_entries].into_iter().flatten()
    }
}

/// The findings of one member. Some of them are kept across restarts.
#[derive(Debug, Default)]
pub(in crate::raft) struct Findings {
    set: Mutex<FindingSet>,
    /// One bit for each action that `set` forbids. Only [`Self::update`] writes it.
    forbidden: AtomicU8,
    pub(super) data_dir: PathBuf,
    /// Held while the fork is written, so that the file ends up with the newest one.
    pub(super) saving_fork: tokio::sync::Mutex<()>,
}

impl Findings {
    pub(super) fn new(data_dir: PathBuf) -> Self {
        Self { data_dir, ..Self::default() }
    }

    pub(in crate::raft) fn forbids(&self, action: Action) -> bool {
        self.forbidden.load(Ordering::Relaxed) & action.bit() != 0
    }

    fn update(&self, change: impl FnOnce(&mut FindingSet)) {
        let mut set = self.set.lock();
        change(&mut set);
        let forbidden = set.kinds().flat_map(FindingKind::forbidden).fold(0, |bits, action| bits | action.bit());
        self.forbidden.store(forbidden, Ordering::Relaxed);
    }

    pub(in crate::raft) fn fork(&self) -> Option<Fork> {
        self.set.lock().fork
    }

    pub(super) fn set_fork(&self, fork: Option<Fork>) {
        self.update(|set| set.fork = fork);
    }

    pub(in crate::raft) fn rollback(&self) -> Option<Rollback> {
        self.set.lock().rollback.as_ref().map(|(rollback, _)| rollback.clone())
    }

    /// Reports what the newest record shows. Certain evidence stays, because a later term or a later record would
    /// hide it.
    pub(in crate::raft) fn report_rollback(
        &self,
        found: Option<Rollback>,
        is_repaired: impl FnOnce(&Rollback) -> bool,
    ) {
        self.update(|set| {
            let certain = set.rollback.take().map(|(known, _)| known).filter(|known| known.is_certain);
            set.rollback = certain.or(found).map(|rollback| {
                let is_repaired = is_repaired(&rollback);
                (rollback, is_repaired)
            });
        });
    }

    pub(in crate::raft) fn lost_floor(&self) -> Option<LogPosition> {
        self.set.lock().lost_floor
    }

    pub(super) fn set_lost_floor(&self, entry: LogPosition) {
        self.update(|set| set.lost_floor = Some(entry));
    }

    pub(in crate::raft) fn lost_entries(&self) -> Vec<LostEntries> {
        self.set.lock().lost_entries.values().copied().collect()
    }

    /// A member's later loss keeps the time of its first.
    pub(super) fn report_lost_entries(&self, lost: LostEntries) {
        self.update(|set| {
            let since = set.lost_entries.get(&lost.id).map_or(lost.since, |before| before.since);
            set.lost_entries.insert(lost.id, LostEntries { since, ..lost });
        });
    }

    /// The findings that earlier runs have saved in this data directory.
    pub(in crate::raft) fn open(data_dir: &Path) -> io::Result<Self> {
        let findings = Self::new(data_dir.to_owned());
        findings.set_fork(read(&FORK, data_dir).map_err(|error| {
            io::Error::other(format!(
                "can't read {}: {error}; this member may have writes that the others lack, so copy its data \
                 directory before you remove that file",
                FORK.at(data_dir).display()
            ))
        })?);
        match read(&WITNESS_LOST, data_dir) {
            Ok(Some(entry)) => findings.set_lost_floor(entry),
            Ok(None) => {}
            Err(error) => {
                tracing::error!(file = WITNESS_LOST.name, %error, "can't read which entry this member has led without");
            }
        }
        Ok(findings)
    }

    /// Saves the current fork, or that there is none.
    pub(super) async fn save_fork(&self) {
        let _saving = self.saving_fork.lock().await;
        let data_dir = self.data_dir.clone();
        let fork = self.fork();
        let saved = host::blocking(move || write(&FORK, &data_dir, fork)).await;
        if let Err(error) = saved.unwrap_or_else(|error| Err(error.into())) {
            let file = FORK.name;
            tracing::error!(file, %error, "can't record whether the leader's history differs from this node's");
        }
    }

    /// Reports and saves that this member has led without an entry that the witness required.
    pub(in crate::raft) async fn report_lost_floor(self: Arc<Self>, entry: LogPosition) {
        if self.lost_floor() == Some(entry) {
            return;
        }
        tracing::error!(%entry, "this leader lacks an entry that the witness requires; acknowledged writes may be missing");
        let save = move || {
            // Before the alarm, so that a restart does not end an alarm that the operator has seen.
            let saved = write(&WITNESS_LOST, &self.data_dir, Some(entry));
            self.set_lost_floor(entry);
            saved
        };
        if let Ok(Err(error)) = host::blocking(save).await {
            let file = WITNESS_LOST.name;
            tracing::error!(file, %error, "can't record the missing entry; its alarm ends at the next restart");
        }
    }
}

fn read<T: DeserializeOwned>(file: &data_files::Entry, data_dir: &Path) -> io::Result<Option<T>> {
    match fs::read(file.at(data_dir)) {
        Ok(bytes) => Ok(Some(serde_json::from_slice(&bytes)?)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

/// Replaces the file durably. `None` removes it.
fn write(file: &data_files::Entry, data_dir: &Path, finding: Option<impl Serialize>) -> io::Result<()> {
    let path = file.at(data_dir);
    let dir = path.parent().unwrap_or(data_dir);
    match finding {
        Some(finding) => host::replace_file(dir, file.name, &serde_json::to_vec(&finding)?),
        None => fs::remove_file(&path).and_then(|()| fs::File::open(dir)?.sync_all()),
    }
}

/// The entry for whose lack the member with this data directory rejects its leader.
pub(crate) fn disputed_entry(data_dir: &Path) -> Option<LogPosition> {
    Some(read::<Fork>(&FORK, data_dir).ok()??.entry)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::rollback::findings::Action;
    use crate::raft::types::LeaderId;
    use crate::types::Term;
    use crate::types::{LogIndex, NodeId};

    const LEADER: LeaderId = LeaderId { term: Term::new(2), node_id: NodeId::new(1) };
    const ENTRY: LogPosition = LogPosition { term: Term::new(1), leader: NodeId::new(1), index: LogIndex::new(7) };

    fn fork(is_id_reused: bool) -> Option<Fork> {
        Some(Fork { leader: LEADER, entry: ENTRY, is_id_reused })
    }

    fn rollback(evidence: &str, is_certain: bool) -> Option<Rollback> {
        Some(Rollback { evidence: evidence.to_owned(), is_certain, vote: LEADER })
    }

    fn lost_entries(missing: u64, since: u64) -> LostEntries {
        let missing = LogIndex::new(missing);
        LostEntries { id: NodeId::new(2), acknowledged: LogIndex::new(9), missing, since: WallTime::new(since) }
    }

    fn forbidden(findings: &Findings) -> Vec<Action> {
        let actions = [Action::Follow, Action::Campaign, Action::UseWitness];
        actions.into_iter().filter(|action| findings.forbids(*action)).collect()
    }

    #[test]
    fn each_finding_forbids_its_actions_and_no_others() {
        type Report = fn(&Findings);
        let table: [(Report, &[Action]); 8] = [
            (|_| (), &[]),
            (|findings| findings.set_fork(fork(false)), &[Action::Follow]),
            (|findings| findings.set_fork(fork(true)), &[Action::Follow, Action::Campaign]),
            (|findings| findings.report_rollback(rollback("", true), |_| false), &[Action::UseWitness]),
            (|findings| findings.report_rollback(rollback("", false), |_| false), &[Action::UseWitness]),
            (|findings| findings.report_rollback(rollback("", true), |_| true), &[]),
            (|findings| findings.set_lost_floor(ENTRY), &[]),
            (|findings| findings.report_lost_entries(lost_entries(8, 1)), &[]),
        ];
        for (report, expected) in table {
            let findings = Findings::default();
            report(&findings);
            assert_eq!(forbidden(&findings), expected, "{findings:?}");
        }
    }

    #[test]
    fn clearing_one_finding_leaves_the_others_in_effect() {
        let findings = Findings::default();
        findings.set_fork(fork(true));
        findings.report_rollback(rollback("", false), |_| false);
        assert_eq!(forbidden(&findings), [Action::Follow, Action::Campaign, Action::UseWitness]);
        findings.set_fork(None);
        assert_eq!(forbidden(&findings), [Action::UseWitness]);
        findings.report_rollback(None, |_| false);
        assert_eq!(forbidden(&findings), []);
    }

    #[test]
    fn only_certain_evidence_outlasts_a_later_record() {
        let findings = Findings::default();
        for (found, is_repaired, expected) in [
            (rollback("first", false), false, Some("first")),
            (None, false, None),
            (rollback("second", false), false, Some("second")),
            (rollback("certain", true), false, Some("certain")),
            (rollback("later", true), false, Some("certain")),
            (None, false, Some("certain")),
            (None, true, Some("certain")),
        ] {
            findings.report_rollback(found, |_| is_repaired);
            assert_eq!(findings.rollback().map(|known| known.evidence).as_deref(), expected);
            assert_eq!(findings.forbids(Action::UseWitness), expected.is_some() && !is_repaired);
        }
    }

    #[test]
    fn a_second_loss_of_a_member_keeps_the_time_of_the_first() {
        let findings = Findings::default();
        findings.report_lost_entries(lost_entries(8, 100));
        findings.report_lost_entries(lost_entries(5, 200));
        assert_eq!(findings.lost_entries(), [lost_entries(5, 100)]);
    }

    const SAVED_ENTRY: LogPosition =
        LogPosition { term: Term::new(1), leader: NodeId::new(3), index: LogIndex::new(7) };

    fn data_dir() -> tempfile::TempDir {
        let dir = tempfile::tempdir().unwrap();
        for folder in ["log", "snapshots"] {
            fs::create_dir(dir.path().join(folder)).unwrap();
        }
        dir
    }

    #[tokio::test]
    async fn a_fork_is_in_effect_after_a_restart_until_it_is_cleared() {
        let dir = data_dir();
        let findings = Findings::open(dir.path()).unwrap();
        let leader = LeaderId { term: Term::new(2), node_id: NodeId::new(1) };
        findings.set_fork(Some(Fork { leader, entry: SAVED_ENTRY, is_id_reused: true }));
        findings.save_fork().await;
        assert_eq!(disputed_entry(dir.path()), Some(SAVED_ENTRY));

        let findings = Findings::open(dir.path()).unwrap();
        assert!(findings.forbids(Action::Follow) && findings.forbids(Action::Campaign));
        findings.set_fork(None);
        findings.save_fork().await;
        assert!(!dir.path().join("log/fork.json").exists());
    }

    #[tokio::test]
    async fn a_lost_floor_is_reported_after_a_restart_and_also_if_it_cannot_be_saved() {
        let dir = data_dir();
        Arc::new(Findings::open(dir.path()).unwrap()).report_lost_floor(SAVED_ENTRY).await;
        assert_eq!(Findings::open(dir.path()).unwrap().lost_floor(), Some(SAVED_ENTRY));

        fs::remove_dir_all(dir.path().join("snapshots")).unwrap();
        let findings = Arc::new(Findings::open(dir.path()).unwrap());
        assert_eq!(findings.lost_floor(), None);
        findings.clone().report_lost_floor(SAVED_ENTRY).await;
        assert_eq!(findings.lost_floor(), Some(SAVED_ENTRY));
    }

    #[test]
    fn only_an_unreadable_fork_stops_the_start() {
        let dir = data_dir();
        fs::write(dir.path().join("snapshots/lost.witness"), "{").unwrap();
        assert_eq!(Findings::open(dir.path()).unwrap().lost_floor(), None);
        fs::write(dir.path().join("log/fork.json"), "{").unwrap();
        let error = Findings::open(dir.path()).unwrap_err().to_string();
        assert!(error.contains("log/fork.json") && error.contains("copy its data directory"), "{error}");
    }
}
