//! Reads a response as text, with limits on time and size, for support bundles.
//!
//! Nothing that another server sent is returned, not even in an error: a proxy's error page may quote the request's credentials.

use http::Method;

use super::call::{Call, FOREIGN_RESPONSE, REVISION_HEADER, root_cause};
use super::{Client, Error};
use crate::clock;

impl Client {
    /// The body of `GET target`, within the timeout. `admit` gets the length of each chunk, and can end the call with a
    /// reason.
    pub(crate) async fn document(
        &self,
        target: &str,
        mut admit: impl FnMut(usize) -> Result<(), String>,
    ) -> Result<String, Error> {
        let deadline = clock::now() + self.inner.timeout;
        let unavailable = |last: String| Error::Unavailable { attempts: 1, last, problem: None };
        let opened = self.open(Call::read(Method::GET, target.to_owned())).await;
        let (headers, mut response) = opened.map_err(without_excerpt)?;
        if !headers.contains_key(REVISION_HEADER) {
            return Err(unavailable(FOREIGN_RESPONSE.to_owned()));
        }
        let mut body = Vec::new();
        loop {
            let piece = match tokio::time::timeout_at(deadline, response.chunk()).await {
                Ok(Ok(Some(piece))) => piece,
                Ok(Ok(None)) => return Ok(String::from_utf8_lossy(&body).into_owned()),
                Ok(Err(error)) => {
                    return Err(unavailable(format!("the response was interrupted: {}", root_cause(&error))));
                }
                Err(_) => return Err(unavailable("the response was not complete within the timeout".to_owned())),
            };
            admit(piece.len()).map_err(unavailable)?;
            body.extend_from_slice(&piece);
        }
    }
}

fn without_excerpt(mut error: Error) -> Error {
    if let Error::Unavailable { last, .. } = &mut error
        && let Some(start) = last.find(FOREIGN_RESPONSE)
        && let Some(end) = last[start..].find(',')
    {
        last.truncate(start + end);
    }
    error
}
