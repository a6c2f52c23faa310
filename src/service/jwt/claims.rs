//! Finds the user name and the claim mappings in the claims of a verified JWT.
//!
//! A nested claim is named by the path to it, with dots in between: `realm_access.roles`. A part may contain dots
//! itself, as in `kubernetes.io.namespace`. A value grants roles only through a mapping that an administrator created
//! for exactly that claim and value.

use std::collections::BTreeSet;

use serde_json::Value;

use super::rejection::{JwtCheck, JwtRejection};
use crate::state::{CLAIM_MAPPINGS_MAX, Credential, Principal, Users};
use crate::types::{USER_NAME_BYTES_MAX, UserName, WallTime};

/// Claims that hold a list as one string with spaces (RFC 8693 §4.2; `scp` at Entra).
const SPACE_SEPARATED: [&str; 2] = ["scope", "scp"];

/// A JWT whose signature, issuer, audience and expiry are valid.
#[derive(Debug)]
pub(in crate::service) struct VerifiedJwt {
    pub(super) user: String,
    pub(super) expires: WallTime,
    pub(super) claims: Value,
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
pub(super) fn find<'a>(claims: &'a Value, path: &str) -> Option<&'a Value> {
    let nested = |(at, _): (usize, &str)| find(claims.get(&path[..at])?, &path[at + 1..]);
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
    use serde_json::json;

    use super::*;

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
        let found = found.map(|path| find(&claims, path).and_then(Value::as_u64));
        assert_eq!(found, [Some(1), Some(3), Some(4), None, None, None]);
    }
}
