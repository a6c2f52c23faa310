//! What a node keeps in memory to look for its cluster: its settings, its callers, and the status of the search.

use std::collections::VecDeque;
use std::sync::atomic::AtomicBool;

use parking_lot::Mutex;

use crate::types::HostPort;

/// The most addresses of callers that are kept. No cluster has more members.
const CALLERS_MAX: usize = 64;

/// The settings of a node that looks for its cluster.
#[derive(Debug, Clone, Default)]
pub(crate) struct SearchSettings {
    /// The setting `peers`; empty if it is not set.
    pub(crate) peers: Vec<String>,
    /// Whether a node that the cluster does not know joins as a learner.
    pub(crate) is_learner: bool,
    /// The member that such a node replaces, if that member exists.
    pub(crate) replaces: Option<String>,
    /// Whether a node with `initial_cluster` bootstraps although an archive holds a cluster, or can't be read.
    pub(crate) ignores_archive: bool,
}

/// The part of the search that other parts of the node can reach.
#[derive(Default)]
pub(in crate::node) struct SearchState {
    pub(in crate::node) settings: SearchSettings,
    /// Whether the operator's last request overrides [`super::discovery::missing_responses`].
    pub(super) ignores_silent_peers: AtomicBool,
    /// The most recent caller last.
    callers: Mutex<VecDeque<String>>,
    /// What the node waits for, and what the operator can do. `None` unless it is searching.
    pub(in crate::node) status: Mutex<Option<String>>,
}

impl SearchState {
    pub(in crate::node) fn new(settings: SearchSettings) -> Self {
        Self { settings, ..Self::default() }
    }

    /// Records the peer address of a node that has called as a member, or to announce the bootstrap of a minority.
    pub(in crate::node) fn note_caller(&self, address: &str) {
        if address.parse::<HostPort>().is_err() {
            return;
        }
        let mut callers = self.callers.lock();
        callers.retain(|known| known != address);
        if callers.len() == CALLERS_MAX {
            callers.pop_front();
        }
        callers.push_back(address.to_owned());
    }

    pub(super) fn callers(&self) -> Vec<String> {
        self.callers.lock().iter().cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_most_recent_callers_with_a_valid_address_are_kept() {
        let state = SearchState::default();
        for port in 1..=2 * CALLERS_MAX {
            state.note_caller("steady:1");
            state.note_caller(&format!("h:{port}"));
        }
        state.note_caller("no address");
        let callers = state.callers();
        assert_eq!(callers.len(), CALLERS_MAX);
        assert_eq!(callers[CALLERS_MAX - 2..], ["steady:1".to_owned(), format!("h:{}", 2 * CALLERS_MAX)]);
    }
}
