//! Continues a transfer after the link or the store has failed in the middle of it.
//!
//! object_store counts its retry timeout from the start of a request, so it never repeats one that has run for long.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::stream::BoxStream;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use object_store::path::Path;
use object_store::retry::{RetryContext, RetryFailure, RetryPolicy};
use object_store::{GetOptions, GetResult, GetResultPayload, ObjectStore};

use super::{ANSWER_TIMEOUT, StoreError, content, with_timeout};
use crate::clock;

/// A transfer fails once it has made no progress for this long.
const OUTAGE_MAX: Duration = if cfg!(test) { Duration::from_millis(50) } else { Duration::from_mins(2) };

const RETRY_PAUSE: Duration = Duration::from_millis(if cfg!(test) { 1 } else { 500 });

/// The minimum number of attempts to upload a part. One attempt on a slow link can take all of [`OUTAGE_MAX`].
const PART_ATTEMPTS_MIN: usize = 5;

type Pieces = BoxStream<'static, Result<Bytes, StoreError>>;

/// The download of a range of an object.
pub(super) struct Download {
    store: Arc<dyn ObjectStore>,
    path: Path,
    name: String,
    /// The byte range that has not arrived yet.
    rest: Range<u64>,
    response: Option<Pieces>,
    /// Whether the object is a local file. Disk errors are not retried.
    is_local: bool,
}

impl Download {
    pub(super) fn new(store: Arc<dyn ObjectStore>, path: Path, name: String, range: Range<u64>) -> Self {
        Self { store, path, name, rest: range, response: None, is_local: false }
    }

    /// Continues the download from `response`, which holds the remaining byte range.
    pub(super) fn read_from(&mut self, response: GetResult) -> &mut Pieces {
        self.is_local = matches!(response.payload, GetResultPayload::File(..));
        self.response.insert(content(&self.name, response))
    }

    pub(super) fn into_stream(self) -> Pieces {
        let next = |mut download: Self| async move { Ok(download.next().await?.map(|piece| (piece, download))) };
        stream::try_unfold(self, next).boxed()
    }

    async fn next(&mut self) -> Result<Option<Bytes>, StoreError> {
        let mut failed_at = None;
        loop {
            let error = match self.try_next().await {
                Err(error) if error.is_transient() && !self.is_local => error,
                result => return result,
            };
            if self.rest.is_empty() {
                return Ok(None);
            }
            match failed_at {
                None => {
                    tracing::warn!(object = self.name, offset = self.rest.start, %error, "download failed; resuming");
                    failed_at = Some(clock::now());
                }
                Some(at) if at.elapsed() >= OUTAGE_MAX => return Err(error),
                Some(_) => tokio::time::sleep(RETRY_PAUSE).await,
            }
            self.response = None;
        }
    }

    async fn try_next(&mut self) -> Result<Option<Bytes>, StoreError> {
        let response = if let Some(response) = &mut self.response {
            response
        } else {
            let options = GetOptions { range: Some(self.rest.clone().into()), ..GetOptions::default() };
            let response = with_timeout(ANSWER_TIMEOUT, self.store.get_opts(&self.path, options)).await?;
            self.read_from(response.map_err(|error| StoreError::of(&self.name, &error))?)
        };
        while let Some(piece) = response.try_next().await? {
            // An empty piece is no progress.
            if !piece.is_empty() {
                self.rest.start += piece.len() as u64;
                return Ok(Some(piece));
            }
        }
        Ok(None)
    }
}

/// The retry policy for the parts of a multipart upload.
#[derive(Debug, Default)]
pub(super) struct PartRetries {
    has_retried: AtomicBool,
}

impl PartRetries {
    /// Waits for a part to be stored. Each attempt gets at least `limit`.
    pub(super) async fn wait(
        &self,
        limit: Duration,
        mut part: object_store::UploadPart,
    ) -> Result<object_store::Result<()>, StoreError> {
        loop {
            let result = with_timeout(limit, &mut part).await;
            if !self.has_retried.swap(false, Ordering::Relaxed) || result.is_ok() {
                return result;
            }
        }
    }
}

#[async_trait::async_trait]
impl RetryPolicy for PartRetries {
    async fn retry(&self, context: RetryContext) -> bool {
        let is_transient = match context.failure {
            // S3 reports some errors in the body of an HTTP 200 response.
            RetryFailure::Status(status) => matches!(status.as_u16(), 200 | 408 | 429 | 500 | 502..=504),
            _ => true,
        };
        if !is_transient || context.attempt >= PART_ATTEMPTS_MIN && context.elapsed >= OUTAGE_MAX {
            return false;
        }
        if context.attempt == 1 {
            tracing::warn!(failure = ?context.failure, "the upload of a part failed; sending it again");
        }
        self.has_retried.store(true, Ordering::Relaxed);
        tokio::time::sleep(RETRY_PAUSE).await;
        true
    }
}
