//! Client calls for quotas, and for the usage by prefix.
//!
//! Setting a quota is idempotent. A write over a quota fails with [`Error::Refused`].

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use http::Method;

use super::browse::parameter;
use super::call::Call;
use super::kv::path_below;
use super::{Client, Error, Response};
use crate::types::Key;
use crate::wire::{QuotaInfo, QuotasReply, SetQuotaRequest, UsageGroup, UsagePage};

impl Client {
    /// Lists all quotas, and the size of the whole store.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn quotas(&self) -> Result<Response<QuotasReply>, Error> {
        self.call(Call::read(Method::GET, "/v1/quotas".to_owned())).await?.json()
    }

    /// Gets the quota of a prefix.
    ///
    /// # Errors
    /// [`Error`]; [`Error::Refused`] if there is none.
    pub async fn quota(&self, prefix: &Key) -> Result<Response<QuotaInfo>, Error> {
        self.call(Call::read(Method::GET, target(Some(prefix))?)).await?.json()
    }

    /// Limits the bytes of keys and values under a prefix, or in the whole store. With `force`, the limit may be below the
    /// current usage.
    ///
    /// # Errors
    /// [`Error`]; with [`Error::OutcomeUnknown`] the change may have been applied.
    pub async fn set_quota(
        &self,
        prefix: Option<&Key>,
        limit_bytes: u64,
        force: bool,
    ) -> Result<Response<QuotaInfo>, Error> {
        let call = Call::write(Method::PUT, format!("{}?force={force}", target(prefix)?));
        self.call(call.json(&SetQuotaRequest { limit_bytes })?).await?.json()
    }

    /// Removes a quota and returns its last status.
    ///
    /// # Errors
    /// [`Error`]; with [`Error::OutcomeUnknown`] the change may have been applied.
    pub async fn delete_quota(&self, prefix: Option<&Key>) -> Result<Response<QuotaInfo>, Error> {
        self.call(Call::write(Method::DELETE, target(prefix)?)).await?.json()
    }
}

fn target(prefix: Option<&Key>) -> Result<String, Error> {
    prefix.map_or_else(|| Ok("/v1/quotas".to_owned()), |prefix| path_below("/v1/quotas/", prefix))
}

/// The most groups of a result. A page has no more, so smaller groups would be incomplete.
const GROUPS_MAX: usize = 500;

/// The most groups that are carried from one page to the next.
const CARRIED_GROUPS_MAX: usize = 5_000;

/// What [`Client::usage`] sums.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct UsageQuery {
    /// Only keys with this prefix.
    pub prefix: Bytes,
    /// Count the writes of this last period, instead of the stored bytes.
    pub writes_within: Option<Duration>,
    /// The separator of a key's levels; `/` if not given.
    pub delimiter: Option<Bytes>,
    /// Group the keys this many levels below the prefix; 1 if not given.
    pub depth: Option<u8>,
    /// About how many rows one request reads; the server's choice if not given.
    pub page_rows: Option<u32>,
}

impl Client {
    /// The 500 prefixes with the most stored bytes or the most writes, largest first. Reads and adds up all pages.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn usage(&self, query: &UsageQuery) -> Result<UsagePage, Error> {
        let mut all = UsagePage::default();
        let counts_writes = query.writes_within.is_some();
        loop {
            let parameters = [
                Some(parameter("prefix", &query.prefix)),
                query.writes_within.map(|window| format!("by=writes&window={}ms", window.as_millis())),
                query.delimiter.as_ref().map(|delimiter| parameter("delimiter", delimiter)),
                query.depth.map(|depth| format!("depth={depth}")),
                query.page_rows.map(|rows| format!("rows={rows}")),
                all.next_cursor.as_ref().map(|cursor| parameter("cursor", cursor)),
            ];
            let parameters: Vec<_> = parameters.into_iter().flatten().collect();
            add_page(&mut all, self.get_page("/v1/usage", &parameters, None).await?.value, counts_writes);
            if all.next_cursor.is_none() {
                all.groups.truncate(GROUPS_MAX);
                return Ok(all);
            }
        }
    }
}

fn add_page(all: &mut UsagePage, page: UsagePage, counts_writes: bool) {
    let is_only_page = all.next_cursor.is_none() && page.next_cursor.is_none();
    let mut groups = BTreeMap::<Bytes, UsageGroup>::new();
    for group in all.groups.drain(..).chain(page.groups) {
        groups.entry(group.name.clone()).and_modify(|known| known.sum.include(group.sum)).or_insert(group);
    }
    // The last group in key order may continue on the next page, however small it is so far.
    let last = groups.keys().next_back().cloned();
    all.groups.extend(groups.into_values());
    all.groups.sort_by_key(|group| Reverse(if counts_writes { group.sum.count } else { group.sum.bytes }));
    let dropped = all.groups.split_off(all.groups.len().min(CARRIED_GROUPS_MAX));
    all.approximate |= (page.approximate && !is_only_page) || (counts_writes && !dropped.is_empty());
    all.groups.extend(dropped.into_iter().filter(|group| Some(&group.name) == last.as_ref()));
    all.total.include(page.total);
    all.compacted |= page.compacted;
    all.since_unix_ms = page.since_unix_ms;
    all.next_cursor = page.next_cursor;
}
