//! [`Credentials`]: what a front end extracts from a request for authentication.

/// The credentials of a request, not verified yet.
#[derive(Clone, Default)]
pub(crate) enum Credentials {
    #[default]
    Nothing,
    /// Credentials that the front end could not parse, and why. Ignored while authentication is disabled.
    Malformed(String),
    Token(String),
    /// The user in a certificate that was verified.
    Certificate(String),
    Password {
        user: String,
        password: String,
    },
}
