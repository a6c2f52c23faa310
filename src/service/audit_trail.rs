//! Collects the user and the key accesses of one request, for its audit record.

use std::sync::Arc;

use parking_lot::Mutex;

use super::Credentials;
use crate::audit::{KeyAccess, Record};
use crate::state::{Grant, KeySpan, Permission, Users};
use crate::types::Revision;

/// Accesses beyond this number are recorded as one access to all keys.
const ACCESSES_MAX: usize = 64;

/// The field of a record's `order` that lists the revisions that the request created, and its maximum length.
const CREATED_REVISIONS: &str = "created_revisions";
const CREATED_MAX: usize = 1_024;

/// The revisions that the request of a record created.
pub(super) fn created_by(record: &Record) -> Vec<u64> {
    if let Some(listed) = record.order.as_ref().and_then(|order| order.get(CREATED_REVISIONS)?.as_array()) {
        return listed.iter().filter_map(serde_json::Value::as_u64).collect();
    }
    let is_write = record.keys.iter().any(|access| access.right == Permission::Write.name());
    record.revision.filter(|_| is_write && matches!(record.status, Some(200..300))).into_iter().collect()
}

/// Makes [`created_by`] return these revisions. A successful write that created one needs no list.
pub(super) fn record_created(record: &mut Record, created: &[u64]) {
    record.revision = created.last().copied().or(record.revision);
    if record.order.is_none() && created_by(record) != created {
        record.order = Some(serde_json::json!({ CREATED_REVISIONS: created }));
    }
}

/// Collects the caller and the accessed keys while a request runs.
#[derive(Debug)]
pub(crate) struct AuditTrail {
    pub(super) rules: Arc<[Grant]>,
    pub(super) seen: Mutex<ObservedRequest>,
}

impl AuditTrail {
    /// Ignores further accesses, because they are parts of a range that is noted already.
    pub(super) fn close_keys(&self) {
        self.seen.lock().has_all_keys = true;
    }

    /// Notes that the request created a revision, if it accessed audited keys.
    pub(super) fn note_created(&self, revision: Revision) {
        let mut seen = self.seen.lock();
        if !seen.keys.is_empty() && seen.created.len() < CREATED_MAX {
            seen.created.push(revision.get());
        }
    }

    /// Notes an access that needs one of these permissions, if a rule covers it.
    pub(super) fn note(&self, permissions: &[Permission], keys: KeySpan<'_>) {
        let is_recorded = |right: &&Permission| self.rules.iter().any(|rule| rule.meets(**right, keys));
        let Some(right) = permissions.iter().find(is_recorded) else { return };
        let access = |keys: KeySpan<'_>| match (keys.single(), keys.bounds()) {
            (Some(key), _) => KeyAccess::key(right.name(), key),
            (None, (start, end)) => KeyAccess::range(right.name(), start, end),
        };
        let ObservedRequest { keys: seen, has_all_keys: false, .. } = &mut *self.seen.lock() else { return };
        let access = access(if seen.len() < ACCESSES_MAX { keys } else { KeySpan::ALL });
        if !seen.contains(&access) {
            seen.push(access);
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct ObservedRequest {
    pub(super) caller: ClaimedCaller,
    pub(super) keys: Vec<KeyAccess>,
    /// How many of `keys` are in a record already. A stream is authorized again and again, but recorded once.
    pub(super) recorded: usize,
    has_all_keys: bool,
    pub(super) created: Vec<u64>,
}

impl ObservedRequest {
    pub(super) fn take_new_keys(&mut self) -> Vec<KeyAccess> {
        let first = std::mem::replace(&mut self.recorded, self.keys.len());
        self.keys[first..].to_vec()
    }
}

/// The user that a request claims to be from.
#[derive(Debug, Clone, Default)]
pub(super) struct ClaimedCaller {
    pub(super) user: Option<String>,
    pub(super) token: Option<String>,
}

impl ClaimedCaller {
    /// Omits unknown user names, because people type their password there by mistake.
    pub(super) fn of(credentials: &Credentials, users: &Users) -> Self {
        match credentials {
            Credentials::Nothing | Credentials::Malformed(_) => Self::default(),
            Credentials::Certificate(user) => Self { user: Some(user.clone()), token: None },
            Credentials::Password { user, .. } => {
                Self { user: users.user(user).is_some().then(|| user.clone()), token: None }
            }
            Credentials::Token(text) => {
                let id = text.split('_').nth(1).unwrap_or_default();
                let user = users.token(id).map(|token| token.user.clone());
                Self { token: user.is_some().then(|| id.to_owned()), user }
            }
        }
    }

    /// Puts the caller into a record. Without a user, the record keeps the one from the client certificate.
    pub(super) fn fill(self, record: &mut Record) {
        record.user = self.user.or(record.user.take());
        record.token = self.token;
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    #[test]
    fn only_key_accesses_that_match_a_rule_are_recorded_up_to_a_limit() {
        let rule = Grant { right: Permission::Write, prefix: Bytes::from_static(b"a/") };
        let trail = AuditTrail { rules: [rule].into(), seen: Mutex::default() };
        trail.note(&[Permission::Read], KeySpan::one(b"a/1"));
        trail.note(&[Permission::Write], KeySpan::one(b"b/1"));
        assert_eq!(trail.seen.lock().keys, []);
        for number in 0..1_000 {
            trail.note(&[Permission::Read, Permission::Write], KeySpan::one(format!("a/{}", number / 2).as_bytes()));
        }
        let seen = &trail.seen.lock().keys;
        assert_eq!((seen.len(), &seen[0]), (ACCESSES_MAX + 1, &KeyAccess::key("write", b"a/0")));
        assert_eq!(seen.last(), Some(&KeyAccess::range("write", b"", None)));
    }
}
