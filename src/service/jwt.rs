//! Authentication by JSON Web Tokens (RFC 7519), verified with public keys from a file.
//!
//! A token must have the configured audience and issuer, an algorithm that fits its key, and an expiry. Keys are
//! reloaded without a restart.
//!
//! A nested claim is named by the path to it, with dots in between: `realm_access.roles`. A part may contain dots
//! itself, as in `kubernetes.io.namespace`. A value grants roles only through a mapping that an administrator created
//! for exactly that claim and value.

mod rejection;

use std::collections::BTreeSet;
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
use serde_json::Value;
use tokio_util::sync::CancellationToken;

use self::rejection::quoted;
use crate::codec::text;
use crate::host::reload::ReloadTimer;
use crate::state::{CLAIM_MAPPINGS_MAX, Credential, Principal, Users};
use crate::types::{InvalidValue, USER_NAME_BYTES_MAX, UserName, WallTime};
use crate::{clock, host};

pub(crate) use self::rejection::{JwtCheck, JwtRejection};

/// How often the key file is checked for changes.
const RELOAD_INTERVAL: Duration = Duration::from_secs(10);

/// How far the issuer's clock may be ahead. This does not extend a token's expiry, which is checked without leeway.
const CLOCK_SKEW_MAX: Duration = Duration::from_secs(30);

/// The largest key file, in bytes.
const FILE_BYTES_MAX: u64 = 1024 * 1024;

/// Which JWTs a node accepts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JwtSettings {
    /// The file with the public keys, a JWKS (RFC 7517).
    pub keys: PathBuf,
    /// The required issuer (`iss`).
    pub issuer: String,
    /// The required audience (`aud`).
    pub audience: String,
    /// The claim that holds the user name. Dots separate the parts of a nested claim.
    pub claim: String,
}

/// The issuer's public keys and the required claims. Cheap to clone.
#[derive(Clone)]
pub struct JwtKeys(Arc<KeyStore>);

struct KeyStore {
    settings: JwtSettings,
    loaded: ArcSwap<LoadedKeys>,
}

struct LoadedKeys {
    text: String,
    keys: Vec<Key>,
    /// What is wrong with each key that is malformed.
    errors: Vec<InvalidValue>,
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

/// Verifies signatures with ring, which TLS uses too.
struct RingVerifier(Algorithm, DecodingKey);

impl Verifier<Vec<u8>> for RingVerifier {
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

impl JwtVerifier for RingVerifier {
    fn algorithm(&self) -> Algorithm {
        self.0
    }
}

/// Verifies only; a node signs no JWTs.
static PROVIDER: CryptoProvider = CryptoProvider {
    signer_factory: |_, _| Err(Error::from(ErrorKind::InvalidAlgorithm)),
    verifier_factory: |algorithm, key| match key.family() == algorithm.family() {
        true => Ok(Box::new(RingVerifier(*algorithm, key.clone()))),
        false => Err(Error::from(ErrorKind::InvalidAlgorithm)),
    },
    key_utils: KeyUtils::new_unimplemented(),
};

/// Java's `BigInteger` writes a zero byte before a number whose highest bit is set. RFC 7518 §6.3.1.1 warns of such
/// keys.
fn without_leading_zeros(bytes: &[u8]) -> Vec<u8> {
    bytes.iter().copied().skip_while(|byte| *byte == 0).collect()
}

/// Pads an EC coordinate to `size` bytes, because some issuers drop its leading zeros. A much shorter coordinate
/// belongs to another curve, and is not padded.
fn with_size(bytes: &[u8], size: usize) -> Vec<u8> {
    let number = without_leading_zeros(bytes);
    let padding = if bytes.len() + 2 >= size { size.saturating_sub(number.len()) } else { 0 };
    [vec![0; padding], number].concat()
}

impl Key {
    /// Parses a key; `None` if its type is unsupported or it is not for signatures.
    fn of(jwk: &Value) -> Result<Option<Self>, String> {
        let optional = |name: &str| match &jwk[name] {
            Value::Null => Ok(None),
            Value::String(text) => Ok(Some(text.as_str())),
            _ => Err(format!("\"{name}\" is not a string")),
        };
        let needed = |name: &str| optional(name)?.ok_or_else(|| format!("\"{name}\" is missing"));
        let bytes = |name: &str| {
            BASE64.decode(needed(name)?).map_err(|_| format!("\"{name}\" is not base64url without padding"))
        };
        let sized = |name: &str, bytes: Vec<u8>, least: usize, most: usize| {
            let count = bytes.len();
            let allowed = if least == most { least.to_string() } else { format!("{least} to {most}") };
            (least..=most)
                .contains(&count)
                .then_some(bytes)
                .ok_or_else(|| format!("\"{name}\" has {count} bytes, not {allowed}"))
        };
        let number = |name: &str, least, most| sized(name, without_leading_zeros(&bytes(name)?), least, most);
        let coordinate = |name: &str, size| {
            sized(name, with_size(&bytes(name)?, size), size, size).map(|bytes| BASE64.encode(bytes))
        };
        let Ok(named) = optional("alg")?.map(str::parse::<Algorithm>).transpose() else { return Ok(None) };
        if optional("use")?.is_some_and(|purpose| purpose != "sig") {
            return Ok(None);
        }
        let kind = needed("kty")?;
        let curve = if matches!(kind, "EC" | "OKP") { needed("crv")? } else { "" };
        let (key, mut algorithms) = match (kind, curve) {
            ("RSA", _) => (
                Ok(DecodingKey::from_rsa_raw_components(&number("n", 256, 1_024)?, &number("e", 1, 5)?)),
                AlgorithmFamily::Rsa.algorithms().to_vec(),
            ),
            ("EC", "P-256") => {
                (DecodingKey::from_ec_components(&coordinate("x", 32)?, &coordinate("y", 32)?), vec![Algorithm::ES256])
            }
            ("EC", "P-384") => {
                (DecodingKey::from_ec_components(&coordinate("x", 48)?, &coordinate("y", 48)?), vec![Algorithm::ES384])
            }
            ("OKP", "Ed25519") => (
                DecodingKey::from_ed_components(&BASE64.encode(sized("x", bytes("x")?, 32, 32)?)),
                vec![Algorithm::EdDSA],
            ),
            // Symmetric keys are skipped too: anyone who can read the key file could sign tokens with one.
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

impl LoadedKeys {
    fn read(path: &Path) -> Result<Self, InvalidValue> {
        let wrong = |why: &dyn std::fmt::Display| InvalidValue::new(format!("{}: {why}", path.display()));
        let bytes = std::fs::metadata(path).map_err(|error| wrong(&error))?.len();
        if bytes > FILE_BYTES_MAX {
            return Err(wrong(&format!("it has {bytes} bytes; a key file may have at most {FILE_BYTES_MAX}")));
        }
        let bytes = std::fs::read(path).map_err(|error| wrong(&error))?;
        let text = text::read(&bytes).map_err(|error| wrong(&error))?.into_owned();
        if text.trim().is_empty() {
            return Err(wrong(
                &"the file is empty, so it is not a JSON Web Key Set (JWKS); save the issuer's keys in it",
            ));
        }
        let set: KeySet = serde_json::from_str(&text).map_err(|error| {
            wrong(&format!("it is not a JSON Web Key Set (JWKS), which begins with {{\"keys\": [: {error}"))
        })?;
        let mut keys = Vec::new();
        let mut errors = Vec::new();
        for (at, jwk) in set.keys.iter().enumerate() {
            match Key::of(jwk) {
                Ok(key) => keys.extend(key),
                Err(why) => {
                    let id = jwk.get("kid").map(|id| format!(" ({id})")).unwrap_or_default();
                    errors.push(wrong(&format!("key {}{id}: {why}", at + 1)));
                }
            }
        }
        Ok(Self { text, keys, errors })
    }
}

/// The header (0) or the claims (1) of a token, unverified; null if they are malformed.
fn json_part(token: &str, index: usize) -> Value {
    let bytes = token.split('.').nth(index).and_then(|part| BASE64.decode(part).ok());
    bytes.and_then(|bytes| serde_json::from_slice(&bytes).ok()).unwrap_or_default()
}

/// The rejection of a header that the library can't parse. That includes a valid one with an algorithm such as ES512.
fn header_rejection(token: &str) -> JwtRejection {
    let header = json_part(token, 0);
    if header["alg"].as_str().is_some_and(|name| name != "none" && name.parse::<Algorithm>().is_err()) {
        return JwtCheck::Key.failed(format!("'alg' is {}, which is not supported", quoted(&header["alg"])));
    }
    JwtCheck::Format.failed("the header can't be parsed")
}

impl JwtSettings {
    fn user_name(&self, claims: &Value) -> Option<String> {
        let name = find_claim(claims, &self.claim)?.as_str()?;
        UserName::of_caller(name).is_ok().then(|| name.to_owned())
    }

    /// Checks what the library does not: the user name, and the expiry without leeway.
    fn accept(&self, claims: Value) -> Result<VerifiedJwt, JwtRejection> {
        let expires = WallTime::new((claims["exp"].as_f64().unwrap_or_default() * 1_000.0) as u64);
        if expires <= clock::wall() {
            return Err(self.rejection(JwtCheck::Expiry, &claims));
        }
        let user = self.user_name(&claims).ok_or_else(|| self.rejection(JwtCheck::UserName, &claims))?;
        Ok(VerifiedJwt { user, expires, claims })
    }

    /// The rejection for an error of the library. It validates claims only after the signature.
    fn explain(&self, error: &ErrorKind, token: &str) -> JwtRejection {
        let check = match error {
            ErrorKind::InvalidIssuer => JwtCheck::Issuer,
            ErrorKind::InvalidAudience => JwtCheck::Audience,
            ErrorKind::ExpiredSignature => JwtCheck::Expiry,
            ErrorKind::ImmatureSignature => JwtCheck::NotBefore,
            ErrorKind::MissingRequiredClaim(name) | ErrorKind::InvalidClaimFormat(name) => match name.as_str() {
                "iss" => JwtCheck::Issuer,
                "aud" => JwtCheck::Audience,
                "nbf" => JwtCheck::NotBefore,
                _ => JwtCheck::Expiry,
            },
            _ => return JwtCheck::Format.failed("the claims or the signature can't be parsed"),
        };
        self.rejection(check, &json_part(token, 1))
    }

    /// The rejection of a token whose signature is valid.
    fn rejection(&self, check: JwtCheck, claims: &Value) -> JwtRejection {
        let now = || format!("the time on this node is {}", clock::wall().get() / 1_000);
        let (claim, expected) = match check {
            JwtCheck::Issuer => ("iss", format!("--jwt-issuer is {:?}", self.issuer)),
            JwtCheck::Audience => ("aud", format!("--jwt-audience is {:?}", self.audience)),
            JwtCheck::Expiry => ("exp", now()),
            JwtCheck::NotBefore => ("nbf", now()),
            _ => (self.claim.as_str(), "it must be a user name".to_owned()),
        };
        let value = quoted(find_claim(claims, claim).unwrap_or(&Value::Null));
        JwtRejection { check, detail: format!("'{claim}' is {value}; {expected}"), user: self.user_name(claims) }
    }
}

impl JwtKeys {
    /// Reads the keys.
    ///
    /// # Errors
    /// [`InvalidValue`], which names the file, and the key if one is malformed.
    pub fn open(settings: JwtSettings) -> Result<Self, InvalidValue> {
        // If the embedding program has installed a provider, that one verifies the signatures.
        let _ = PROVIDER.install_default();
        let mut loaded = LoadedKeys::read(&settings.keys)?;
        if !loaded.errors.is_empty() {
            return Err(loaded.errors.remove(0));
        }
        if loaded.keys.is_empty() {
            let path = settings.keys.display();
            let why = "it has no public key for signatures by RSA, P-256, P-384 or Ed25519";
            return Err(InvalidValue::new(format!("{path}: {why}")));
        }
        Ok(Self(Arc::new(KeyStore { settings, loaded: ArcSwap::from_pointee(loaded) })))
    }

    /// Verifies a token's signature and its standard claims.
    pub(super) fn check(&self, token: &str) -> Result<VerifiedJwt, JwtRejection> {
        let KeyStore { settings, loaded } = &*self.0;
        // The parser's error could quote the token.
        let header = decode_header(token).map_err(|_| header_rejection(token))?;
        let mut rules = Validation::new(header.alg);
        rules.set_issuer(&[&settings.issuer]);
        rules.set_audience(&[&settings.audience]);
        rules.set_required_spec_claims(&["exp", "iss", "aud"]);
        rules.validate_nbf = true;
        rules.leeway = CLOCK_SKEW_MAX.as_secs();
        let loaded = loaded.load();
        let is_candidate = |key: &&Key| {
            (header.kid.is_none() || key.id.is_none() || key.id == header.kid) && key.algorithms.contains(&header.alg)
        };
        let mut failed = JwtCheck::Key;
        for key in loaded.keys.iter().filter(is_candidate) {
            match decode::<Value>(token, &key.key, &rules) {
                Ok(decoded) => return settings.accept(decoded.claims),
                Err(error) if matches!(error.kind(), ErrorKind::InvalidSignature) => failed = JwtCheck::Signature,
                Err(error) => return Err(settings.explain(error.kind(), token)),
            }
        }
        Err(failed.failed(format!("'kid' is {}, 'alg' is {:?}", quoted(&Value::from(header.kid.clone())), header.alg)))
    }

    /// Reloads the key file when it changes, until `stop`.
    pub async fn follow_file(self, stop: CancellationToken) {
        let mut has_warned = false;
        let mut timer = ReloadTimer::new(RELOAD_INTERVAL);
        while stop.run_until_cancelled(timer.wait()).await.is_some() {
            let path = self.0.settings.keys.clone();
            let Ok(read) = host::blocking(move || LoadedKeys::read(&path)).await else { continue };
            timer.set_error(match &read {
                Ok(new) => new.errors.first().map(ToString::to_string),
                Err(error) => Some(error.to_string()),
            });
            match read {
                Ok(new) if new.text != self.0.loaded.load().text => {
                    // A malformed key must not prevent the removal of another key.
                    for error in &new.errors {
                        tracing::warn!(%error, "ignoring an invalid JWT key; the node would not start with it");
                    }
                    // An empty set is loaded too: that revokes all keys.
                    tracing::info!(keys = new.keys.len(), "reloaded the JWT keys");
                    self.0.loaded.store(Arc::new(new));
                    has_warned = false;
                }
                Ok(_) => has_warned = false,
                Err(_) if has_warned => {}
                Err(error) => {
                    tracing::warn!(%error, "can't reload the JWT keys; keeping the previous keys");
                    has_warned = true;
                }
            }
        }
    }
}

/// Claims that hold a list as one string with spaces (RFC 8693 §4.2; `scp` at Entra).
const SPACE_SEPARATED: [&str; 2] = ["scope", "scp"];

/// A JWT whose signature, issuer, audience and expiry are valid.
#[derive(Debug)]
pub(in crate::service) struct VerifiedJwt {
    user: String,
    expires: WallTime,
    claims: Value,
}

impl VerifiedJwt {
    /// The caller, with the claim mappings in `users` that the token matches.
    pub(in crate::service) fn principal(&self, users: &Users) -> Result<Principal, JwtRejection> {
        let rejected = |check: JwtCheck, detail| JwtRejection { user: Some(self.user.clone()), ..check.failed(detail) };
        let mut mappings = BTreeSet::new();
        if users.has_claim_mappings() {
            mappings = mapping_names(&self.claims);
            mappings.retain(|name| users.user(name).is_some());
        }
        let expires = self.expires;
        let credential = match mappings.len() {
            0 if users.user(&self.user).is_none() => {
                return Err(rejected(JwtCheck::UnknownUser, format!("there is no user {}", self.user)));
            }
            0 => Credential::Jwt { expires },
            1..=CLAIM_MAPPINGS_MAX => Credential::MappedJwt { expires, mappings: mappings.into_iter().collect() },
            count => {
                let detail = format!("it matches {count} claim mappings; at most {CLAIM_MAPPINGS_MAX} are allowed");
                return Err(rejected(JwtCheck::TooManyMappings, detail));
            }
        };
        Ok(Principal::authenticated(self.user.clone(), credential))
    }
}

/// The claim with this path. A claim whose own name is the whole path comes first.
fn find_claim<'a>(claims: &'a Value, path: &str) -> Option<&'a Value> {
    let nested = |(at, _): (usize, &str)| find_claim(claims.get(&path[..at])?, &path[at + 1..]);
    claims.get(path).or_else(|| path.rmatch_indices('.').find_map(nested))
}

/// The names of all mappings that these claims would match.
fn mapping_names(claims: &Value) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    let mut objects = vec![(String::new(), claims)];
    while let Some((parent, object)) = objects.pop() {
        // With a '=' in its name, a claim could pass for another claim with a longer value.
        for (name, value) in object.as_object().into_iter().flatten().filter(|(name, _)| !name.contains('=')) {
            let path = format!("{parent}{name}");
            if path.len() > USER_NAME_BYTES_MAX {
                continue;
            }
            let of_value = |text: &str| UserName::of_claim(&path, text);
            match value {
                Value::String(text) if SPACE_SEPARATED.contains(&path.as_str()) => {
                    names.extend(text.split(' ').map(of_value));
                }
                Value::String(text) => names.extend([of_value(text)]),
                Value::Array(items) => names.extend(items.iter().filter_map(Value::as_str).map(of_value)),
                Value::Object(_) => objects.push((format!("{path}."), value)),
                Value::Null | Value::Bool(_) | Value::Number(_) => {}
            }
        }
    }
    names
}

#[cfg(test)]
mod tests {
    use ::ring::rand::SystemRandom;
    use serde_json::json;

    use super::*;

    /// An identity provider.
    struct Issuer(ring::EcdsaKeyPair);

    impl Issuer {
        fn new() -> Self {
            let algorithm = &ring::ECDSA_P256_SHA256_FIXED_SIGNING;
            let random = SystemRandom::new();
            let key = ring::EcdsaKeyPair::generate_pkcs8(algorithm, &random).unwrap();
            Self(ring::EcdsaKeyPair::from_pkcs8(algorithm, key.as_ref(), &random).unwrap())
        }

        fn jwk(&self, id: &str) -> Value {
            let public = ring::KeyPair::public_key(&self.0).as_ref();
            let x = BASE64.encode(&public[1..33]);
            let y = BASE64.encode(&public[33..]);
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
        let issuer = named("https://id.example");
        let audience = named("quorate");
        let claim = named("sub");
        let settings = JwtSettings { keys: path.to_owned(), issuer, audience, claim };
        JwtKeys::open(settings).map_err(|error| error.to_string())
    }

    #[test]
    fn a_token_is_accepted_only_with_a_valid_signature_and_valid_claims() {
        let issuer = Issuer::new();
        let other = Issuer::new();
        let keys = open(&json!({"keys": [other.jwk("a"), {"kty": "new"}, issuer.jwk("b")]}).to_string()).unwrap();
        let now = clock::wall().get() / 1_000;
        let header = json!({"alg": "ES256", "kid": "b"});
        let claims = json!({"sub": "ada", "iss": "https://id.example", "aud": ["x", "quorate"], "exp": now + 60});
        let accepted = |token: &str| keys.check(token).map(|jwt| (jwt.user, jwt.expires)).map_err(|error| error.check);
        let with = |name: &str, value: Value| {
            let mut claims = claims.clone();
            claims[name] = value;
            accepted(&issuer.token(&header, &claims))
        };
        let right = Ok(("ada".to_owned(), WallTime::new((now + 60) * 1_000)));
        assert_eq!(accepted(&issuer.token(&header, &claims)), right);
        assert_eq!(accepted(&issuer.token(&json!({"alg": "ES256"}), &claims)), right, "every key is tried");
        assert_eq!(with("nbf", json!(now - 1)), right);
        for (name, value, check) in [
            ("exp", json!(now - 1), JwtCheck::Expiry),
            ("exp", json!(now - 3_600), JwtCheck::Expiry),
            ("exp", Value::Null, JwtCheck::Expiry),
            ("exp", json!("never"), JwtCheck::Expiry),
            ("nbf", json!(now + 90), JwtCheck::NotBefore),
            ("nbf", json!("now"), JwtCheck::NotBefore),
            ("iss", json!("https://id.example.com"), JwtCheck::Issuer),
            ("iss", Value::Null, JwtCheck::Issuer),
            ("aud", json!("others"), JwtCheck::Audience),
            ("aud", Value::Null, JwtCheck::Audience),
            ("sub", json!("no name"), JwtCheck::UserName),
            ("sub", json!("claim:groups=ops"), JwtCheck::UserName),
            ("sub", json!(7), JwtCheck::UserName),
        ] {
            assert_eq!(with(name, value.clone()), Err(check), "{name}: {value}");
        }
        assert_eq!(with("sub", json!("system:serviceaccount:shop:api")).unwrap().0, "system:serviceaccount:shop:api");
        let token = issuer.token(&header, &claims);
        let (signed, signature) = token.rsplit_once('.').unwrap();
        let foreign = other.token(&header, &claims);
        let without = issuer.token(&json!({"alg": "none"}), &claims);
        // Algorithm confusion: HS256 would use the public key as an HMAC secret.
        let confused = issuer.token(&json!({"alg": "HS256", "kid": "b"}), &claims);
        for wrong in
            [&format!("{signed}."), signed, &format!("{signed}x.{signature}"), &foreign, &without, &confused, ""]
        {
            assert_eq!(keys.check(wrong).unwrap_err().user, None, "{wrong}");
        }
        let unknown = issuer.token(&json!({"alg": "ES256", "kid": "c"}), &claims);
        let checks = [&foreign, &unknown, &without].map(|token| accepted(token).unwrap_err());
        assert_eq!(checks, [JwtCheck::Signature, JwtCheck::Key, JwtCheck::Format]);
    }

    #[test]
    fn a_jwt_rejection_shows_expected_and_actual_values_in_the_log_but_not_to_the_client() {
        let issuer = Issuer::new();
        let keys = open(&json!({"keys": [issuer.jwk("a")]}).to_string()).unwrap();
        let claims = json!({"sub": "ada", "iss": "https://id.example/", "aud": "quorate", "exp": u32::MAX});
        let rejection = keys.check(&issuer.token(&json!({"alg": "ES256"}), &claims)).unwrap_err();
        assert_eq!(rejection.detail, r#"'iss' is "https://id.example/"; --jwt-issuer is "https://id.example""#);
        assert!(rejection.user.as_deref() == Some("ada") && !rejection.to_string().contains("id.example"));
        let header = json!({"alg": "ES256", "kid": "line\n".repeat(1_000)});
        let detail = keys.check(&issuer.token(&header, &claims)).unwrap_err().detail;
        assert!(detail.len() < 300 && !detail.contains('\n'), "{detail}");
    }

    #[test]
    fn a_jwk_is_accepted_with_extra_or_missing_leading_zeros() {
        let padded = |bytes: &[u8]| BASE64.encode([&[0], bytes].concat());
        let rsa = Key::of(&json!({"kty": "RSA", "n": padded(&[0xFF; 256]), "e": padded(&[1, 0, 1])})).unwrap().unwrap();
        let DecodingKeyKind::RsaModulusExponent { n, e } = rsa.key.kind() else { panic!("not an RSA key") };
        assert_eq!((&n[..], &e[..]), (&[0xFF; 256][..], &[1, 0, 1][..]));
        assert_eq!(with_size(&[7; 31], 32), [&[0][..], &[7; 31]].concat());

        let issuer = Issuer::new();
        let mut jwk = issuer.jwk("a");
        jwk["x"] = padded(&BASE64.decode(jwk["x"].as_str().unwrap()).unwrap()).into();
        let claims = json!({"sub": "ada", "iss": "https://id.example", "aud": "quorate", "exp": u32::MAX});
        let keys = open(&json!({"keys": [jwk]}).to_string()).unwrap();
        keys.check(&issuer.token(&json!({"alg": "ES256"}), &claims)).unwrap();
    }

    #[test]
    fn a_malformed_key_is_reported_and_an_unsupported_one_is_skipped() {
        let issuer = Issuer::new();
        let bytes = |count: usize| BASE64.encode(vec![0xFF_u8; count]);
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
    async fn keys_are_reloaded_from_the_file_and_kept_while_it_is_malformed() {
        let old = Issuer::new();
        let new = Issuer::new();
        let file = tempfile::NamedTempFile::new().unwrap();
        let keys = open_at(file.path(), &json!({"keys": [old.jwk("a")]}).to_string()).unwrap();
        tokio::spawn(keys.clone().follow_file(CancellationToken::new()));
        let claims = json!({"sub": "ada", "iss": "https://id.example", "aud": "quorate", "exp": u32::MAX});
        let is_accepted = |issuer: &Issuer| keys.check(&issuer.token(&json!({"alg": "ES256"}), &claims)).is_ok();
        for (content, expected) in [
            (json!("broken"), (true, false)),
            (json!({"keys": [old.jwk("a"), new.jwk("b")]}), (true, true)),
            (json!({"keys": [{"kty": "EC"}, new.jwk("b")]}), (false, true)),
            (json!({"keys": []}), (false, false)),
        ] {
            std::fs::write(file.path(), content.to_string()).unwrap();
            tokio::time::sleep(RELOAD_INTERVAL * 3).await;
            assert_eq!((is_accepted(&old), is_accepted(&new)), expected, "{content}");
        }
    }

    #[test]
    fn a_file_without_a_public_signing_key_is_refused() {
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
        let set = json!({"keys": [issuer.jwk("b")]}).to_string();
        let header = json!({"alg": "ES256", "kid": "b"});
        let claims = json!({"sub": "ada", "iss": "https://id.example", "aud": "quorate", "exp": u32::MAX, "nbf": 1});
        let keys = open(&set).unwrap();
        crate::test_support::fuzz::run([issuer.token(&header, &claims), claims.to_string(), set], |bytes| {
            let text = String::from_utf8_lossy(bytes);
            let signed = serde_json::from_slice(bytes).map(|claims| issuer.token(&header, &claims));
            open(&text).is_ok() | keys.check(&signed.unwrap_or_else(|_| text.to_string())).is_ok()
        });
    }

    #[test]
    fn jwt_claims_of_common_identity_providers_convert_to_claim_mapping_names() {
        let claims = json!({
            "realm_access": { "roles": ["billing", 7, ["inner"], { "a": "b" }] },
            "https://example.com/roles": ["Editor"],
            "groups": ["Domain Admins", "CN=ops,OU=it"],
            "kubernetes.io": { "namespace": "shop", "serviceaccount": { "name": "api" } },
            "scope": "read write",
            "name": "ada admin",
            "email_verified": true,
            "groups=CN": "root,OU=it",
        });
        let expected = [
            "claim:groups=CN=ops,OU=it",
            "claim:groups=Domain Admins",
            "claim:https://example.com/roles=Editor",
            "claim:kubernetes.io.namespace=shop",
            "claim:kubernetes.io.serviceaccount.name=api",
            "claim:name=ada admin",
            "claim:realm_access.roles=billing",
            "claim:scope=read",
            "claim:scope=write",
        ];
        assert_eq!(Vec::from_iter(mapping_names(&claims)), expected);
    }

    #[test]
    fn a_nested_claim_is_found_by_its_path() {
        let claims = json!({ "a.b": 1, "a": { "b": 2, "c": 3 }, "kubernetes.io": { "pod": { "name": 4 } } });
        let found = ["a.b", "a.c", "kubernetes.io.pod.name", "a.d", "a.b.c", ""];
        let found = found.map(|path| find_claim(&claims, path).and_then(Value::as_u64));
        assert_eq!(found, [Some(1), Some(3), Some(4), None, None, None]);
    }
}
