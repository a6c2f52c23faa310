//! The invariants that must hold after every step, one per file, and the data that they share.
//!
//! Each check sees every record that any node wrote to its log, in order, and every response that a client got. `world`
//! drives the run.

mod access;
mod acknowledged;
mod archive;
mod committed_log;
mod converged;
mod election;
mod history;
mod leases;
mod log_matching;
mod no_false_alarm;
mod order;
mod permissions;
mod quotas;
mod reads;
mod reference;
mod state_hash;
mod successors;
mod syncs;
mod votes;
mod watches;

use std::collections::BTreeMap;
use std::fmt;
use std::path::Path;

use quorate::internals::node::{NodeStatus, ReplicaStatus, WatchSpec, WriteError};
use quorate::internals::raft::types::{Entry, Membership, Vote};
use quorate::internals::state::{Level, Mirrors, Quotas, RemovedRecords, StateMachine, StateView};
use quorate::types::{LeaseId, LogPosition, NodeId, Revision};
use rand::rngs::SmallRng;

use self::access::Access;
pub(crate) use self::access::{AccessEvents, Moment, NO_DISCLOSURE, NO_EFFECT};
use self::acknowledged::Acknowledged;
use self::archive::Archive;
use self::committed_log::CommittedLog;
pub(crate) use self::converged::{check_converged, is_converged};
use self::election::Election;
use self::history::History;
use self::leases::Leases;
use self::log_matching::LogMatching;
use self::no_false_alarm::NoFalseAlarm;
pub(crate) use self::no_false_alarm::VerifyEvents;
use self::order::Order;
use self::permissions::Permissions;
use self::reads::Reads;
use self::reference::Reference;
use self::syncs::Syncs;
pub(crate) use self::syncs::{FEED_DELIVERS, MIRROR_IS_SOURCE};
use self::votes::Votes;
use crate::sim::clients::{End, Op};
use crate::sim::machine::Machine;
use crate::sim::memory_log::{LogRecord, MemoryLog};
use crate::sim::network::MachineIndex;
use crate::sim::requests::Request;
use crate::sim::store::Store;
use crate::sim::users::Received;
use crate::sim::watchers::{WatchEvent, Watcher};

/// A violated invariant.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Violation {
    /// The invariant's name.
    pub(crate) of: &'static str,
    /// The evidence.
    pub(crate) what: String,
}

impl Violation {
    pub(crate) fn new(of: &'static str, what: impl Into<String>) -> Self {
        Self { of, what: what.into() }
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.of, self.what)
    }
}

/// A node's log, rebuilt from its records.
#[derive(Default)]
pub(crate) struct NodeLog {
    pub(crate) entries: BTreeMap<u64, Entry>,
    pub(crate) purged: Option<LogPosition>,
    pub(crate) committed: Option<LogPosition>,
}

impl NodeLog {
    fn last(&self) -> Option<LogPosition> {
        self.entries.values().next_back().map(|entry| entry.log_id.into()).max(self.purged)
    }

    fn apply(&mut self, record: &LogRecord) {
        match record {
            LogRecord::Vote(_) => {}
            LogRecord::Append(entry) => drop(self.entries.insert(entry.log_id.index, entry.clone())),
            LogRecord::Truncate(keep) => drop(self.entries.split_off(&next(*keep))),
            LogRecord::Purge(upto) => {
                self.entries = self.entries.split_off(&next(Some(*upto)));
                self.purged = self.purged.max(Some(*upto));
            }
            LogRecord::Commit(upto) => self.committed = Some(*upto),
        }
    }
}

/// The index after a position.
pub(crate) fn next(position: Option<LogPosition>) -> u64 {
    position.map_or(0, |position| position.index.get() + 1)
}

/// Counts of what happened in a run, as a measure of coverage.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Events {
    pub(crate) reigns: usize,
    pub(crate) memberships: usize,
    pub(crate) truncations: u64,
    pub(crate) purges: u64,
    /// Purges of entries that the node never had: it was given a snapshot.
    pub(crate) installations: u64,
    /// Responses that granted a vote or accepted a leader.
    pub(crate) votes: u64,
    /// Objects of the archive that were read, entries in them, and points that were restored.
    pub(crate) archived: (u64, u64, u64),
    /// The number of compactions. `refused` counts the reads that were rejected as compacted.
    pub(crate) compactions: u64,
    pub(crate) refused: u64,
    /// Whether the store took revision 1 without a change.
    pub(crate) has_empty_revision: bool,
    /// Machines that had removed versions by the end.
    pub(crate) compacted: usize,
    /// Quotas whose usage was counted, those counted by a leader other than the one that declared them, and writes that
    /// a quota rejected.
    pub(crate) quotas: (u64, u64, u64),
    /// Retries of writes that were already applied. `watched` counts the changes delivered to watchers.
    pub(crate) repeated: u64,
    pub(crate) watched: u64,
    /// Leases that expired.
    pub(crate) leases: u64,
    /// Acknowledged writes whose majority includes a disk that has since lost its data.
    pub(crate) outlived: u64,
    pub(crate) access: AccessEvents,
    pub(crate) verified: VerifyEvents,
    /// Events that the feed delivered, and the revision of its source that the mirror reached.
    pub(crate) delivered: u64,
    pub(crate) mirrored: u64,
    /// The format level at the end.
    pub(crate) level: Level,
}

/// The state of all invariant checkers.
pub(crate) struct Checks {
    logs: Vec<NodeLog>,
    /// The id of the node on a machine, once it is known.
    ids: Vec<Option<NodeId>>,
    matching: LogMatching,
    election: Election,
    committed_log: CommittedLog,
    reference: Reference,
    acknowledged: Acknowledged,
    reads: Reads,
    history: History,
    leases: Leases,
    no_false_alarm: NoFalseAlarm,
    order: Order,
    votes: Votes,
    access: Access,
    syncs: Syncs,
    archive: Option<Archive>,
    /// The highest index that any node has purged.
    purged: u64,
    events: Events,
}

impl Checks {
    /// `store` is where nodes archive, if they do; `home` is a folder. A client's lease lasts `lease_steps` at least.
    pub(crate) fn new(machines: usize, store: Option<&Store>, home: &Path, lease_steps: u64) -> Self {
        Self {
            logs: (0..machines).map(|_| NodeLog::default()).collect(),
            ids: vec![None; machines],
            matching: LogMatching::default(),
            election: Election::default(),
            committed_log: CommittedLog::default(),
            reference: Reference::new(),
            acknowledged: Acknowledged::default(),
            reads: Reads::default(),
            history: History::default(),
            leases: Leases::new(lease_steps),
            no_false_alarm: NoFalseAlarm::default(),
            order: Order::new(machines),
            votes: Votes::new(machines),
            access: Access::default(),
            syncs: Syncs::default(),
            archive: store.map(|store| Archive::new(store, home)),
            purged: 0,
            events: Events::default(),
        }
    }

    /// The newest revision that any client has seen.
    pub(crate) fn floor(&self) -> Revision {
        self.acknowledged.floor()
    }

    /// The highest acknowledged compaction.
    pub(crate) fn oldest(&self) -> Revision {
        self.history.acknowledged()
    }

    /// The number of entries that are known to be committed.
    pub(crate) fn committed(&self) -> u64 {
        self.committed_log.len()
    }

    /// The run's coverage counters.
    pub(crate) fn coverage(&self) -> Events {
        let (reigns, memberships) = (self.election.reigns(), self.committed_log.memberships());
        let archived = self.archive.as_ref().map(Archive::figures).unwrap_or_default();
        Events {
            reigns,
            memberships,
            votes: self.votes.answers(),
            archived,
            compactions: self.reference.compactions(),
            refused: self.history.refused(),
            has_empty_revision: self.reference.has_empty_revision(),
            quotas: self.reference.quota_events().counts(),
            outlived: self.acknowledged.outlived(),
            repeated: self.reference.repeated(),
            leases: self.leases.ended(),
            access: self.access.events,
            verified: self.no_false_alarm.events,
            delivered: self.syncs.delivered,
            mirrored: self.syncs.mirrored,
            level: self.level(),
            ..self.events
        }
    }

    /// How many leaders have written an entry.
    pub(crate) fn reigns(&self) -> usize {
        self.election.reigns()
    }

    /// How many memberships are committed.
    pub(crate) fn memberships(&self) -> usize {
        self.committed_log.memberships()
    }

    /// The node on a machine, if that is known.
    pub(crate) fn id_of(&self, place: MachineIndex) -> Option<NodeId> {
        self.ids[place]
    }

    /// The last committed membership.
    pub(crate) fn members(&self) -> Option<&Membership> {
        self.committed_log.membership_at(self.committed_log.len().checked_sub(1)?)
    }

    /// Records that the snapshots of a stopped node were corrupted.
    pub(crate) fn snapshots_damaged(&mut self, place: MachineIndex) {
        self.order.snapshots_damaged(place);
    }

    /// The numbers of checked writes and reads.
    pub(crate) fn judged(&self) -> (u64, u64) {
        (self.acknowledged.count(), self.reads.count())
    }

    /// Checks the log records that a node wrote since the last step.
    pub(crate) fn written(&mut self, place: MachineIndex, records: &[LogRecord]) -> Result<(), Violation> {
        for record in records {
            let log = &mut self.logs[place];
            if let LogRecord::Append(entry) = record {
                self.matching.appended(log.last(), entry)?;
                self.election.appended(place, self.ids[place], log, entry, &self.committed_log)?;
            }
            if let LogRecord::Truncate(keep) = record {
                self.committed_log.truncated(place, log, *keep)?;
            }
            self.votes.wrote(place, record);
            if let LogRecord::Purge(upto) = record {
                self.purged = self.purged.max(upto.index.get());
            }
            match record {
                LogRecord::Truncate(_) => self.events.truncations += 1,
                LogRecord::Purge(upto) if log.last() < Some(*upto) => self.events.installations += 1,
                LogRecord::Purge(_) => self.events.purges += 1,
                LogRecord::Vote(_) | LogRecord::Append(_) | LogRecord::Commit(_) => {}
            }
            log.apply(record);
            if let LogRecord::Commit(upto) = record {
                self.committed_log.committed(place, &self.logs, *upto)?;
            }
        }
        self.reference.follow(&self.committed_log)?;
        for accepted in self.reference.take_accepted() {
            self.access.accepted(&accepted)?;
            self.syncs.accepted(&accepted, &self.reference)?;
        }
        self.history.check(&self.reference)
    }

    /// The format level after the last committed entry.
    pub(crate) fn level(&self) -> Level {
        self.reference.newest().1
    }

    /// The reference state after the last committed entry.
    pub(crate) fn true_state(&self) -> StateView {
        self.reference.at(self.reference.newest().0).expect("the newest revision exists")
    }

    /// The mirrors and feeds after the last committed entry.
    pub(crate) fn mirrors(&self) -> &Mirrors {
        self.reference.mirrors()
    }

    /// The permissions after the last committed entry.
    pub(crate) fn permissions(&self) -> &Permissions {
        self.access.permissions()
    }

    /// A user sends the head of a request to a machine, whose disk last lost data at `lost_data_at`.
    pub(crate) fn head_sent(&mut self, request: &Request, moment: Moment, lost_data_at: Option<u64>) {
        self.access.head_sent(request, moment, lost_data_at);
    }

    /// A user sends the rest of a request.
    pub(crate) fn body_sent(&mut self, id: u64, moment: Moment) {
        self.access.body_sent(id, moment);
    }

    /// Checks a response or watch message that a user has received.
    pub(crate) fn received(&mut self, id: u64, received: &Received, step: u64) -> Result<(), Violation> {
        self.access.received(id, received, step)
    }

    /// The sink of the feed has received an event.
    pub(crate) fn delivered(&mut self, event: &[u8]) -> Result<(), Violation> {
        self.syncs.delivered(event, &self.reference)
    }

    /// Checks that the feed has delivered every change.
    pub(crate) fn all_delivered(&self) -> Result<(), Violation> {
        self.syncs.all_delivered()
    }

    /// Checks a response in which a node grants a vote or accepts a leader.
    pub(crate) fn given(&mut self, place: MachineIndex, vote: Vote, log: &MemoryLog) -> Result<(), Violation> {
        self.votes.given(place, vote, log)
    }

    /// Checks newly archived objects.
    pub(crate) fn archived(&mut self) -> Result<(), Violation> {
        let Self { archive, committed_log, reference, .. } = self;
        archive.as_mut().map_or(Ok(()), |archive| archive.follow(committed_log, reference))
    }

    /// Checks that the archive, if the run has one, is complete.
    pub(crate) fn all_archived(&self) -> Result<(), Violation> {
        self.archive.as_ref().map_or(Ok(()), |archive| archive.is_complete(&self.committed_log, self.purged))
    }

    /// Tolerates wrong state hashes in the archive, for a run in which a corrupt majority confirms a wrong state.
    pub(crate) fn allow_wrong_archived_hashes(&mut self) {
        self.archive.iter_mut().for_each(|archive| archive.has_wrong_hashes = true);
    }

    /// Restores the archive.
    pub(crate) fn restores(&mut self, random: &mut SmallRng) -> Result<(), Violation> {
        let Self { archive, reference, .. } = self;
        archive.as_mut().map_or(Ok(()), |archive| archive.restores(reference, random))
    }

    /// Runs `quorate restore` and `quorate recover` on the archive, and checks that revisions never go back.
    pub(crate) fn successors(&self, random: &mut SmallRng) -> Result<(), Violation> {
        self.archive.as_ref().map_or(Ok(()), |archive| archive.successors(&self.reference, random))
    }

    /// Records a crash. `image` is the log that survived on disk.
    pub(crate) fn crashed(&mut self, place: MachineIndex, image: &[LogRecord]) {
        let log = &mut self.logs[place];
        *log = NodeLog::default();
        image.iter().for_each(|record| log.apply(record));
        self.order.crashed(place);
    }

    /// Records a wiped disk. The next node on this machine has a new identity.
    pub(crate) fn wiped(&mut self, place: MachineIndex) {
        self.crashed(place, &[]);
        self.votes.wiped(place);
        self.order.wiped(place);
        self.ids[place] = None;
    }

    /// Checks a node's status.
    pub(crate) fn status(&mut self, place: MachineIndex, status: &NodeStatus) -> Result<(), Violation> {
        if status.id.get() != 0 {
            self.ids[place] = Some(status.id);
        }
        self.order.check(place, status, &self.logs[place])?;
        state_hash::check(place, status, &self.reference)
    }

    /// Checks the replica verification status that a machine reports.
    pub(crate) fn verification(
        &mut self,
        machine: &Machine,
        status: &NodeStatus,
        replica: &ReplicaStatus,
    ) -> Result<(), Violation> {
        self.no_false_alarm.check(
            machine.place,
            replica,
            &status.alarms,
            machine.is_damaged || machine.disk.as_ref().is_some_and(|disk| disk.was_damaged()),
        )
    }

    /// Checks the outcome of a client's operation.
    pub(crate) fn ended(&mut self, op: &Op, end: &End, step: u64, machines: &[Machine]) -> Result<(), Violation> {
        self.acknowledged.ended(op, end, &self.reference, &self.committed_log, machines, &self.ids)?;
        self.reads.ended(op, end, &self.reference, &self.acknowledged)?;
        self.history.ended(op, end, &self.reference)?;
        self.acknowledged.observe(step, end);
        self.leases.observe(op, end);
        self.reads.note(op, Some(end), step);
        Ok(())
    }

    /// A lease whose grant was acknowledged.
    pub(crate) fn lease(&self) -> Option<LeaseId> {
        self.leases.newest()
    }

    /// Checks the leases that have expired by `step`.
    pub(crate) fn expired(&mut self, step: u64) -> Result<(), Violation> {
        self.leases.check(&mut self.reference, step)
    }

    /// Checks a watcher's event. Returns the revision after which the watcher resumes.
    pub(crate) fn watched(&mut self, wanted: &WatchSpec, event: &WatchEvent) -> Result<Revision, Violation> {
        if let WatchEvent::Changes(seen, _) = event {
            self.events.watched += seen.len() as u64;
        }
        watches::check(wanted, event, &self.reference)
    }

    /// Checks that the watchers have received every change.
    pub(crate) fn all_watched(&self, watchers: &[Watcher]) -> Result<(), Violation> {
        let newest = self.reference.newest().0;
        let undelivered = |watcher: &Watcher| watches::undelivered(&watcher.wanted, newest, &self.reference);
        match watchers.iter().map(undelivered).find(|undelivered| !undelivered.is_empty()) {
            Some(undelivered) => {
                Err(Violation::new("every change is delivered once", format!("no event for {undelivered:?}")))
            }
            None => Ok(()),
        }
    }

    /// Records that a compaction to `revision` is about to be requested.
    pub(crate) fn compaction_ordered(&mut self, revision: Revision) {
        self.history.ordered(revision);
    }

    /// Checks the response to a compaction.
    pub(crate) fn compaction_answered(
        &mut self,
        asked: Revision,
        answer: &Result<Revision, WriteError>,
    ) -> Result<(), Violation> {
        self.history.answered(asked, answer, &self.reference, self.syncs.feed_begin)
    }

    /// Checks a node's quotas.
    pub(crate) fn quotas(&self, place: MachineIndex, status: &NodeStatus, quotas: &Quotas) -> Result<(), Violation> {
        quotas::check(place, status, quotas, &self.reference)
    }

    /// Checks that every quota's usage is counted and matches the data.
    pub(crate) fn counted(&self) -> Result<(), Violation> {
        quotas::counted(&self.reference)
    }

    /// Checks that the nodes still have all uncompacted history.
    pub(crate) fn kept(&mut self, machines: &[Machine], random: &mut SmallRng) -> Result<(), Violation> {
        let lacks_some = |state: StateMachine| state.pin().applied().removed != RemovedRecords::default();
        self.events.compacted = machines.iter().filter(|machine| machine.states().any(lacks_some)).count();
        let check = |machine: &Machine| {
            machine.within(|node, _| history::check_kept(node, &self.reference, random)).unwrap_or(Ok(()))
        };
        machines.iter().try_for_each(check)
    }

    /// Records an operation that will never get a response.
    pub(crate) fn lost(&mut self, op: &Op) {
        self.reads.note(op, None, 0);
    }

    /// Checks a node's claim that it was removed.
    pub(crate) fn removed(&self, place: MachineIndex, status: &NodeStatus) -> Result<(), Violation> {
        match self.members() {
            Some(membership) if membership.get_node(&status.id).is_some() => {
                let what = format!(
                    "machine {place} says that node {} was removed, but it is a member: {membership}",
                    status.id
                );
                Err(Violation::new("only a removed node reports removal", what))
            }
            _ => Ok(()),
        }
    }

    /// Checks that these nodes have applied every entry that any node committed.
    pub(crate) fn all_applied(&self, nodes: &[(MachineIndex, NodeStatus)]) -> Result<(), Violation> {
        let end = self.committed_log.last().map(|last| last.index);
        match nodes.iter().find(|(_, status)| status.applied_index != end) {
            Some((place, status)) => {
                let what = format!("machine {place} has applied {:?} at the end, of {end:?}", status.applied_index);
                Err(Violation::new("committed entries survive", what))
            }
            None => Ok(()),
        }
    }

    /// The checks that need a finished run.
    pub(crate) fn settled(&self) -> Result<(), Violation> {
        self.acknowledged.settled(&self.reference)?;
        self.reads.settled()
    }
}
