//! The sink for NATS JetStream. A stream for the subject must already exist.
//!
//! An event is delivered once the stream acknowledges it. A change that is sent twice within the stream's duplicate
//! window is stored once.

use async_nats::jetstream::context::{Context, ContextBuilder};
use async_nats::jetstream::message::PublishMessage;
use async_nats::{ConnectOptions, jetstream};

use super::{EVENT_TYPE, send_by_key};
use crate::sync::event::Event;
use crate::sync::files::SyncFiles;
use crate::types::Brokers;
use crate::wire::SyncDeclaration;

/// The most events under way at a time.
const AT_ONCE: usize = 256;

/// What files with credentials of a user begin with, as `nsc` makes them.
const CREDENTIALS: &str = "-----BEGIN NATS USER JWT-----";

/// See the module.
pub(in crate::sync) struct Nats {
    context: Context,
    subject: String,
}

impl Nats {
    pub(super) async fn reach(
        brokers: &Brokers,
        declaration: &SyncDeclaration,
        files: &SyncFiles,
    ) -> Result<Self, String> {
        // Without an end it would try for as long as the node runs, also once nobody wants it any more.
        let tries = brokers.servers.len();
        let mut options = ConnectOptions::new().name("quorate").require_tls(brokers.is_encrypted).max_reconnects(tries);
        options = match (declaration.user.clone(), files.token(declaration)?) {
            (Some(user), Some(password)) => options.user_and_password(user, password),
            (_, Some(token)) if token.starts_with(CREDENTIALS) => {
                // The parser's error may quote the seed.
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
        let context = ContextBuilder::new().max_ack_inflight(AT_ONCE).build(client);
        Ok(Self { context, subject: brokers.name.clone() })
    }

    pub(super) async fn take(&self, events: &mut Vec<Event>) -> Result<(), String> {
        send_by_key(events, AT_ONCE, |event| self.publish(event)).await
    }

    async fn publish(&self, event: Event) -> Result<(), String> {
        let wrong = |error: jetstream::context::PublishError| {
            format!("no JetStream stream acknowledged an event on {}: {error}", self.subject)
        };
        // A stream looks for duplicates in all its subjects, and another feed may tell the same change on another one.
        let id = format!("{}/{}", self.subject, event.id);
        let message = PublishMessage::build().payload(event.json).header("content-type", EVENT_TYPE).message_id(id);
        let taken = self.context.send_publish(self.subject.clone(), message).await.map_err(wrong)?;
        taken.await.map(drop).map_err(wrong)
    }
}
