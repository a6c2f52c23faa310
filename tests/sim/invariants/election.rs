//! Election safety and leader completeness: only the leader named in a log position creates that entry, and a new
//! leader has all entries that were committed before.
//!
//! A term may have more than one elected leader here. A leadership ("reign") is identified and ordered by (term, node).
//! The check covers the entries known to be committed when a leader writes its first entry. Votes that elect no leader
//! are not checked.

use std::collections::BTreeMap;

use quorate::internals::raft::types::Entry;
use quorate::types::{LogPosition, NodeId};

use super::committed_log::CommittedLog;
use super::{NodeLog, Violation};
use crate::sim::network::MachineIndex;

/// Every leadership (term, node) seen so far, with the leader's machine.
#[derive(Default)]
pub(super) struct Election {
    reigns: BTreeMap<(u64, NodeId), MachineIndex>,
}

impl Election {
    pub(super) fn reigns(&self) -> usize {
        self.reigns.len()
    }

    /// Checks an entry that is about to be appended to `log`.
    pub(super) fn appended(
        &mut self,
        place: MachineIndex,
        id: Option<NodeId>,
        log: &NodeLog,
        entry: &Entry,
        committed_log: &CommittedLog,
    ) -> Result<(), Violation> {
        let position = LogPosition::from(entry.log_id);
        let reign = (position.term.get(), position.leader);
        if self.reigns.contains_key(&reign) {
            return Ok(());
        }
        if let Some(id) = id
            && id != position.leader
        {
            let what = format!("node {id} has {position}, which node {} never wrote", position.leader);
            return Err(Violation::new("election safety", what));
        }
        self.reigns.insert(reign, place);
        // This is a leader's first entry, so its log must have all committed entries.
        let Some(last) = committed_log.last() else { return Ok(()) };
        let index = last.index.get();
        let has = log.entries.get(&index).map(|entry| LogPosition::from(entry.log_id)) == Some(last)
            || log.purged.is_some_and(|purged| purged.index.get() >= index);
        let later = (last.term.get(), last.leader) > reign;
        if has || later {
            return Ok(());
        }
        let what = format!(
            "machine {place} leads in {reign:?} without {last}, which is committed; its log ends at {:?}",
            log.last()
        );
        Err(Violation::new("leader completeness", what))
    }
}
