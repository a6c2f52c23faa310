//! Lists all leases of a caller in the order in which they expire, as etcd does.

use std::collections::BTreeMap;
use std::time::Duration;

use super::LeaseService;
use crate::clock::{self, Instant};
use crate::node::ReadError;
use crate::service::{Caller, Request, ServiceError};
use crate::state::{Denial, KeySpan, Lease, Permission, StateView, Users};
use crate::types::{KeyRange, LeaseId, Revision};

/// Leases are read, and their times requested from the leader, in pages of this many.
const PAGE: usize = 10_000;

/// The keys of each lease whose permission is checked.
const KEYS_CHECKED_MAX: usize = 128;

/// With shared leases, an id is enough to use a lease. So, as in etcd, the list needs permission to read the keys of
/// other users' leases. Blocks on the disk.
fn authorize(
    view: &StateView,
    users: &Users,
    caller: &Caller,
    leases: &[(LeaseId, Lease)],
    deadline: Instant,
) -> Result<(), ServiceError> {
    let may_read = |keys: KeySpan<'_>| users.check(&caller.principal, Permission::Read, keys).is_ok();
    if !caller.principal.shares_leases() || may_read((&KeyRange::all()).into()) {
        return Ok(());
    }
    for (id, lease) in leases.iter().filter(|(_, lease)| lease.owner.as_deref() != caller.user()) {
        if clock::now() >= deadline {
            return Err(ServiceError::DeadlinePassed);
        }
        let keys = view.lease_keys(*id, lease, KEYS_CHECKED_MAX).map_err(ReadError::from)?;
        if !keys.iter().all(|key| may_read(KeySpan::one(key.as_bytes()))) {
            let (user, what) = (caller.user().unwrap_or_default().to_owned(), "the keys of all leases".to_owned());
            return Err(Denial::NotAllowed { user, right: Permission::Read, what }.into());
        }
    }
    Ok(())
}

impl LeaseService {
    /// The ids of the leases, and the revision that was read. A lease whose remaining time the leader does not report
    /// counts with its full TTL, which a new leader gives it.
    pub(crate) async fn list_by_expiry(&self, request: Request<()>) -> Result<(Vec<LeaseId>, Revision), ServiceError> {
        let Request { caller, deadline, .. } = request;
        let view = self.newest_view(&caller, deadline).await?;
        let (mut next, mut all, mut asks_leader) = (Some(LeaseId::ZERO), Vec::new(), true);
        while let Some(after) = next {
            let request = Request { caller: caller.clone(), deadline, operation: (after, PAGE) };
            let mut page = self.leases_in(&view, request).await?;
            next = page.leases.last().filter(|_| page.more).map(|(id, _)| *id);
            page.leases.retain(|(_, lease)| !lease.is_ending());
            let ids: Vec<LeaseId> = page.leases.iter().map(|(id, _)| *id).collect();
            let times = match asks_leader {
                true => self.context.node.peer_queries()?.lease_times(&ids, deadline).await,
                false => BTreeMap::new(),
            };
            asks_leader = ids.is_empty() || !times.is_empty();
            let (now, view) = (clock::now(), view.clone());
            let (users, caller) = (self.context.node.applied_users()?, caller.clone());
            let add = move || {
                authorize(&view, &users, &caller, &page.leases, deadline)?;
                for (id, lease) in page.leases {
                    let left = times.get(&id).copied().unwrap_or(Duration::from_millis(lease.ttl_ms));
                    // The leader may start the timers of consecutive grants at the same instant.
                    all.push((now + left, view.lease_sequence(id).map_err(ReadError::from)?, id));
                }
                if next.is_none() {
                    all.sort_unstable();
                }
                Ok::<_, ServiceError>(all)
            };
            all = self.context.scan(Some(deadline), add).await?;
        }
        Ok((all.into_iter().map(|(.., id)| id).collect(), view.revision()))
    }
}
