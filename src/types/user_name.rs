//! User names, which may be the subjects that identity providers issue, and the names of claim mappings.
//!
//! `apply` validates names with these rules, so they must not depend on the Unicode tables of the compiler.

use std::fmt;
use std::str::FromStr;

use super::address::{InvalidValue, Name};

/// The longest user name, in bytes. `OpenID` Connect has the same limit for a subject.
pub const USER_NAME_BYTES_MAX: usize = 255;

/// The name of a user, such as `ada@corp.example` or `system:serviceaccount:shop:api`: 1 to 255 bytes of UTF-8 without
/// spaces or invisible characters. Names are compared byte by byte.
///
/// A name of the form `claim:CLAIM=VALUE` is a claim mapping. Its roles go to every JWT whose claim has that value, and
/// nobody can authenticate with that name. It may contain spaces.
///
/// Names that are not also a [`Name`] require format level 9.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct UserName(String);

impl UserName {
    /// The beginning of the name of every claim mapping.
    pub(crate) const CLAIM_PREFIX: &str = "claim:";

    /// The name as text.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Whether a name is reserved for a claim mapping.
    pub(crate) fn is_claim_mapping(name: &str) -> bool {
        name.starts_with(Self::CLAIM_PREFIX)
    }

    /// The name of the mapping for one value of a claim.
    pub(crate) fn of_claim(claim: &str, value: &str) -> String {
        format!("{}{claim}={value}", Self::CLAIM_PREFIX)
    }

    /// Parses a name that a caller can authenticate with.
    pub(crate) fn of_caller(text: &str) -> Result<Self, InvalidValue> {
        if Self::is_claim_mapping(text) {
            return Err(InvalidValue::new(
                "a name that begins with 'claim:' is a claim mapping, which can't have a password or a token",
            ));
        }
        text.parse()
    }

    /// As [`Self::of_caller`], but allows spaces, as etcd's user names and the Common Names of certificates do.
    pub(crate) fn of_etcd(text: &str) -> Result<Self, InvalidValue> {
        if Self::is_claim_mapping(text) {
            return Self::of_caller(text);
        }
        Self::check_printable("user", text).map(|()| Self(text.to_owned()))
    }

    /// Checks the name of a user or a role that is created through etcd's API.
    pub(crate) fn check_printable(kind: &str, text: &str) -> Result<(), InvalidValue> {
        if text.is_empty() || text.len() > USER_NAME_BYTES_MAX || text.chars().any(is_invisible) {
            return Err(InvalidValue::new(format!(
                "a {kind} name must have 1 to {USER_NAME_BYTES_MAX} bytes, without invisible characters"
            )));
        }
        Ok(())
    }
}

/// Control and formatting characters, and all spaces except U+0020. They could forge a log line or disguise a name.
const fn is_invisible(character: char) -> bool {
    matches!(
        character,
        '\0'..='\u{1f}'
            | '\u{7f}'..='\u{a0}'
            | '\u{ad}'
            | '\u{61c}'
            | '\u{1680}'
            | '\u{2000}'..='\u{200f}'
            | '\u{2028}'..='\u{202f}'
            | '\u{205f}'..='\u{206f}'
            | '\u{3000}'
            | '\u{feff}'
    )
}

impl FromStr for UserName {
    type Err = InvalidValue;

    fn from_str(text: &str) -> Result<Self, InvalidValue> {
        let mapping = text.strip_prefix(Self::CLAIM_PREFIX);
        let is_forbidden = |character| is_invisible(character) || character == ' ' && mapping.is_none();
        if text.is_empty() || text.len() > USER_NAME_BYTES_MAX || text.chars().any(is_forbidden) {
            return Err(InvalidValue::new(format!(
                "a user name must have 1 to {USER_NAME_BYTES_MAX} bytes, without spaces or invisible characters"
            )));
        }
        let is_trimmed = |part: &str| !part.is_empty() && part.trim_matches(' ') == part;
        let is_complete = |mapping: &str| {
            mapping.split_once('=').is_some_and(|(claim, value)| is_trimmed(claim) && is_trimmed(value))
        };
        if !mapping.is_none_or(is_complete) {
            return Err(InvalidValue::new(
                "a claim mapping must have the form claim:CLAIM=VALUE, like claim:realm_access.roles=billing",
            ));
        }
        Ok(Self(text.to_owned()))
    }
}

impl From<&Name> for UserName {
    fn from(name: &Name) -> Self {
        Self(name.to_string())
    }
}

impl fmt::Display for UserName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subjects_of_identity_providers_are_user_names() {
        for name in [
            "system:serviceaccount:shop:api",
            "auth0|5f7c8e",
            "ada@corp.example",
            "ada_corp.example#EXT#@tenant.onmicrosoft.com",
            "repo:org/app:environment:Production%3AV1",
            "spiffe://example.org/ns/shop",
            "jürgen",
            &"n".repeat(USER_NAME_BYTES_MAX),
        ] {
            assert_eq!(UserName::of_caller(name).unwrap().as_str(), name);
        }
        for name in ["", "a b", "a\nb", "a\0", "a\u{85}", "a\u{202e}b", "\u{feff}a", &"ü".repeat(128)] {
            assert!(name.parse::<UserName>().is_err(), "{name:?}");
        }
    }

    #[test]
    fn a_claim_mapping_name_needs_a_claim_and_a_value_and_is_not_a_valid_caller_name() {
        for name in ["claim:groups=Domain Admins", "claim:https://example.com/roles=a", "claim:groups=CN=a,OU=b"] {
            assert!(name.parse::<UserName>().is_ok() && UserName::of_caller(name).is_err(), "{name}");
        }
        for name in ["claim:", "claim:groups", "claim:=a", "claim:groups=", "claim:groups = a", "claim:groups=a\n"] {
            assert!(name.parse::<UserName>().is_err(), "{name:?}");
        }
    }
}
