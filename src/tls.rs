//! TLS between members, for clients, and for outbound connections.
//!
//! After [`install`], every TLS connection of this process uses ring, and outbound connections are verified against the
//! system's root certificates. Members accept only each other as peers (`members`).

mod authority;
mod client;
mod der;
mod expiry;
mod identity;
mod members;
mod names;
mod node;
mod pem;
mod stream;

pub use authority::{Authority, Issued};
pub(crate) use client::certificate_rejection;
pub use client::{ClientTls, what_to_do};
pub(crate) use expiry::{ChainLink, Expiry};
pub use node::{NodeTls, TlsFiles};
pub(crate) use pem::ignored_certificates;
pub use stream::Stream;

/// What to do where [`has_roots`] says no.
pub const NO_ROOTS: &str = "this machine has no root certificates, so no https:// server can be verified; install them (the package \
                            ca-certificates), or set SSL_CERT_FILE to a CA bundle";

/// Chooses ring for the whole process. Done again, it changes nothing.
pub fn install() {
    // An error says that one is installed already, which is the same one: nothing else in this program does.
    let _ = rustls::crypto::ring::default_provider().install_default();
}

/// Whether the system trusts anybody. Where it does not, no client can be built that should check certificates.
#[must_use]
pub fn has_roots() -> bool {
    !rustls_native_certs::load_native_certs().certs.is_empty()
}
