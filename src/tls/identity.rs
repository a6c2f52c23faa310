//! A certificate chain with its private key, checked to belong together.
//!
//! The key decides which certificate is the leaf, so the chain may be in any order. An error names the file at fault and
//! the remedy.

use std::path::Path;
use std::sync::Arc;

use rustls::crypto::ring::sign::any_supported_type;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::{CertifiedKey, SigningKey, SingleCertAndKey};

use super::crypto;
use super::der::{self, BIT_STRING, INTEGER, OBJECT_ID, OCTET_STRING, SEQUENCE, elements};
use super::leaf::Leaf;
use super::pem::{self, file_error};
use crate::types::InvalidValue;

/// The keys that can sign.
const SUPPORTED: &str = "supported are ECDSA P-256, P-384 and P-521, Ed25519, and RSA with 2048, 3072 or 4096 bits";

/// The tag of the public point in an EC private key (RFC 5915).
const PUBLIC_POINT: u8 = 0xA1;

/// Object ids.
const RSA: &[u8] = b"\x2A\x86\x48\x86\xF7\x0D\x01\x01\x01";
const P256: &[u8] = b"\x2A\x86\x48\xCE\x3D\x03\x01\x07";
const P384: &[u8] = b"\x2B\x81\x04\x00\x22";
const P521: &[u8] = b"\x2B\x81\x04\x00\x23";
const UNSUPPORTED: [(&[u8], &str); 4] = [
    (b"\x2B\x81\x04\x00\x0A", "ECDSA secp256k1"),
    (b"\x2A\x86\x48\x86\xF7\x0D\x01\x01\x0A", "RSA-PSS"),
    (b"\x2B\x65\x71", "Ed448"),
    (b"\x2A\x86\x48\xCE\x38\x04\x01", "DSA"),
];

/// A certificate chain and the private key of its leaf.
pub(super) struct CertifiedChain {
    /// The leaf comes first.
    pub(super) chain: Vec<CertificateDer<'static>>,
    pub(super) key: PrivateKeyDer<'static>,
}

impl CertifiedChain {
    pub(super) fn read(certificate_file: &Path, key_file: &Path) -> Result<Self, InvalidValue> {
        let mut chain = pem::certificates(certificate_file)?;
        let key = pem::key(key_file)?;
        let leaf = chain.iter().enumerate().find_map(|(at, certificate)| Some((at, key_of(certificate, &key)?)));
        let Some((position, key)) = leaf else {
            if let Some(why) = why_unusable(&key) {
                return Err(file_error(key_file, format!("{why}; {SUPPORTED}")));
            }
            check_leaf(&chain[0], certificate_file)?;
            let certificate = certificate_file.display();
            let why = format!("the key does not belong to the certificate in {certificate}; give the matching pair");
            return Err(file_error(key_file, why));
        };
        if position + 1 == chain.len() {
            chain.reverse();
        } else {
            chain[..=position].rotate_right(1);
        }
        check_leaf(&chain[0], certificate_file)?;
        Ok(Self { chain, key })
    }

    pub(super) fn signing_key(&self) -> Result<Arc<dyn SigningKey>, InvalidValue> {
        load_key(&self.key).ok_or_else(|| InvalidValue::new(format!("the private key can't sign; {SUPPORTED}")))
    }

    /// For a rustls configuration. Its `with_single_cert` would reject version 1 and P-521.
    pub(super) fn resolver(&self) -> Result<Arc<SingleCertAndKey>, InvalidValue> {
        Ok(Arc::new(CertifiedKey::new(self.chain.clone(), self.signing_key()?).into()))
    }
}

fn load_key(key: &PrivateKeyDer<'_>) -> Option<Arc<dyn SigningKey>> {
    any_supported_type(key).ok().or_else(|| crypto::p521_key(ec_scalar(key)?))
}

fn check_leaf(certificate: &CertificateDer<'_>, file: &Path) -> Result<(), InvalidValue> {
    let leaf = Leaf::new(certificate);
    let why = match webpki::EndEntityCert::try_from(&leaf.der) {
        Ok(_) => return Ok(()),
        Err(webpki::Error::UnsupportedCriticalExtension) => {
            "the certificate has a critical extension that is not supported; issue it again without that extension"
        }
        Err(_) => "the certificate is not valid X.509; inspect it with 'openssl x509 -in FILE -text'",
    };
    Err(file_error(file, why))
}

/// The key in a form that ring accepts, if it belongs to the certificate.
fn key_of(certificate: &CertificateDer<'_>, key: &PrivateKeyDer<'_>) -> Option<PrivateKeyDer<'static>> {
    let public = der::public_key_info(certificate)?;
    let belongs = |key: &PrivateKeyDer<'_>| {
        load_key(key).is_some_and(|key| key.public_key().is_some_and(|own| der::content(&own) == Some(public)))
    };
    with_public_point(key, public).into_iter().chain([key.clone_key()]).find(belongs)
}

/// An EC key as PKCS#8, with the curve and the public point of a certificate. ring requires the point, and checks that it
/// matches; Java's keytool omits it.
fn with_public_point(key: &PrivateKeyDer<'_>, public_key_info: &[u8]) -> Option<PrivateKeyDer<'static>> {
    let mut public = elements(public_key_info);
    let (_, algorithm) = public.next()?;
    let (_, point) = public.next()?;
    let scalar = ec_scalar(key)?;
    // The point is two bytes of header and two coordinates. Some programs drop a scalar's leading zeros, or add one.
    let zeros = scalar.iter().take_while(|byte| **byte == 0).count();
    let mut padded = vec![0; (point.len().checked_sub(2)? / 2).checked_sub(scalar.len() - zeros)?];
    padded.extend_from_slice(&scalar[zeros..]);
    let point = der::encode(PUBLIC_POINT, &der::encode(BIT_STRING, point));
    let ec_key = [der::encode(INTEGER, &[1]), der::encode(OCTET_STRING, &padded), point].concat();
    let ec_key = der::encode(OCTET_STRING, &der::encode(SEQUENCE, &ec_key));
    let pkcs8 = [der::encode(INTEGER, &[0]), der::encode(SEQUENCE, algorithm), ec_key].concat();
    Some(PrivateKeyDer::Pkcs8(der::encode(SEQUENCE, &pkcs8).into()))
}

/// The secret number of an EC key; `None` for other keys.
fn ec_scalar<'a>(key: &'a PrivateKeyDer<'_>) -> Option<&'a [u8]> {
    let ec_key = match key {
        PrivateKeyDer::Pkcs8(_) => elements(der::content(key.secret_der())?).nth(2)?.1,
        _ => key.secret_der(),
    };
    elements(der::content(ec_key)?).nth(1).filter(|(tag, _)| *tag == OCTET_STRING).map(|(_, scalar)| scalar)
}

/// Why a key can't be used with any certificate.
fn why_unusable(key: &PrivateKeyDer<'_>) -> Option<String> {
    let names = |id: &[u8]| {
        let id = der::encode(OBJECT_ID, id);
        key.secret_der().windows(id.len()).any(|window| window == id)
    };
    if any_supported_type(key).is_ok() || ((names(P256) || names(P384) || names(P521)) && ec_scalar(key).is_some()) {
        return None;
    }
    Some(match UNSUPPORTED.iter().find(|(id, _)| names(id)) {
        Some((_, kind)) => format!("{kind} keys are not supported; create a new key and certificate"),
        None if names(RSA) || matches!(key, PrivateKeyDer::Pkcs1(_)) => {
            "the RSA key has an unsupported size, or is corrupt; create a new key and certificate".to_owned()
        }
        None => "the private key is corrupt or of an unsupported kind".to_owned(),
    })
}

#[cfg(test)]
mod tests {
    use base64::Engine as _;
    use base64::engine::general_purpose::STANDARD;
    use rcgen::{CertificateParams, KeyPair, PKCS_ECDSA_P256_SHA256, PKCS_ECDSA_P384_SHA384, PKCS_ED25519};

    use super::*;

    fn read(certificates: &str, key: &str) -> Result<CertifiedChain, String> {
        let folder = tempfile::tempdir().unwrap();
        let certificate_file = folder.path().join("a.crt");
        let key_file = folder.path().join("a.key");
        std::fs::write(&certificate_file, certificates).unwrap();
        std::fs::write(&key_file, key).unwrap();
        let folder = format!("{}/", folder.path().display());
        CertifiedChain::read(&certificate_file, &key_file).map_err(|error| error.to_string().replace(&folder, ""))
    }

    fn certificate(key: &KeyPair) -> rcgen::Certificate {
        CertificateParams::new(["host".to_owned()]).unwrap().self_signed(key).unwrap()
    }

    fn to_pem(label: &str, der: &[u8]) -> String {
        format!("-----BEGIN {label}-----\n{}\n-----END {label}-----\n", STANDARD.encode(der))
    }

    fn pkcs8(algorithm: &[u8], key: &[u8]) -> String {
        let fields = [der::encode(INTEGER, &[0]), der::encode(SEQUENCE, algorithm), der::encode(OCTET_STRING, key)];
        to_pem("PRIVATE KEY", &der::encode(SEQUENCE, &fields.concat()))
    }

    #[test]
    fn an_ec_key_without_its_public_point_is_read() {
        for curve in [&PKCS_ECDSA_P256_SHA256, &PKCS_ECDSA_P384_SHA384] {
            let key = KeyPair::generate_for(curve).unwrap();
            let other = KeyPair::generate_for(curve).unwrap();
            let whole = PrivateKeyDer::Pkcs8(key.serialize_der().into());
            let (_, algorithm) = elements(der::content(whole.secret_der()).unwrap()).nth(1).unwrap();
            let fields = [der::encode(INTEGER, &[1]), der::encode(OCTET_STRING, ec_scalar(&whole).unwrap())];
            let bare = der::encode(SEQUENCE, &fields.concat());
            for text in [pkcs8(algorithm, &bare), to_pem("EC PRIVATE KEY", &bare)] {
                assert_eq!(read(&certificate(&key).pem(), &text).unwrap().key, whole);
            }
            let error = read(&certificate(&other).pem(), &pkcs8(algorithm, &bare)).err().unwrap();
            assert!(error.starts_with("a.key: the key does not belong to the certificate in a.crt"), "{error}");
        }
    }

    #[test]
    fn the_certificate_that_matches_the_private_key_is_moved_to_the_front_of_the_chain() {
        let keys = [&PKCS_ED25519, &PKCS_ECDSA_P256_SHA256, &PKCS_ECDSA_P384_SHA384];
        let keys = keys.map(|kind| KeyPair::generate_for(kind).unwrap());
        let chain = keys.each_ref().map(certificate);
        for order in [[0, 1, 2], [2, 1, 0], [1, 0, 2]] {
            let identity = read(&order.map(|at| chain[at].pem()).concat(), &keys[0].serialize_pem()).unwrap();
            assert_eq!(identity.chain, chain.each_ref().map(|certificate| certificate.der().clone()));
        }
    }

    #[test]
    fn an_error_names_the_file_at_fault() {
        let key = KeyPair::generate().unwrap();
        for (id, kind) in UNSUPPORTED {
            let error = read(&certificate(&key).pem(), &pkcs8(&der::encode(OBJECT_ID, id), &[0; 8])).err().unwrap();
            assert!(error.starts_with(&format!("a.key: {kind} keys are not")) && error.ends_with(SUPPORTED), "{error}");
        }
        let error = read(&to_pem("CERTIFICATE", b"junk"), &key.serialize_pem()).err().unwrap();
        assert!(error.starts_with("a.crt: the certificate is not valid X.509"), "{error}");
    }
}
