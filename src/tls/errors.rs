//! TLS errors in plain words. "It" is always the other side of the connection.

use std::io;

use rustls::pki_types::UnixTime;
use rustls::{AlertDescription, CertificateError, Error, PeerIncompatible};

use crate::types::units::rfc3339_seconds;

/// The TLS error in an error or among its causes.
pub(super) fn tls_error<'a>(error: &'a (dyn std::error::Error + 'static)) -> Option<&'a Error> {
    if let Some(error) = error.downcast_ref() {
        return Some(error);
    }
    // The `source` of an I/O error skips the error that it wraps.
    match error.downcast_ref::<io::Error>().and_then(io::Error::get_ref) {
        Some(wrapped) => tls_error(wrapped),
        None => tls_error(error.source()?),
    }
}

/// Whether this side rejected the certificate of the other.
pub(crate) fn is_untrusted(error: &(dyn std::error::Error + 'static)) -> bool {
    matches!(tls_error(error), Some(Error::InvalidCertificate(_)))
}

/// Why a handshake failed; `None` if the error is not from TLS, as when the connection was closed.
pub(crate) fn describe(error: &(dyn std::error::Error + 'static)) -> Option<String> {
    let text = match tls_error(error)? {
        Error::InvalidCertificate(error) => return Some(format!("its certificate {}", certificate_fault(error))),
        Error::NoCertificatesPresented => "it sent no certificate; it has none, or none from a trusted CA",
        Error::InvalidMessage(_) => "it does not speak TLS",
        Error::AlertReceived(AlertDescription::ProtocolVersion)
        | Error::PeerIncompatible(
            PeerIncompatible::Tls12NotOffered
            | PeerIncompatible::Tls12NotOfferedOrEnabled
            | PeerIncompatible::SupportedVersionsExtensionRequired
            | PeerIncompatible::SignatureAlgorithmsExtensionRequired
            | PeerIncompatible::ServerDoesNotSupportTls12Or13
            | PeerIncompatible::ServerTlsVersionIsDisabledByOurConfig,
        ) => "the two sides have no TLS version in common",
        Error::PeerIncompatible(_) => "the two sides have no cipher suite, curve or signature algorithm in common",
        Error::NoApplicationProtocol => "it offers neither HTTP/1.1 nor HTTP/2",
        Error::AlertReceived(alert) => match alert {
            AlertDescription::CertificateRequired => "it requires a client certificate",
            AlertDescription::UnknownCA | AlertDescription::DecryptError => {
                "it does not trust the CA of our certificate"
            }
            AlertDescription::CertificateExpired => "it reports that our certificate has expired or is not valid yet",
            AlertDescription::CertificateRevoked => "it reports that our certificate has been revoked",
            AlertDescription::UnsupportedCertificate => "it rejects the extended key usage of our certificate",
            AlertDescription::BadCertificate
            | AlertDescription::CertificateUnknown
            | AlertDescription::AccessDenied => {
                "it rejects our certificate; check the CAs that it trusts and the names that it expects"
            }
            AlertDescription::HandshakeFailure => "it requires another cipher suite, or a client certificate",
            alert => return Some(format!("it ended the handshake with TLS alert {}", u8::from(*alert))),
        },
        error => return Some(format!("the TLS protocol failed: {error}")),
    };
    Some(text.to_owned())
}

/// Continues "the certificate …".
pub(super) fn certificate_fault(error: &CertificateError) -> String {
    let date = |time: &UnixTime| rfc3339_seconds(time.as_secs());
    match error {
        CertificateError::ExpiredContext { not_after, .. } => format!("or its CA expired at {}", date(not_after)),
        CertificateError::NotValidYetContext { not_before, .. } => format!("is not valid before {}", date(not_before)),
        CertificateError::NotValidForNameContext { expected, .. } => {
            format!("does not have {} among its subject alternative names", expected.to_str())
        }
        CertificateError::Expired => "has expired".to_owned(),
        CertificateError::UnknownIssuer => "is not signed by a trusted CA".to_owned(),
        CertificateError::BadSignature => {
            "is not signed by a trusted CA, or uses an RSA key of less than 2048 bits".to_owned()
        }
        CertificateError::Revoked => "has been revoked".to_owned(),
        CertificateError::BadEncoding => "is not valid X.509".to_owned(),
        CertificateError::InvalidPurpose => {
            "lacks the extended key usage: a client needs clientAuth, and a server serverAuth".to_owned()
        }
        CertificateError::ApplicationVerificationFailure => {
            "does not name a member of this cluster (quorate://CLUSTER/NODE)".to_owned()
        }
        CertificateError::Other(reason) => reason.to_string(),
        error => format!("can't be used ({error})"),
    }
}
