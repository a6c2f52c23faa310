//! Extends session tokens that are in use (`--etcd-token-ttl`).
//!
//! A token's expiry is replicated, so every member and `apply` agree on it. A request only notes its token in memory.
//! Once a token would expire less than one TTL after its last use, a task moves the expiry to two TTLs after that use.
//! A busy token thus costs one write per TTL, which it shares with other tokens.
//!
//! The notes also cover an outage: a token that expires while its client keeps trying is extended afterwards.

use std::collections::BTreeMap;
use std::sync::{Arc, Once};
use std::time::Duration;

use parking_lot::Mutex;

use crate::clock::{self, Instant};
use crate::host::tasks::Task;
use crate::node::Node;
use crate::service::ServiceError;
use crate::service::caller::SessionUse;
use crate::state::{SESSION_PREFIX, Token, UserChange, UserEdit};
use crate::types::WallTime;

/// The bounds of the time between two rounds of the task, which is otherwise an eighth of the TTL.
const INTERVAL_MIN: Duration = Duration::from_millis(10);
const INTERVAL_MAX: Duration = Duration::from_secs(30);

/// The timeout of one round.
const ROUND_TIMEOUT: Duration = Duration::from_secs(5);

/// The most tokens in one command.
const TOKENS_AT_ONCE: usize = 1_000;

/// Tracks the session tokens that clients of this member use.
pub(in crate::service) struct SessionExtender {
    node: Node,
    pub(in crate::service) ttl: Duration,
    /// When each token was last used. Only existing tokens get an entry, which bounds the map.
    last_uses: Mutex<BTreeMap<String, Arc<Mutex<Instant>>>>,
    /// Held during a round, so that concurrent requests share one write.
    round: tokio::sync::Mutex<()>,
    task: Once,
}

/// The wall time after `duration` from now.
pub(in crate::service) fn from_now(duration: Duration) -> WallTime {
    WallTime::new(clock::wall().get().saturating_add(u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)))
}

fn idle_time(last_use: &Arc<Mutex<Instant>>) -> Duration {
    let is_in_use = Arc::strong_count(last_use) > 1;
    if is_in_use { Duration::ZERO } else { clock::now().saturating_duration_since(*last_use.lock()) }
}

impl SessionExtender {
    pub(super) fn new(node: Node, ttl: Duration) -> Self {
        Self { node, ttl, last_uses: Mutex::default(), round: tokio::sync::Mutex::default(), task: Once::new() }
    }

    fn interval(&self) -> Duration {
        (self.ttl / 8).clamp(INTERVAL_MIN, INTERVAL_MAX)
    }

    /// Whether a token may expire before the task extends it.
    pub(super) fn is_urgent(&self, token: &Token) -> bool {
        !token.is_valid_at(from_now(2 * self.interval()))
    }

    /// Notes the use of a token whose secret was verified. `None` if it is no session token, or has expired unused.
    pub(in crate::service) fn note_use(self: &Arc<Self>, id: &str, token: &Token) -> Option<SessionUse> {
        if !id.starts_with(SESSION_PREFIX) {
            return None;
        }
        self.task.call_once(|| {
            self.node.spawn_until_stopped(Task::restarting("session tokens", Arc::clone(self), Self::run));
        });
        let is_valid = token.is_valid_at(clock::wall());
        let mut last_uses = self.last_uses.lock();
        if is_valid && !last_uses.contains_key(id) {
            last_uses.insert(id.to_owned(), Arc::new(Mutex::new(clock::now())));
        }
        let last_use = last_uses.get(id)?;
        (is_valid || idle_time(last_use) < self.ttl).then(|| SessionUse(Arc::clone(last_use)))
    }

    /// The new expiries that are due. Forgets the tokens that are idle.
    fn due(&self) -> Vec<(String, WallTime)> {
        let users = self.node.users();
        let mut due = Vec::new();
        self.last_uses.lock().retain(|id, last_use| {
            let Some(left) = self.ttl.checked_sub(idle_time(last_use)) else { return false };
            if users.token(id).is_some_and(|token| !token.is_valid_at(from_now(left))) {
                due.push((id.clone(), from_now(left.saturating_add(self.ttl))));
            }
            true
        });
        due
    }

    /// Extends the tokens that are due. A failure is reported as a timeout, because the caller's own request has had no
    /// effect yet.
    pub(in crate::service) async fn extend(&self, deadline: Instant) -> Result<(), ServiceError> {
        let round = tokio::time::timeout_at(deadline, self.round.lock()).await;
        let _round = round.map_err(|_| ServiceError::DeadlinePassed)?;
        for expiries in self.due().chunks(TOKENS_AT_ONCE) {
            let edit = UserEdit::ExtendSessions { expiries: expiries.to_vec() };
            if let Err(error) = self.node.change_users(UserChange::Edit(edit), deadline).await {
                tracing::debug!(%error, "can't extend session tokens; retrying");
                return Err(ServiceError::DeadlinePassed);
            }
        }
        Ok(())
    }

    async fn run(self: Arc<Self>) {
        loop {
            tokio::time::sleep(self.interval()).await;
            let _ = self.extend(clock::now() + ROUND_TIMEOUT).await;
        }
    }
}
