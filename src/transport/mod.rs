//! RPC between members: calls with a deadline over persistent connections, with separate connections for each kind of
//! traffic.
//!
//! A response always belongs to its call. A call ends by its deadline. A heartbeat never waits for a snapshot. Message
//! contents, authorization and retries are up to `raft`.
//!
//! [`tcp`] is the client and [`listener`] the server. `memory` replaces both in unit tests. A connection
//! starts with a handshake, followed by request and response frames. A pipe sends requests without waiting for
//! responses; the listener still handles them one at a time.

mod dial;
mod frames;
mod handshake;
pub mod listener;
#[cfg(test)]
pub(crate) mod memory;
pub mod metrics;
mod pipe;
mod pool;
pub mod tcp;
#[cfg(test)]
mod tests;

use std::collections::HashMap;
use std::future::Future;
use std::pin::Pin;
use std::time::Duration;

use bytes::Bytes;

use crate::clock::Instant;
pub use crate::net::names::{LookupCallback, LookupError, Names};

/// The reason in the error of an abandoned call.
const ABANDONED: &str = "it stopped responding";

/// The kinds of traffic; each has connections of its own.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
#[repr(u8)]
pub enum Channel {
    /// Heartbeats, ReadIndex requests and periodic probes: small and urgent. Their round trips are measured.
    Heartbeat = 1,
    /// Log replication.
    Append = 2,
    /// Votes, leadership transfer, probes.
    Control = 3,
    /// Snapshot parts.
    Snapshot = 4,
    /// Client commands on their way to the leader.
    Forward = 5,
}

impl Channel {
    /// Every channel, in the order of their numbers.
    pub const ALL: [Self; 5] = [Self::Heartbeat, Self::Append, Self::Control, Self::Snapshot, Self::Forward];

    /// The name in metrics and logs.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Heartbeat => "heartbeat",
            Self::Append => "append",
            Self::Control => "control",
            Self::Snapshot => "snapshot",
            Self::Forward => "forward",
        }
    }

    /// Its number on the wire.
    pub const fn code(self) -> u8 {
        self as u8
    }

    /// The channel of a number; `None` if this program knows no such channel.
    pub(crate) fn from_code(code: u8) -> Option<Self> {
        Self::ALL.into_iter().find(|channel| channel.code() == code)
    }

    /// Its index in [`Channel::ALL`].
    const fn index(self) -> usize {
        self as usize - 1
    }
}

/// The largest request or answer, in bytes. The largest transaction fits, together with the other entries of an append.
pub const FRAME_BYTES_MAX: usize = 64 * 1024 * 1024;

const _: () = assert!(FRAME_BYTES_MAX >= 2 * crate::types::limits::REQUEST_BYTES_CEILING);

/// Why a call got no response.
#[derive(Debug, thiserror::Error)]
pub enum CallError {
    /// No connection could be made, so nothing was sent: the peer did not see the call.
    #[error("can't reach {peer}: {reason}")]
    Unreachable {
        /// The address that was dialled.
        peer: String,
        /// The error from the operating system or the peer.
        reason: String,
    },
    /// The call may have reached the peer, but no answer came: the connection broke or time ran out.
    #[error("no response from {peer}: {reason}")]
    NoAnswer {
        /// The address that was called.
        peer: String,
        /// Why no response arrived.
        reason: String,
    },
    /// The message is larger than a frame may be ([`FRAME_BYTES_MAX`]); nothing was sent.
    #[error("a message of {bytes} bytes is over the frame limit of {limit} bytes")]
    TooLarge {
        /// Size of the message.
        bytes: usize,
        /// The limit.
        limit: usize,
    },
}

/// A boxed future, so that the traits here can be used as objects.
pub type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// Sends requests on one connection without waiting for responses, which arrive in request order. Dropping it with
/// requests in flight closes the connection.
pub trait Pipe: Send {
    /// Writes a request to the socket by `deadline`. An error closes the pipe, and requests in flight get no response.
    fn send<'a>(&'a mut self, request: Bytes, deadline: Instant) -> BoxFuture<'a, Result<(), CallError>>;

    /// Waits until `deadline` for the response to the oldest request in flight. Cancel-safe. An error closes the pipe.
    fn answer<'a>(&'a mut self, deadline: Instant) -> BoxFuture<'a, Result<Bytes, CallError>>;
}

/// Calls to other members.
pub trait Transport: Send + Sync + 'static {
    /// Sends one request to the member at `peer` (`host:port`), and waits for its response until `deadline`.
    fn call<'a>(
        &'a self,
        peer: &'a str,
        channel: Channel,
        request: Bytes,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<Bytes, CallError>>;

    /// Like [`Self::call`], but also stops waiting once `abandoned` completes. Unless the transport knows that nothing
    /// was sent, the error is then [`CallError::NoAnswer`].
    fn call_until<'a>(
        &'a self,
        peer: &'a str,
        channel: Channel,
        request: Bytes,
        deadline: Instant,
        abandoned: BoxFuture<'a, ()>,
    ) -> BoxFuture<'a, Result<Bytes, CallError>> {
        Box::pin(async move {
            tokio::select! {
                biased;
                result = self.call(peer, channel, request, deadline) => result,
                () = abandoned => Err(CallError::NoAnswer { peer: peer.to_owned(), reason: ABANDONED.to_owned() }),
            }
        })
    }

    /// Like [`Self::call`], on a connection that is opened for it. Only such a call's failure is evidence about the
    /// peer, because a firewall or a proxy may have dropped older connections.
    fn call_fresh<'a>(
        &'a self,
        peer: &'a str,
        channel: Channel,
        request: Bytes,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<Bytes, CallError>> {
        self.call(peer, channel, request, deadline)
    }

    /// Like [`Self::call`], but accepts any member at the address, even if [`Self::expect`] names one. A host name gets
    /// a new connection, because a pooled one may lead to a member that has since left that name.
    fn ask_anybody<'a>(
        &'a self,
        peer: &'a str,
        channel: Channel,
        request: Bytes,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<Bytes, CallError>> {
        self.call(peer, channel, request, deadline)
    }

    /// Opens and closes a connection, so that [`Self::is_outdated`] is current. Returns whether a supported release has
    /// accepted it.
    fn check_release<'a>(&'a self, _peer: &'a str, _deadline: Instant) -> BoxFuture<'a, bool> {
        Box::pin(std::future::ready(false))
    }

    /// Whether the last connection to a peer has led to a release before 0.4.0. Only [`Self::ask_anybody`] reaches it.
    fn is_outdated(&self, _peer: &str) -> bool {
        false
    }

    /// Whether members are identified by the names in their certificates.
    fn knows_names(&self) -> bool {
        false
    }

    /// Whether a [`Self::pipe`] has several requests in flight. Without that, only snapshots use one.
    fn has_pipes(&self) -> bool {
        false
    }

    /// Opens a pipe to the member at `peer`, within `deadline`.
    fn pipe<'a>(
        &'a self,
        peer: &'a str,
        _channel: Channel,
        _deadline: Instant,
    ) -> BoxFuture<'a, Result<Box<dyn Pipe>, CallError>> {
        let reason = "this transport does not support pipelining".to_owned();
        Box::pin(std::future::ready(Err(CallError::Unreachable { peer: peer.to_owned(), reason })))
    }

    /// Like [`Self::pipe`], on a connection that is opened for it and closed with it. Other calls keep theirs.
    fn pipe_fresh<'a>(
        &'a self,
        peer: &'a str,
        channel: Channel,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<Box<dyn Pipe>, CallError>> {
        self.pipe(peer, channel, deadline)
    }

    /// The last measured round-trip time to a peer, if any.
    fn rtt(&self, _peer: &str) -> Option<Duration> {
        None
    }

    /// When a peer last responded; `None` if it never did or this is not tracked.
    fn last_ok(&self, _peer: &str) -> Option<Instant> {
        None
    }

    /// Sets the member name that is expected at each address, if members have certificates. At other addresses, any
    /// member is accepted.
    fn expect(&self, _members: HashMap<String, String>) {}

    /// Sets the test for a response from another node than the intended one. Its connection is not used again.
    fn close_misdirected(&self, _is_misdirected: fn(&[u8]) -> bool) {}
}

/// What a connection proves about its caller.
#[derive(Debug, Clone)]
pub struct PeerCaller {
    /// The member name in its certificate, if members are identified by name.
    pub(crate) name: Option<String>,
    /// Whether it has a certificate from the members' CA.
    pub(crate) has_certificate: bool,
    /// Whether it is on this machine.
    pub(crate) is_local: bool,
    /// Whether it runs 0.4.0 or an earlier release. Only [`Transport::is_outdated`] distinguishes these.
    pub(crate) may_be_outdated: bool,
}

impl PeerCaller {
    /// A caller in this process.
    pub(crate) const LOCAL: Self = Self { name: None, has_certificate: false, is_local: true, may_be_outdated: false };
}

/// Answers calls of other members.
pub trait PeerHandler: Send + Sync + 'static {
    /// Handles one request. The requests of one connection are handled sequentially. Return `None` for a request that
    /// is not part of the protocol, which closes the connection without a response.
    fn handle(&self, channel: Channel, request: Bytes) -> BoxFuture<'_, Option<Bytes>>;

    /// Like [`Self::handle`], for a caller on a connection.
    fn handle_of(&self, _caller: &PeerCaller, channel: Channel, request: Bytes) -> BoxFuture<'_, Option<Bytes>> {
        self.handle(channel, request)
    }
}
