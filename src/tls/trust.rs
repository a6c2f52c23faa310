//! The trusted certificates, and the verification of a chain against them.
//!
//! A leaf that is itself in the CA file is trusted without an issuer, as in Go.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::{CertificateError, DistinguishedName, Error, OtherError, RootCertStore};
use webpki::VerifiedPath;

use super::leaf::{Leaf, Purpose};
use super::{der, names, pem};
use crate::types::InvalidValue;

/// The most callers that are logged because their certificate can sign others.
const SIGNING_CALLERS_MAX: usize = 100;

/// The certificates of a CA file, or of the system.
#[derive(Debug)]
pub(super) struct TrustStore {
    pub(super) certificates: Vec<CertificateDer<'static>>,
    issuers: RootCertStore,
    checks_issuers: bool,
    /// The Common Names that [`Self::warn_of_signing_caller`] has logged.
    signing_callers: Mutex<BTreeSet<Option<String>>>,
    /// Sent to a client, so that it can choose among its certificates.
    pub(super) subjects: Vec<DistinguishedName>,
}

impl TrustStore {
    /// Ignores certificates that can't be parsed. System stores often have a few.
    pub(super) fn new(certificates: Vec<CertificateDer<'static>>) -> Self {
        let mut issuers = RootCertStore::empty();
        issuers.add_parsable_certificates(certificates.iter().cloned());
        Self {
            subjects: issuers.subjects(),
            certificates,
            issuers,
            checks_issuers: false,
            signing_callers: Mutex::default(),
        }
    }

    pub(super) fn read(path: &Path) -> Result<Self, InvalidValue> {
        pem::trusted_cas(path).map(Self::new)
    }

    pub(super) fn of_system() -> Self {
        Self::new(rustls_native_certs::load_native_certs().certs)
    }

    /// Adds the checks of Go that webpki omits: that every issuer may sign, and the root's dates, usage and path length.
    /// Earlier releases did not make them, so they are not the default.
    pub(super) fn with_issuer_checks(self) -> Self {
        Self { checks_issuers: true, ..self }
    }

    /// Whether a certificate of the CA file or of a chain is accepted as an issuer.
    fn may_sign(&self, issuer: &[u8]) -> bool {
        // Earlier releases worked with a CA that lacks `CA:TRUE` or the key usage. A leaf of another CA is not one.
        let is_tolerated = !self.checks_issuers && (der::has_ca_flag(issuer) || der::is_self_issued(issuer));
        // A member or a client must not sign for another name.
        !names::has_leaf_uri(issuer) && (der::can_issue(issuer) || is_tolerated)
    }

    /// Logs a warning if a certificate from this file is accepted as an issuer although it is not a CA.
    pub(super) fn warn_of_tolerated_issuers(&self, file: &Path) {
        if let Some(issuer) = self.certificates.iter().find(|one| self.may_sign(one) && !der::can_issue(one)) {
            tracing::warn!(
                file = %file.display(),
                common_name = names::common_name(issuer),
                "a trusted certificate is not a CA, but its owner can sign for any name; replace it with a CA"
            );
        }
    }

    /// Logs a warning, once for each name, if a caller's verified certificate would be accepted as an issuer too.
    pub(super) fn warn_of_signing_caller(&self, leaf: &[u8]) {
        if !der::has_ca_flag(leaf) || !self.may_sign(leaf) {
            return;
        }
        let common_name = names::common_name(leaf);
        let mut logged = self.signing_callers.lock();
        if logged.len() < SIGNING_CALLERS_MAX && logged.insert(common_name.clone()) {
            tracing::warn!(
                common_name,
                "a caller's certificate has CA:TRUE, so its owner may sign for any name; issue one with CA:FALSE, and \
                 revoke this one"
            );
        }
    }

    fn check_issuers(&self, path: &VerifiedPath<'_>, purpose: Purpose, now: UnixTime) -> Result<(), webpki::Error> {
        if !path.intermediate_certificates().all(|one| self.may_sign(&one.der())) {
            return Err(webpki::Error::EndEntityUsedAsCa);
        }
        let anchor = (Some(&path.anchor().subject[..]), Some(&path.anchor().subject_public_key_info[..]));
        // A renewed CA may be in the file twice.
        let roots = self.certificates.iter().filter(|one| (der::subject(one), der::public_key_info(one)) == anchor);
        let results = roots.map(|root| self.check_root(root, path.intermediate_certificates().count(), purpose, now));
        results.reduce(Result::or).unwrap_or(Err(webpki::Error::UnknownIssuer))
    }

    fn check_root(
        &self,
        root: &[u8],
        intermediates: usize,
        purpose: Purpose,
        time: UnixTime,
    ) -> Result<(), webpki::Error> {
        if !self.may_sign(root) {
            return Err(webpki::Error::UnknownIssuer);
        }
        if !self.checks_issuers {
            return Ok(());
        }
        let [not_before, not_after] = [der::not_before(root), der::not_after(root)]
            .map(|seconds| UnixTime::since_unix_epoch(Duration::from_secs(seconds.unwrap_or_default())));
        if time < not_before {
            return Err(webpki::Error::CertNotValidYet { time, not_before });
        }
        if time > not_after {
            return Err(webpki::Error::CertExpired { time, not_after });
        }
        if intermediates > der::intermediates_max(root) {
            return Err(webpki::Error::PathLenConstraintViolated);
        }
        purpose.check_root(root)
    }

    pub(super) fn verify(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        purpose: Purpose,
        now: UnixTime,
    ) -> Result<(), Error> {
        let check = |path: &VerifiedPath<'_>| self.check_issuers(path, purpose, now);
        let verified = if self.certificates.iter().any(|trusted| trusted[..] == leaf[..]) {
            // webpki checks validity and usage before it looks for an issuer.
            match Leaf::new(leaf).verify(&[], &[], purpose, now, &check) {
                Err(webpki::Error::UnknownIssuer) => Ok(()),
                other => other,
            }
        } else {
            Leaf::new(leaf).verify(&self.issuers.roots, intermediates, purpose, now, &check)
        };
        verified.map_err(|error| certificate_error(error).into())
    }
}

/// An error with a reason that continues "the certificate …".
pub(super) fn rejection(reason: impl Into<String>) -> CertificateError {
    CertificateError::Other(OtherError(Arc::new(InvalidValue::new(reason))))
}

/// The variant decides which alert the other side receives.
fn certificate_error(error: webpki::Error) -> CertificateError {
    match error {
        webpki::Error::BadDer | webpki::Error::BadDerTime | webpki::Error::TrailingData(_) => {
            CertificateError::BadEncoding
        }
        webpki::Error::CertExpired { time, not_after } => CertificateError::ExpiredContext { time, not_after },
        webpki::Error::CertNotValidYet { time, not_before } => {
            CertificateError::NotValidYetContext { time, not_before }
        }
        webpki::Error::InvalidCertValidity => CertificateError::Expired,
        webpki::Error::UnknownIssuer => CertificateError::UnknownIssuer,
        webpki::Error::InvalidSignatureForPublicKey => CertificateError::BadSignature,
        webpki::Error::RequiredEkuNotFoundContext(_) => CertificateError::InvalidPurpose,
        webpki::Error::UnsupportedSignatureAlgorithmContext(_)
        | webpki::Error::UnsupportedSignatureAlgorithmForPublicKeyContext(_) => {
            rejection("is signed with an unsupported algorithm, such as SHA-1; issue it again with SHA-256")
        }
        webpki::Error::UnsupportedCriticalExtension => rejection("has a critical extension that is not supported"),
        webpki::Error::EndEntityUsedAsCa => rejection("is signed by a certificate that is not a CA"),
        webpki::Error::NameConstraintViolation => rejection("has a name that its CA is not allowed to sign"),
        webpki::Error::PathLenConstraintViolated => rejection("has more intermediates than its CA allows"),
        // An intermediate that can't be parsed hides the fact that no path was found.
        webpki::Error::UnsupportedCertVersion => CertificateError::UnknownIssuer,
        error => rejection(format!("is not valid ({error}); inspect it with 'openssl verify'")),
    }
}
