//! The connection of a mirror to its source cluster.
//!
//! A member that is cut off from its leader still serves watches, which then stay silent. A mirror therefore picks a member that
//! answers a linearizable read, and probes that member again whenever its watch is idle.

use std::time::Duration;

use super::files::{SyncFiles, with_sync_options};
use super::runner::Interrupt;
use crate::client::{Builder, Client, Error, ListOptions, ReadOptions};
use crate::clock;
use crate::types::{ClusterId, Key, KeyRange, Name, Revision};
use crate::wire::{Code, FormatInfo, Listing, SyncDeclaration, SyncInfo, SyncPart};

/// How long a member has to answer a probe.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a watch is idle before its member is probed. With the timeout, this fits between two progress notifications.
const PROBE_INTERVAL: Duration = Duration::from_secs(2);

/// The newest format level of release 0.4.0. An earlier source lacks requests that keep a mirror correct.
const SOURCE_LEVEL_MIN: u8 = 12;

/// Clients of the source.
pub(super) struct Source {
    /// Asks the chosen member first, then the others.
    pub(super) client: Client,
    /// Asks only the chosen member.
    member: Client,
    /// The URL of the chosen member.
    url: String,
    builder: Builder,
    /// The position of the chosen member in the declaration.
    pub(super) position: usize,
    /// Why no member answered the probe, if none did.
    pub(super) unreachable: Option<String>,
}

impl Source {
    /// Chooses a member, trying the one at position `first` first. Reads the files again, so that new credentials take effect.
    pub(super) async fn connect(
        client: Builder,
        files: &SyncFiles,
        declaration: &SyncDeclaration,
        first: usize,
    ) -> Result<Self, String> {
        let mut builder = client.retry_writes(true);
        if let Some(tls) = files.tls(declaration)? {
            builder = builder.tls(tls);
        }
        if let Some(token) = files.source_token(declaration)? {
            builder = builder.token(token);
        }
        let urls = &declaration.source;
        let mut position = first % urls.len().max(1);
        let mut unreachable = None;
        for _ in 0..urls.len() {
            match single(&builder, &urls[position])?.read_barrier().await {
                Err(error) if is_member_failure(&error) => {
                    let why = format!("no member of the source answers a linearizable read: {error}");
                    unreachable = Some(with_sync_options(&why));
                    position = (position + 1) % urls.len();
                }
                // A member that rejects the probe is still reachable. The next request reports the rejection.
                _ => {
                    unreachable = None;
                    break;
                }
            }
        }
        let rotated = urls[position..].iter().chain(&urls[..position]).cloned();
        let client = builder.clone().endpoints(rotated).build().map_err(|error| error.to_string())?;
        let member = single(&builder, &urls[position])?;
        Ok(Self { client, member, url: urls[position].clone(), builder, position, unreachable })
    }

    /// Returns once the chosen member fails a probe. Stores the newest revision that it reports in `newest`.
    pub(super) async fn member_failed(&self, newest: &mut Revision) {
        loop {
            tokio::time::sleep(PROBE_INTERVAL).await;
            match self.member.read_barrier().await {
                Ok(revision) => *newest = revision,
                Err(error) if is_member_failure(&error) => return,
                // Ignore a rejected probe: if the mirror has lost access, the source closes the watch.
                Err(_) => {}
            }
        }
    }

    /// The id of the source cluster, and its newest revision.
    pub(super) async fn identify(&self, parts: &[SyncPart]) -> Result<(ClusterId, Revision), Interrupt> {
        let status = self.client.status().await?.value;
        check_release(&status.version, status.format.as_ref()).map_err(Interrupt::Failed)?;
        let cluster = ClusterId::new(status.cluster_id);
        // Any key will do: the response has the revision, and a listing would count all keys.
        let key = Key::new(match parts.first().map_or("", |part| part.from.as_str()) {
            // These prefixes are not valid as a key in a URL path, so append a character.
            from @ ("" | "." | "..") => format!("{from}-"),
            from => from.to_owned(),
        });
        let key = key.map_err(|error| Interrupt::Failed(error.to_string()))?;
        Ok((cluster, self.client.get(&key, ReadOptions::default()).await?.revision))
    }

    /// Has the chosen member check that it could run a sync.
    pub(super) async fn dry_run(
        &self,
        name: &Name,
        declaration: &SyncDeclaration,
        copies_users: bool,
    ) -> Result<(), Error> {
        // `self.member` has the probe's short timeout, which a dry run can exceed, so build another client.
        let member = self.builder.clone().endpoints([self.url.as_str()]).build()?;
        member.check_sync(name, declaration, copies_users).await
    }

    /// The syncs of the source, including every change that was committed before the call.
    pub(super) async fn current_syncs(&self) -> Result<Vec<SyncInfo>, Error> {
        // A member lists syncs from its local state. A linearizable read makes it catch up first.
        self.member.read_barrier().await?;
        Ok(self.member.syncs().await?.value.syncs)
    }

    /// The syncs of the source, from its leader if possible: only the leader knows each mirror's upstream clusters.
    pub(super) async fn leader_syncs(&self) -> Result<Vec<SyncInfo>, Error> {
        let leader = self.client.status().await?.value.leader.map(|leader| leader.client_url);
        if let Some(url) = leader.filter(|url| !url.is_empty())
            && let Ok(leader) = single(&self.builder, &url)
            && let Ok(syncs) = leader.syncs().await
        {
            return Ok(syncs.value.syncs);
        }
        Ok(self.client.syncs().await?.value.syncs)
    }
}

fn check_release(version: &str, format: Option<&FormatInfo>) -> Result<(), String> {
    if format.is_some_and(|format| format.newest >= SOURCE_LEVEL_MIN) {
        return Ok(());
    }
    Err(format!("the source runs Quorate {version}, but a mirror needs 0.4.0 or later there; upgrade the source"))
}

/// Whether another member may succeed where this one failed. During the rotation of a CA, only some members may reject
/// the client certificate.
fn is_member_failure(error: &Error) -> bool {
    match error {
        Error::Refused(problem) => problem.is_certificate_rejection(),
        error => matches!(error, Error::Unavailable { .. }),
    }
}

/// A client of one member that gives up quickly.
fn single(builder: &Builder, url: &str) -> Result<Client, String> {
    builder.clone().endpoints([url]).timeout(PROBE_TIMEOUT).attempts_max(2).build().map_err(|error| error.to_string())
}

/// The key at the source that a local key is a copy of.
pub(super) fn source_key(parts: &[SyncPart], local: &[u8]) -> Option<Key> {
    let mapped = |part: &SyncPart| Some([part.from.as_bytes(), local.strip_prefix(part.into.as_bytes())?].concat());
    Key::new(parts.iter().find_map(mapped)?).ok()
}

/// The local keys that a key of the source is copied to.
pub(super) fn local_keys<'a>(parts: &'a [SyncPart], key: &'a [u8]) -> impl Iterator<Item = bytes::Bytes> + 'a {
    parts
        .iter()
        .filter_map(|part| Some([part.into.as_bytes(), key.strip_prefix(part.from.as_bytes())?].concat().into()))
}

/// The timeout for a page, which can have 24 MiB of JSON. An attempt on one source member gets half of it.
const PAGE_TIMEOUT: Duration = Duration::from_secs(30);
/// The timeout for a page after a failure.
const SLOW_PAGE_TIMEOUT: Duration = Duration::from_mins(2);

/// Each failure after the first divides the page size by this.
const SHRINK_DIVISOR: u32 = 8;
const FAILURES_MAX: u32 = 4;

/// Adapts one mirror's page size and timeout to the speed of its network link.
///
/// A page that is too large for a slow link would time out on every retry. So the first failure raises the timeout, and
/// further failures shrink the page.
#[derive(Default)]
pub(super) struct Pager {
    /// The backoff level. A failed page raises it, and a fast page can lower it.
    failures: u32,
}

impl Pager {
    fn adapt(&self, mut options: ListOptions) -> ListOptions {
        options.read.timeout = Some(if self.failures == 0 { PAGE_TIMEOUT } else { SLOW_PAGE_TIMEOUT });
        let divisor = SHRINK_DIVISOR.pow(self.failures.saturating_sub(1));
        ListOptions { page_records: options.page_records.map(|keys| keys.div_ceil(divisor)), ..options }
    }

    /// Reads one page from the source. With `may_grow`, a fast response lets the next page be larger. A larger page may
    /// time out, so set it only if the caller can resume after a failure.
    pub(super) async fn page(
        &mut self,
        source: &Client,
        (range, cursor): (&KeyRange, Option<&str>),
        options: ListOptions,
        may_grow: bool,
    ) -> Result<Listing, Interrupt> {
        let asked = clock::now();
        match source.list_page(range, cursor, self.adapt(options)).await {
            Ok(page) => {
                let grows = may_grow && asked.elapsed() < PAGE_TIMEOUT / SHRINK_DIVISOR;
                self.failures = self.failures.saturating_sub(grows.into());
                Ok(page.value)
            }
            Err(error) if error.code() == Some(Code::RevisionCompacted) => Err(Interrupt::Compacted),
            Err(error) => {
                self.failures = FAILURES_MAX.min(self.failures + 1);
                Err(error.into())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tls::tests::MtlsServer;

    #[test]
    fn a_source_that_runs_a_release_before_0_4_0_is_rejected() {
        let check = |newest| check_release("0.3.0", Some(&FormatInfo { level: 10, newest, held_back_by: Vec::new() }));
        assert!(check(11).unwrap_err().contains("runs Quorate 0.3.0, but a mirror needs 0.4.0"));
        assert!(check_release("0.1.0", None).is_err());
        assert_eq!((check(12), check(13)), (Ok(()), Ok(())));
    }

    #[tokio::test]
    async fn a_source_member_that_requires_a_missing_client_certificate_is_reported_unreachable() {
        let server = MtlsServer::start().await;
        let files = SyncFiles(server.folder.path().to_owned());
        let cacert_file = Some("ca.crt".to_owned());
        let declaration = SyncDeclaration { source: vec![server.url()], cacert_file, ..SyncDeclaration::default() };
        let source = Source::connect(Client::builder(), &files, &declaration, 0).await.unwrap();
        assert!(source.unreachable.is_some());
        source.member_failed(&mut Revision::new(0)).await;

        let builder = Client::builder().endpoints([server.url()]).tls(server.client_tls());
        let error = builder.timeout(Duration::from_secs(60)).build().unwrap().read_barrier().await.unwrap_err();
        let reason = Interrupt::from(error).into_reason();
        assert!(reason.ends_with("requires a client certificate (--remote-cert and --remote-cert-key)"), "{reason}");
    }

    /// The number of rounds until a page arrives over a link that takes this long for each key.
    async fn rounds(key_time: Duration) -> usize {
        let client = Client::answering(move |query| {
            let keys: u32 = query.split('&').find_map(|pair| pair.strip_prefix("limit=")).unwrap().parse().unwrap();
            (key_time * keys, r#"{"revision":1,"count":0,"items":[]}"#)
        });
        let mut pager = Pager::default();
        let options = ListOptions { page_records: Some(500), ..Default::default() };
        for round in 1..9 {
            if pager.page(&client, (&KeyRange::all(), None), options, true).await.is_ok() {
                return round;
            }
        }
        panic!("no page arrives");
    }

    #[tokio::test(start_paused = true)]
    async fn a_failed_page_read_is_retried_with_a_longer_timeout_and_then_with_fewer_keys() {
        for (key_ms, expected) in [(20, 1), (100, 2), (500, 3), (50_000, 5)] {
            assert_eq!(rounds(Duration::from_millis(key_ms)).await, expected);
        }
    }
}
