//! Authentication by JSON Web Tokens (RFC 7519), verified with public keys from a file.
//!
//! A token must have the configured audience and issuer, an algorithm that fits its key, and an expiry. Keys are
//! reloaded without a restart. A token for a user that does not exist here is rejected.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use jsonwebtoken::crypto::{CryptoProvider, JwtVerifier, KeyUtils};
use jsonwebtoken::errors::{Error, ErrorKind};
use jsonwebtoken::signature::{self, Verifier};
use jsonwebtoken::{Algorithm, AlgorithmFamily, DecodingKey, DecodingKeyKind, Validation, decode, decode_header};
use ring::signature as ring;
use serde::Deserialize;
use serde_json::{Map, Value};
use tokio_util::sync::CancellationToken;

use crate::clock;
use crate::codec::text;
use crate::host;
use crate::host::reload::ReloadTimer;
use crate::types::{InvalidValue, Name, WallTime};

/// How often the file of keys is looked at.
const LOOK_EVERY: Duration = Duration::from_secs(10);

/// What the clock of whoever makes tokens may be ahead. It gives none of them more time: their end is looked at with each request.
const CLOCKS_DIFFER: Duration = Duration::from_secs(30);

/// The largest file of keys, in bytes.
const FILE_BYTES_MAX: u64 = 1024 * 1024;

/// Whose tokens count, and for what.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JwtSettings {
    /// The file with the public keys, a JWKS (RFC 7517).
    pub keys: PathBuf,
    /// Who must have made a token: its `iss`.
    pub issuer: String,
    /// For whom it must be made: its `aud`.
    pub audience: String,
    /// What in it names the user.
    pub claim: String,
}

/// The keys, and what tokens must say. Cheap to clone.
#[derive(Clone)]
pub struct JwtKeys(Arc<Shared>);

struct Shared {
    settings: JwtSettings,
    loaded: ArcSwap<Loaded>,
}

struct Loaded {
    text: String,
    keys: Vec<Key>,
    /// What is wrong with each key that is malformed.
    faults: Vec<InvalidValue>,
}

struct Key {
    id: Option<String>,
    algorithms: Vec<Algorithm>,
    key: DecodingKey,
}

#[derive(Deserialize)]
struct KeySet {
    keys: Vec<Value>,
}

impl std::fmt::Debug for JwtKeys {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("JwtKeys").field(&self.0.settings).finish()
    }
}

/// Checks signatures by ring, as TLS does here.
struct ByRing(Algorithm, DecodingKey);

impl Verifier<Vec<u8>> for ByRing {
    fn verify(&self, message: &[u8], signature: &Vec<u8>) -> Result<(), signature::Error> {
        let checked = match (self.1.kind(), self.0) {
            (DecodingKeyKind::RsaModulusExponent { n, e }, algorithm) => {
                let parameters = match algorithm {
                    Algorithm::RS256 => &ring::RSA_PKCS1_2048_8192_SHA256,
                    Algorithm::RS384 => &ring::RSA_PKCS1_2048_8192_SHA384,
                    Algorithm::RS512 => &ring::RSA_PKCS1_2048_8192_SHA512,
                    Algorithm::PS256 => &ring::RSA_PSS_2048_8192_SHA256,
                    Algorithm::PS384 => &ring::RSA_PSS_2048_8192_SHA384,
                    Algorithm::PS512 => &ring::RSA_PSS_2048_8192_SHA512,
                    _ => return Err(signature::Error::new()),
                };
                ring::RsaPublicKeyComponents { n, e }.verify(parameters, message, signature)
            }
            (DecodingKeyKind::SecretOrDer(key), algorithm) => {
                let algorithm: &'static dyn ring::VerificationAlgorithm = match algorithm {
                    Algorithm::ES256 => &ring::ECDSA_P256_SHA256_FIXED,
                    Algorithm::ES384 => &ring::ECDSA_P384_SHA384_FIXED,
                    Algorithm::EdDSA => &ring::ED25519,
                    _ => return Err(signature::Error::new()),
                };
                ring::UnparsedPublicKey::new(algorithm, key).verify(message, signature)
            }
        };
        checked.map_err(|_| signature::Error::new())
    }
}

impl JwtVerifier for ByRing {
    fn algorithm(&self) -> Algorithm {
        self.0
    }
}

/// Nothing is signed here.
static PROVIDER: CryptoProvider = CryptoProvider {
    signer_factory: |_, _| Err(Error::from(ErrorKind::InvalidAlgorithm)),
    verifier_factory: |algorithm, key| match key.family() == algorithm.family() {
        true => Ok(Box::new(ByRing(*algorithm, key.clone()))),
        false => Err(Error::from(ErrorKind::InvalidAlgorithm)),
    },
    key_utils: KeyUtils::new_unimplemented(),
};

impl Key {
    /// What can be used of a key, or what is wrong with it; `None` for other kinds, and for those that are for something else.
    fn of(jwk: &Value) -> Result<Option<Self>, String> {
        let optional = |name: &str| match &jwk[name] {
            Value::Null => Ok(None),
            Value::String(text) => Ok(Some(text.as_str())),
            _ => Err(format!("\"{name}\" is not a string")),
        };
        let needed = |name: &str| optional(name)?.ok_or_else(|| format!("\"{name}\" is missing"));
        let number = |name: &str, least: usize, most: usize| {
            let text = needed(name)?;
            let bytes = BASE64.decode(text).map_err(|_| format!("\"{name}\" is not base64url without padding"))?.len();
            let allowed = if least == most { least.to_string() } else { format!("{least} to {most}") };
            (least..=most)
                .contains(&bytes)
                .then_some(text)
                .ok_or_else(|| format!("\"{name}\" has {bytes} bytes, not {allowed}"))
        };
        let Ok(named) = optional("alg")?.map(str::parse::<Algorithm>).transpose() else { return Ok(None) };
        if optional("use")?.is_some_and(|purpose| purpose != "sig") {
            return Ok(None);
        }
        let kind = needed("kty")?;
        let curve = if matches!(kind, "EC" | "OKP") { needed("crv")? } else { "" };
        let (key, mut algorithms) = match (kind, curve) {
            ("RSA", _) => (
                DecodingKey::from_rsa_components(number("n", 256, 1_024)?, number("e", 1, 5)?),
                AlgorithmFamily::Rsa.algorithms().to_vec(),
            ),
            ("EC", "P-256") => {
                (DecodingKey::from_ec_components(number("x", 32, 32)?, number("y", 32, 32)?), vec![Algorithm::ES256])
            }
            ("EC", "P-384") => {
                (DecodingKey::from_ec_components(number("x", 48, 48)?, number("y", 48, 48)?), vec![Algorithm::ES384])
            }
            ("OKP", "Ed25519") => (DecodingKey::from_ed_components(number("x", 32, 32)?), vec![Algorithm::EdDSA]),
            // Secrets, too: whoever reads the file could sign with one.
            _ => return Ok(None),
        };
        algorithms.retain(|algorithm| named.is_none_or(|named| named == *algorithm));
        if algorithms.is_empty() {
            return Err("\"alg\" is for another kind of key".to_owned());
        }
        Ok(Some(Self {
            id: optional("kid")?.map(str::to_owned),
            algorithms,
            key: key.map_err(|error| error.to_string())?,
        }))
    }
}

impl Loaded {
    fn read(path: &Path) -> Result<Self, InvalidValue> {
        let wrong = |why: &dyn std::fmt::Display| InvalidValue::new(format!("{}: {why}", path.display()));
        let bytes = std::fs::metadata(path).map_err(|error| wrong(&error))?.len();
        if bytes > FILE_BYTES_MAX {
            return Err(wrong(&format!("it has {bytes} bytes; a key file may have at most {FILE_BYTES_MAX}")));
        }
        let bytes = std::fs::read(path).map_err(|error| wrong(&error))?;
        let text = text::read(&bytes).map_err(|error| wrong(&error))?.into_owned();
        let set: KeySet = serde_json::from_str(&text).map_err(|error| {
            wrong(&format!("it is not a JSON Web Key Set (JWKS), which begins with {{\"keys\": [: {error}"))
        })?;
        let (mut keys, mut faults) = (Vec::new(), Vec::new());
        for (at, jwk) in set.keys.iter().enumerate() {
            match Key::of(jwk) {
                Ok(key) => keys.extend(key),
                Err(why) => {
                    let id = jwk.get("kid").map(|id| format!(" ({id})")).unwrap_or_default();
                    faults.push(wrong(&format!("key {}{id}: {why}", at + 1)));
                }
            }
        }
        Ok(Self { text, keys, faults })
    }
}

impl JwtKeys {
    /// Reads the keys.
    ///
    /// # Errors
    /// [`InvalidValue`], which names the file, and the key if one is malformed.
    pub fn open(settings: JwtSettings) -> Result<Self, InvalidValue> {
        // Whoever has set another one before checks signatures as well.
        let _ = PROVIDER.install_default();
        let mut loaded = Loaded::read(&settings.keys)?;
        if !loaded.faults.is_empty() {
            return Err(loaded.faults.remove(0));
        }
        if loaded.keys.is_empty() {
            let (path, why) =
                (settings.keys.display(), "it has no public key for signatures by RSA, P-256, P-384 or Ed25519");
            return Err(InvalidValue::new(format!("{path}: {why}")));
        }
        Ok(Self(Arc::new(Shared { settings, loaded: ArcSwap::from_pointee(loaded) })))
    }

    /// Whom a token names, and until when it is good; `None` if it does not count.
    pub(super) fn check(&self, token: &str) -> Option<(String, WallTime)> {
        let Shared { settings, loaded } = &*self.0;
        let header = decode_header(token).ok()?;
        let mut rules = Validation::new(header.alg);
        rules.set_issuer(&[&settings.issuer]);
        rules.set_audience(&[&settings.audience]);
        rules.set_required_spec_claims(&["exp", "iss", "aud"]);
        rules.validate_nbf = true;
        rules.leeway = CLOCKS_DIFFER.as_secs();
        let loaded = loaded.load();
        let is_meant = |key: &&Key| {
            (header.kid.is_none() || key.id.is_none() || key.id == header.kid) && key.algorithms.contains(&header.alg)
        };
        let mut keys = loaded.keys.iter().filter(is_meant);
        let claims = keys.find_map(|key| decode::<Map<String, Value>>(token, &key.key, &rules).ok())?.claims;
        let user = claims.get(&settings.claim)?.as_str()?;
        let expires = claims.get("exp")?.as_f64()? * 1_000.0;
        let expires = WallTime::new(expires as u64);
        (user.parse::<Name>().is_ok() && expires > clock::wall()).then(|| (user.to_owned(), expires))
    }

    /// Takes over what changes in the file, until `stop`.
    pub async fn follow_file(self, stop: CancellationToken) {
        let (mut told, mut timer) = (false, ReloadTimer::new(LOOK_EVERY));
        while stop.run_until_cancelled(timer.wait()).await.is_some() {
            let path = self.0.settings.keys.clone();
            let Ok(read) = host::blocking(move || Loaded::read(&path)).await else { continue };
            match read {
                Ok(new) if new.text != self.0.loaded.load().text => {
                    // A malformed key must not keep one in force that was taken out beside it.
                    for error in &new.faults {
                        tracing::warn!(%error, "ignoring an invalid JWT key; the node would not start with it");
                    }
                    // Also none: that is how all are taken back.
                    tracing::info!(keys = new.keys.len(), "reloaded the JWT keys");
                    self.0.loaded.store(Arc::new(new));
                    told = false;
                }
                Ok(_) => told = false,
                Err(_) if told => {}
                Err(error) => {
                    tracing::warn!(%error, "can't reload the JWT keys; keeping the previous keys");
                    told = true;
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use ::ring::rand::SystemRandom;
    use serde_json::json;

    use super::*;

    /// Somebody who signs tokens.
    struct Issuer(ring::EcdsaKeyPair);

    impl Issuer {
        fn new() -> Self {
            let (algorithm, random) = (&ring::ECDSA_P256_SHA256_FIXED_SIGNING, SystemRandom::new());
            let key = ring::EcdsaKeyPair::generate_pkcs8(algorithm, &random).unwrap();
            Self(ring::EcdsaKeyPair::from_pkcs8(algorithm, key.as_ref(), &random).unwrap())
        }

        fn jwk(&self, id: &str) -> Value {
            let public = ring::KeyPair::public_key(&self.0).as_ref();
            let (x, y) = (BASE64.encode(&public[1..33]), BASE64.encode(&public[33..]));
            json!({"kty": "EC", "crv": "P-256", "use": "sig", "kid": id, "x": x, "y": y})
        }

        fn token(&self, header: &Value, claims: &Value) -> String {
            let part = |value: &Value| BASE64.encode(value.to_string());
            let signed = format!("{}.{}", part(header), part(claims));
            let signature = self.0.sign(&SystemRandom::new(), signed.as_bytes()).unwrap();
            format!("{signed}.{}", BASE64.encode(signature))
        }
    }

    fn open(text: &str) -> Result<JwtKeys, String> {
        open_at(tempfile::NamedTempFile::new().unwrap().path(), text)
    }

    fn open_at(path: &Path, text: &str) -> Result<JwtKeys, String> {
        std::fs::write(path, text).unwrap();
        let named = |name: &str| name.to_owned();
        let (issuer, audience, claim) = (named("https://id.example"), named("quorate"), named("sub"));
        let settings = JwtSettings { keys: path.to_owned(), issuer, audience, claim };
        JwtKeys::open(settings).map_err(|error| error.to_string())
    }

    #[test]
    fn a_token_counts_only_if_all_of_it_is_right() {
        let (issuer, other) = (Issuer::new(), Issuer::new());
        let keys = open(&json!({"keys": [other.jwk("a"), {"kty": "new"}, issuer.jwk("b")]}).to_string()).unwrap();
        let now = clock::wall().get() / 1_000;
        let header = json!({"alg": "ES256", "kid": "b"});
        let claims = json!({"sub": "ada", "iss": "https://id.example", "aud": ["x", "quorate"], "exp": now + 60});
        let with = |name: &str, value: Value| {
            let mut claims = claims.clone();
            claims[name] = value;
            keys.check(&issuer.token(&header, &claims))
        };
        let right = Some(("ada".to_owned(), WallTime::new((now + 60) * 1_000)));
        assert_eq!(keys.check(&issuer.token(&header, &claims)), right);
        assert_eq!(keys.check(&issuer.token(&json!({"alg": "ES256"}), &claims)), right, "every key is tried");
        assert_eq!(with("nbf", json!(now - 1)), right);
        for (name, value) in [
            ("exp", json!(now - 1)),
            ("exp", Value::Null),
            ("exp", json!("never")),
            ("nbf", json!(now + 90)),
            ("nbf", json!("now")),
            ("iss", json!("https://id.example.com")),
            ("iss", Value::Null),
            ("aud", json!("others")),
            ("aud", Value::Null),
            ("sub", json!("no name")),
            ("sub", json!(7)),
        ] {
            assert_eq!(with(name, value.clone()), None, "{name}: {value}");
        }
        let token = issuer.token(&header, &claims);
        let (signed, signature) = token.rsplit_once('.').unwrap();
        let foreign = other.token(&header, &claims);
        let without = issuer.token(&json!({"alg": "none"}), &claims);
        // The public key taken for a secret.
        let confused = issuer.token(&json!({"alg": "HS256", "kid": "b"}), &claims);
        for wrong in
            [&format!("{signed}."), signed, &format!("{signed}x.{signature}"), &foreign, &without, &confused, ""]
        {
            assert_eq!(keys.check(wrong), None, "{wrong}");
        }
    }

    #[test]
    fn a_malformed_key_is_named_and_one_for_something_else_is_passed_over() {
        let (issuer, bytes) = (Issuer::new(), |count: usize| BASE64.encode(vec![0xFF_u8; count]));
        for (changes, expected) in [
            (json!({"kty": null}), Err(r#""kty" is missing"#)),
            (json!({"crv": 256}), Err(r#""crv" is not a string"#)),
            (json!({"y": null}), Err(r#""y" is missing"#)),
            (json!({"x": "a+b="}), Err(r#""x" is not base64url"#)),
            (json!({"crv": "P-384"}), Err(r#""x" has 32 bytes, not 48"#)),
            (json!({"alg": "RS256"}), Err(r#""alg" is for another kind"#)),
            (json!({"kty": "RSA", "n": bytes(128), "e": "AQAB"}), Err(r#""n" has 128 bytes, not 256 to 1024"#)),
            (json!({"kty": "RSA", "n": bytes(256), "e": "AQAB", "alg": "PS256"}), Ok(2)),
            (json!({"crv": "P-384", "x": bytes(48), "y": bytes(48)}), Ok(2)),
            (json!({"kty": "OKP", "crv": "Ed25519", "alg": "EdDSA"}), Ok(2)),
            (json!({"kty": "OKP", "crv": "X25519"}), Ok(1)),
            (json!({"crv": "P-521"}), Ok(1)),
            (json!({"use": "enc"}), Ok(1)),
            (json!({"alg": "ECDH-ES"}), Ok(1)),
        ] {
            let mut second = issuer.jwk("b");
            second.as_object_mut().unwrap().extend(changes.as_object().unwrap().clone());
            let opened = open(&json!({"keys": [issuer.jwk("a"), second]}).to_string());
            match expected {
                Ok(count) => assert_eq!(opened.unwrap().0.loaded.load().keys.len(), count, "{changes}"),
                Err(why) => assert!(opened.unwrap_err().contains(&format!(r#"key 2 ("b"): {why}"#)), "{changes}"),
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn keys_come_and_go_with_the_file_and_stay_while_it_is_broken() {
        let (old, new, file) = (Issuer::new(), Issuer::new(), tempfile::NamedTempFile::new().unwrap());
        let keys = open_at(file.path(), &json!({"keys": [old.jwk("a")]}).to_string()).unwrap();
        tokio::spawn(keys.clone().follow_file(CancellationToken::new()));
        let claims = json!({"sub": "ada", "iss": "https://id.example", "aud": "quorate", "exp": u32::MAX});
        let counts = |issuer: &Issuer| keys.check(&issuer.token(&json!({"alg": "ES256"}), &claims)).is_some();
        for (content, expected) in [
            (json!("broken"), (true, false)),
            (json!({"keys": [old.jwk("a"), new.jwk("b")]}), (true, true)),
            (json!({"keys": [{"kty": "EC"}, new.jwk("b")]}), (false, true)),
            (json!({"keys": []}), (false, false)),
        ] {
            std::fs::write(file.path(), content.to_string()).unwrap();
            tokio::time::sleep(LOOK_EVERY * 3).await;
            assert_eq!((counts(&old), counts(&new)), expected, "{content}");
        }
    }

    #[test]
    fn a_file_without_a_key_to_check_with_is_refused() {
        for (text, says) in [
            ("{", "not a JSON Web Key Set"),
            ("[]", "not a JSON Web Key Set"),
            (r#"{"keys":[]}"#, "no public key"),
            (r#"{"keys":[{"kty":"oct","k":"c2VjcmV0"}]}"#, "no public key"),
        ] {
            let refused = open(text).unwrap_err();
            assert!(refused.contains(says), "{refused}");
        }
        let saved_by_windows = format!("\u{feff}{}", json!({"keys": [Issuer::new().jwk("a")]}));
        assert!(open(&saved_by_windows).is_ok());
    }

    #[test]
    fn fuzzed_keys_and_signed_tokens_are_read_or_refused() {
        let issuer = Issuer::new();
        let (set, header) = (json!({"keys": [issuer.jwk("b")]}).to_string(), json!({"alg": "ES256", "kid": "b"}));
        let claims = json!({"sub": "ada", "iss": "https://id.example", "aud": "quorate", "exp": u32::MAX, "nbf": 1});
        let keys = open(&set).unwrap();
        crate::test_support::fuzz::run([issuer.token(&header, &claims), claims.to_string(), set], |bytes| {
            let text = String::from_utf8_lossy(bytes);
            let signed = serde_json::from_slice(bytes).map(|claims| issuer.token(&header, &claims));
            open(&text).is_ok() | keys.check(&signed.unwrap_or_else(|_| text.to_string())).is_some()
        });
    }
}
