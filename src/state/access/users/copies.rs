//! Applies the commands of a mirror that copies users, and keeps the copies read-only.
//!
//! `copy_plan` decides what to copy. This file enforces, whatever the plan was, that the cluster's own administrators
//! stay as they are.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::copy_state::{
    BATCH_CHANGES_MAX, CopyBatch, CopyChange, CopyOrigin, CopyStatus, CopyStep, EntryId, EntryKind, EntryValue,
    UPSTREAM_MAX, UserCopy,
};
use super::edits::{SESSION_PREFIX, UserEdit};
use super::tables::check_grants;
use super::{ADMIN_ROLE, UserChange, UserTables, Users};
use crate::state::access::permissions::{Coverage, KeySpan, Permission, covers};
use crate::state::command::rejection::Denial;
use crate::state::internal::internal_keys::{InternalChanges, InternalKey};
use crate::types::{ClusterId, KeyRange, UserName};

impl UserChange {
    /// Makes a mirror copy the users of its source, or stop that.
    pub(crate) fn set_copying(sync: &str, copies: bool) -> Self {
        let step = if copies { CopyStep::Start } else { CopyStep::Stop };
        Self::Edit(UserEdit::Copy(UserCopy { sync: sync.to_owned(), step }))
    }

    /// The entry that this change replaces or removes, if it exists.
    fn target(&self) -> Option<(EntryKind, &String)> {
        match self {
            Self::SetRole { name, .. }
            | Self::RemoveRole { name }
            | Self::Edit(
                UserEdit::AddRole { name }
                | UserEdit::SetRole { name, .. }
                | UserEdit::PatchRole { name, .. }
                | UserEdit::Grant { role: name, .. }
                | UserEdit::Revoke { role: name, .. },
            ) => Some((EntryKind::Role, name)),
            Self::SetUser { name, .. }
            | Self::RemoveUser { name }
            | Self::Edit(
                UserEdit::AddUser { name, .. }
                | UserEdit::PatchUser { name, .. }
                | UserEdit::SetPassword { user: name, .. }
                | UserEdit::GrantRole { user: name, .. }
                | UserEdit::RevokeRole { user: name, .. },
            ) => Some((EntryKind::User, name)),
            Self::RemoveToken { id } => Some((EntryKind::Token, id)),
            Self::TurnOn { .. }
            | Self::TurnOff
            | Self::AddToken { .. }
            | Self::Edit(
                UserEdit::Enable { .. }
                | UserEdit::AddSession { .. }
                | UserEdit::ExtendSessions { .. }
                | UserEdit::Copy(_),
            ) => None,
        }
    }
}

impl Users {
    /// The mirror that copies users from its source, if there is one.
    pub(crate) fn copying_sync(&self) -> Option<&str> {
        self.0.copies.status.sync.as_deref()
    }

    /// Whether that mirror has copied all users at least once.
    pub(crate) fn has_copied(&self) -> bool {
        self.0.copies.status.has_copied
    }

    /// The clusters from which this one copies users, directly or indirectly.
    pub(crate) fn copied_from(&self) -> &[ClusterId] {
        &self.0.copies.status.upstream
    }

    /// The sequence number that the next batch must have.
    pub(in crate::state) fn copy_sequence(&self) -> u64 {
        self.0.copies.status.sequence
    }

    /// How many entries of one kind are copies.
    pub(crate) fn count_copies(&self, kind: EntryKind) -> usize {
        self.0.copies.marks(kind).iter().filter(|name| self.0.has_entry(kind, name)).count()
    }

    /// Checks that this mirror may copy users.
    pub(crate) fn check_copying(&self, sync: &str) -> Result<(), Denial> {
        self.0.check_copying(sync)
    }
}

impl UserTables {
    fn has_entry(&self, kind: EntryKind, name: &str) -> bool {
        match kind {
            EntryKind::Role => self.roles.contains_key(name),
            EntryKind::User => self.users.contains_key(name),
            EntryKind::Token => self.tokens.contains_key(name),
        }
    }

    /// An entry, in a form that is equal on two clusters if it means the same.
    pub(super) fn entry(&self, id: &EntryId) -> Option<EntryValue> {
        fn sorted<T: Ord>(items: Vec<T>) -> Vec<T> {
            BTreeSet::from_iter(items).into_iter().collect()
        }
        Some(match id.kind {
            EntryKind::Role => EntryValue::Role(sorted(self.roles.get(&id.name)?.all_grants())),
            EntryKind::User => {
                let mut user = self.users.get(&id.name)?.clone();
                user.roles = sorted(user.roles);
                EntryValue::User(user)
            }
            EntryKind::Token => EntryValue::Token(self.tokens.get(&id.name)?.clone()),
        })
    }

    /// The entries that a mirror never changes: the cluster's own administrators, their own tokens, and the roles that
    /// make them administrators.
    pub(super) fn protected_entries(&self) -> BTreeSet<EntryId> {
        let mut protected = BTreeSet::new();
        let mut admins = BTreeSet::new();
        for (name, user) in self.users.iter().filter(|(name, _)| !self.copies.is_marked(EntryKind::User, name)) {
            if !user.roles.iter().any(|role| role == ADMIN_ROLE) {
                let (roles, coverages): (Vec<&String>, Vec<&Coverage>) = user
                    .roles
                    .iter()
                    .filter_map(|role| Some((role, &*self.roles.get(role)?.coverage)))
                    .filter(|(_, coverage)| coverage.overlaps(Permission::Admin, &KeyRange::all()))
                    .unzip();
                if !covers(&coverages, Permission::Admin, KeySpan::ALL) {
                    continue;
                }
                protected.extend(roles.into_iter().map(|role| EntryKind::Role.id(role)));
            }
            admins.insert(name.as_str());
        }
        for (id, token) in &self.tokens {
            if admins.contains(token.user.as_str()) && !self.copies.is_marked(EntryKind::Token, id) {
                protected.insert(EntryKind::Token.id(id));
            }
        }
        protected.extend(admins.into_iter().map(|name| EntryKind::User.id(name)));
        protected
    }

    /// Rejects a change that the mirror would undo.
    pub(super) fn check_not_copied(&self, change: &UserChange) -> Result<(), Denial> {
        let (Some(sync), Some((kind, name))) = (self.copies.status.sync.as_deref(), change.target()) else {
            return Ok(());
        };
        // Every user can revoke a token, and only administrators may see the names of syncs.
        let stop =
            format!("run 'quorate sync copy-users {} --stop'", if kind == EntryKind::Token { "NAME" } else { sync });
        let why = if self.copies.is_marked(kind, name) {
            format!("because a mirror copies it from another cluster; change it there, or {stop}")
        } else if !self.copies.status.has_copied && self.has_entry(kind, name) {
            // This fences the source of a switchover: the other cluster may have taken its last copy already.
            format!("until a mirror has copied the other cluster's users, as during a switchover; wait, or {stop}")
        } else {
            return Ok(());
        };
        Err(Denial::Conflict(format!("{} is read-only {why}", kind.id(name))))
    }

    fn check_copying(&self, sync: &str) -> Result<(), Denial> {
        // Anyone could download a snapshot with the source's hashes.
        if !self.is_on {
            return Err(Denial::Conflict(
                "users are copied only to a cluster with authentication enabled; run 'quorate auth enable' there"
                    .into(),
            ));
        }
        match self.copies.status.sync.as_deref().filter(|other| *other != sync) {
            Some(other) => Err(Denial::Conflict(format!(
                "the sync {other} already copies users, and only one can; run 'quorate sync copy-users {other} --stop' first"
            ))),
            None => Ok(()),
        }
    }

    /// Applies a command. The caller has checked its mirror and its sequence number.
    pub(super) fn copy(&mut self, copy: &UserCopy, changes: &mut InternalChanges) -> Result<(), Denial> {
        let is_copying = self.copies.status.sync.as_ref() == Some(&copy.sync);
        match &copy.step {
            CopyStep::Start if !is_copying => {
                self.check_copying(&copy.sync)?;
                self.copies.set_sync(Some(copy.sync.clone()), changes);
            }
            CopyStep::Stop if is_copying => self.copies.set_sync(None, changes),
            CopyStep::Start | CopyStep::Stop => {}
            CopyStep::Apply(batch) => {
                self.check_copying(&copy.sync)?;
                self.copy_batch(&copy.sync, batch, changes)?;
            }
        }
        Ok(())
    }

    fn copy_batch(&mut self, sync: &str, batch: &CopyBatch, changes: &mut InternalChanges) -> Result<(), Denial> {
        let is_bounded = batch.changes.len() <= BATCH_CHANGES_MAX && batch.upstream.len() <= UPSTREAM_MAX;
        let Some(&cluster) = batch.upstream.first().filter(|_| is_bounded) else {
            return Err(Denial::Invalid("a command that copies users has too many changes, or no source".into()));
        };
        let origin = CopyOrigin { sync: sync.to_owned(), cluster };
        if self.copies.has_other_origin(&origin) {
            self.copies.unmark_all(changes);
        }
        let protected = self.protected_entries();
        for CopyChange { id, adopts, .. } in &batch.changes {
            let is_own = self.has_entry(id.kind, &id.name) && !self.copies.is_marked(id.kind, &id.name);
            if protected.contains(id) || (is_own && !adopts) {
                return Err(Denial::Conflict(format!("{id} is this cluster's own, so a mirror can't change it")));
            }
        }
        self.remove_copies(&batch.changes, changes);
        self.put_copies(&batch.changes, changes)?;
        let status = CopyStatus {
            has_copied: self.copies.status.has_copied || batch.ends_pass,
            upstream: batch.upstream.clone(),
            origin: Some(origin),
            ..self.copies.status.clone()
        };
        self.copies.advance(status, changes);
        Ok(())
    }

    /// Visits users and tokens once, however many entries are removed.
    fn remove_copies(&mut self, batch: &[CopyChange], changes: &mut InternalChanges) {
        let mut removed = <[BTreeSet<&str>; 3]>::default();
        for CopyChange { id, .. } in batch.iter().filter(|change| change.value.is_none()) {
            removed[id.kind as usize].insert(id.name.as_str());
            self.copies.unmark(id.kind, &id.name, changes);
        }
        let [mut roles, users, tokens] = removed;
        roles.remove(ADMIN_ROLE);
        self.drop_tokens(changes, |id, token| tokens.contains(id) || users.contains(token.user.as_str()));
        for name in users {
            if Arc::make_mut(&mut self.users).remove(name).is_some() {
                changes.set(InternalKey::User(name), None);
            }
        }
        self.remove_roles(&roles, changes);
    }

    fn put_copies(&mut self, batch: &[CopyChange], changes: &mut InternalChanges) -> Result<(), Denial> {
        let mut with_new_password = BTreeSet::<&str>::new();
        for kind in EntryKind::ALL {
            if kind == EntryKind::Token && !with_new_password.is_empty() {
                let is_ended =
                    |id: &str, user: &str| id.starts_with(SESSION_PREFIX) && with_new_password.contains(user);
                self.drop_tokens(changes, |id, token| is_ended(id, &token.user));
            }
            for change in batch.iter().filter(|change| change.id.kind == kind) {
                let (name, Some(value)) = (change.id.name.as_str(), &change.value) else { continue };
                UserName::check_printable(kind.name(), name).map_err(|error| Denial::Invalid(error.to_string()))?;
                match (kind, value) {
                    (EntryKind::Role, EntryValue::Role(grants)) => {
                        check_grants(name, grants)?;
                        self.store_role(name.to_owned(), grants, changes)?;
                    }
                    (EntryKind::User, EntryValue::User(user)) => {
                        let old = Arc::make_mut(&mut self.users).get_mut(name).map(|old| old.password.take());
                        if old.is_some_and(|old| old != user.password) {
                            with_new_password.insert(name);
                        }
                        self.store_user(name, Some(&user.roles), user.password.as_ref(), changes)?;
                    }
                    (EntryKind::Token, EntryValue::Token(token)) => self.store_token(name, token, changes)?,
                    _ => return Err(Denial::Invalid(format!("{} has a value of another kind", change.id))),
                }
                self.copies.mark(kind, name, changes);
            }
        }
        Ok(())
    }
}
