//! Downloads a snapshot.
//!
//! The file gets its final name only after it matches the response's `Repr-Digest` (RFC 9530) and is fsynced.

use std::fmt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use base64::Engine as _;
use bytes::Bytes;
use futures::StreamExt as _;
use futures::stream::FuturesOrdered;
use http::{HeaderMap, Method};
use sha2::{Digest, Sha256};
use tokio::io::AsyncWriteExt;

use super::call::{Call, number};
use super::{Client, Error};
use crate::types::Revision;

/// The longest wait for the next chunk of a download.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(30);

/// The most attempts of a download that keeps being interrupted.
const DOWNLOADS_MAX: u32 = 3;

/// For this long, the request is repeated if a node is lost while it builds the snapshot.
const BUILD_RETRY_TIME: Duration = Duration::from_mins(5);

/// How long the endpoints get to show that they are current.
const READINESS_TIMEOUT: Duration = Duration::from_secs(3);

/// A snapshot that is being downloaded.
pub struct SnapshotDownload {
    /// The revision it holds.
    pub revision: Revision,
    /// The SHA-256 that the node announced.
    pub sha256: [u8; 32],
    /// Whether it may lack acknowledged writes, because no quorum confirmed it. `None` if the node is too old to say.
    pub may_be_stale: Option<bool>,
    received: u64,
    hash: Sha256,
    response: reqwest::Response,
}

/// A snapshot that was downloaded, checked, and is on disk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SavedSnapshot {
    /// The revision it holds.
    pub revision: Revision,
    /// Its size.
    pub bytes: u64,
    /// Its SHA-256.
    pub sha256: [u8; 32],
}

impl fmt::Debug for SnapshotDownload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SnapshotDownload").field("revision", &self.revision).field("received", &self.received).finish()
    }
}

impl SnapshotDownload {
    /// Why the snapshot may lack acknowledged writes, if it may.
    pub(crate) fn staleness(&self) -> Option<String> {
        let revision = self.revision;
        (self.may_be_stale == Some(true))
            .then(|| format!("the snapshot may be stale: no quorum confirmed that revision {revision} is the newest"))
    }

    /// The next bytes; `None` at the end, after the digest was verified.
    ///
    /// # Errors
    /// [`Error::Unavailable`] if the download is interrupted or stalls, [`Error::Integrity`] if the digest differs.
    pub async fn chunk(&mut self) -> Result<Option<Bytes>, Error> {
        let broken = |why: String| Error::Unavailable { attempts: 1, last: why, problem: None };
        match tokio::time::timeout(CHUNK_TIMEOUT, self.response.chunk()).await {
            Ok(Ok(Some(chunk))) => {
                self.hash.update(&chunk);
                self.received += chunk.len() as u64;
                Ok(Some(chunk))
            }
            Ok(Ok(None)) => {
                let found: [u8; 32] = self.hash.clone().finalize().into();
                if found != self.sha256 {
                    return Err(Error::Integrity(format!(
                        "the downloaded snapshot is corrupt: its SHA-256 is {}, the node announced {}",
                        Hex(&found),
                        Hex(&self.sha256)
                    )));
                }
                Ok(None)
            }
            Ok(Err(error)) => {
                Err(broken(format!("the download was interrupted after {} bytes: {error}", self.received)))
            }
            Err(_) => Err(broken(format!("the download stalled after {} bytes", self.received))),
        }
    }
}

impl Client {
    /// Starts to download a current snapshot. The client's timeout covers reaching a node. The client then waits for
    /// the snapshot for as long as that node responds to probes.
    ///
    /// If no endpoint has a quorum, the one with the highest revision is used: see [`SnapshotDownload::may_be_stale`].
    ///
    /// # Errors
    /// [`Error`]; [`Error::Integrity`] if the answer has no digest to check it by.
    pub async fn snapshot(&self) -> Result<SnapshotDownload, Error> {
        let lacks_quorum = self.inner.endpoints.len() > 1 && !self.prefer_current_endpoint().await;
        let call = Call::read(Method::GET, "/v1/snapshot".to_owned()).work_timeout(BUILD_RETRY_TIME);
        let (headers, response) = self.open(call).await?;
        let sha256 = announced_sha256(&headers).ok_or_else(|| {
            Error::Integrity("the snapshot has no Repr-Digest with sha-256 to check it by".to_owned())
        })?;
        let revision = number(&headers, "quorate-snapshot-revision")
            .ok_or_else(|| Error::Integrity("the snapshot does not say which revision it holds".to_owned()))?;
        let announced = headers.get("quorate-snapshot-may-be-stale").map(|value| value != "false");
        let may_be_stale = announced.or(lacks_quorum.then_some(true));
        Ok(SnapshotDownload {
            revision: Revision::new(revision),
            sha256,
            may_be_stale,
            received: 0,
            hash: Sha256::new(),
            response,
        })
    }

    /// Prefers the first endpoint that has a quorum. If there is none, prefers the highest revision and returns `false`.
    async fn prefer_current_endpoint(&self) -> bool {
        let endpoints = &self.inner.endpoints;
        let timeout = READINESS_TIMEOUT.min(self.inner.timeout);
        let probe = |index| async move { (index, self.readiness(endpoints.at(index), timeout).await) };
        let mut probes: FuturesOrdered<_> = (endpoints.preferred()..).take(endpoints.len()).map(probe).collect();
        let mut highest = None;
        while let Some((index, readiness)) = probes.next().await {
            let Some((is_ready, revision)) = readiness else { continue };
            if is_ready || Some(revision) > highest {
                highest = Some(revision);
                endpoints.prefer(index);
            }
            if is_ready {
                return true;
            }
        }
        false
    }

    /// Downloads a current snapshot into a file with mode 0600, replacing an existing file. An interrupted download is
    /// restarted a few times.
    ///
    /// # Errors
    /// [`Error`]; [`Error::Unavailable`] if no quorum confirms that the snapshot is current. Whatever the error is, a
    /// file that was there is untouched.
    pub async fn save_snapshot(&self, path: &Path) -> Result<SavedSnapshot, Error> {
        let require_current = |download: &SnapshotDownload| match download.staleness() {
            Some(last) => Err(Error::Unavailable { attempts: 1, last, problem: None }),
            None => Ok(()),
        };
        Ok(self.save_snapshot_if(path, require_current).await?.0)
    }

    /// Like [`Self::save_snapshot`], but also saves a snapshot that may be stale, and returns
    /// [`SnapshotDownload::may_be_stale`].
    ///
    /// # Errors
    /// [`Error`]; whatever it is, a file that was there is untouched.
    pub async fn save_snapshot_with_staleness(&self, path: &Path) -> Result<(SavedSnapshot, Option<bool>), Error> {
        self.save_snapshot_if(path, |_| Ok(())).await
    }

    /// Saves a snapshot that passes `check`. Each attempt is checked, because it may reach another node.
    pub(crate) async fn save_snapshot_if<E: From<Error>>(
        &self,
        path: &Path,
        check: impl Fn(&SnapshotDownload) -> Result<(), E>,
    ) -> Result<(SavedSnapshot, Option<bool>), E> {
        let part = partial_path(path);
        let saved = async {
            let saved = self.download(&part, check).await?;
            replace(&part, path).await.map_err(|error| local_error(path, error))?;
            Ok(saved)
        };
        let saved = saved.await;
        if saved.is_err() {
            // Best-effort cleanup: report the original error.
            let _ = tokio::fs::remove_file(&part).await;
        }
        saved
    }

    async fn download<E: From<Error>>(
        &self,
        part: &Path,
        check: impl Fn(&SnapshotDownload) -> Result<(), E>,
    ) -> Result<(SavedSnapshot, Option<bool>), E> {
        let mut downloads = 0;
        loop {
            downloads += 1;
            let mut file = create_private(part).await.map_err(|error| local_error(part, error))?;
            // No retry here: `snapshot` has already retried until its deadline.
            let download = self.snapshot().await?;
            check(&download)?;
            let may_be_stale = download.may_be_stale;
            match write_download(&mut file, part, download).await {
                Err(Error::Unavailable { .. }) if downloads < DOWNLOADS_MAX => {}
                result => return Ok((result?, may_be_stale)),
            }
        }
    }
}

/// Creates a file with mode 0600. An existing one is removed first: it would keep its mode, and others may have it open.
async fn create_private(path: &Path) -> std::io::Result<tokio::fs::File> {
    let _ = tokio::fs::remove_file(path).await;
    tokio::fs::OpenOptions::new().write(true).create_new(true).mode(0o600).open(path).await
}

async fn write_download(
    file: &mut tokio::fs::File,
    path: &Path,
    mut download: SnapshotDownload,
) -> Result<SavedSnapshot, Error> {
    while let Some(chunk) = download.chunk().await? {
        file.write_all(&chunk).await.map_err(|error| local_error(path, error))?;
    }
    file.flush().await.map_err(|error| local_error(path, error))?;
    file.sync_all().await.map_err(|error| local_error(path, error))?;
    Ok(SavedSnapshot { revision: download.revision, bytes: download.received, sha256: download.sha256 })
}

fn local_error(path: &Path, error: std::io::Error) -> Error {
    Error::Local { path: path.to_owned(), error }
}

/// Renames the file to its final name, and fsyncs the directory.
async fn replace(part: &Path, path: &Path) -> std::io::Result<()> {
    tokio::fs::rename(part, path).await?;
    let directory = path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    tokio::fs::File::open(directory).await?.sync_all().await
}

fn partial_path(path: &Path) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(".part");
    PathBuf::from(name)
}

/// The SHA-256 in `Repr-Digest`: `sha-256=:<base64>:`, possibly among others.
fn announced_sha256(headers: &HeaderMap) -> Option<[u8; 32]> {
    let text = headers.get("repr-digest")?.to_str().ok()?;
    let digest = text.split(',').find_map(|member| member.trim().strip_prefix("sha-256=:")?.strip_suffix(':'))?;
    base64::engine::general_purpose::STANDARD.decode(digest).ok()?.try_into().ok()
}

/// Bytes in hexadecimal digits.
struct Hex<'a>(&'a [u8]);

impl fmt::Display for Hex<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use futures::FutureExt as _;

    use super::*;

    /// A client of a node that takes two hours for a snapshot.
    fn client(responds_to_probes: bool) -> Client {
        let send = move |request: reqwest::Request| {
            async move {
                assert!(!request.headers().contains_key("quorate-timeout"));
                if request.url().path() == "/v1/snapshot" || !responds_to_probes {
                    tokio::time::sleep(Duration::from_hours(2)).await;
                }
                let digest = format!("sha-256=:{}=:", "A".repeat(43));
                let response = http::Response::builder().header("repr-digest", digest);
                Ok(reqwest::Response::from(response.header("quorate-snapshot-revision", "9").body("").unwrap()))
            }
            .boxed()
        };
        Client::builder().endpoints(["http://127.0.0.1:1"]).simulated(Arc::new(send)).build().unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn a_download_waits_for_a_large_snapshot_while_the_node_responds() {
        assert_eq!(client(true).snapshot().await.unwrap().revision, Revision::new(9));
        assert!(matches!(client(false).snapshot().await, Err(Error::Unavailable { .. })));
    }
}
