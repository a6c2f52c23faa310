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
    leases: &[(LeaseId, Lease, u64)],
    deadline: Instant,
) -> Result<(), ServiceError> {
    let may_read = |keys: KeySpan<'_>| users.check(&caller.principal, Permission::Read, keys).is_ok();
    if !caller.principal.shares_leases() || may_read((&KeyRange::all()).into()) {
        return Ok(());
    }
    for (id, lease, _) in leases.iter().filter(|(_, lease, _)| lease.owner.as_deref() != caller.user()) {
        if clock::now() >= deadline {
            return Err(ServiceError::DeadlinePassed);
        }
        let keys = view.lease_keys(*id, lease, KEYS_CHECKED_MAX).map_err(ReadError::from)?;
        if !keys.iter().all(|key| may_read(KeySpan::one(key.as_bytes()))) {
            let user = caller.user().unwrap_or_default().to_owned();
            let what = "the keys of all leases".to_owned();
            return Err(Denial::NotAllowed { user, right: Permission::Read, what }.into());
        }
    }
    Ok(())
}

/// The caller's leases among [`PAGE`] of all.
struct Page {
    leases: Vec<(LeaseId, Lease, u64)>,
    /// The id after which the next page begins.
    next: Option<LeaseId>,
}

/// Blocks on the disk.
fn read_page(
    view: &StateView,
    users: &Users,
    caller: &Caller,
    after: LeaseId,
    deadline: Instant,
) -> Result<Page, ServiceError> {
    let mut leases = view.numbered_leases(after, PAGE).map_err(ReadError::from)?;
    let next = leases.get(PAGE - 1).map(|(id, ..)| *id);
    leases.retain(|(id, lease, _)| {
        !lease.is_ending() && users.check_lease(&caller.principal, *id, lease.owner.as_deref()).is_ok()
    });
    authorize(view, users, caller, &leases, deadline)?;
    Ok(Page { leases, next })
}

impl LeaseService {
    /// The ids of the leases, and the revision that was read. A lease whose remaining time the leader does not report
    /// counts with its full TTL, which a new leader gives it.
    pub(crate) async fn list_by_expiry(&self, request: Request<()>) -> Result<(Vec<LeaseId>, Revision), ServiceError> {
        let Request { caller, deadline, .. } = request;
        let view = self.newest_view(&caller, deadline).await?;
        let mut next = Some(LeaseId::ZERO);
        let mut all = Vec::new();
        let mut asks_leader = true;
        while let Some(after) = next {
            let view = view.clone();
            let users = self.context.node.applied_users()?;
            let caller = caller.clone();
            let read = move || read_page(&view, &users, &caller, after, deadline);
            let page = self.context.scan(Some(deadline), read).await?;
            let ids: Vec<LeaseId> = page.leases.iter().map(|(id, ..)| *id).collect();
            let times = match asks_leader {
                true => self.context.node.peer_queries()?.lease_times(&ids, deadline).await,
                false => BTreeMap::new(),
            };
            next = page.next;
            asks_leader = ids.is_empty() || !times.is_empty();
            let now = clock::now();
            for (id, lease, sequence) in page.leases {
                let left = times.get(&id).copied().unwrap_or(Duration::from_millis(lease.ttl_ms));
                // The leader may start the timers of consecutive grants at the same instant.
                all.push((now + left, sequence, id));
            }
        }
        let sort = move || {
            all.sort_unstable();
            Ok::<_, ServiceError>(all.into_iter().map(|(.., id)| id).collect())
        };
        Ok((self.context.scan(Some(deadline), sort).await?, view.revision()))
    }
}
