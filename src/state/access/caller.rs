//! The caller of a command: the user, and the credential that authenticated the request.
//!
//! A command carries no secret, only what `apply` needs to check that the credential is still valid.
//! The checks themselves are in `authorize`.

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::state::level::Level;
use crate::types::WallTime;

/// The most claim mappings that one JWT may match. Bounds the size of a command and the cost of authorizing it.
pub(crate) const CLAIM_MAPPINGS_MAX: usize = 32;

/// The caller of a command.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Principal {
    /// An unauthenticated client, while authentication is disabled.
    #[default]
    Anonymous,
    /// The cluster itself.
    System,
    /// An authenticated user, without the credential. The log holds this form below `Level::CHECKED_APPLY`.
    User(String),
    /// A caller with its credential; see [`Principal::authenticated`]. From `Level::CHECKED_APPLY` on.
    Caller(Box<AuthenticatedCaller>),
}

/// A caller with the credential that it presented. Written to the log from `Level::CHECKED_APPLY` on.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuthenticatedCaller {
    user: Subject,
    credential: Credential,
}

/// The user of an [`AuthenticatedCaller`]. The first two variants have the encoding of an `Option`, which level 9 writes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
enum Subject {
    /// The setup secret belongs to no user.
    Nobody,
    User(String),
    /// See [`Principal::sharing_leases`].
    SharingLeases(String),
}

impl Subject {
    fn name(&self) -> Option<&str> {
        match self {
            Self::Nobody => None,
            Self::User(name) | Self::SharingLeases(name) => Some(name),
        }
    }
}

/// How a caller was authenticated. Variants are only added at the end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Credential {
    /// A token of this cluster. Valid until it expires or is revoked.
    Token {
        /// The id of the token, without its secret.
        id: String,
    },
    /// A password. Valid until the password is set again.
    Password {
        /// Identifies the stored hash; see [`Credential::password`].
        generation: u128,
    },
    /// A JWT. Valid until it expires, while a user of that name exists.
    Jwt {
        /// Its `exp` claim.
        expires: WallTime,
    },
    /// A client certificate. Valid while a user of that name exists.
    Certificate,
    /// The setup secret. Valid while authentication is disabled.
    SetupSecret,
    /// The program that embeds the node vouches for the user. Valid while a user of that name exists.
    Embedded,
    /// A JWT that matches claim mappings. Valid until it expires, while its user or one of the mappings exists.
    MappedJwt {
        /// Its `exp` claim.
        expires: WallTime,
        /// The names of the mappings. Their roles are looked up at each check, so a change takes effect at once.
        mappings: Vec<String>,
    },
}

impl Credential {
    /// The credential of a password that was verified against `stored_hash`.
    ///
    /// Every stored hash has a salt of its own, so the generation changes even if the same password is set again.
    pub fn password(stored_hash: &str) -> Self {
        let digest = Sha256::digest(stored_hash);
        Self::Password { generation: digest[..16].iter().fold(0, |sum, byte| (sum << 8) | u128::from(*byte)) }
    }
}

impl Principal {
    /// A user who presented `credential`.
    pub fn authenticated(user: impl Into<String>, credential: Credential) -> Self {
        Self::Caller(Box::new(AuthenticatedCaller { user: Subject::User(user.into()), credential }))
    }

    /// A client that presented the setup secret.
    pub fn setup() -> Self {
        Self::Caller(Box::new(AuthenticatedCaller { user: Subject::Nobody, credential: Credential::SetupSecret }))
    }

    /// The same caller under etcd's rules for leases, where the permissions on a lease's keys count and its owner does
    /// not. The command carries this choice, so members with different settings apply it alike. Has no effect if the
    /// cluster's format level, `level`, is below 10.
    #[must_use]
    pub fn sharing_leases(mut self, level: Level) -> Self {
        if level >= Level::ETCD_AUTH
            && let Self::Caller(identity) = &mut self
            && let Subject::User(name) = &mut identity.user
        {
            identity.user = Subject::SharingLeases(std::mem::take(name));
        }
        self
    }

    /// Whether etcd's rules for leases apply to the caller.
    pub(crate) fn shares_leases(&self) -> bool {
        matches!(self, Self::Caller(identity) if matches!(identity.user, Subject::SharingLeases(_)))
    }

    /// The name of the user, if a client certificate has authenticated the caller.
    pub(crate) fn certificate_user(&self) -> Option<&str> {
        self.user().filter(|_| matches!(self.credential(), Some(Credential::Certificate)))
    }

    /// The name of the user, if the caller is one.
    pub fn user(&self) -> Option<&str> {
        match self {
            Self::Anonymous | Self::System => None,
            Self::User(name) => Some(name),
            Self::Caller(identity) => identity.user.name(),
        }
    }

    /// The credential, if the principal carries one.
    pub fn credential(&self) -> Option<&Credential> {
        if let Self::Caller(identity) = self { Some(&identity.credential) } else { None }
    }

    /// The names of the claim mappings that the caller's JWT matches.
    pub(super) fn claim_mappings(&self) -> &[String] {
        if let Some(Credential::MappedJwt { mappings, .. }) = self.credential() { mappings } else { &[] }
    }

    /// The form in which a cluster at `level` logs this caller.
    pub(crate) fn for_level(self, level: Level) -> Self {
        match self {
            Self::Caller(identity) if level < Level::CHECKED_APPLY => {
                identity.user.name().map_or(Self::Anonymous, |name| Self::User(name.to_owned()))
            }
            Self::User(name) if level >= Level::CHECKED_APPLY => Self::authenticated(name, Credential::Embedded),
            unchanged => unchanged,
        }
    }

    /// An upper bound of the bytes that the user and the credential add to an encoded command.
    pub(crate) fn payload_len(&self) -> usize {
        /// An upper bound for a credential's enum tags, length prefixes and largest integer field.
        const CREDENTIAL_BYTES: usize = 32;
        /// The maximum size of the length prefix of a claim mapping's name.
        const LENGTH_BYTES: usize = 5;
        let credential = match self.credential() {
            Some(Credential::Token { id }) => CREDENTIAL_BYTES + id.len(),
            Some(Credential::MappedJwt { mappings, .. }) => {
                CREDENTIAL_BYTES + mappings.iter().map(|name| LENGTH_BYTES + name.len()).sum::<usize>()
            }
            Some(_) => CREDENTIAL_BYTES,
            None => 0,
        };
        self.user().map_or(0, str::len) + credential
    }
}
