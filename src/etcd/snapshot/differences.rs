//! Lists what etcd does not get from a state, and which of its limits must be raised.

use super::SnapshotStream;
use super::database::DatabaseLayout;
use crate::service::is_supported_bcrypt;
use crate::state::{ADMIN_ROLE, Applied, Permission, SESSION_PREFIX, User, Users};
use crate::types::UserName;
use crate::types::limits::ETCD_REQUEST_BYTES_DEFAULT;

/// etcd's default for `--quota-backend-bytes`.
const ETCD_QUOTA_BYTES: u64 = 2 << 30;

/// `file` was made from the state `applied`.
pub(crate) fn differences(applied: &Applied, file: &SnapshotStream) -> Vec<String> {
    let quotas = applied.quotas.iter().map(|quota| format!("'{}'", quota.prefix.escape_ascii()));
    let features = [
        listed("etcd has no backup targets", applied.targets.iter().map(|(name, _)| name)),
        listed("etcd runs no syncs, and mirrored keys become writable", applied.mirrors.iter().map(|(name, _)| name)),
        listed("etcd has no quotas on prefixes", quotas),
    ];
    let limits = file.database.iter().flat_map(|(_, layout)| of_database(layout));
    of_users(&applied.users).into_iter().chain(features).chain(limits).flatten().collect()
}

fn listed(difference: &str, names: impl Iterator<Item = impl Into<String>>) -> Option<String> {
    let names: Vec<String> = names.map(Into::into).collect();
    (!names.is_empty()).then(|| format!("{difference}: {}", names.join(", ")))
}

fn of_users(users: &Users) -> [Option<String>; 5] {
    let keeps_password = |user: &User| user.password.as_deref().is_some_and(is_supported_bcrypt);
    let has_password = |user: &User| user.password.as_ref().is_some_and(|hash| !hash.is_empty());
    let is_admin = |user: &User| user.roles.iter().any(|role| role == ADMIN_ROLE);
    let is_locked = users.auth_enabled() && !users.users().any(|(_, user)| is_admin(user) && keeps_password(user));
    let has_other_permission = |role: &&str| {
        let grants = users.role_grants(role).unwrap_or_default();
        grants.iter().any(|grant| !matches!(grant.right, Permission::Read | Permission::Write))
    };
    [
        is_locked.then(|| {
            "authentication stays enabled, and no administrator keeps a password, so only a client certificate can \
             manage etcd"
                .to_owned()
        }),
        listed(
            "these users lose their passwords, which have no bcrypt hash; 'etcdctl user passwd' stores one in etcd \
             mode, or with --etcd-snapshots",
            users.users().filter(|(_, user)| has_password(user) && !keeps_password(user)).map(|(name, _)| name),
        ),
        listed(
            "etcd does not accept these tokens",
            users.tokens().map(|(id, _)| id).filter(|id| !id.starts_with(SESSION_PREFIX)),
        ),
        listed(
            "etcd has no claim mappings",
            users.users().map(|(name, _)| name).filter(|name| UserName::is_claim_mapping(name)),
        ),
        listed(
            "in these roles, the permissions watch and lock are left out, and admin becomes read and write",
            users.roles().map(|(name, _)| name).filter(has_other_permission),
        ),
    ]
}

fn of_database(layout: &DatabaseLayout) -> [Option<String>; 4] {
    let bytes = layout.embedded.offset;
    let largest = layout.record_bytes_max;
    [
        layout
            .has_leases
            .then(|| "leases start again with their full TTL, in whole seconds, and have no owner".to_owned()),
        (layout.added_tombstones > 0).then(|| {
            format!(
                "where one transaction deleted a key and put it again (cases: {}), the history shows the delete one \
                 revision earlier; current values are not affected",
                layout.added_tombstones
            )
        }),
        (bytes > ETCD_QUOTA_BYTES / 2).then(|| {
            format!("the database has {bytes} bytes; check etcd's --quota-backend-bytes, which is 2 GiB by default")
        }),
        (largest > ETCD_REQUEST_BYTES_DEFAULT).then(|| {
            format!(
                "the largest key and value have {largest} bytes; to write that much, raise etcd's --max-request-bytes"
            )
        }),
    ]
}
