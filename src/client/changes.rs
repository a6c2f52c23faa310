//! Client calls for past changes, their writers, and their undo.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use http::Method;

use super::browse::parameter;
use super::call::Call;
use super::{Client, Error};
use crate::wire::{ChangesPage, RevisionWriter, UndoReply, WritersPage};

/// The parameters of `GET /v1/changes`.
#[derive(Debug, Clone)]
pub(crate) struct ChangesQuery {
    pub(crate) prefix: Bytes,
    pub(crate) since_unix_ms: Option<u64>,
    pub(crate) until_unix_ms: Option<u64>,
    pub(crate) from_revision: Option<u64>,
    pub(crate) to_revision: Option<u64>,
}

/// The parameters of `/v1/undo`. Every request repeats them. A node rejects parameters that it does not know,
/// so 0.4.0 never takes another mode for a rewind.
#[derive(Debug, Clone)]
pub(crate) struct UndoQuery {
    /// `prefix` or `key`, with its value.
    pub(crate) keys: (&'static str, Bytes),
    pub(crate) to_revision: Option<u64>,
    pub(crate) to_unix_ms: Option<u64>,
    pub(crate) preview_revision: Option<u64>,
    pub(crate) lease_ttl: Option<Duration>,
    /// The last revision of the one change to undo.
    pub(crate) through_revision: Option<u64>,
    pub(crate) only_deleted: bool,
    /// `skip`, `reattach` or `write`. It is always sent, because a node of 0.4.0 writes by default.
    pub(crate) live_leases: &'static str,
    pub(crate) all_or_nothing: bool,
}

fn parameters(keys: (&str, &[u8]), numbers: &[(&str, Option<u64>)], cursor: Option<&str>) -> Vec<String> {
    let numbers = numbers.iter().filter_map(|(name, number)| number.map(|number| format!("{name}={number}")));
    numbers.chain([parameter(keys.0, keys.1)]).chain(cursor.map(|cursor| parameter("cursor", cursor))).collect()
}

impl UndoQuery {
    fn parameters(&self, cursor: Option<&str>) -> Vec<String> {
        let numbers = [
            ("to_revision", self.to_revision),
            ("to_unix_ms", self.to_unix_ms),
            ("preview_revision", self.preview_revision),
            ("through_revision", self.through_revision),
        ];
        let mut all = parameters((self.keys.0, &self.keys.1), &numbers, cursor);
        all.extend(self.lease_ttl.map(|ttl| format!("lease_ttl={}ms", ttl.as_millis())));
        let mode = if self.only_deleted { Some("undelete") } else { self.through_revision.map(|_| "revert") };
        all.extend(mode.map(|mode| parameter("mode", mode)));
        all.push(parameter("live_leases", self.live_leases));
        all.extend(self.all_or_nothing.then(|| parameter("all_or_nothing", "true")));
        all
    }
}

impl Client {
    /// One page of a view of past changes.
    pub(crate) async fn changes_page(
        &self,
        query: &ChangesQuery,
        (view, limit): (&str, u64),
        cursor: Option<&str>,
    ) -> Result<ChangesPage, Error> {
        let numbers = [
            ("since_unix_ms", query.since_unix_ms),
            ("until_unix_ms", query.until_unix_ms),
            ("from_revision", query.from_revision),
            ("to_revision", query.to_revision),
            ("limit", Some(limit.min(1_000))),
        ];
        let mut all = parameters(("prefix", &query.prefix), &numbers, cursor);
        all.push(parameter("view", view));
        Ok(self.get_page("/v1/changes", &all, None).await?.value)
    }

    /// The writers of those revisions that the audit log has a record of, and the members that did not respond.
    pub(crate) async fn writers(&self, revisions: &[u64]) -> Result<(Vec<RevisionWriter>, BTreeSet<String>), Error> {
        let mut writers = Vec::new();
        let mut silent = BTreeSet::new();
        for some in revisions.chunks(200) {
            let mut next = Some(format!("revisions={}", some.iter().map(u64::to_string).collect::<Vec<_>>().join(",")));
            while let Some(query) = next {
                let page: WritersPage = self.get_page("/v1/audit/writers", &[query], None).await?.value;
                writers.extend(page.writers);
                silent.extend(page.silent);
                next = page.next_cursor.map(|cursor| parameter("cursor", cursor.as_str()));
            }
        }
        Ok((writers, silent))
    }

    /// One page of the preview of an undo.
    pub(crate) async fn preview_undo(
        &self,
        query: &UndoQuery,
        is_summary: bool,
        cursor: Option<&str>,
    ) -> Result<UndoReply, Error> {
        let mut all = query.parameters(cursor);
        all.push(format!("summary={is_summary}"));
        Ok(self.get_page("/v1/undo", &all, None).await?.value)
    }

    /// Writes one batch of an undo. It is safe to repeat.
    pub(crate) async fn undo_batch(&self, query: &UndoQuery, cursor: Option<&str>) -> Result<UndoReply, Error> {
        let call = Call::write(Method::POST, "/v1/undo".to_owned()).query(&query.parameters(cursor));
        Ok(self.call(call).await?.json()?.value)
    }
}
