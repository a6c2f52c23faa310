//! Converts permissions and roles from and to their JSON types.

use crate::state::{Grant, KeyScope, Permission, ScopedGrant};
use crate::wire::{RangeRight, RightInfo, RightName, RoleDetails, RoleRights, Selector};

impl From<Permission> for RightName {
    fn from(right: Permission) -> Self {
        match right {
            Permission::Read => Self::Read,
            Permission::Write => Self::Write,
            Permission::Watch => Self::Watch,
            Permission::Lock => Self::Lock,
            Permission::Admin => Self::Admin,
        }
    }
}

impl From<RightName> for Permission {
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

impl RoleDetails {
    pub(crate) fn new(name: &str, grants: &[ScopedGrant]) -> Self {
        let mut role = Self { name: name.to_owned(), rights: Vec::new(), ranges: Vec::new() };
        for grant in grants {
            let right = grant.right.into();
            match grant.scope.clone() {
                KeyScope::Prefix(prefix) => role.rights.push(RightInfo { right, prefix }),
                KeyScope::Key(key) => role.ranges.push(RangeRight { right, keys: Selector::Key(key) }),
                KeyScope::Range { start, end } => {
                    role.ranges.push(RangeRight { right, keys: Selector::Range { start, end } });
                }
            }
        }
        role
    }
}

impl RoleRights {
    pub(crate) fn into_grants(self) -> Vec<ScopedGrant> {
        let on_range = |RangeRight { right, keys }| {
            let scope = match keys {
                Selector::Key(key) => KeyScope::Key(key),
                Selector::Prefix(prefix) => KeyScope::Prefix(prefix),
                Selector::Range { start, end } => KeyScope::Range { start, end: end.filter(|end| !end.is_empty()) },
            };
            ScopedGrant { right: right.into(), scope }
        };
        let on_prefixes = self.rights.into_iter().map(|info| ScopedGrant::from(&Grant::from(info)));
        on_prefixes.chain(self.ranges.into_iter().map(on_range)).collect()
    }
}
