//! The sink for NATS JetStream. A stream for the subject must already exist.
//!
//! An event is delivered once the stream acknowledges it. A change that is sent twice within the stream's duplicate
//! window is stored once. A value becomes a `dataref` if it exceeds the server's `max_payload` or the stream's
//! `max_msg_size`.

use std::error::Error as _;
use std::fmt::Display;
use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::time::Duration;

use async_nats::jetstream::context::{Context, ContextBuilder, PublishError, PublishErrorKind};
use async_nats::jetstream::message::PublishMessage;
use async_nats::jetstream::{self, ErrorCode};
use async_nats::{Client, ConnectError, ConnectErrorKind, ConnectOptions};
use futures::future::{Either, join, select, select_ok};
use tokio::time::sleep;

use super::{DeliveryError, EVENT_TYPE, send_by_key, server_of};
use crate::net::names::Names;
use crate::sync::event::Event;
use crate::sync::files::SyncFiles;
use crate::types::{Brokers, HostPort};
use crate::wire::SyncDeclaration;

/// The most unacknowledged events.
const IN_FLIGHT_MAX: usize = 256;

/// How long the client's own connection attempt runs alone.
const HEAD_START: Duration = Duration::from_secs(1);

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
        let options = || options(brokers, declaration, files);
        let urls: Vec<String> = brokers.servers.iter().map(|server| url(brokers, server)).collect();
        // Only a client that resolves names by itself follows the servers that a cluster announces, each under its own
        // certificate. So that client starts first, and the addresses from `net::names` race it.
        let by_name = pin!(options()?.connect(urls));
        let by_address = |server| Box::pin(connect_by_address(brokers, server, &options));
        let connected = match select(by_name, select_ok(brokers.servers.iter().map(by_address))).await {
            Either::Left((Ok(client), _)) | Either::Right((Ok((client, _)), _)) => Ok(client),
            Either::Left((Err(error), _)) if is_login_refused(&error) => Err(error),
            Either::Left((Err(error), by_address)) => by_address.await.map(|(client, _)| client).or(Err(error)),
            Either::Right((Err(_), by_name)) => by_name.await,
        };
        let client = connected.map_err(|error| format!("NATS can't be reached: {error}"))?;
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

fn url(brokers: &Brokers, address: &impl Display) -> String {
    let scheme = if brokers.is_encrypted { "tls" } else { "nats" };
    format!("{scheme}://{address}")
}

fn options(brokers: &Brokers, declaration: &SyncDeclaration, files: &SyncFiles) -> Result<ConnectOptions, String> {
    // Without a limit the client would keep reconnecting after the feed has ended.
    let mut options = ConnectOptions::new().name("quorate").max_reconnects(brokers.servers.len());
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

/// Connects to the first address of a server that completes the handshake.
async fn connect_by_address(
    brokers: &Brokers,
    server: &HostPort,
    options: &impl Fn() -> Result<ConnectOptions, String>,
) -> io::Result<Client> {
    let host = server.host().trim_matches(['[', ']']);
    let names = Names::system();
    // The lookup starts at once, so that its addresses are kept even if this attempt is not needed.
    join(names.resolve(host, server_of(brokers)), sleep(HEAD_START)).await.0?;
    let connect = |address: SocketAddr| async move {
        let options = options().map_err(io::Error::other)?.tls_server_name(host);
        options.connect(url(brokers, &address)).await.map_err(io::Error::other)
    };
    let (client, _) = names.race(host, server.port(), server_of(brokers), connect).await?;
    // The name may have moved when the client reconnects.
    client.set_server_pool(url(brokers, server)).await.map_err(io::Error::other)?;
    Ok(client)
}

fn is_login_refused(error: &ConnectError) -> bool {
    matches!(error.kind(), ConnectErrorKind::Authentication | ConnectErrorKind::AuthorizationViolation)
}

/// Whether the event exceeds the server's `max_payload`, which the client checks before it sends, or the stream's
/// `max_msg_size`, which only the server checks.
fn is_too_large(error: &PublishError) -> bool {
    let from_stream = error.source().and_then(|source| source.downcast_ref::<jetstream::Error>());
    error.kind() == PublishErrorKind::MaxPayloadExceeded
        || from_stream.is_some_and(|error| error.error_code() == ErrorCode::STREAM_MESSAGE_EXCEEDS_MAXIMUM)
}
