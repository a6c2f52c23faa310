//! Renews the lease of a lock, and publishes the deadlines for stopping the command that runs under the lock.

use std::cell::OnceCell;
use std::time::Duration;

use crate::cli::Failure;
use crate::client::{Client, Error, WriteOptions};
use crate::clock::{self, Instant};
use crate::latest_value::{Receiver, Sender};
use crate::types::{Key, LeaseId};
use crate::wire::{Code, Compare, CompareOperator, CompareTarget, TxnRequest};

/// The lease is renewed this many times per TTL.
const RENEWALS_PER_TTL: u32 = 3;

/// The command gets SIGTERM when `TTL / TERMINATE_DIVISOR` of the lease is left. The next divisor is for SIGKILL.
const TERMINATE_DIVISOR: u32 = 4;
const KILL_DIVISOR: u32 = 12;

/// The longest time between SIGTERM and SIGKILL when the lock is already lost.
const LOST_GRACE: Duration = Duration::from_secs(5);

/// When the command gets SIGTERM and SIGKILL, unless the lease is renewed first.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Deadlines {
    pub(super) terminate_at: Instant,
    pub(super) kill_at: Instant,
}

impl Deadlines {
    /// The leader counts the TTL from a later moment than `sent_at`, so the lease outlasts both deadlines.
    fn of_renewal(sent_at: Instant, ttl: Duration) -> Self {
        Self { terminate_at: sent_at + ttl - ttl / TERMINATE_DIVISOR, kill_at: sent_at + ttl - ttl / KILL_DIVISOR }
    }

    /// A time between SIGTERM and SIGKILL that ends before `kill_at`, if it starts at any moment up to `terminate_at`.
    pub(super) fn grace_at(self, now: Instant) -> Duration {
        if now < self.terminate_at { self.kill_at - self.terminate_at } else { Duration::ZERO }
    }

    pub(super) fn min(self, other: Self) -> Self {
        Self { terminate_at: self.terminate_at.min(other.terminate_at), kill_at: self.kill_at.min(other.kill_at) }
    }
}

/// The lease that a lock is requested and held with.
pub(super) struct LockLease {
    client: Client,
    pub(super) id: LeaseId,
    pub(super) ttl: Duration,
    granted_at: Instant,
    deadlines: Sender<Deadlines>,
    /// A transaction that succeeds while the lock is held. Unlike a get, it needs only the `lock` permission.
    held_check: OnceCell<TxnRequest>,
}

impl LockLease {
    pub(super) async fn grant(client: Client, seconds: u64) -> Result<Self, Failure> {
        let ttl = Duration::from_secs(seconds);
        let mut granted_at = clock::now();
        let id = LeaseId::new(client.grant_lease(seconds).await?.value.id);
        if clock::now() > granted_at + ttl / RENEWALS_PER_TTL {
            // The grant was slow, for example because of an election. Much of the TTL may have passed, so renew now.
            granted_at = clock::now();
            client.keep_lease_alive(id, None).await?;
        }
        let deadlines = Sender::new(Deadlines::of_renewal(granted_at, ttl));
        Ok(Self { client, id, ttl, granted_at, deadlines, held_check: OnceCell::new() })
    }

    pub(super) fn deadlines(&self) -> Receiver<Deadlines> {
        self.deadlines.subscribe()
    }

    /// From now on, each renewal also checks that this lock is still held.
    pub(super) fn monitor(&self, name: &Key, fencing_token: u64) {
        // Rebuild the lock's key: the key in the lock response is lossy if the name is not UTF-8.
        let key = [name.as_ref(), format!("/{}", self.id.to_hex()).as_bytes()].concat().into();
        let compare = Compare { key, target: CompareTarget::CreateRevision(fencing_token), op: CompareOperator::Equal };
        self.held_check.get_or_init(|| TxnRequest { compare: vec![compare], success: Vec::new(), failure: Vec::new() });
    }

    /// Renews the lease until that fails, and returns the reason. The deadline for SIGTERM has then passed.
    pub(super) async fn keep_alive(&self) -> Failure {
        let mut renewed_at = self.granted_at;
        let reason = loop {
            tokio::time::sleep_until(renewed_at + self.ttl / RENEWALS_PER_TTL).await;
            let deadline = Deadlines::of_renewal(renewed_at, self.ttl).terminate_at;
            let renewal = tokio::select! {
                biased;
                () = tokio::time::sleep_until(deadline) => None,
                renewal = self.renew(deadline) => (clock::now() < deadline).then_some(renewal),
            };
            match renewal {
                None => return Self::expired(),
                Some(Err(reason)) => break reason,
                Some(Ok(sent_at)) => renewed_at = sent_at,
            }
            self.deadlines.send_replace(Deadlines::of_renewal(renewed_at, self.ttl));
            if self.is_released().await {
                break "another client released it".to_owned();
            }
        };
        let now = clock::now();
        let lost = Deadlines { terminate_at: now, kill_at: now + LOST_GRACE };
        self.deadlines.send_replace(lost.min(Deadlines::of_renewal(renewed_at, self.ttl)));
        Failure::unavailable(format!("the lock is lost: {reason}"))
    }

    pub(super) fn expired() -> Failure {
        Failure::unavailable(
            "the lease of the lock could not be kept alive in time: the cluster did not respond, or this process was \
             suspended",
        )
    }

    /// Retries until the lease is renewed or the error is permanent. Returns the send time of the last request.
    async fn renew(&self, deadline: Instant) -> Result<Instant, String> {
        loop {
            let sent_at = clock::now();
            match self.client.keep_lease_alive(self.id, Some(deadline.saturating_duration_since(sent_at))).await {
                Ok(_) => return Ok(sent_at),
                Err(Error::Refused(problem)) if !problem.retryable => return Err(problem.detail),
                Err(_) => tokio::time::sleep((self.ttl / 20).min(Duration::from_secs(1))).await,
            }
        }
    }

    /// Whether the lock is known to be gone. Returns before the next renewal is due.
    async fn is_released(&self) -> bool {
        let Some(check) = self.held_check.get() else { return false };
        let reply = tokio::time::timeout(self.ttl / RENEWALS_PER_TTL, self.client.txn(check, WriteOptions::default()));
        matches!(reply.await, Ok(Ok(reply)) if !reply.value.succeeded)
    }

    /// Revokes the lease, which releases the lock.
    pub(super) async fn revoke(&self) -> Result<(), Error> {
        match self.client.revoke_lease(self.id).await {
            Err(Error::Refused(problem)) if problem.code == Code::LeaseNotFound => Ok(()),
            revoked => revoked.map(drop),
        }
    }
}
