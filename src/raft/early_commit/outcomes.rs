//! Delivers the outcomes of forwarded commands from the follower's own state machine, before the leader responds.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::clock::{self, Instant};
use crate::host;
use crate::raft::peer::messages::Placement;
use crate::raft::types::LogId;
use crate::state::Outcome;

/// The forwarded rounds in flight, by ticket. Clones share them.
#[derive(Clone, Default)]
pub(in crate::raft) struct AwaitedOutcomes(Arc<Mutex<BTreeMap<u64, AwaitedRound>>>);

struct AwaitedRound {
    commands: usize,
    /// Where the forwarded commands are in the log, and when the leader's flush notice reported that.
    position: Option<(Placement, Instant)>,
    reply: oneshot::Sender<EarlyOutcomes>,
}

/// The outcomes of a forwarded round, from this node's own state machine.
pub(in crate::raft) struct EarlyOutcomes {
    pub(in crate::raft) outcomes: Vec<Outcome>,
    pub(in crate::raft) placement: Placement,
    /// When the leader's notice arrived.
    pub(in crate::raft) noticed_at: Instant,
}

/// Identifies one forwarded round until it is dropped.
pub(in crate::raft) struct Ticket {
    pub(in crate::raft) number: u64,
    outcomes: oneshot::Receiver<EarlyOutcomes>,
    awaited: AwaitedOutcomes,
}

/// Outcomes that are applied, and may be sent once they are visible to reads.
pub(in crate::raft) struct Delivery(oneshot::Sender<EarlyOutcomes>, EarlyOutcomes);

impl AwaitedOutcomes {
    pub(super) fn ticket(&self, commands: usize) -> Ticket {
        // Random, so that a late notice for a ticket from before a restart matches no round.
        let number = host::random();
        let (reply, outcomes) = oneshot::channel();
        self.0.lock().insert(number, AwaitedRound { commands, position: None, reply });
        Ticket { number, outcomes, awaited: self.clone() }
    }

    pub(super) fn place(&self, placement: &Placement) {
        if let Some(round) = self.0.lock().get_mut(&placement.ticket) {
            round.position = Some((*placement, clock::now()));
        }
    }

    /// Takes the rounds whose commands are in `entry`, each with its share of the entry's outcomes.
    pub(in crate::raft) fn claim(&self, entry: LogId, outcomes: &[Outcome], deliveries: &mut Vec<Delivery>) {
        let mut rounds = self.0.lock();
        let in_entry =
            rounds.iter().filter(|(_, round)| round.position.is_some_and(|(placed, _)| placed.entry == entry));
        let tickets: Vec<u64> = in_entry.map(|(ticket, _)| *ticket).collect();
        for round in tickets.iter().filter_map(|ticket| rounds.remove(ticket)) {
            if let Some((placement, noticed_at)) = round.position
                && let Some(share) = outcomes.get(placement.offset..).and_then(|rest| rest.get(..round.commands))
            {
                deliveries
                    .push(Delivery(round.reply, EarlyOutcomes { outcomes: share.to_vec(), placement, noticed_at }));
            }
        }
    }
}

impl Ticket {
    pub(super) async fn outcomes(mut self) -> Option<EarlyOutcomes> {
        (&mut self.outcomes).await.ok()
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        self.awaited.0.lock().remove(&self.number);
    }
}

impl Delivery {
    pub(in crate::raft) fn send(self) {
        // The leader's response may have come first.
        let _ = self.0.send(self.1);
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;
    use crate::raft::types::LeaderId;
    use crate::state::Rejection;
    use crate::telemetry::stages::StageTimes;
    use crate::types::{NodeId, Term};

    fn entry(leader: u64) -> LogId {
        LogId { leader_id: LeaderId { term: Term::new(3), node_id: NodeId::new(leader) }, index: 9 }
    }

    /// The outcomes for two commands placed at `offset` of leader 1's entry, after `applied` was applied.
    fn delivered(offset: usize, applied: LogId) -> Option<Vec<Outcome>> {
        let awaited = AwaitedOutcomes::default();
        let mut deliveries = Vec::new();
        let ticket = awaited.ticket(2);
        awaited.place(&Placement {
            ticket: ticket.number,
            entry: entry(1),
            offset,
            times: StageTimes::default().into(),
        });
        awaited.claim(applied, &[0, 1, 2, 3].map(outcome), &mut deliveries);
        deliveries.into_iter().for_each(Delivery::send);
        let outcomes = ticket.outcomes().now_or_never().flatten().map(|early| early.outcomes);
        assert!(awaited.0.lock().is_empty());
        outcomes
    }

    fn outcome(limit: u64) -> Outcome {
        Err(Rejection::TooManyKeys { limit })
    }

    #[test]
    fn a_forwarded_batch_gets_outcomes_only_from_its_log_entry_and_only_if_all_are_present() {
        assert_eq!(delivered(1, entry(1)), Some(vec![outcome(1), outcome(2)]));
        assert_eq!(delivered(1, entry(2)), None, "another leader's entry at the same index");
        assert_eq!(delivered(3, entry(1)), None);
        assert_eq!(delivered(usize::MAX, entry(1)), None);
    }
}
