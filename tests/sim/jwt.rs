//! An identity provider, and callers whose JWTs get their roles through claim mappings.
//!
//! Ed25519 signatures are deterministic. The JWTs never expire, because the library compares `exp` with the real clock.

use std::sync::LazyLock;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use quorate::internals::api::{JwtKeys, JwtSettings};
use ring::signature::{Ed25519KeyPair, KeyPair as _};
use serde_json::json;

/// The subject of a JWT that has no user in the cluster.
pub(crate) const GUEST: &str = "auth0|guest";

/// The groups that a JWT can claim. Each is also a role name, but must grant nothing without a claim mapping.
pub(crate) const GROUPS: [&str; 3] = ["one", "two", "admin"];

static KEY: LazyLock<Ed25519KeyPair> = LazyLock::new(|| Ed25519KeyPair::from_seed_unchecked(&[7; 32]).expect("a key"));

static KEYS: LazyLock<JwtKeys> = LazyLock::new(|| {
    let file = tempfile::NamedTempFile::new().expect("a temporary file");
    let key = json!({ "kty": "OKP", "crv": "Ed25519", "x": URL_SAFE_NO_PAD.encode(KEY.public_key()) });
    std::fs::write(&file, json!({ "keys": [key] }).to_string()).expect("a writable file");
    let [issuer, audience, claim] = ["sim", "quorate", "sub"].map(str::to_owned);
    JwtKeys::open(JwtSettings { keys: file.path().to_owned(), issuer, audience, claim }).expect("a valid key set")
});

/// The keys that every node trusts.
pub(crate) fn keys() -> JwtKeys {
    KEYS.clone()
}

/// The name of the claim mapping for a group.
pub(crate) fn mapping(group: &str) -> String {
    format!("claim:realm.groups={group}")
}

/// A JWT for a user in these groups.
pub(crate) fn issue(user: &str, groups: &[&str]) -> String {
    let claims = json!({ "sub": user, "iss": "sim", "aud": "quorate", "exp": u32::MAX, "realm": { "groups": groups } });
    let signed = [json!({ "alg": "EdDSA" }), claims].map(|part| URL_SAFE_NO_PAD.encode(part.to_string())).join(".");
    format!("{signed}.{}", URL_SAFE_NO_PAD.encode(KEY.sign(signed.as_bytes())))
}
