//! The TLS settings of a node, and the rules for combining them.
//!
//! A setting that would have no effect is an error, because the operator would rely on a check that is not made.

use std::fmt;
use std::path::{Path, PathBuf};
use std::str::FromStr;

use crate::types::InvalidValue;

/// The paths of a node's certificates and key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TlsFiles {
    /// The node's certificate, for clients and members, with its intermediates.
    pub certificate: PathBuf,
    /// The certificate's private key.
    pub key: PathBuf,
    /// The CA certificates that sign member certificates.
    pub authority: PathBuf,
    /// The CA certificates that sign client certificates, if clients must use mTLS.
    pub clients: Option<PathBuf>,
}

/// How a node authenticates other members.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) enum PeerIdentity {
    /// By the CA and the `quorate://CLUSTER/NODE` name.
    #[default]
    Name,
    /// By the CA and the address, as etcd does.
    Address,
    /// Like `Address`, but a caller may have any address.
    Ca,
    /// Like `Address`, but a caller needs no certificate.
    None,
}

impl fmt::Display for PeerIdentity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Name => "name",
            Self::Address => "address",
            Self::Ca => "ca",
            Self::None => "none",
        })
    }
}

impl FromStr for PeerIdentity {
    type Err = InvalidValue;

    fn from_str(text: &str) -> Result<Self, InvalidValue> {
        let found = [Self::Name, Self::Address, Self::Ca, Self::None].into_iter().find(|one| one.to_string() == text);
        found
            .ok_or_else(|| InvalidValue::new(format!("'{text}' is not a peer identity; use name, address, ca or none")))
    }
}

/// A version of the TLS protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TlsVersion {
    Tls12,
    Tls13,
}

impl fmt::Display for TlsVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if *self == Self::Tls12 { "1.2" } else { "1.3" })
    }
}

impl FromStr for TlsVersion {
    type Err = InvalidValue;

    fn from_str(text: &str) -> Result<Self, InvalidValue> {
        match text.strip_prefix("TLS").unwrap_or(text) {
            "1.2" => Ok(Self::Tls12),
            "1.3" => Ok(Self::Tls13),
            _ => Err(InvalidValue::new(format!("'{text}' is not a supported TLS version; use TLS1.2 or TLS1.3"))),
        }
    }
}

/// The TLS settings of a node. Each field is the flag `--tls-FIELD`. The default is plaintext on both ports.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct TlsSettings {
    pub(crate) cert: Option<PathBuf>,
    pub(crate) key: Option<PathBuf>,
    /// Whether the client port has a self-signed certificate that is generated at startup.
    pub(crate) auto: bool,
    pub(crate) client_ca: Option<PathBuf>,
    pub(crate) client_crl: Option<PathBuf>,
    pub(crate) client_allowed_hostname: Vec<String>,
    /// Whether the Common Name of a client certificate is the user.
    pub(crate) client_common_name: bool,
    /// The CAs of members.
    pub(crate) ca: Option<PathBuf>,
    /// Replaces `cert` between members.
    pub(crate) peer_cert: Option<PathBuf>,
    pub(crate) peer_key: Option<PathBuf>,
    /// Replaces `peer_cert` when this node calls a member.
    pub(crate) peer_client_cert: Option<PathBuf>,
    pub(crate) peer_client_key: Option<PathBuf>,
    /// Like `auto`, for the peer port. No member is authenticated.
    pub(crate) peer_auto: bool,
    /// Whether `cert` is for clients only.
    pub(crate) peer_plaintext: bool,
    pub(crate) peer_identity: PeerIdentity,
    pub(crate) peer_crl: Option<PathBuf>,
    pub(crate) peer_allowed_cn: Vec<String>,
    pub(crate) peer_allowed_hostname: Vec<String>,
    /// Whether both ports also accept plaintext, and members without TLS are called in plaintext.
    pub(crate) optional: bool,
    pub(crate) min_version: Option<TlsVersion>,
    pub(crate) max_version: Option<TlsVersion>,
    /// The allowed cipher suites of TLS 1.2; all if empty.
    pub(crate) cipher_suites: Vec<String>,
}

impl From<TlsFiles> for TlsSettings {
    fn from(TlsFiles { certificate, key, authority, clients }: TlsFiles) -> Self {
        Self { cert: Some(certificate), key: Some(key), ca: Some(authority), client_ca: clients, ..Self::default() }
    }
}

/// Fails if one of the `flags` is set although the condition that it `needs` is not met.
fn require(is_met: bool, needs: &str, flags: &[(&str, bool)]) -> Result<(), InvalidValue> {
    match flags.iter().find(|(_, is_set)| *is_set && !is_met) {
        Some((flag, _)) => Err(InvalidValue::new(format!("--tls-{flag} {needs}"))),
        None => Ok(()),
    }
}

impl TlsSettings {
    /// Whether the client port uses TLS.
    pub(crate) fn secures_clients(&self) -> bool {
        self.cert.is_some() || self.auto
    }

    /// Whether members use TLS between each other.
    pub(crate) fn secures_peers(&self) -> bool {
        self.peer_files().is_some() || self.peer_auto
    }

    /// The peer identity in effect.
    pub(super) fn identity(&self) -> PeerIdentity {
        if self.peer_files().is_some() { self.peer_identity } else { PeerIdentity::None }
    }

    /// The certificate and key of the client port.
    pub(super) fn server_files(&self) -> Option<(&Path, &Path)> {
        self.cert.as_deref().zip(self.key.as_deref())
    }

    /// The certificate and key of the peer port.
    pub(super) fn peer_files(&self) -> Option<(&Path, &Path)> {
        let files = self.peer_cert.as_deref().zip(self.peer_key.as_deref()).or(self.server_files());
        files.filter(|_| !self.peer_plaintext && !self.peer_auto)
    }

    /// The certificate and key with which this node calls members.
    pub(super) fn caller_files(&self) -> Option<(&Path, &Path)> {
        self.peer_client_cert.as_deref().zip(self.peer_client_key.as_deref()).or(self.peer_files())
    }

    pub(super) fn certificate_files(&self) -> impl Iterator<Item = &PathBuf> {
        [&self.cert, &self.peer_cert, &self.peer_client_cert, &self.ca, &self.client_ca].into_iter().flatten()
    }

    pub(super) fn all_files(&self) -> impl Iterator<Item = &PathBuf> {
        let others = [&self.key, &self.peer_key, &self.peer_client_key, &self.client_crl, &self.peer_crl];
        self.certificate_files().chain(others.into_iter().flatten())
    }

    /// Checks that the settings fit together. Reads no file.
    pub(crate) fn check(&self) -> Result<(), InvalidValue> {
        for (prefix, certificate, key) in [
            ("", &self.cert, &self.key),
            ("peer-", &self.peer_cert, &self.peer_key),
            ("peer-client-", &self.peer_client_cert, &self.peer_client_key),
        ] {
            if certificate.is_some() != key.is_some() {
                return Err(InvalidValue::new(format!(
                    "--tls-{prefix}cert and --tls-{prefix}key must be set together"
                )));
            }
        }
        require(self.cert.is_none(), "can't be combined with --tls-cert", &[("auto", self.auto)])?;
        require(self.secures_clients(), "needs --tls-cert", &[("client-ca", self.client_ca.is_some())])?;
        let client_checks = [
            ("client-crl", self.client_crl.is_some()),
            ("client-allowed-hostname", !self.client_allowed_hostname.is_empty()),
            ("client-common-name", self.client_common_name),
        ];
        let needs = "needs --tls-client-ca; to trust the system's CAs, give the path of their bundle";
        require(self.client_ca.is_some(), needs, &client_checks)?;
        let for_both_ports = [
            ("optional", self.optional),
            ("min-version", self.min_version.is_some()),
            ("max-version", self.max_version.is_some()),
            ("cipher-suites", !self.cipher_suites.is_empty()),
        ];
        require(
            self.secures_clients() || self.secures_peers(),
            "needs --tls-cert or --tls-peer-cert",
            &for_both_ports,
        )?;
        if (self.min_version, self.max_version) == (Some(TlsVersion::Tls13), Some(TlsVersion::Tls12)) {
            return Err(InvalidValue::new("--tls-min-version 1.3 is above --tls-max-version 1.2; change one of them"));
        }
        self.check_peers()
    }

    fn check_peers(&self) -> Result<(), InvalidValue> {
        let sources = [("peer-cert", self.peer_cert.is_some()), ("peer-auto", self.peer_auto)];
        require(!self.peer_plaintext, "can't be combined with --tls-peer-plaintext", &sources)?;
        require(!self.peer_auto, "can't be combined with --tls-peer-auto", &sources[..1])?;
        let checks = [
            ("peer-crl", self.peer_crl.is_some()),
            ("peer-allowed-cn", !self.peer_allowed_cn.is_empty()),
            ("peer-allowed-hostname", !self.peer_allowed_hostname.is_empty()),
        ];
        let others = [
            ("ca", self.ca.is_some()),
            ("peer-client-cert", self.peer_client_cert.is_some()),
            ("peer-identity", matches!(self.peer_identity, PeerIdentity::Address | PeerIdentity::Ca)),
        ];
        let needs = "needs --tls-cert or --tls-peer-cert, without --tls-peer-plaintext or --tls-peer-auto";
        require(self.peer_files().is_some(), needs, &[checks, others].concat())?;
        let checks_callers = self.identity() != PeerIdentity::None;
        require(checks_callers, "can't be combined with --tls-peer-identity none", &checks)?;
        if checks_callers && self.ca.is_none() {
            return Err(InvalidValue::new(
                "TLS between members needs --tls-ca; to trust the system's CAs, give the path of their bundle. For TLS \
                 on the client port only, set --tls-peer-plaintext",
            ));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tls_setting_without_effect_is_an_error() {
        let files = TlsFiles { certificate: "a".into(), key: "b".into(), authority: "c".into(), clients: None };
        let base = || TlsSettings::from(files.clone());
        let file = || Some(PathBuf::from("d"));
        assert_eq!((base().check(), TlsSettings::default().check()), (Ok(()), Ok(())));
        for (settings, start) in [
            (TlsSettings { peer_key: file(), ..base() }, "--tls-peer-cert and --tls-peer-key"),
            (TlsSettings { client_crl: file(), ..base() }, "--tls-client-crl needs"),
            (TlsSettings { client_common_name: true, ..base() }, "--tls-client-common-name needs"),
            (TlsSettings { peer_plaintext: true, ..base() }, "--tls-ca needs"),
            (TlsSettings { peer_auto: true, ..base() }, "--tls-ca needs"),
            (TlsSettings { peer_crl: file(), peer_identity: PeerIdentity::None, ..base() }, "--tls-peer-crl can't"),
            (TlsSettings { ca: None, ..base() }, "TLS between members needs --tls-ca"),
        ] {
            let error = settings.check().unwrap_err().to_string();
            assert!(error.starts_with(start), "{error}");
        }
    }
}
