//! Migrates etcd's users, roles and password hashes, and whether authentication is enabled.
//!
//! Nobody gains a permission. A user, role or permission that Quorate rejects is left out with a warning.

use super::snapshot::decode;
use crate::etcd_proto::authpb::permission::Type;
use crate::etcd_proto::authpb::{Role, User};
use crate::migrate::Error;
use crate::migrate::etcd_snapshot::Database;
use crate::migrate::formats::excerpt;
use crate::node::ClusterBuilder;
use crate::service::is_supported_bcrypt;
use crate::state::command::Operation;
use crate::state::{KeyScope, Permission, UserChange, UserEdit, swap_root_role};
use crate::types::UserName;

/// The user that etcd requires before authentication can be enabled.
const ROOT_USER: &str = "root";

/// The content of etcd's authentication store.
#[derive(Default)]
pub(super) struct EtcdAuth {
    users: Vec<User>,
    roles: Vec<Role>,
    is_enabled: bool,
}

/// What was migrated of the authentication store.
#[derive(Debug, Default)]
pub(crate) struct UserCounts {
    pub(crate) users: usize,
    pub(crate) roles: usize,
    pub(crate) is_enabled: bool,
}

/// Applies edits, and records those that are rejected.
struct Editor<'a> {
    builder: &'a mut ClusterBuilder,
    warnings: &'a mut Vec<String>,
}

impl EtcdAuth {
    pub(super) fn read(database: &Database<'_>) -> Result<Self, Error> {
        let mut auth = Self::default();
        database.visit("authUsers", |_, value| decode(&value).map(|user| auth.users.push(user)))?;
        database.visit("authRoles", |_, value| decode(&value).map(|role| auth.roles.push(role)))?;
        database.visit("auth", |name, value| {
            auth.is_enabled |= name == "authEnabled" && value[..] == [1];
            Ok(())
        })?;
        Ok(auth)
    }

    pub(super) fn add_to(self, builder: &mut ClusterBuilder, warnings: &mut Vec<String>) -> Result<UserCounts, Error> {
        let mut editor = Editor { builder, warnings };
        let mut counts = UserCounts { is_enabled: self.is_enabled, ..UserCounts::default() };
        for role in self.roles {
            counts.roles += usize::from(editor.add_role(role)?);
        }
        for user in self.users {
            counts.users += usize::from(editor.add_user(user)?);
        }
        // Fail rather than silently create a cluster with authentication disabled.
        if self.is_enabled
            && let Err(reason) = editor.apply(UserEdit::Enable { user: ROOT_USER.to_owned() })?
        {
            return Err(Error::invalid(format!(
                "etcd has authentication enabled, but it can't be enabled here: {reason}; give a user with the role \
                 root a password in etcd, or use --without-users"
            )));
        }
        Ok(counts)
    }
}

impl Editor<'_> {
    /// The inner error is the reason for a rejection.
    fn apply(&mut self, edit: UserEdit) -> Result<Result<(), String>, Error> {
        let outcome = self.builder.apply(Operation::Users(UserChange::Edit(edit)))?;
        Ok(outcome.map(drop).map_err(|rejection| rejection.to_string()))
    }

    /// Returns whether the edit was applied.
    fn apply_or_warn(&mut self, edit: UserEdit, subject: &str) -> Result<bool, Error> {
        let applied = self.apply(edit)?;
        self.warnings.extend(applied.as_ref().err().map(|reason| format!("{subject} was left out: {reason}")));
        Ok(applied.is_ok())
    }

    fn add_role(&mut self, role: Role) -> Result<bool, Error> {
        let name = swap_root_role(&String::from_utf8_lossy(&role.name)).to_string();
        let subject = format!("the role '{}'", excerpt(&role.name));
        if !self.apply_or_warn(UserEdit::AddRole { name: name.clone() }, &subject)? {
            return Ok(false);
        }
        for permission in role.key_permission {
            let rights = match Type::try_from(permission.perm_type) {
                Ok(Type::Read) => vec![Permission::Read],
                Ok(Type::Write) => vec![Permission::Write],
                Ok(Type::Readwrite) => vec![Permission::Read, Permission::Write],
                // In etcd, too, an unknown type or an empty range permits nothing.
                Err(_) => continue,
            };
            let subject = format!("the permission of {subject} on '{}'", excerpt(&permission.key));
            let Some(scope) = KeyScope::of_etcd(permission.key, permission.range_end) else { continue };
            self.apply_or_warn(UserEdit::Grant { role: name.clone(), scope, rights }, &subject)?;
        }
        Ok(true)
    }

    fn add_user(&mut self, user: User) -> Result<bool, Error> {
        let name = String::from_utf8_lossy(&user.name).into_owned();
        let subject = format!("the user '{}'", excerpt(&user.name));
        if UserName::is_claim_mapping(&name) {
            self.warnings.push(format!("{subject} was left out: this name is reserved for claim mappings"));
            return Ok(false);
        }
        let has_password = !user.password.is_empty() && !user.options.is_some_and(|options| options.no_password);
        let hash = String::from_utf8(user.password.to_vec()).ok();
        let password = hash.filter(|hash| has_password && is_supported_bcrypt(hash));
        if has_password && password.is_none() {
            self.warnings.push(format!("the password of {subject} has an unsupported bcrypt cost; set a new password"));
        }
        if !self.apply_or_warn(UserEdit::AddUser { name: name.clone(), password }, &subject)? {
            return Ok(false);
        }
        for role in &user.roles {
            let edit = UserEdit::GrantRole { user: name.clone(), role: swap_root_role(role).to_string() };
            self.apply_or_warn(edit, &format!("the role '{}' of {subject}", excerpt(role)))?;
        }
        Ok(true)
    }
}
