//! The webhook sink: posts events to a URL, according to Standard Webhooks.
//!
//! Any status other than 2xx is a failure. 410 ends the delivery, and `Retry-After` delays the next attempt. Redirects
//! are not followed, and response bodies are never shown.

use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use bytes::Bytes;
use reqwest::StatusCode;
use reqwest::header::{AUTHORIZATION, CONTENT_TYPE, DATE, HeaderMap, HeaderName, RETRY_AFTER};

use super::signing::Signer;
use super::{DeliveryError, EVENT_BYTES_MAX, EVENT_TYPE, send_by_key};
use crate::client::{http_client, root_cause};
use crate::clock;
use crate::host;
use crate::sync::event::Event;
use crate::sync::files::{SyncFiles, with_sync_options};
use crate::types::WallTime;
use crate::wire::SyncDeclaration;

const BATCH_TYPE: &str = "application/cloudevents-batch+json; charset=UTF-8";

/// How long a receiver has to respond. Standard Webhooks recommends 15 to 30 seconds.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);

/// The longest `Retry-After` that is honoured, so that a wrong header cannot stop a feed for days.
const RETRY_AFTER_MAX: Duration = Duration::from_hours(1);

/// The most concurrent requests, and the most bytes of events in one request.
const REQUESTS_MAX: usize = 16;
const BATCH_BYTES_MAX: usize = 1024 * 1024;

/// The client of a webhook.
pub(in crate::sync) struct Webhook {
    http: reqwest::Client,
    url: String,
    token: Option<String>,
    /// The directory and declaration that locate the token file for rereading; `None` without a token.
    token_source: Option<Arc<(SyncFiles, SyncDeclaration)>>,
    signer: Option<Signer>,
    batch: Option<usize>,
}

impl Webhook {
    pub(super) fn new(url: &str, declaration: &SyncDeclaration, files: &SyncFiles) -> Result<Self, String> {
        let http = http_client(files.tls(declaration)?, url.starts_with("https:"), HeaderMap::new())
            .map_err(|error| error.to_string())?;
        let token = files.sink_token(declaration)?;
        let token_source = token.is_some().then(|| Arc::new((files.clone(), declaration.clone())));
        let batch = declaration.batch.map(|events| events as usize);
        Ok(Self { http, url: url.to_owned(), token, token_source, signer: files.signer(declaration)?, batch })
    }

    /// Rereads the token file, to pick up a renewed token. Keeps the previous token if the file is missing or empty.
    async fn reread_token(&mut self) {
        let Some(source) = self.token_source.clone() else { return };
        if let Ok(Ok(Some(token))) = host::blocking(move || source.0.sink_token(&source.1)).await
            && !token.is_empty()
        {
            self.token = Some(token);
        }
    }

    pub(super) async fn send(&mut self, events: &mut Vec<Event>) -> Result<(), DeliveryError> {
        self.reread_token().await;
        self.post_all(events).await
    }

    async fn post_all(&self, events: &mut Vec<Event>) -> Result<(), DeliveryError> {
        for event in events.iter_mut() {
            event.fit(EVENT_BYTES_MAX);
        }
        let Some(most) = self.batch else {
            return send_by_key(events, REQUESTS_MAX, |event| self.post_one(event)).await;
        };
        while let Some(first) = events.first() {
            let count = batch_len(events, most);
            // The ids of the first and the last event are enough to identify the batch.
            let id = format!("{}+{}", first.id, events[count - 1].id);
            let all: Vec<&[u8]> = events[..count].iter().map(|event| &event.json[..]).collect();
            let body = [&b"["[..], &all.join(&b","[..]), b"]"].concat();
            self.post(&id, BATCH_TYPE, body.into()).await?;
            events.drain(..count);
        }
        Ok(())
    }

    async fn post_one(&self, event: Event) -> Result<(), DeliveryError> {
        self.post(&event.id, EVENT_TYPE, event.json).await
    }

    async fn post(&self, id: &str, media_type: &str, body: Bytes) -> Result<(), DeliveryError> {
        let seconds = clock::wall().get() / 1_000;
        let mut request = self.http.post(&self.url).timeout(RESPONSE_TIMEOUT).header(CONTENT_TYPE, media_type);
        request = request.header("webhook-id", id).header("webhook-timestamp", seconds);
        if let Some(signer) = &self.signer {
            request = request.header("webhook-signature", signer.sign(id, seconds, &body));
        }
        if let Some(token) = &self.token {
            // As text, a header value may hold only ASCII.
            request = request.header(AUTHORIZATION, format!("Bearer {token}").into_bytes());
        }
        let response = request.body(body).send().await.map_err(|error| {
            // The URL may contain a secret.
            format!("the webhook can't be reached: {}", with_sync_options(&root_cause(&error.without_url())))
        })?;
        let status = response.status();
        if status.is_success() {
            return Ok(());
        }
        if status == StatusCode::GONE {
            return Err(DeliveryError::Gone);
        }
        let reason = format!("the webhook answered {status} to the event {id}; it must answer 2xx");
        Err(match retry_after(response.headers(), clock::wall()) {
            Some(delay) => DeliveryError::RetryAfter { delay, reason },
            None => DeliveryError::Failed(reason),
        })
    }
}

/// The delay in `Retry-After`, which is a number of seconds or an HTTP date. An invalid header is ignored.
fn retry_after(headers: &HeaderMap, now: WallTime) -> Option<Duration> {
    let text = |name: HeaderName| headers.get(name)?.to_str().ok().map(str::trim);
    let date = |name: HeaderName| httpdate::parse_http_date(text(name)?).ok()?.duration_since(UNIX_EPOCH).ok();
    let delay = match text(RETRY_AFTER)?.parse() {
        Ok(seconds) => Duration::from_secs(seconds),
        // Measured against the receiver's own clock if possible, because the two clocks may differ.
        Err(_) => date(RETRY_AFTER)?.saturating_sub(date(DATE).unwrap_or(Duration::from_millis(now.get()))),
    };
    Some(delay.min(RETRY_AFTER_MAX)).filter(|delay| !delay.is_zero())
}

/// How many of the first events go into one request; at least one.
fn batch_len(events: &[Event], most: usize) -> usize {
    let mut bytes = 0;
    let fits = |event: &&Event| {
        bytes += event.json.len();
        bytes <= BATCH_BYTES_MAX
    };
    events.iter().take(most).take_while(fits).count().max(1)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tls::tests::MtlsServer;

    #[tokio::test]
    async fn a_tls_failure_is_reported_with_its_cause_and_the_option_that_fixes_it() {
        let server = MtlsServer::start().await;
        let other = MtlsServer::start().await;
        let declaration = SyncDeclaration { cacert_file: Some("ca.crt".to_owned()), ..SyncDeclaration::default() };
        for (trusted, expected) in [
            (&server, "requires a client certificate (--remote-cert and --remote-cert-key)"),
            (
                &other,
                "reached: its certificate is not signed by a trusted CA: pass the CA certificate (--remote-cacert)",
            ),
        ] {
            let webhook = Webhook::new(&server.url(), &declaration, &SyncFiles(trusted.folder.path().to_owned()));
            let error = webhook.unwrap().post("1", EVENT_TYPE, Bytes::new()).await.unwrap_err();
            assert!(matches!(&error, DeliveryError::Failed(why) if why.ends_with(expected)), "{error:?}");
        }
    }

    #[test]
    fn retry_after_is_read_as_seconds_or_as_a_date_and_is_limited() {
        // Sun, 06 Nov 1994 08:49:37 GMT
        let now = WallTime::new(784_111_777_000);
        for (value, date, seconds) in [
            ("120", None, Some(120)),
            ("99999999", None, Some(3_600)),
            ("Sun, 06 Nov 1994 08:50:07 GMT", None, Some(30)),
            ("Sun, 06 Nov 1994 08:50:07 GMT", Some("Sun, 06 Nov 1994 08:50:00 GMT"), Some(7)),
            ("Sun, 06 Nov 1994 08:00:00 GMT", None, None),
            ("0", None, None),
            ("-1", None, None),
            ("soon", None, None),
        ] {
            let mut headers = HeaderMap::new();
            headers.insert(RETRY_AFTER, value.parse().unwrap());
            if let Some(date) = date {
                headers.insert(DATE, date.parse().unwrap());
            }
            assert_eq!(retry_after(&headers, now), seconds.map(Duration::from_secs), "{value}");
        }
        assert_eq!(retry_after(&HeaderMap::new(), now), None);
    }
}
