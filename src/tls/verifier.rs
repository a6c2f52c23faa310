//! Decides whether the certificate of a client, a server or another member is accepted.
//!
//! If members have `quorate://` names, `raft` compares the name with the sender of each message, and `transport` checks
//! it when it calls an address. Otherwise `address` checks the address of a caller after the handshake.

use std::collections::BTreeSet;
use std::path::Path;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, Error, SignatureScheme};

use super::crypto::ALGORITHMS;
use super::der::{self, GENERALIZED_TIME, INTEGER, SEQUENCE, UTC_TIME};
use super::leaf::{Leaf, Purpose};
use super::names;
use super::pem::{self, file_error};
use super::trust::{TrustStore, rejection};
use crate::types::{InvalidValue, Name};

/// The `quorate://` name that a certificate needs.
#[derive(Debug)]
pub(super) enum UriRule {
    Any,
    /// Any or none, except that of a client.
    NoClient,
    /// That of a member of this cluster. The host is not checked, so a member may have any address.
    MemberOf(Name),
}

/// The requirements for the certificate of the other side.
#[derive(Debug)]
pub(super) struct Verifier {
    /// `None` accepts every certificate.
    pub(super) trust: Option<TrustStore>,
    pub(super) uri: UriRule,
    pub(super) revoked: RevokedSerials,
    /// The certificate needs one name of each list that is not empty.
    pub(super) common_names: Vec<String>,
    pub(super) hosts: Vec<String>,
}

impl Verifier {
    pub(super) fn new(trust: Option<TrustStore>) -> Self {
        Self {
            trust,
            uri: UriRule::Any,
            revoked: RevokedSerials::default(),
            common_names: Vec::new(),
            hosts: Vec::new(),
        }
    }

    /// Checks everything except the host that a client asked for.
    pub(super) fn verify(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        purpose: Purpose,
        now: UnixTime,
    ) -> Result<(), Error> {
        let Some(trust) = &self.trust else { return Ok(()) };
        trust.verify(leaf, intermediates, purpose, now)?;
        if self.revoked.contains(leaf) || intermediates.iter().any(|one| self.revoked.contains(one)) {
            return Err(CertificateError::Revoked.into());
        }
        let has_uri = match &self.uri {
            UriRule::Any => true,
            UriRule::NoClient => !names::has_uri(leaf) || names::member(leaf).is_ok(),
            UriRule::MemberOf(cluster) => names::member(leaf).is_ok_and(|name| name.cluster == *cluster),
        };
        if !has_uri {
            return Err(CertificateError::ApplicationVerificationFailure.into());
        }
        let name = names::common_name(leaf).unwrap_or_default();
        if !self.common_names.is_empty() && !self.common_names.contains(&name) {
            return Err(rejection(format!("has the Common Name {name:?}; allowed are {:?}", self.common_names)).into());
        }
        if !self.hosts.is_empty() && !self.hosts.iter().any(|host| Leaf::new(leaf).has_host(host)) {
            return Err(rejection(format!("for {name:?} has none of the allowed host names {:?}", self.hosts)).into());
        }
        Ok(())
    }
}

/// The methods that rustls requires of both kinds of verifier.
macro_rules! handshake_signature_methods {
    () => {
        fn verify_tls12_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signed: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            verify_tls12_signature(message, &Leaf::new(certificate).der, signed, &ALGORITHMS)
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signed: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            verify_tls13_signature(message, &Leaf::new(certificate).der, signed, &ALGORITHMS)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            ALGORITHMS.supported_schemes()
        }
    };
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        host: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.verify(leaf, intermediates, Purpose::Server, now)?;
        if self.trust.is_some() && !matches!(self.uri, UriRule::MemberOf(_)) {
            Leaf::new(leaf).verify_host(host)?;
        }
        Ok(ServerCertVerified::assertion())
    }

    handshake_signature_methods!();
}

impl ClientCertVerifier for Verifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.trust.as_ref().map(|trust| trust.subjects.as_slice()).unwrap_or_default()
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.verify(leaf, intermediates, Purpose::Client, now)?;
        if let Some(trust) = &self.trust {
            trust.warn_of_signing_caller(leaf);
        }
        Ok(ClientCertVerified::assertion())
    }

    handshake_signature_methods!();
}

/// The serial numbers in certificate revocation lists (CRLs), in PEM or DER.
///
/// As in etcd, the file is trusted configuration, and only its serial numbers count. webpki's check would reject the
/// lists of version 1 that `openssl ca -gencrl` writes by default.
#[derive(Debug, Default)]
pub(super) struct RevokedSerials(BTreeSet<Vec<u8>>);

impl RevokedSerials {
    pub(super) fn read(path: Option<&Path>) -> Result<Self, InvalidValue> {
        let mut revoked = Self::default();
        let Some(path) = path else { return Ok(revoked) };
        for list in pem::revocation_lists(path)? {
            let why = "it is not a certificate revocation list in PEM or DER; inspect it with 'openssl crl -text'";
            revoked.0.extend(serials(&list).ok_or_else(|| file_error(path, why))?);
        }
        Ok(revoked)
    }

    pub(super) fn contains(&self, certificate: &[u8]) -> bool {
        der::serial(certificate).is_some_and(|serial| self.0.contains(serial))
    }
}

/// The serial numbers in a list (RFC 5280, 5.1); `None` if it is malformed.
fn serials(list: &[u8]) -> Option<Vec<Vec<u8>>> {
    let [(SEQUENCE, whole)] = der::split(list)?[..] else { return None };
    let mut fields = der::split(der::content(whole)?)?;
    // The version is optional.
    fields.retain(|(tag, _)| *tag != INTEGER);
    let [(SEQUENCE, _), (SEQUENCE, _), (UTC_TIME | GENERALIZED_TIME, _), rest @ ..] = &fields[..] else { return None };
    let entries = rest.iter().find(|(tag, _)| *tag == SEQUENCE).map(|(_, entries)| *entries).unwrap_or_default();
    der::split(entries)?.into_iter().map(|(_, entry)| der::content(entry).map(<[u8]>::to_vec)).collect()
}
