//! The sink for NATS JetStream. A stream for the subject must already exist.
//!
//! An event is delivered once the stream acknowledges it. A change that is sent twice within the stream's duplicate
//! window is stored once. A value becomes a `dataref` if it exceeds the server's `max_payload` or the stream's
//! `max_msg_size`.

use std::error::Error as _;

use async_nats::ConnectOptions;
use async_nats::jetstream::context::{Context, ContextBuilder, PublishError, PublishErrorKind};
use async_nats::jetstream::message::PublishMessage;
use async_nats::jetstream::{self, ErrorCode};

use super::{DeliveryError, EVENT_TYPE, send_by_key};
use crate::sync::event::Event;
use crate::sync::files::SyncFiles;
use crate::types::Brokers;
use crate::wire::SyncDeclaration;

/// The most unacknowledged events.
const IN_FLIGHT_MAX: usize = 256;

/// The first line of a credentials file from `nsc`.
const CREDENTIALS: &str = "-----BEGIN NATS USER JWT-----";

/// The client of a JetStream subject.
pub(in crate::sync) struct Nats {
    context: Context,
    subject: String,
}

impl Nats {
    pub(super) async fn connect(
        brokers: &Brokers,
        declaration: &SyncDeclaration,
        files: &SyncFiles,
    ) -> Result<Self, String> {
        // Without a limit the client would keep reconnecting after the feed has ended.
        let tries = brokers.servers.len();
        let mut options = ConnectOptions::new().name("quorate").require_tls(brokers.is_encrypted).max_reconnects(tries);
        options = match (declaration.user.clone(), files.sink_token(declaration)?) {
            (Some(user), Some(password)) => options.user_and_password(user, password),
            (_, Some(token)) if token.starts_with(CREDENTIALS) => {
                // Omit the parser's error, which may quote the secret NKey seed.
                let invalid = |_| "the token file is not a valid NATS credentials file".to_owned();
                options.credentials(&token).map_err(invalid)?
            }
            (_, Some(token)) => options.token(token),
            (_, None) => options,
        };
        if let Some(tls) = files.tls(declaration)? {
            options = options.tls_client_config(tls.config());
        }
        let scheme = if brokers.is_encrypted { "tls" } else { "nats" };
        let servers: Vec<String> = brokers.servers.iter().map(|server| format!("{scheme}://{server}")).collect();
        let client = options.connect(servers).await.map_err(|error| format!("NATS can't be reached: {error}"))?;
        let context = ContextBuilder::new().max_ack_inflight(IN_FLIGHT_MAX).build(client);
        Ok(Self { context, subject: brokers.name.clone() })
    }

    pub(super) async fn send(&self, events: &mut Vec<Event>) -> Result<(), DeliveryError> {
        send_by_key(events, IN_FLIGHT_MAX, |event| self.send_one(event)).await
    }

    async fn send_one(&self, mut event: Event) -> Result<(), DeliveryError> {
        loop {
            let Err(error) = self.publish(&event).await else { return Ok(()) };
            let subject = &self.subject;
            if !is_too_large(&error) {
                return Err(format!("no JetStream stream acknowledged an event on {subject}: {error}").into());
            }
            if !event.use_dataref() {
                return Err(DeliveryError::Failed(format!(
                    "an event of {} bytes is too large for {subject} ({error}); raise the server's max_payload or the \
                     stream's max_msg_size",
                    event.json.len()
                )));
            }
        }
    }

    async fn publish(&self, event: &Event) -> Result<(), PublishError> {
        // The message id includes the subject: JetStream deduplicates across a whole stream, and another feed may send
        // the same change to another subject.
        let id = format!("{}/{}", self.subject, event.id);
        let message =
            PublishMessage::build().payload(event.json.clone()).header("content-type", EVENT_TYPE).message_id(id);
        self.context.send_publish(self.subject.clone(), message).await?.await.map(drop)
    }
}

/// Whether the event exceeds the server's `max_payload`, which the client checks before it sends, or the stream's
/// `max_msg_size`, which only the server checks.
fn is_too_large(error: &PublishError) -> bool {
    let from_stream = error.source().and_then(|source| source.downcast_ref::<jetstream::Error>());
    error.kind() == PublishErrorKind::MaxPayloadExceeded
        || from_stream.is_some_and(|error| error.error_code() == ErrorCode::STREAM_MESSAGE_EXCEEDS_MAXIMUM)
}
