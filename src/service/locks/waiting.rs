//! Waits for a lock without a time limit, across failovers, as etcd's Lock and Campaign do.
//!
//! A caller that cancels leaves the queue. A claim that has reached the front is never withdrawn: another request with
//! the same lease may have been granted the lock.

use std::time::Duration;

use tokio_util::sync::CancellationToken;

use super::{Claim, HeldLock, LockError, LockService, Position, STEP_TIMEOUT, created_at, position, read_failed};
use crate::clock;
use crate::node::WriteError;
use crate::service::{Caller, Freshness, ServiceError};
use crate::state::{Denial, Rejection, Txn, TxnOp};
use crate::types::Selector;

/// The pause before retrying a step that found no leader.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// How often a withdrawal is tried while the queue moves.
const WITHDRAWALS_MAX: usize = 8;

/// Whether the step may succeed with another leader. Putting a claim twice does no harm.
fn is_transient(error: &LockError) -> bool {
    let LockError::Service(error) = error else { return false };
    error.lacks_leader() || matches!(error, ServiceError::Write(WriteError::OutcomeUnknown(_)))
}

/// Why waiting ended, if the claim is gone.
fn lost_claim_reason(error: &LockError) -> Option<&Rejection> {
    let LockError::Service(ServiceError::Write(WriteError::Rejected(rejection))) = error else { return None };
    matches!(rejection, Rejection::NoSuchLease { .. } | Rejection::Denied(Denial::Conflict(_))).then_some(rejection)
}

/// Why an earlier attempt to put a claim has an unknown outcome, if one has.
#[derive(Default)]
struct UnknownPut(Option<String>);

impl UnknownPut {
    fn note(&mut self, error: &LockError) {
        if let LockError::Service(ServiceError::Write(WriteError::OutcomeUnknown(reason))) = error {
            self.0 = Some(reason.clone());
        }
    }

    /// The error for the whole call. A later failure does not show that the claim is absent, unless it says so.
    fn final_error(self, last: LockError) -> LockError {
        match self.0 {
            Some(reason) if lost_claim_reason(&last).is_none() => {
                ServiceError::Write(WriteError::OutcomeUnknown(reason)).into()
            }
            _ => last,
        }
    }
}

impl LockService {
    /// Acquires a lock with an existing lease, unless `abandoned` is cancelled first. The future must run to its end.
    /// Returns `None` if the claim was deleted, or its lease ended, while it waited.
    /// `claim.wait` is only the interval at which the queue is read again. A member that is cut off from the leader
    /// fails the call after `outage_wait`.
    pub(crate) async fn lock_unless(
        &self,
        claim: Claim,
        outage_wait: Duration,
        abandoned: CancellationToken,
    ) -> Result<Option<HeldLock>, LockError> {
        let _permit = self.context.client_memory.lock_wait().map_err(ServiceError::from)?;
        let began = self.context.node.revision();
        let mut queued: Option<HeldLock> = None;
        let mut unknown = UnknownPut::default();
        // Otherwise the front end has waited for this outage already.
        let had_leader = self.context.node.has_leader();
        let error = loop {
            let error = match &queued {
                None => match self.enqueue(&claim, clock::now() + STEP_TIMEOUT).await {
                    Ok(own) => {
                        queued = Some(own);
                        unknown = UnknownPut::default();
                        continue;
                    }
                    Err(error) => {
                        unknown.note(&error);
                        error
                    }
                },
                Some(own) => {
                    let until = clock::now() + claim.wait;
                    let mut has_waited = false;
                    let waiting = Box::pin(self.wait_for_lock(&claim, own, until, &mut has_waited));
                    match abandoned.run_until_cancelled(waiting).await {
                        Some(Ok(held)) => return Ok(Some(held)),
                        Some(Err(error)) => error,
                        None => LockError::Taken(claim.wait),
                    }
                }
            };
            match error {
                error if abandoned.is_cancelled() => break error,
                LockError::Taken(_) => {}
                error if is_transient(&error) => tokio::select! {
                    biased;
                    () = self.context.node.cut_off() => {
                        let may_wait = had_leader || queued.is_some();
                        if !may_wait || !self.regains_leader(outage_wait).await {
                            // The client must try another member. Its claim keeps its position.
                            return Err(unknown.final_error(error));
                        }
                        // A claim that is put now would hold the lock for a client that has left.
                        if abandoned.is_cancelled() {
                            break error;
                        }
                    }
                    () = tokio::time::sleep(RETRY_PAUSE) => {}
                },
                error => match (lost_claim_reason(&error), &queued) {
                    // This request reused the claim of an earlier, cancelled request, which then withdrew it. Queue
                    // again.
                    (Some(Rejection::Denied(_)), Some(own)) if own.token <= began => queued = None,
                    (Some(_), Some(_)) => return Ok(None),
                    _ => break error,
                },
            }
        };
        if let Some(own) = queued {
            // If the withdrawal fails, the claim is deleted when its lease ends.
            let _ = Box::pin(self.withdraw(&claim, &own)).await;
        }
        Err(unknown.final_error(error))
    }

    /// Whether this member has a leader again within `wait`. Heartbeats cause no notification, so it polls.
    async fn regains_leader(&self, wait: Duration) -> bool {
        let until = clock::now() + wait;
        while clock::now() < until {
            tokio::time::sleep(RETRY_PAUSE).await;
            if self.context.node.has_leader() {
                return true;
            }
        }
        false
    }

    /// Deletes a claim, provided that an earlier one still exists. Runs as the system, because the caller may have lost
    /// the permission.
    async fn withdraw(&self, claim: &Claim, own: &HeldLock) -> Result<(), LockError> {
        let deadline = clock::now() + STEP_TIMEOUT;
        for _ in 0..WITHDRAWALS_MAX {
            let view = self.context.node.read(Freshness::default().options(deadline)).await.map_err(read_failed)?.view;
            let name = claim.name.clone();
            let claimed = own.clone();
            let find_earlier = move || match position(&view, &name, &claimed)? {
                Position::Holding(_) => Ok(None),
                Position::After(key) | Position::Blocked(key) => view.get(&key).map_err(read_failed),
            };
            let Some(earlier) = self.context.scan(Some(deadline), find_earlier).await? else { break };
            let compares =
                vec![created_at(&own.key, own.token), created_at(&earlier.key, earlier.meta.create_revision)];
            let success = vec![TxnOp::Delete { selector: Selector::Key(own.key.clone()) }];
            let txn = Txn { compares, success, failure: Vec::new() };
            if self.write_txn(&Caller::SYSTEM, txn, deadline).await?.succeeded {
                break;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_claim_with_an_unknown_outcome_stays_unknown_when_its_retry_finds_no_leader() {
        let error = |error: WriteError| LockError::from(ServiceError::Write(error));
        let after = |first: WriteError| {
            let mut unknown = UnknownPut::default();
            unknown.note(&error(first));
            unknown.note(&error(WriteError::NoLeader));
            unknown.final_error(error(WriteError::NoLeader)).to_string()
        };
        let timed_out = || WriteError::OutcomeUnknown("timed out".into());
        assert_eq!(after(timed_out()), error(timed_out()).to_string());
        assert_eq!(after(WriteError::NoQuorum), error(WriteError::NoLeader).to_string());
    }
}
