//! The sink for NATS JetStream. A stream for the subject must already exist.
//!
//! An event is delivered once the stream acknowledges it. A change that is sent twice within the stream's duplicate
//! window is stored once. A value becomes a `dataref` if it exceeds the server's `max_payload` or the stream's
//! `max_msg_size`.

use std::error::Error as _;
use std::net::SocketAddr;

use async_nats::ConnectOptions;
use async_nats::jetstream::context::{Context, ContextBuilder, PublishError, PublishErrorKind};
use async_nats::jetstream::message::PublishMessage;
use async_nats::jetstream::{self, ErrorCode};
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;

use super::{DeliveryError, EVENT_TYPE, connect_to_broker, send_by_key, server_of};
use crate::net::names::{Names, Server};
use crate::sync::event::Event;
use crate::sync::files::SyncFiles;
use crate::types::{Brokers, HostPort};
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
        // The client can't use `net::names`, so it gets an address that has just accepted a connection.
        let probe = |server| async move { (server, reachable_address(server, server_of(brokers)).await) };
        let mut probes: FuturesUnordered<_> = brokers.servers.iter().map(probe).collect();
        let mut errors = Vec::new();
        while let Some((server, address)) = probes.next().await {
            let options = options(brokers, server, declaration, files)?;
            let connected = match address {
                Ok(address) => options.connect(address.to_string()).await.map_err(|error| format!("{server}: {error}")),
                Err(error) => Err(error),
            };
            match connected {
                Ok(client) => {
                    let context = ContextBuilder::new().max_ack_inflight(IN_FLIGHT_MAX).build(client);
                    return Ok(Self { context, subject: brokers.name.clone() });
                }
                Err(error) => errors.push(error),
            }
        }
        Err(format!("NATS can't be reached: {}", errors.join("; ")))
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

async fn reachable_address(server: &HostPort, kind: Server) -> Result<SocketAddr, String> {
    let connection = connect_to_broker(Names::system(), server.host(), server.port(), kind).await?;
    connection.peer_addr().map_err(|error| format!("{server}: {error}"))
}

/// The options for a connection to one of the addresses of `server`.
fn options(
    brokers: &Brokers,
    server: &HostPort,
    declaration: &SyncDeclaration,
    files: &SyncFiles,
) -> Result<ConnectOptions, String> {
    // The feed connects again after a failure, with a new lookup. The client must not go on after the feed has ended.
    let mut options = ConnectOptions::new().name("quorate").max_reconnects(brokers.servers.len());
    options = options.tls_server_name(server.host().trim_matches(['[', ']']));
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
    Ok(match files.tls(declaration)? {
        Some(tls) => options.require_tls(true).tls_client_config(tls.config()),
        None if brokers.is_encrypted => options.require_tls(true),
        // The server can still require TLS.
        None => options.tls_optional(),
    })
}

/// Whether the event exceeds the server's `max_payload`, which the client checks before it sends, or the stream's
/// `max_msg_size`, which only the server checks.
fn is_too_large(error: &PublishError) -> bool {
    let from_stream = error.source().and_then(|source| source.downcast_ref::<jetstream::Error>());
    error.kind() == PublishErrorKind::MaxPayloadExceeded
        || from_stream.is_some_and(|error| error.error_code() == ErrorCode::STREAM_MESSAGE_EXCEEDS_MAXIMUM)
}
