//! Migrates etcd's users, roles and password hashes, and whether authentication is enabled.
//!
//! Nobody gains a permission. A user, role or permission that Quorate rejects is left out with a warning.

use std::collections::{BTreeMap, BTreeSet};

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
use crate::types::limits::KEY_BYTES_MAX;

/// The user that etcd requires before authentication can be enabled.
const ROOT_USER: &str = "root";

/// What differs for the clients of an etcd that has authentication enabled.
const AUTH_DIFFERENCES: [&str; 4] = [
    "a client certificate whose Common Name is no user is also denied Status, MemberList and Alarm; add such users with \
     'etcdctl user add NAME --no-password'",
    "tokens are not migrated, so clients authenticate again",
    "outside etcd mode, the Common Name of a client certificate identifies a user only with --tls-client-common-name",
    "outside etcd mode, a short new password needs --etcd-short-passwords, a new lease that users share needs \
     --etcd-shared-leases, and a token is extended on use only with --etcd-token-ttl",
];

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
    has_admin_password: bool,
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

    pub(super) fn add_to(
        self,
        builder: &mut ClusterBuilder,
        warnings: &mut Vec<String>,
        blockers: &mut Vec<String>,
    ) -> Result<UserCounts, Error> {
        let mut editor = Editor { builder, warnings, has_admin_password: false };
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
            blockers.push(format!(
                "etcd has authentication enabled, but it can't be enabled here: {reason}; give the user root the \
                 role root in etcd, or use --without-users"
            ));
        }
        if self.is_enabled && !editor.has_admin_password {
            warnings.push(
                "no user with the role root has a password, so administrators need a client certificate; start with \
                 --client-cert-auth in etcd mode, or with --tls-client-common-name"
                    .to_owned(),
            );
        }
        if self.is_enabled {
            warnings.extend(AUTH_DIFFERENCES.map(str::to_owned));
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
        // etcd can hold several entries for one range, and permits their union. Here a grant replaces the earlier one.
        let mut grants: BTreeMap<KeyScope, BTreeSet<Permission>> = BTreeMap::new();
        let on_key = |key: &[u8]| format!("the permission of {subject} on '{}'", excerpt(key));
        for permission in role.key_permission {
            let rights = match Type::try_from(permission.perm_type) {
                Ok(Type::Read) => vec![Permission::Read],
                Ok(Type::Write) => vec![Permission::Write],
                Ok(Type::Readwrite) => vec![Permission::Read, Permission::Write],
                // In etcd, too, an unknown type permits nothing.
                Err(_) => continue,
            };
            match KeyScope::of_etcd(permission.key.clone(), permission.range_end) {
                Some(scope) => grants.entry(scope).or_default().extend(rights),
                None => self.warnings.push(format!(
                    "{} was left out: its range is empty, or has a bound of more than {KEY_BYTES_MAX} bytes",
                    on_key(&permission.key)
                )),
            }
        }
        for (scope, rights) in grants {
            let subject = on_key(&scope.to_etcd().0);
            let rights = rights.into_iter().collect();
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
        let is_admin_password = password.is_some() && user.roles.iter().any(|role| role == "root");
        if !self.apply_or_warn(UserEdit::AddUser { name: name.clone(), password }, &subject)? {
            return Ok(false);
        }
        self.has_admin_password |= is_admin_password;
        for role in &user.roles {
            let edit = UserEdit::GrantRole { user: name.clone(), role: swap_root_role(role).to_string() };
            self.apply_or_warn(edit, &format!("the role '{}' of {subject}", excerpt(role)))?;
        }
        Ok(true)
    }
}
