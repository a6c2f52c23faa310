//! Authorization of long-lived requests: watches, streamed listings and lock waiters.
//!
//! A check uses the permissions of the newest applied state, so data that was read before the check and committed after
//! a revocation is never released.

use std::future::pending;
use std::time::Duration;

use super::{Caller, ServiceError};
use crate::clock;
use crate::latest_value;
use crate::node::Node;
use crate::state::{KeySpan, Permission, Users};
use crate::types::Selector;

/// How often an idle stream checks that the node's permissions are still current.
const RECHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The permission that a stream needs for as long as it is open.
pub(super) struct StreamAccess {
    node: Node,
    caller: Caller,
    /// One of these is enough.
    permissions: &'static [Permission],
    selector: Selector,
    users: Option<latest_value::Receiver<Users>>,
}

pub(super) fn authorize(
    node: &Node,
    caller: &Caller,
    permissions: &[Permission],
    keys: KeySpan<'_>,
) -> Result<(), ServiceError> {
    node.check_permissions_current()?;
    let users = node.users();
    caller.check(&users)?;
    Ok(users.check_any(&caller.principal, permissions, keys)?)
}

impl StreamAccess {
    pub(super) fn new(node: &Node, caller: Caller, permissions: &'static [Permission], selector: Selector) -> Self {
        Self { node: node.clone(), caller, permissions, selector, users: node.subscribe_users() }
    }

    /// Whether the caller is still authorized. Call it after reading the data that is to be sent.
    pub(super) fn check(&self) -> Result<(), ServiceError> {
        authorize(&self.node, &self.caller, self.permissions, (&self.selector).into())
    }

    /// Returns the reason once the caller is no longer authorized. Cancel-safe.
    pub(super) async fn revoked(&mut self) -> ServiceError {
        loop {
            if let Err(error) = self.check() {
                return error;
            }
            let pause = self.recheck_after();
            let Some(users) = &mut self.users else { return pending().await };
            let changed = match pause {
                Some(pause) => tokio::time::timeout(pause, users.changed()).await.unwrap_or(Ok(())),
                None => users.changed().await,
            };
            if changed.is_err() {
                // The node stops, which ends the stream.
                self.users = None;
            }
        }
    }

    /// The time until the next check, because a credential can expire and this node's permissions can become stale.
    /// `None` while authentication is disabled, unless the node may still hold back.
    fn recheck_after(&self) -> Option<Duration> {
        let users = self.node.users();
        (users.auth_enabled() || self.node.may_hold_back()).then(|| {
            let left = self.caller.expires(&users).map(|expiry| expiry.get().saturating_sub(clock::wall().get()));
            left.map_or(RECHECK_INTERVAL, |left| Duration::from_millis(left.max(1)).min(RECHECK_INTERVAL))
        })
    }
}
