//! Certificate verification for mutual TLS (mTLS) between members.
//!
//! In both directions, the peer's certificate must be signed by the CA, be valid now, and name a member of the same
//! cluster. `raft` compares that name with the sender of each message, and `node` checks it when it calls an address.

use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::verify_server_cert_signed_by_trust_anchor;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, Error, RootCertStore, SignatureScheme};

use super::names;
use crate::types::{InvalidValue, Name};

/// Checks the certificates of other members.
#[derive(Debug)]
pub(super) struct MemberVerifier {
    cluster: Name,
    cas: Arc<RootCertStore>,
    client_verifier: Arc<dyn ClientCertVerifier>,
    provider: Arc<CryptoProvider>,
}

impl MemberVerifier {
    pub(super) fn new(
        cluster: Name,
        cas: Arc<RootCertStore>,
        provider: Arc<CryptoProvider>,
    ) -> Result<Self, InvalidValue> {
        let client_verifier = WebPkiClientVerifier::builder_with_provider(Arc::clone(&cas), Arc::clone(&provider));
        let client_verifier = client_verifier.build().map_err(|error| InvalidValue::new(error.to_string()))?;
        Ok(Self { cluster, cas, client_verifier, provider })
    }

    fn check_cluster(&self, certificate: &CertificateDer<'_>) -> Result<(), Error> {
        let is_ours = names::member(certificate).is_ok_and(|name| name.cluster == self.cluster);
        if is_ours { Ok(()) } else { Err(CertificateError::ApplicationVerificationFailure.into()) }
    }
}

impl ServerCertVerifier for MemberVerifier {
    /// The host name is not checked: a member may have any address.
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let (parsed, algorithms) =
            (ParsedCertificate::try_from(end_entity)?, self.provider.signature_verification_algorithms.all);
        verify_server_cert_signed_by_trust_anchor(&parsed, &self.cas, intermediates, now, algorithms)?;
        self.check_cluster(end_entity)?;
        Ok(ServerCertVerified::assertion())
    }

    // Signatures are checked as for client certificates.
    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.client_verifier.verify_tls12_signature(message, certificate, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.client_verifier.verify_tls13_signature(message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.client_verifier.supported_verify_schemes()
    }
}

impl ClientCertVerifier for MemberVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.client_verifier.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let verified = self.client_verifier.verify_client_cert(end_entity, intermediates, now)?;
        self.check_cluster(end_entity)?;
        Ok(verified)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.client_verifier.verify_tls12_signature(message, certificate, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.client_verifier.verify_tls13_signature(message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.client_verifier.supported_verify_schemes()
    }
}
