//! The webhook sink: posts events to a URL, signed according to Standard Webhooks.
//!
//! An event is sent again after any status other than 2xx. Redirects are not followed, and response bodies are never
//! shown.

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use reqwest::header::{AUTHORIZATION, CONTENT_TYPE, HeaderMap};
use ring::hmac;

use super::{EVENT_TYPE, send_by_key};
use crate::client::http_client;
use crate::clock;
use crate::sync::event::Event;
use crate::sync::files::SyncFiles;
use crate::wire::SyncDeclaration;

const BATCH_TYPE: &str = "application/cloudevents-batch+json; charset=UTF-8";

/// How long a receiver may take for an answer; as long as Standard Webhooks advise.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(20);

/// The most requests under way at a time, and the most bytes of events in one.
const AT_ONCE: usize = 16;
const BATCH_BYTES_MAX: usize = 1024 * 1024;

/// What secrets begin with that are written as Standard Webhooks have it.
const SECRET_PREFIX: &str = "whsec_";

/// See the module.
pub(in crate::sync) struct Webhook {
    http: reqwest::Client,
    url: String,
    authorization: Option<String>,
    secret: Option<hmac::Key>,
    batch: Option<usize>,
}

impl Webhook {
    pub(super) fn new(url: &str, declaration: &SyncDeclaration, files: &SyncFiles) -> Result<Self, String> {
        let http = http_client(files.tls(declaration)?, url.starts_with("https:"), HeaderMap::new())
            .map_err(|error| error.to_string())?;
        let authorization = files.token(declaration)?.map(|token| format!("Bearer {token}"));
        let secret = declaration.secret_file.as_deref().map(|name| files.line(name)).transpose()?;
        let secret = secret.map(|secret| key_of(&secret)).transpose()?;
        let batch = declaration.batch.map(|events| events as usize);
        Ok(Self { http, url: url.to_owned(), authorization, secret, batch })
    }

    pub(super) async fn take(&self, events: &mut Vec<Event>) -> Result<(), String> {
        let Some(most) = self.batch else {
            return send_by_key(events, AT_ONCE, |event| self.post_one(event)).await;
        };
        while let Some(first) = events.first() {
            let count = fitting(events, most);
            // Others between the same two would be others of the same revisions, which there are not.
            let id = format!("{}+{}", first.id, events[count - 1].id);
            let all: Vec<&[u8]> = events[..count].iter().map(|event| &event.json[..]).collect();
            let body = [&b"["[..], &all.join(&b","[..]), b"]"].concat();
            self.post(&id, BATCH_TYPE, body.into()).await?;
            events.drain(..count);
        }
        Ok(())
    }

    async fn post_one(&self, event: Event) -> Result<(), String> {
        self.post(&event.id, EVENT_TYPE, event.json).await
    }

    async fn post(&self, id: &str, media_type: &str, body: Bytes) -> Result<(), String> {
        let seconds = clock::wall().get() / 1_000;
        let mut request = self.http.post(&self.url).timeout(ANSWER_TIMEOUT).header(CONTENT_TYPE, media_type);
        request = request.header("webhook-id", id).header("webhook-timestamp", seconds);
        if let Some(secret) = &self.secret {
            request = request.header("webhook-signature", signature(secret, id, seconds, &body));
        }
        if let Some(authorization) = &self.authorization {
            request = request.header(AUTHORIZATION, authorization);
        }
        // The URL may have what only the receiver should know.
        let answer = request.body(body).send().await.map_err(|error| {
            let error = error.without_url();
            let cause = std::error::Error::source(&error).map(|cause| format!(": {cause}")).unwrap_or_default();
            format!("the webhook can't be reached: {error}{cause}")
        })?;
        match answer.status() {
            status if status.is_success() => Ok(()),
            status => Err(format!("the webhook answered {status} to the event {id}; it has to answer 2xx")),
        }
    }
}

/// How many of the first events go into one request; at least one.
fn fitting(events: &[Event], most: usize) -> usize {
    let mut bytes = 0;
    let fits = |event: &&Event| {
        bytes += event.json.len();
        bytes <= BATCH_BYTES_MAX
    };
    events.iter().take(most).take_while(fits).count().max(1)
}

/// The signing key in a secret file.
pub(in crate::sync) fn key_of(secret: &str) -> Result<hmac::Key, String> {
    let bytes = match secret.strip_prefix(SECRET_PREFIX) {
        // The decoder's error would quote a byte of the secret.
        Some(encoded) => {
            STANDARD.decode(encoded).map_err(|_| format!("the secret is not base64 after {SECRET_PREFIX}"))?
        }
        None => secret.as_bytes().to_vec(),
    };
    if bytes.is_empty() {
        return Err("the secret of the webhook is empty".to_owned());
    }
    Ok(hmac::Key::new(hmac::HMAC_SHA256, &bytes))
}

fn signature(secret: &hmac::Key, id: &str, seconds: u64, body: &[u8]) -> String {
    let signed = hmac::sign(secret, &[format!("{id}.{seconds}.").as_bytes(), body].concat());
    format!("v1,{}", STANDARD.encode(signed.as_ref()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_is_signed_as_standard_webhooks_have_it() {
        // The example of their libraries.
        let secret = key_of("whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw").unwrap();
        let signed = signature(&secret, "msg_p5jXN8AQM9LWM0D4loKWxJek", 1_614_265_330, b"{\"test\": 2432232314}");
        assert_eq!(signed, "v1,g0hM9SsE+OTPJTGt/tmIKtSyZlE3uFJELVlNIOLJ1OE=");
        assert!(key_of("whsec_!").is_err() && key_of("").is_err() && key_of("plain text").is_ok());
    }
}
