//! Downloads the audit log of a node. An interrupted download is an error.

use std::time::Duration;

use bytes::Bytes;
use futures::stream::{self, Stream};
use http::Method;

use super::call::Call;
use super::{Client, Error};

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
