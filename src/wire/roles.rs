//! JSON types of roles with permissions on single keys and ranges. The types in `users` show only those on prefixes.

use serde::ser::{SerializeStruct, Serializer};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::selector::Selector;
use super::users::{RightFields, RightInfo, RightName};

/// A permission on one key or on a range of keys.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(try_from = "RangeRightFields")]
pub struct RangeRight {
    /// The permission.
    pub right: RightName,
    /// A key or a range. Permissions on prefixes are a [`RightInfo`].
    pub keys: Selector,
}

/// A permission on one key, or on the keys from `start` to before `end`.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[doc(hidden)]
pub struct RangeRightFields {
    /// The permission.
    right: RightName,
    /// The key, if it is UTF-8.
    key: Option<String>,
    /// The same in base64, where it is not UTF-8.
    key_base64: Option<String>,
    /// The inclusive lower bound, if it is UTF-8.
    start: Option<String>,
    /// The same in base64, where it is not UTF-8.
    start_base64: Option<String>,
    /// The exclusive upper bound, if it is UTF-8; empty for no bound.
    end: Option<String>,
    /// The same in base64, where it is not UTF-8.
    end_base64: Option<String>,
}

impl TryFrom<RangeRightFields> for RangeRight {
    type Error = String;

    fn try_from(raw: RangeRightFields) -> Result<Self, String> {
        let key = (raw.key, raw.key_base64);
        let start = (raw.start, raw.start_base64);
        let end = (raw.end, raw.end_base64);
        let is_given = |(plain, base64): &(Option<String>, Option<String>)| plain.is_some() || base64.is_some();
        // A forgotten bound must not grant more than was meant.
        let is_complete = is_given(&start) == is_given(&end);
        let keys = Selector::read([key, (None, None), start, end], false)?.filter(|_| is_complete);
        let missing = "a permission in `ranges` needs `key`, or both `start` and `end`; an empty `end` means no end";
        Ok(Self { right: raw.right, keys: keys.ok_or(missing)? })
    }
}

impl Serialize for RangeRight {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        let mut out = to.serialize_struct("RangeRight", 3)?;
        out.serialize_field("right", &self.right)?;
        self.keys.put(&mut out)?;
        out.end()
    }
}

/// A role.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = RoleInfo)]
#[non_exhaustive]
pub struct RoleDetails {
    /// The role name.
    pub name: String,
    /// Its permissions on prefixes.
    #[schema(value_type = Vec<RightFields>)]
    pub rights: Vec<RightInfo>,
    /// Its permissions on single keys and ranges; omitted if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schema(value_type = Vec<RangeRightFields>)]
    pub ranges: Vec<RangeRight>,
}

/// All roles.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = RolesReply)]
#[non_exhaustive]
pub struct RoleDetailsReply {
    /// Sorted by name. The role `admin` has all permissions, and always exists.
    pub roles: Vec<RoleDetails>,
}

/// A request to create or change a role.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = SetRoleRequest)]
pub struct RoleRights {
    /// The new list of permissions on prefixes.
    #[schema(value_type = Vec<RightFields>)]
    pub rights: Vec<RightInfo>,
    /// The new list of permissions on single keys and ranges; none if omitted.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schema(value_type = Vec<RangeRightFields>)]
    pub ranges: Vec<RangeRight>,
}

/// A request to change some permissions of a role.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct RolePatch {
    /// The permissions to add.
    #[serde(default)]
    pub grant: RoleRights,
    /// The permissions to remove first. The role must have each of them.
    #[serde(default)]
    pub revoke: RoleRights,
    /// Create the role, which must not exist. By default it must exist.
    #[serde(default)]
    pub create: bool,
}

/// A request to change some roles of a user.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct UserPatch {
    /// The roles to add.
    #[serde(default)]
    pub grant: Vec<String>,
    /// The roles to remove first. The user must have each of them.
    #[serde(default)]
    pub revoke: Vec<String>,
    /// The new password, of at least 8 characters; unchanged if omitted.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub password: Option<String>,
    /// Create the user, which must not exist. By default it must exist.
    #[serde(default)]
    pub create: bool,
}
