//! The leaf certificate of a chain, in a form that webpki verifies.
//!
//! webpki rejects a leaf of X.509 version 1 and a leaf with `CA:TRUE`. RFC 5280 allows both, and openssl creates them
//! by default. webpki therefore gets a copy of version 3 without basic constraints, and the issuer's signature is
//! verified over the original. The copy has the same key, names, validity and usages, and can't be an issuer.

use rustls::pki_types::{
    AlgorithmIdentifier, CertificateDer, InvalidSignature, ServerName, SignatureVerificationAlgorithm, TrustAnchor,
    UnixTime,
};
use rustls::server::ParsedCertificate;
use webpki::{EndEntityCert, ExtendedKeyUsageValidator, KeyPurposeId, KeyPurposeIdIter, VerifiedPath};

use super::crypto::ALGORITHMS;
use super::der::{self, BASIC_CONSTRAINTS, EXTENSIONS, INTEGER, SEQUENCE, VERSION};

/// The object ids of extended key usages.
const SERVER_AUTH: &[u8] = b"\x2B\x06\x01\x05\x05\x07\x03\x01";
const CLIENT_AUTH: &[u8] = b"\x2B\x06\x01\x05\x05\x07\x03\x02";
const ANY_USAGE: &[u8] = b"\x55\x1D\x25\x00";

/// The side of a connection that a certificate must be valid for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    Server,
    Client,
}

impl ExtendedKeyUsageValidator for Purpose {
    fn validate(&self, usages: KeyPurposeIdIter<'_, '_>) -> Result<(), webpki::Error> {
        self.check_usages(&usages.collect::<Result<Vec<_>, _>>()?)
    }
}

impl Purpose {
    /// Checks the extended key usage of a root, which webpki does not read.
    pub(super) fn check_root(self, root: &[u8]) -> Result<(), webpki::Error> {
        let usages = der::elements(der::extension(root, der::EXTENDED_KEY_USAGE).unwrap_or_default());
        self.check_usages(&usages.map(|(_, id)| KeyPurposeId::new(id)).collect::<Vec<_>>())
    }

    fn check_usages(self, usages: &[KeyPurposeId<'_>]) -> Result<(), webpki::Error> {
        let id = if self == Self::Server { SERVER_AUTH } else { CLIENT_AUTH };
        if usages.is_empty() || [id, ANY_USAGE].into_iter().any(|id| usages.contains(&KeyPurposeId::new(id))) {
            return Ok(());
        }
        let present = usages.iter().map(KeyPurposeId::to_decoded_oid).collect();
        let required = webpki::KeyUsage::required(id);
        Err(webpki::Error::RequiredEkuNotFoundContext(webpki::RequiredEkuNotFoundContext { required, present }))
    }
}

/// A leaf certificate. Creating it verifies nothing.
#[derive(Debug)]
pub(super) struct Leaf<'a> {
    original: &'a [u8],
    /// The certificate to give to webpki.
    pub(super) der: CertificateDer<'a>,
}

impl<'a> Leaf<'a> {
    pub(super) fn new(original: &'a [u8]) -> Self {
        Self { original, der: rewritten(original).map_or_else(|| original.into(), CertificateDer::from) }
    }

    /// Verifies the path to one of the `anchors`. `check` can reject a path that webpki accepts.
    pub(super) fn verify(
        &self,
        anchors: &[TrustAnchor<'_>],
        intermediates: &[CertificateDer<'_>],
        purpose: Purpose,
        now: UnixTime,
        check: &dyn Fn(&VerifiedPath<'_>) -> Result<(), webpki::Error>,
    ) -> Result<(), webpki::Error> {
        let parsed = EndEntityCert::try_from(&self.der)?;
        let (copy, original) = signed_part(&self.der).zip(signed_part(self.original)).ok_or(webpki::Error::BadDer)?;
        let wrapped: Vec<_> = ALGORITHMS
            .all
            .iter()
            .map(|inner| OriginalSignature { inner: *inner, copy: &copy, original: &original })
            .collect();
        let algorithms: Vec<_> = wrapped.iter().map(|one| one as &dyn SignatureVerificationAlgorithm).collect();
        parsed.verify_for_usage(&algorithms, anchors, intermediates, now, purpose, None, Some(check)).map(|_| ())
    }

    /// Checks that a subject alternative name matches the host.
    pub(super) fn verify_host(&self, host: &ServerName<'_>) -> Result<(), rustls::Error> {
        rustls::client::verify_server_name(&ParsedCertificate::try_from(&self.der)?, host)
    }

    pub(super) fn has_host(&self, host: &str) -> bool {
        ServerName::try_from(host).is_ok_and(|host| self.verify_host(&host).is_ok())
    }
}

/// The bytes that the issuer signs.
fn signed_part(certificate: &[u8]) -> Option<Vec<u8>> {
    Some(der::encode(SEQUENCE, der::content(der::content(certificate)?)?))
}

/// The copy for webpki; `None` if the certificate needs none, or is malformed.
fn rewritten(certificate: &[u8]) -> Option<Vec<u8>> {
    if !der::is_version_1(certificate) && !der::has_ca_flag(certificate) {
        return None;
    }
    let [(SEQUENCE, whole)] = der::split(certificate)?[..] else { return None };
    let [(SEQUENCE, signed), algorithm, signature] = der::split(whole)?[..] else { return None };
    let signed = match &der::split(signed)?[..] {
        [(INTEGER, _), _, _, _, _, _] => [&der::encode(VERSION, &[INTEGER, 1, 2])[..], signed].concat(),
        [fields @ .., (EXTENSIONS, extensions)] => {
            let [(SEQUENCE, extensions)] = der::split(extensions)?[..] else { return None };
            let mut extensions = der::split(extensions)?;
            extensions.retain(|(_, extension)| der::content(extension) != Some(BASIC_CONSTRAINTS));
            [der::join(fields), der::encode(EXTENSIONS, &der::encode(SEQUENCE, &der::join(&extensions)))].concat()
        }
        _ => return None,
    };
    Some(der::encode(SEQUENCE, &der::join(&[(SEQUENCE, &signed[..]), algorithm, signature])))
}

/// An algorithm that verifies the signature of `original` when webpki asks for that of `copy`.
#[derive(Debug)]
struct OriginalSignature<'a> {
    inner: &'static dyn SignatureVerificationAlgorithm,
    copy: &'a [u8],
    original: &'a [u8],
}

impl SignatureVerificationAlgorithm for OriginalSignature<'_> {
    fn verify_signature(&self, key: &[u8], message: &[u8], signature: &[u8]) -> Result<(), InvalidSignature> {
        self.inner.verify_signature(key, if message == self.copy { self.original } else { message }, signature)
    }

    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        self.inner.public_key_alg_id()
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        self.inner.signature_alg_id()
    }
}
