//! TLS between members, for clients, and for outbound connections.
//!
//! After [`install`], every TLS connection of this process uses ring, and outbound connections are verified against the
//! system's root certificates. Members accept only each other as peers (`verifier`).

mod address;
mod ca;
mod client;
mod crypto;
mod der;
mod errors;
mod expiry;
mod identity;
mod leaf;
mod loaded;
mod names;
mod node;
mod pem;
mod settings;
mod stream;
#[cfg(test)]
pub(crate) mod tests;
mod trust;
mod verifier;

pub(crate) use ca::hosts_in;
pub use ca::{CertificateAuthority, IssuedCertificate};
pub use client::ClientTls;
pub(crate) use client::{ServerTrust, certificate_rejection, explain};
pub(crate) use errors::{describe, is_untrusted};
pub(crate) use expiry::ChainLink;
#[cfg(test)]
pub(crate) use expiry::Expiry;
pub(crate) use expiry::FileExpiry;
pub use node::NodeTls;
pub(crate) use pem::ignored_certificates;
pub use settings::TlsFiles;
pub(crate) use settings::{PeerIdentity, TlsSettings, TlsVersion};
pub use stream::Stream;

/// The error message for a system without root certificates.
pub(crate) const NO_ROOTS: &str = "this machine has no root certificates, so no https:// server can be verified; install them (the package \
                            ca-certificates), or set SSL_CERT_FILE to a CA bundle";

/// Selects ring as the crypto provider of the process. Idempotent.
pub fn install() {
    // An error means that a provider is already installed. Nothing else in this program installs one, so it is ring.
    let _ = crypto::default_provider().install_default();
}
