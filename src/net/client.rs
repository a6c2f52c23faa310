//! What a connection shows about its client.

use std::net::IpAddr;

/// What a connection proves about its client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Trust {
    /// It has a verified client certificate, or no web page can have opened it from this machine under a foreign name.
    Proven,
    /// It is plaintext TCP from this machine.
    LocalPlaintext,
    /// It comes from another machine, without a certificate.
    Remote,
}

/// The client at the other end of a connection.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ClientConnection {
    pub(crate) ip: IpAddr,
    pub(crate) trust: Trust,
}
