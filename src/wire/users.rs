//! JSON types of `/v1/auth`. A secret appears only in the response that creates it.

use bytes::Bytes;
use serde::ser::{SerializeStruct, Serializer};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::bytestring::{self, PREFIX};
use crate::state::{Grant, Right};

/// Whether users are asked for, and who asks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct AuthReply {
    /// Whether only users are served.
    pub enabled: bool,
    /// Who asks; `null` for nobody in particular.
    pub user: Option<String>,
    /// The roles of whoever asks.
    pub roles: Vec<String>,
}

/// Begins to serve users alone.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct EnableAuthRequest {
    /// The first administrator.
    pub user: String,
    /// The token by which that one is to be known: `quorate_`, 16 hexadecimal digits, `_`, and 43 characters of base64 for URLs out of 32
    /// random bytes. If the answer is lost, the request can be repeated with it as `Authorization: Bearer`. Without it one is made.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub token: Option<String>,
}

/// Asks for a token by a password.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SignInRequest {
    /// Who.
    pub user: String,
    /// Their password.
    pub password: String,
    /// How long the token is to be good; 12 hours by default.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ttl_seconds: Option<u64>,
}

/// Asks for a token.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewTokenRequest {
    /// Whose it shall be; that of whoever asks by default.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    /// How long it is to be good; for ever by default.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ttl_seconds: Option<u64>,
    /// What it is for.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub note: String,
}

/// A token with its secret, which is shown this once.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct NewTokenReply {
    /// By which it is taken back.
    pub id: String,
    /// Whose it is.
    pub user: String,
    /// What is sent as `Authorization: Bearer`.
    pub token: String,
    /// Until when it is good; `null` for ever.
    pub expires_unix_ms: Option<u64>,
    /// Of the first administrator: who else may do everything already.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub other_administrators: Vec<String>,
}

/// A token without its secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TokenInfo {
    /// By which it is taken back.
    pub id: String,
    /// Whose it is.
    pub user: String,
    /// What it is for.
    pub note: String,
    /// Until when it is good; `null` for ever.
    pub expires_unix_ms: Option<u64>,
}

/// All tokens that whoever asks may see.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TokensReply {
    /// In the order of their ids.
    pub tokens: Vec<TokenInfo>,
}

/// A user.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct UserInfo {
    /// Who.
    pub name: String,
    /// By which the rights come.
    pub roles: Vec<String>,
    /// Whether there is a password to sign in with.
    pub has_password: bool,
}

/// All users.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct UsersReply {
    /// By name.
    pub users: Vec<UserInfo>,
}

/// Makes a user, or changes one.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SetUserRequest {
    /// All roles from now on; left out they stay.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub roles: Option<Vec<String>>,
    /// The password from now on, of 8 characters at least; left out it stays.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub password: Option<String>,
}

/// What can be allowed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum RightName {
    /// Read and watch keys
    Read,
    /// Write and delete keys, and take locks
    Write,
    /// Watch keys
    Watch,
    /// Take and release locks
    Lock,
    /// Everything; on all keys also look after the cluster
    Admin,
}

impl From<Right> for RightName {
    fn from(right: Right) -> Self {
        match right {
            Right::Read => Self::Read,
            Right::Write => Self::Write,
            Right::Watch => Self::Watch,
            Right::Lock => Self::Lock,
            Right::Admin => Self::Admin,
        }
    }
}

impl From<RightName> for Right {
    fn from(right: RightName) -> Self {
        match right {
            RightName::Read => Self::Read,
            RightName::Write => Self::Write,
            RightName::Watch => Self::Watch,
            RightName::Lock => Self::Lock,
            RightName::Admin => Self::Admin,
        }
    }
}

/// A right on the keys that begin alike.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(try_from = "RightFields")]
pub struct RightInfo {
    /// Which.
    pub right: RightName,
    /// What the keys begin with; empty for all.
    pub prefix: Bytes,
}

/// A right on the keys that begin alike.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RightFields {
    /// Which.
    right: RightName,
    /// What the keys begin with, where that is UTF-8; empty for all.
    prefix: Option<String>,
    /// The same in base64, where it is not UTF-8.
    prefix_base64: Option<String>,
}

impl TryFrom<RightFields> for RightInfo {
    type Error = String;

    fn try_from(raw: RightFields) -> Result<Self, String> {
        Ok(Self { right: raw.right, prefix: bytestring::need(PREFIX, raw.prefix, raw.prefix_base64)? })
    }
}

impl Serialize for RightInfo {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        let mut out = to.serialize_struct("RightInfo", 2)?;
        out.serialize_field("right", &self.right)?;
        bytestring::put(&mut out, PREFIX, &self.prefix)?;
        out.end()
    }
}

impl From<&Grant> for RightInfo {
    fn from(grant: &Grant) -> Self {
        Self { right: grant.right.into(), prefix: grant.prefix.clone() }
    }
}

impl From<RightInfo> for Grant {
    fn from(info: RightInfo) -> Self {
        Self { right: info.right.into(), prefix: info.prefix }
    }
}

/// A role.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RoleInfo {
    /// Which.
    pub name: String,
    /// All that it allows.
    #[schema(value_type = Vec<RightFields>)]
    pub rights: Vec<RightInfo>,
}

/// All roles.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RolesReply {
    /// By name; `admin`, which may do everything, is always there.
    pub roles: Vec<RoleInfo>,
}

/// Makes a role, or changes one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SetRoleRequest {
    /// All that it allows from now on.
    #[schema(value_type = Vec<RightFields>)]
    pub rights: Vec<RightInfo>,
}
