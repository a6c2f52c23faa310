//! Client calls for browsing: the key tree, key search, the history of a key, leases, locks, own permissions and the audit log.
//!
//! Each call returns one page, but for the download of the audit log.

use std::time::Duration;

use bytes::Bytes;
use futures::stream::{self, Stream};
use http::Method;
use percent_encoding::percent_encode;
use serde::de::DeserializeOwned;

use super::call::Call;
use super::kv::{SEGMENT, list_query, range_query};
use super::{Client, Error, ListOptions, Response};
use crate::types::{Key, KeyRange, LeaseId};
use crate::wire::{AuditSearchPage, HistoryPage, LeaseDetailsPage, LocksPage, PermissionsReply, SearchPage, TreePage};

/// Which audit records a search returns. All conditions must hold.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AuditSearch {
    /// Only requests by this user.
    pub user: Option<String>,
    /// Only requests for this key, or for a range that includes it.
    pub key: Option<Key>,
    /// Only requests whose method and path contain this text.
    pub request: Option<String>,
    /// Only requests that got status 401 or 403.
    pub refused: bool,
    /// Only records from this time on, in milliseconds since the Unix epoch.
    pub since_unix_ms: Option<u64>,
    /// Only records up to this time.
    pub until_unix_ms: Option<u64>,
    /// The most records in a page; the server's choice if not given.
    pub page_records: Option<u32>,
}

pub(super) fn parameter(name: &str, value: impl AsRef<[u8]>) -> String {
    format!("{name}={}", percent_encode(value.as_ref(), SEGMENT))
}

impl Client {
    /// One page of a level of the key tree: the keys under `prefix` that have no `delimiter` after it, and the prefixes
    /// of the others. `cursor` is the `next_cursor` of the previous page.
    ///
    /// # Errors
    /// As [`Self::list_page`].
    pub async fn tree_page(
        &self,
        prefix: &[u8],
        delimiter: &[u8],
        cursor: Option<&str>,
        options: ListOptions,
    ) -> Result<Response<TreePage>, Error> {
        let mut query = list_query(cursor, options);
        // The cursor contains the prefix and the delimiter, so don't put a long prefix in the URL twice.
        if cursor.is_none() {
            query.extend([parameter("prefix", prefix), parameter("delimiter", delimiter)]);
        }
        self.get_page("/v1/kv", &query, options.read.timeout).await
    }

    /// One page of the keys of a range that contain `text`, ignoring case. A page can be empty although it has a
    /// `next_cursor`.
    ///
    /// # Errors
    /// As [`Self::list_page`].
    pub async fn search_page(
        &self,
        range: &KeyRange,
        text: &[u8],
        cursor: Option<&str>,
        options: ListOptions,
    ) -> Result<Response<SearchPage>, Error> {
        let mut query = list_query(cursor, options);
        if cursor.is_none() {
            query.extend(range_query(range).into_iter().chain([parameter("contains", text)]));
        }
        self.get_page("/v1/kv", &query, options.read.timeout).await
    }

    /// One page of the versions of a key, always newest first. For the next page, set `options.read.revision` to the
    /// `next_revision` of this one.
    ///
    /// # Errors
    /// [`Error`]; `revision_compacted` if that revision has been compacted meanwhile.
    pub async fn history_page(&self, key: &Key, options: ListOptions) -> Result<Response<HistoryPage>, Error> {
        let mut query = list_query(None, ListOptions { descending: false, ..options });
        query.push(parameter("key", key));
        self.get_page("/v1/history", &query, options.read.timeout).await
    }

    /// One page of the leases with an id above `after`, each with its remaining time and its first keys.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn lease_details(&self, after: LeaseId) -> Result<Response<LeaseDetailsPage>, Error> {
        self.get_page("/v1/leases", &[format!("details=true&after={}", after.get())], None).await
    }

    /// One page of the locks and elections under a prefix. A page can be empty although it has a `next_cursor`.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn locks_page(&self, prefix: &[u8], cursor: Option<&str>) -> Result<Response<LocksPage>, Error> {
        let mut query = vec![parameter("prefix", prefix)];
        query.extend(cursor.map(|cursor| parameter("cursor", cursor)));
        self.get_page("/v1/locks", &query, None).await
    }

    /// The caller's effective permissions.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn permissions(&self) -> Result<Response<PermissionsReply>, Error> {
        self.get_page("/v1/auth/permissions", &[], None).await
    }

    /// One page of the matching audit records of all members, newest first. A page can be empty although it has a
    /// `next_cursor`.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn search_audit(
        &self,
        search: &AuditSearch,
        cursor: Option<&str>,
    ) -> Result<Response<AuditSearchPage>, Error> {
        let query = [
            search.user.as_ref().map(|user| parameter("user", user)),
            search.key.as_ref().map(|key| parameter("key", key)),
            search.request.as_ref().map(|text| parameter("request", text)),
            search.refused.then(|| "refused=true".to_owned()),
            search.since_unix_ms.map(|time| format!("since_unix_ms={time}")),
            search.until_unix_ms.map(|time| format!("until_unix_ms={time}")),
            search.page_records.map(|limit| format!("limit={limit}")),
            cursor.map(|cursor| parameter("cursor", cursor)),
        ];
        self.get_page("/v1/audit/search", &query.into_iter().flatten().collect::<Vec<_>>(), None).await
    }

    pub(super) async fn get_page<T: DeserializeOwned>(
        &self,
        path: &str,
        query: &[String],
        timeout: Option<Duration>,
    ) -> Result<Response<T>, Error> {
        self.call(Call::read(Method::GET, path.to_owned()).query(query).timeout(timeout)).await?.json()
    }
}

/// The longest wait for the next chunk of the download.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(30);

impl Client {
    /// Streams the audit records after this record number, as chunks of JSON lines. Each node has its own log, so use a
    /// client with one endpoint.
    ///
    /// # Errors
    /// [`Error`], also from the stream.
    pub async fn audit(&self, after: u64) -> Result<impl Stream<Item = Result<Bytes, Error>> + use<>, Error> {
        let (_, response) = self.open(Call::read(Method::GET, format!("/v1/audit?after={after}"))).await?;
        let broken =
            |why: String| Error::Unavailable { attempts: 1, last: format!("the audit log {why}"), problem: None };
        Ok(stream::try_unfold(response, move |mut response| async move {
            match tokio::time::timeout(CHUNK_TIMEOUT, response.chunk()).await {
                Ok(Ok(chunk)) => Ok(chunk.map(|chunk| (chunk, response))),
                Ok(Err(error)) => Err(broken(format!("download was interrupted: {error}"))),
                Err(_) => Err(broken("download has stalled".to_owned())),
            }
        }))
    }
}
