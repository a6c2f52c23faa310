//! A page of leases with their remaining times and their first keys.
//!
//! Keys that the caller may not read are neither listed nor counted.

use std::time::Duration;

use bytes::Bytes;

use super::{LEASE_KEYS_EXAMINED_MAX, LeaseService, ReadableKeys, readable_keys};
use crate::service::{Request, ServiceError};
use crate::state::{KeySpan, Lease, Permission};
use crate::types::{LeaseId, Revision};

/// The most keys of a lease that are counted, and the most that are listed.
const KEYS_COUNTED_MAX: usize = 100;
const KEYS_LISTED_MAX: usize = 3;

/// A page ends once it has read keys of this many bytes, or [`LEASE_KEYS_EXAMINED_MAX`] keys.
const KEY_BYTES_MAX: usize = 2 * 1024 * 1024;

/// A lease in a listing.
pub(crate) struct ListedLease {
    pub(crate) id: LeaseId,
    pub(crate) lease: Lease,
    /// The remaining TTL; `None` if the leader did not report it.
    pub(crate) left: Option<Duration>,
    pub(crate) keys: Vec<Bytes>,
    pub(crate) key_count: usize,
    /// Whether it has more keys than were counted.
    pub(crate) more_keys: bool,
}

impl LeaseService {
    /// Up to `limit` of the caller's leases with an id above `after`, the revision that was read, and whether there are
    /// more.
    pub(crate) async fn lease_details(
        &self,
        request: Request<(LeaseId, usize)>,
    ) -> Result<(Vec<ListedLease>, Revision, bool), ServiceError> {
        let Request { caller, deadline, operation: (after, limit) } = request;
        let view = self.newest_view(&caller, deadline).await?;
        let page =
            self.leases_in(&view, Request { caller: caller.clone(), deadline, operation: (after, limit) }).await?;
        let users = self.context.node.applied_users()?;
        let principal = caller.principal.clone();
        let revision = page.revision;
        let read = move || -> Result<(Vec<ListedLease>, bool), ServiceError> {
            let mut listed = Vec::new();
            let mut count = 0;
            let mut bytes = 0;
            for (id, lease) in page.leases {
                if count >= LEASE_KEYS_EXAMINED_MAX || bytes >= KEY_BYTES_MAX {
                    return Ok((listed, true));
                }
                let ReadableKeys { mut keys, is_all, examined, .. } =
                    readable_keys(&view, (id, &lease), KEYS_COUNTED_MAX, &users, &principal)?;
                count += examined.0;
                bytes += examined.1;
                let key_count = keys.len().min(KEYS_COUNTED_MAX);
                let more_keys = !is_all || keys.len() > KEYS_COUNTED_MAX;
                keys.truncate(KEYS_LISTED_MAX);
                listed.push(ListedLease { id, lease, left: None, keys, key_count, more_keys });
            }
            Ok((listed, page.more))
        };
        let (mut listed, more) = self.context.scan(Some(deadline), read).await?;
        let ids: Vec<LeaseId> = listed.iter().map(|lease| lease.id).collect();
        let times = self.context.node.peer_queries()?.lease_times(&ids, deadline).await;
        for lease in &mut listed {
            lease.left = times.get(&lease.id).copied();
            // Also records these reads in the audit log.
            lease.keys.retain(|key| self.context.check(&caller, &[Permission::Read], KeySpan::one(key)).is_ok());
        }
        Ok((listed, revision, more))
    }
}
