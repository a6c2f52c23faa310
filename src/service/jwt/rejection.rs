//! Why a JWT was rejected.
//!
//! The client gets the reason. The node's log and the audit log also get the detail, which may name the node's
//! settings. Neither contains the token.

use serde_json::Value;

/// The most characters of a claim or a header field that a detail quotes.
const QUOTED_CHARS_MAX: usize = 200;

/// The check that a JWT failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum JwtCheck {
    #[error("the token is neither a token of this cluster nor a well-formed JWT; send a valid token or password")]
    Format,
    #[error("this node accepts no JWTs; start it with --jwt-keys, or send a token of this cluster")]
    Configuration,
    #[error("the JWT is signed with an unknown key or algorithm; update the file given by --jwt-keys")]
    Key,
    #[error("the JWT has an invalid signature")]
    Signature,
    #[error("the JWT has the wrong issuer; 'iss' must equal --jwt-issuer exactly, including a slash at the end")]
    Issuer,
    #[error("the JWT has the wrong audience; 'aud' must contain --jwt-audience")]
    Audience,
    #[error("the JWT has expired or has no expiry ('exp'); get a new one")]
    Expiry,
    #[error("the JWT is not valid yet ('nbf'); check the clocks of the issuer and of this node")]
    NotBefore,
    #[error("the JWT has no valid user name in the claim given by --jwt-claim")]
    UserName,
    #[error("the JWT names an unknown user and matches no claim mapping; create one with 'quorate auth user set'")]
    UnknownUser,
    #[error("the JWT matches too many claim mappings; remove mappings, or have the issuer send fewer groups")]
    TooManyMappings,
}

impl JwtCheck {
    /// The value in the node's log and in the audit log.
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Format => "malformed",
            Self::Configuration => "not_configured",
            Self::Key => "unknown_key",
            Self::Signature => "signature",
            Self::Issuer => "issuer",
            Self::Audience => "audience",
            Self::Expiry => "expired",
            Self::NotBefore => "not_yet_valid",
            Self::UserName => "user_name",
            Self::UnknownUser => "unknown_user",
            Self::TooManyMappings => "too_many_mappings",
        }
    }

    pub(in crate::service) fn failed(self, detail: impl Into<String>) -> JwtRejection {
        JwtRejection { check: self, detail: detail.into(), user: None }
    }
}

/// A rejected JWT.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("authentication required: {check}")]
pub(crate) struct JwtRejection {
    pub(crate) check: JwtCheck,
    /// The values that were compared.
    pub(crate) detail: String,
    /// The user that the token names. Set only if its signature is valid.
    pub(crate) user: Option<String>,
}

/// Quotes a value from a token for a log line: as JSON, which escapes line breaks, and truncated.
pub(super) fn quoted(value: &Value) -> String {
    if value.is_null() {
        return "missing".to_owned();
    }
    let text = value.to_string();
    match text.char_indices().nth(QUOTED_CHARS_MAX) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text,
    }
}
