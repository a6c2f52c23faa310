//! Compares a cluster's users with an export of its mirror's source, and decides what to copy. Changes nothing.
//!
//! An entry of the cluster's own becomes a copy if the source has copied it from here, or if both are identical.
//! Any other own entry stays, and nothing that is copied gains its permissions unless the source has the same.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::copy_state::{
    BATCH_CHANGES_MAX, CopyBatch, CopyChange, CopyOrigin, CopyStep, EntryId, EntryKind, EntryValue, UPSTREAM_MAX,
    UserCopy, encoded_len,
};
use super::edits::{SESSION_PREFIX, UserEdit};
use super::export::{ExportedEntry, UserExport};
use super::tables::{ROLES_MAX, TOKENS_MAX, USERS_MAX};
use super::{ADMIN_ROLE, Token, User, UserChange, UserTables, Users};
use crate::codec::binary;
use crate::state::internal::internal_keys::InternalChanges;
use crate::types::{ClusterId, WallTime};

/// A command takes no more changes once it has this many bytes.
const BATCH_BYTES_MAX: usize = 1024 * 1024;

/// The mirror and the clusters that a plan is for.
#[derive(Debug, Clone)]
pub(crate) struct CopyContext {
    pub(crate) sync: String,
    pub(crate) own: ClusterId,
    pub(crate) source: ClusterId,
    /// The clusters from which the source copies users.
    pub(crate) beyond_source: Vec<ClusterId>,
    pub(crate) now: WallTime,
}

/// Why an entry is not as it is at the source.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ClashReason {
    /// This cluster has its own, different entry of that name.
    Differs,
    /// The source has removed its copy of the entry.
    Removed,
    /// This cluster has reached the limit for such entries.
    Limit,
}

/// The changes that make the copies equal to the source's entries.
#[derive(Debug)]
pub(crate) struct CopyPlan {
    pub(crate) clashes: Vec<(EntryId, ClashReason)>,
    changes: Vec<CopyChange>,
    sync: String,
    sequence: u64,
    upstream: Vec<ClusterId>,
    /// Whether the replicated status would stay as it is.
    keeps_status: bool,
}

impl CopyPlan {
    /// Whether there is nothing to do.
    pub(crate) fn is_empty(&self) -> bool {
        self.changes.is_empty() && self.keeps_status
    }

    pub(crate) fn changed_entries(&self) -> BTreeSet<EntryId> {
        self.changes.iter().map(|change| change.id.clone()).collect()
    }

    /// At least one command. Each is rejected unless the previous one was applied. Removals come first.
    pub(crate) fn into_commands(self) -> Vec<UserChange> {
        let Self { mut changes, sync, sequence, upstream, .. } = self;
        changes.sort_by_key(|change| change.value.is_some());
        let mut batches = Vec::new();
        let mut batch = Vec::new();
        let mut bytes = 0;
        for change in changes {
            if batch.len() == BATCH_CHANGES_MAX || bytes >= BATCH_BYTES_MAX {
                batches.push(std::mem::take(&mut batch));
                bytes = 0;
            }
            bytes += encoded_len(&change);
            batch.push(change);
        }
        batches.push(batch);
        let last = batches.len() - 1;
        let command = |(at, changes): (usize, Vec<CopyChange>)| {
            let sequence = sequence.wrapping_add(at as u64);
            let batch = CopyBatch { sequence, upstream: upstream.clone(), changes, ends_pass: at == last };
            UserChange::Edit(UserEdit::Copy(UserCopy { sync: sync.clone(), step: CopyStep::Apply(batch) }))
        };
        batches.into_iter().enumerate().map(command).collect()
    }
}

impl Users {
    /// Plans one pass. `self` must have been read before `export`.
    ///
    /// # Errors
    /// The export can't be decoded.
    pub(crate) fn plan_copy(
        &self,
        export: &UserExport,
        context: &CopyContext,
    ) -> Result<CopyPlan, binary::DecodeError> {
        let theirs = export.entries()?;
        let mut tables = Arc::clone(&self.0);
        let origin = CopyOrigin { sync: context.sync.clone(), cluster: context.source };
        if tables.copies.has_other_origin(&origin) {
            Arc::make_mut(&mut tables).copies.unmark_all(&mut InternalChanges::default());
        }
        let mut planner = Planner::new(&tables, &theirs, context);
        // Sorted by kind, so roles are decided before their users, and users before their tokens.
        let ids: BTreeSet<EntryId> = theirs.keys().cloned().chain(tables.copies.marked()).collect();
        ids.into_iter().for_each(|id| planner.decide(id));
        let mut upstream = vec![context.source];
        upstream.extend(context.beyond_source.iter().copied().take(UPSTREAM_MAX - 1));
        let status = &self.0.copies.status;
        Ok(CopyPlan {
            clashes: planner.clashes,
            changes: planner.changes,
            sync: context.sync.clone(),
            sequence: status.sequence,
            keeps_status: status.has_copied && status.upstream == upstream,
            upstream,
        })
    }
}

struct Planner<'a> {
    ours: &'a UserTables,
    theirs: &'a BTreeMap<EntryId, ExportedEntry>,
    context: &'a CopyContext,
    /// The entries that stay whatever the source has.
    protected: BTreeSet<EntryId>,
    /// The users with a token that the source does not know. Such a user serves this cluster, even if it is identical.
    with_own_tokens: BTreeSet<&'a str>,
    /// How many more entries of each kind fit. A removal makes space for the next pass.
    capacity: [usize; 3],
    /// The entries that will grant here what they grant at the source, so that copies may refer to them.
    usable: BTreeSet<EntryId>,
    /// The own users whose password is not the source's. Session tokens are derived from the password.
    with_own_password: BTreeSet<String>,
    changes: Vec<CopyChange>,
    clashes: Vec<(EntryId, ClashReason)>,
}

impl<'a> Planner<'a> {
    fn new(ours: &'a UserTables, theirs: &'a BTreeMap<EntryId, ExportedEntry>, context: &'a CopyContext) -> Self {
        let is_own =
            |id: &str| !ours.copies.is_marked(EntryKind::Token, id) && !theirs.contains_key(&EntryKind::Token.id(id));
        let own_tokens = ours.tokens.iter().filter(|(id, _)| is_own(id));
        Self {
            ours,
            theirs,
            context,
            protected: ours.protected_entries(),
            with_own_tokens: own_tokens.map(|(_, token)| token.user.as_str()).collect(),
            capacity: [
                ROLES_MAX.saturating_sub(ours.roles.len()),
                USERS_MAX.saturating_sub(ours.users.len()),
                TOKENS_MAX.saturating_sub(ours.tokens.len()),
            ],
            usable: BTreeSet::from([EntryKind::Role.id(ADMIN_ROLE)]),
            with_own_password: BTreeSet::new(),
            changes: Vec::new(),
            clashes: Vec::new(),
        }
    }

    fn decide(&mut self, id: EntryId) {
        let exported: Option<&'a ExportedEntry> = self.theirs.get(&id);
        let theirs = exported.and_then(|entry| entry.value.as_ref());
        let copied_from = exported.and_then(|entry| entry.copied_from);
        let ours = self.ours.entry(&id);
        let is_copy = self.ours.copies.is_marked(id.kind, &id.name);
        let wanted = theirs.and_then(|theirs| self.local_form(&id.name, theirs, ours.as_ref()));
        if let Some(own) = &ours {
            let has_own_tokens = id.kind == EntryKind::User && self.with_own_tokens.contains(id.name.as_str());
            let follows_source =
                is_copy || copied_from == Some(self.context.own) || (wanted == ours && !has_own_tokens);
            if !follows_source || self.protected.contains(&id) {
                if let Some(reason) = self.keep(&id, own, theirs) {
                    self.clashes.push((id, reason));
                }
                return;
            }
        } else if wanted.is_some() {
            let capacity = &mut self.capacity[id.kind as usize];
            if *capacity == 0 {
                self.clashes.push((id, ClashReason::Limit));
                return;
            }
            *capacity -= 1;
        }
        if wanted.is_some() {
            self.usable.insert(id.clone());
        }
        if wanted != ours || is_copy != wanted.is_some() {
            self.changes.push(CopyChange { id, value: wanted, adopts: !is_copy && ours.is_some() });
        }
    }

    fn is_usable(&self, kind: EntryKind, name: &str) -> bool {
        self.usable.contains(&kind.id(name))
    }

    /// The copy of an entry of the source; `None` if there must be none.
    fn local_form(&self, name: &str, theirs: &EntryValue, ours: Option<&EntryValue>) -> Option<EntryValue> {
        match theirs {
            EntryValue::Role(_) => Some(theirs.clone()),
            EntryValue::User(user) => {
                let roles = user.roles.iter().filter(|role| self.is_usable(EntryKind::Role, role)).cloned().collect();
                Some(EntryValue::User(User { roles, password: user.password.clone() }))
            }
            EntryValue::Token(token) => {
                let is_session = name.starts_with(SESSION_PREFIX);
                let has_other_password = is_session && self.with_own_password.contains(&token.user);
                if has_other_password || !self.is_usable(EntryKind::User, &token.user) {
                    return None;
                }
                let expires = match ours {
                    // Its use here has extended it.
                    Some(EntryValue::Token(ours)) if is_session => token.expires.max(ours.expires),
                    // The next sign-in here would remove it again.
                    None if !token.is_valid_at(self.context.now) => return None,
                    _ => token.expires,
                };
                Some(EntryValue::Token(Token { expires, ..token.clone() }))
            }
        }
    }

    /// Notes that an own entry stays, and returns how it clashes with the source's.
    fn keep(&mut self, id: &EntryId, ours: &EntryValue, theirs: Option<&EntryValue>) -> Option<ClashReason> {
        let (is_usable, is_same) = match (ours, theirs) {
            (EntryValue::Token(ours), _) if !ours.is_valid_at(self.context.now) => return None,
            // Only a mark on one side brings an entry here that the source lacks.
            (_, None) => return Some(ClashReason::Removed),
            (EntryValue::Token(ours), Some(EntryValue::Token(theirs))) => {
                (false, ours.user == theirs.user && ours.digest == theirs.digest)
            }
            (EntryValue::User(ours), Some(EntryValue::User(theirs))) => {
                let has_same_roles =
                    ours.roles == theirs.roles && ours.roles.iter().all(|role| self.is_usable(EntryKind::Role, role));
                if ours.password != theirs.password {
                    self.with_own_password.insert(id.name.clone());
                }
                (has_same_roles, has_same_roles && (theirs.password.is_none() || ours.password == theirs.password))
            }
            (ours, Some(theirs)) => (ours == theirs, ours == theirs),
        };
        if is_usable {
            self.usable.insert(id.clone());
        }
        (!is_same).then_some(ClashReason::Differs)
    }
}
