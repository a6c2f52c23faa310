//! `GET /v1/locks`: the locks and elections under a prefix, with their holders and waiters.

use crate::api::prelude::*;
use crate::api::request::cursor;
use crate::service::{ListLocks, ListedClaim, ListedLock};
use crate::types::KeyRange;
use crate::wire::{LockClaim, LockDetails, LocksPage};

const CURSOR_MAGIC: [u8; 4] = *b"qlck";

/// The most locks in a page, and the default.
const LOCKS_MAX: u64 = 1_000;
const LOCKS_DEFAULT: u64 = 100;

fn claim(claim: ListedClaim) -> LockClaim {
    LockClaim {
        key: claim.key.into_bytes(),
        lease: claim.lease.get(),
        lease_string: claim.lease.signed().to_string(),
        fencing_token: claim.token.get(),
        value: claim.value,
        value_bytes: claim.value_bytes,
        ttl_seconds: claim.ttl.as_secs(),
        remaining_seconds: claim.left.map(|left| left.as_secs()),
    }
}

fn lock(ListedLock { name, holder, waiters, waiter_count }: ListedLock) -> LockDetails {
    LockDetails { name, holder: claim(holder), waiter_count, waiters: waiters.into_iter().map(claim).collect() }
}

/// List locks and elections
///
/// Lists the locks that are held, also those of etcd's clients. It needs permission to read the whole prefix. The work for
/// a page is bounded, so a page can be empty although there is a next one. Each page is read at the newest revision.
#[utoipa::path(get, path = "/v1/locks", tag = "leases", params(
    ("prefix" = Option<String>, Query, description = "only locks whose name, followed by a slash, has this prefix"),
    ("limit" = Option<u64>, Query, description = "maximum locks per page, 1 to 1,000; 100 by default"),
    ("cursor" = Option<String>, Query, description = "next_cursor of the previous page; repeat the prefix with it"),
    Timeout,
), responses(
    InvalidRange, TooManyRequests, Unavailable,
    (status = 200, description = "a page of locks", body = LocksPage),
))]
pub(in crate::api) async fn list_locks(api: &Api, call: &mut Call) -> Result<Response, Failure> {
    let query = call.query(&["prefix", "limit", "cursor"])?;
    let prefix = KeyRange::prefix(query.bytes("prefix").unwrap_or_default().to_vec()).map_err(Invalid::range)?;
    let limit = query.number("limit", 1..=LOCKS_MAX)?.unwrap_or(LOCKS_DEFAULT) as usize;
    let rest = match query.text("cursor")? {
        None => prefix.clone(),
        Some(text) => {
            let next: Bytes = cursor::open(CURSOR_MAGIC, text)?;
            let rest = KeyRange::new(next, prefix.end().cloned()).ok().filter(|rest| prefix.contains(rest.start()));
            rest.ok_or_else(|| {
                Invalid::request("the cursor belongs to another prefix; restart the listing without it")
            })?
        }
    };
    let _listing = api.admission().listing(call.deadline(api)?).await?;
    let page = api.service().locks.list(call.request(api, ListLocks { prefix, rest, limit })?).await?;
    call.revision = Some(page.revision);
    let next_cursor = page.next.map(|next| cursor::seal(CURSOR_MAGIC, &next));
    let locks = page.locks.into_iter().map(lock).collect();
    counted_json(api, call, &LocksPage { revision: page.revision.get(), locks, next_cursor })
}
