//! Signature algorithms, private keys and cipher suites.
//!
//! ring lacks the curve P-521, which etcd's `--auto-tls` uses, and ECDSA with SHA-512. RustCrypto's crates add them.

use std::fmt;
use std::sync::{Arc, LazyLock};

use p256::ecdsa::signature::Signer as _;
use p256::ecdsa::signature::hazmat::PrehashVerifier as _;
use rustls::crypto::{CryptoProvider, WebPkiSupportedAlgorithms};
use rustls::pki_types::{
    AlgorithmIdentifier, InvalidSignature, SignatureVerificationAlgorithm, SubjectPublicKeyInfoDer, alg_id,
};
use rustls::sign::{Signer, SigningKey, public_key_to_spki};
use rustls::{Error, SignatureAlgorithm, SignatureScheme, SupportedCipherSuite};
use sha2::{Digest as _, Sha256, Sha384, Sha512};

use super::settings::{TlsSettings, TlsVersion};
use crate::types::InvalidValue;

/// The size of a number of P-521.
const P521_BYTES: usize = 66;

#[expect(
    deprecated,
    reason = "ring has no post-quantum key exchange, but aws-lc-rs is much larger and slower to build"
)]
pub(super) fn default_provider() -> CryptoProvider {
    rustls::crypto::ring::default_provider()
}

/// The algorithms that signatures are verified with.
pub(super) static ALGORITHMS: LazyLock<WebPkiSupportedAlgorithms> = LazyLock::new(|| {
    let built_in = default_provider().signature_verification_algorithms;
    let mut all = built_in.all.to_vec();
    let mut mapping: Vec<_> = built_in.mapping.iter().map(|(scheme, list)| (*scheme, list.to_vec())).collect();
    mapping.push((SignatureScheme::ECDSA_NISTP521_SHA512, Vec::new()));
    for added in &ADDED {
        all.push(added);
        for (_, list) in mapping.iter_mut().filter(|(scheme, _)| *scheme == added.scheme) {
            list.push(added);
        }
    }
    let mapping: Vec<_> = mapping.into_iter().map(|(scheme, list)| (scheme, &*list.leak())).collect();
    WebPkiSupportedAlgorithms { all: all.leak(), mapping: mapping.leak() }
});

/// The order matters: TLS 1.3 uses only the first algorithm of a scheme.
static ADDED: [Ecdsa; 5] = [
    Ecdsa { curve: Curve::P521, scheme: SignatureScheme::ECDSA_NISTP521_SHA512 },
    Ecdsa { curve: Curve::P384, scheme: SignatureScheme::ECDSA_NISTP521_SHA512 },
    Ecdsa { curve: Curve::P256, scheme: SignatureScheme::ECDSA_NISTP521_SHA512 },
    Ecdsa { curve: Curve::P521, scheme: SignatureScheme::ECDSA_NISTP384_SHA384 },
    Ecdsa { curve: Curve::P521, scheme: SignatureScheme::ECDSA_NISTP256_SHA256 },
];

#[derive(Debug)]
enum Curve {
    P256,
    P384,
    P521,
}

#[derive(Debug)]
struct Ecdsa {
    curve: Curve,
    /// Selects only the hash function, as in TLS 1.2.
    scheme: SignatureScheme,
}

impl Ecdsa {
    fn verify(&self, key: &[u8], hash: &[u8], signature: &[u8]) -> Result<(), p256::ecdsa::Error> {
        match self.curve {
            Curve::P256 => p256::ecdsa::VerifyingKey::from_sec1_bytes(key)?
                .verify_prehash(hash, &p256::ecdsa::Signature::from_der(signature)?),
            Curve::P384 => p384::ecdsa::VerifyingKey::from_sec1_bytes(key)?
                .verify_prehash(hash, &p384::ecdsa::Signature::from_der(signature)?),
            Curve::P521 => p521::ecdsa::VerifyingKey::from_sec1_bytes(key)?
                .verify_prehash(hash, &p521::ecdsa::Signature::from_der(signature)?),
        }
    }
}

impl SignatureVerificationAlgorithm for Ecdsa {
    fn verify_signature(&self, key: &[u8], message: &[u8], signature: &[u8]) -> Result<(), InvalidSignature> {
        let hash = match self.scheme {
            SignatureScheme::ECDSA_NISTP256_SHA256 => Sha256::digest(message).to_vec(),
            SignatureScheme::ECDSA_NISTP384_SHA384 => Sha384::digest(message).to_vec(),
            _ => Sha512::digest(message).to_vec(),
        };
        self.verify(key, &hash, signature).map_err(|_| InvalidSignature)
    }

    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        match self.curve {
            Curve::P256 => alg_id::ECDSA_P256,
            Curve::P384 => alg_id::ECDSA_P384,
            Curve::P521 => alg_id::ECDSA_P521,
        }
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        match self.scheme {
            SignatureScheme::ECDSA_NISTP256_SHA256 => alg_id::ECDSA_SHA256,
            SignatureScheme::ECDSA_NISTP384_SHA384 => alg_id::ECDSA_SHA384,
            _ => alg_id::ECDSA_SHA512,
        }
    }
}

/// A private key on the curve P-521.
#[derive(Clone)]
struct P521Key(Arc<p521::ecdsa::SigningKey>);

/// The P-521 key with this secret number; `None` if the number has another size.
pub(super) fn p521_key(scalar: &[u8]) -> Option<Arc<dyn SigningKey>> {
    let key = p521::ecdsa::SigningKey::from_slice(scalar).ok().filter(|_| scalar.len() == P521_BYTES)?;
    Some(Arc::new(P521Key(Arc::new(key))))
}

impl fmt::Debug for P521Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("P521Key").finish_non_exhaustive()
    }
}

impl SigningKey for P521Key {
    fn choose_scheme(&self, offered: &[SignatureScheme]) -> Option<Box<dyn Signer>> {
        if offered.contains(&self.scheme()) { Some(Box::new(self.clone())) } else { None }
    }

    fn public_key(&self) -> Option<SubjectPublicKeyInfoDer<'_>> {
        let point = p521::ecdsa::VerifyingKey::from(&*self.0).to_sec1_point(false);
        Some(public_key_to_spki(&alg_id::ECDSA_P521, point.as_bytes()))
    }

    fn algorithm(&self) -> SignatureAlgorithm {
        SignatureAlgorithm::ECDSA
    }
}

impl Signer for P521Key {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, Error> {
        let signature: p521::ecdsa::Signature =
            self.0.try_sign(message).map_err(|error| Error::General(error.to_string()))?;
        Ok(signature.to_der().as_bytes().to_vec())
    }

    fn scheme(&self) -> SignatureScheme {
        SignatureScheme::ECDSA_NISTP521_SHA512
    }
}

/// Whether a suite has this IANA name, or the shorter name that Go also accepts for ChaCha20.
fn is_named(suite: &SupportedCipherSuite, name: &str) -> bool {
    let own = suite.suite().as_str().unwrap_or_default().replace("TLS13_", "TLS_");
    own == name || own.replace("POLY1305_SHA256", "POLY1305") == name
}

/// The provider with the cipher suites that the settings allow. rustls offers no version that has no suite.
pub(super) fn provider(settings: &TlsSettings) -> Result<CryptoProvider, InvalidValue> {
    let mut provider = default_provider();
    let names = &settings.cipher_suites;
    let is_missing = |name: &&String| !provider.cipher_suites.iter().any(|suite| is_named(suite, name));
    let missing: Vec<&String> = names.iter().filter(is_missing).collect();
    let is_obsolete = |name: &str| ["TLS_RSA_WITH_", "_CBC_", "_RC4_"].iter().any(|part| name.contains(part));
    if let Some(name) = missing.iter().find(|name| !is_obsolete(name)) {
        return Err(InvalidValue::new(format!(
            "--tls-cipher-suites: '{name}' is unknown; use names like TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256"
        )));
    }
    if !missing.is_empty() {
        tracing::warn!(suites = ?missing, "obsolete cipher suites are not offered");
    }
    provider.cipher_suites.retain(|suite| match suite.tls13() {
        Some(_) => settings.max_version != Some(TlsVersion::Tls12),
        None if settings.min_version == Some(TlsVersion::Tls13) => false,
        None => names.is_empty() || names.iter().any(|name| is_named(suite, name)),
    });
    if provider.cipher_suites.is_empty() {
        return Err(InvalidValue::new(
            "--tls-cipher-suites has no supported suite of TLS 1.2; add one with ECDHE and GCM, or allow TLS 1.3",
        ));
    }
    Ok(provider)
}
