//! No effect and no disclosure without permission.
//!
//! Guarantees: every committed change of users, of users' keys and every pause of a sync must match an open request
//! that the model (`permissions`) authorizes, at the command's position in the log. No command is applied below the
//! lowest served format level. A read must be authorized at some point that is no older than its consistency level
//! allows, and no older than the data that it returns. Only a session token that was used in time is extended. A user's
//! command on a lease follows the rules that the command asks for. Leaves out: the creation of tokens, which the
//! operator issues.

use std::collections::{BTreeMap, BTreeSet};

use quorate::internals::state::command::{Command, Operation};
use quorate::internals::state::{self, Level, MirrorChange, Permission, TxnOp, UserChange, UserEdit};
use quorate::types::{LeaseId, Selector};

use super::Violation;
use super::permissions::Permissions;
use super::reference::Accepted;
use crate::sim::jwt::GUEST;
use crate::sim::machine::WALL_BEGIN;
use crate::sim::network::MachineIndex;
use crate::sim::requests::{Credential, Effect, Need, PREFIXES, Request, SECRET, USERS};
use crate::sim::users::{Received, TOKEN_TTL_MS, USER_LEASES};

pub(crate) const NO_EFFECT: &str = "no effect without permission";
pub(crate) const NO_DISCLOSURE: &str = "no disclosure without permission";

/// When a part of a request was sent.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Moment {
    pub(crate) step: u64,
    /// How many entries were committed.
    pub(crate) committed: u64,
    /// How many entries the request's node had applied.
    pub(crate) applied: u64,
}

/// Coverage counters for access control. All count requests, except `changes` and `extended`.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct AccessEvents {
    /// Effects and disclosures that were checked while authentication was enabled.
    pub(crate) effects: u64,
    pub(crate) disclosures: u64,
    /// Refused with 401 or 403.
    pub(crate) denied: u64,
    /// Requests that were authorized when their headers were sent, but no longer when their body was sent.
    pub(crate) overtaken: u64,
    /// Changes of users, roles and tokens.
    pub(crate) changes: u64,
    /// Served while authentication was enabled, to a caller with claim mappings and no user.
    pub(crate) by_claims: u64,
    /// Extensions of session tokens.
    pub(crate) extended: u64,
    /// Uses of another user's lease by a user who is not an administrator.
    pub(crate) shared: u64,
}

/// A lease that a user has granted.
#[derive(Debug, Default)]
struct UserLease {
    owner: Option<&'static str>,
    keys: BTreeSet<String>,
}

/// A request whose outcome is not known yet, or never will be; or a watch.
struct Open {
    request: Request,
    head: Moment,
    body: Option<Moment>,
}

/// The permissions after `entries` log entries.
#[derive(Clone, Default)]
struct Version {
    entries: u64,
    permissions: Permissions,
}

pub(super) struct Access {
    /// The history of the permissions, in log order; never empty.
    versions: Vec<Version>,
    open: BTreeMap<u64, Open>,
    /// For each revision: the number of entries up to the one that made it, and when that was proposed.
    revisions: BTreeMap<u64, (u64, u64)>,
    /// For each value: the number of entries up to the one that wrote it.
    values: BTreeMap<String, u64>,
    /// For each machine: the step at which it last acknowledged `auth enable`, and a version in which that was in
    /// force.
    enabled_at: BTreeMap<MachineIndex, (u64, u64)>,
    /// The tokens that a request has presented before they expired.
    used_tokens: BTreeSet<String>,
    leases: BTreeMap<LeaseId, UserLease>,
    pub(super) events: AccessEvents,
}

impl Default for Access {
    fn default() -> Self {
        Self {
            versions: vec![Version::default()],
            open: BTreeMap::new(),
            revisions: BTreeMap::new(),
            values: BTreeMap::new(),
            enabled_at: BTreeMap::new(),
            used_tokens: BTreeSet::new(),
            leases: BTreeMap::new(),
            events: AccessEvents::default(),
        }
    }
}

/// The effect of a command, or `None` if the command need not come from a user's request.
fn effect(operation: &Operation) -> Option<Effect> {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let of_users = |key: &[u8]| PREFIXES.iter().any(|prefix| key.starts_with(prefix.as_bytes())).then(|| text(key));
    match operation {
        Operation::Txn(txn) => match &txn.success[..] {
            [TxnOp::Put { lease, .. }] if USER_LEASES.contains(&lease.get()) => None,
            [TxnOp::Put { key, value, .. }] => Some(Effect::Put { key: of_users(key.as_bytes())?, value: text(value) }),
            [TxnOp::Delete { selector: Selector::Key(key) }] => Some(Effect::Delete { key: of_users(key.as_bytes())? }),
            _ => None,
        },
        Operation::Users(UserChange::AddToken { .. } | UserChange::Edit(UserEdit::ExtendSessions { .. })) => None,
        Operation::Users(UserChange::TurnOn { .. }) => Some(Effect::EnableAuth),
        Operation::Users(change) => Some(Effect::Users(change.clone())),
        Operation::Mirror(MirrorChange::Pause { name, is_paused: true }) => {
            Some(Effect::PauseSync { name: name.clone() })
        }
        _ => None,
    }
}

impl Access {
    fn newest(&self) -> &Version {
        self.versions.last().expect("never empty")
    }

    pub(super) fn permissions(&self) -> &Permissions {
        &self.newest().permissions
    }

    /// The version in force after `entries` log entries, and all later ones.
    fn since(&self, entries: u64) -> &[Version] {
        &self.versions[self.versions.partition_point(|version| version.entries <= entries) - 1..]
    }

    fn is_allowed_since(&self, entries: u64, request: &Request, wall: u64) -> bool {
        let allows = |version: &Version| version.permissions.allows(request.credential.as_ref(), &request.need, wall);
        self.since(entries).iter().any(allows)
    }

    /// `lost_data_at` is the last step at which the machine's disk lost data.
    pub(super) fn head_sent(&mut self, request: &Request, mut head: Moment, lost_data_at: Option<u64>) {
        // A node remembers that it has acknowledged `auth enable`, also before it has replayed its log.
        let enabled = self.enabled_at.get(&request.place).filter(|(step, _)| Some(*step) > lost_data_at);
        if let Some((_, entries)) = enabled.filter(|_| request.credential.is_none()) {
            head.applied = head.applied.max(*entries);
        }
        if let Some(Credential { token, .. }) = &request.credential
            && !self.permissions().has_expired(token, WALL_BEGIN + head.step)
        {
            self.used_tokens.insert(token.clone());
        }
        self.open.insert(request.id, Open { request: request.clone(), head, body: None });
    }

    pub(super) fn body_sent(&mut self, id: u64, body: Moment) {
        let Some(Open { request, head, .. }) = self.open.get(&id) else { return };
        let allows = |at: &Moment| {
            self.since(at.committed)[0].permissions.allows(
                request.credential.as_ref(),
                &request.need,
                WALL_BEGIN + at.step,
            )
        };
        self.events.overtaken += u64::from(allows(head) && !allows(&body));
        self.open.entry(id).and_modify(|open| open.body = Some(body));
    }

    /// Whether a request may have its effect now, by a command that was proposed at this wall time.
    fn may_take_effect(&self, Open { request, body, .. }: &Open, proposed_at: u64) -> bool {
        body.is_some() && self.permissions().allows(request.credential.as_ref(), &request.need, proposed_at)
    }

    fn check_extension(&mut self, command: &Command) -> Result<(), Violation> {
        let Operation::Users(UserChange::Edit(UserEdit::ExtendSessions { expiries })) = &command.operation else {
            return Ok(());
        };
        // A command's timestamp may differ from a member's clock, by the error in measuring peer clocks.
        let latest = command.proposed_at.get() + 2 * TOKEN_TTL_MS + 500;
        for (id, expires) in expiries {
            if !id.starts_with("session-") || !self.used_tokens.contains(id) || expires.get() > latest {
                return Err(Violation::new(NO_EFFECT, format!("no use of the token {id} justifies {command:?}")));
            }
            self.events.extended += 1;
        }
        Ok(())
    }

    /// Checks an accepted command on one of [`USER_LEASES`], and follows it.
    fn check_lease_use(&mut self, command: &Command) -> Result<(), Violation> {
        let (principal, wall) = (&command.principal, command.proposed_at.get());
        let (Operation::Txn(txn), Some(state::Credential::Token { id })) = (&command.operation, principal.credential())
        else {
            return Ok(());
        };
        let (lease_id, key) = match &txn.success[..] {
            [TxnOp::Grant { lease, .. } | TxnOp::Revoke { lease }] => (*lease, None),
            [TxnOp::Put { key, lease, .. }] => (*lease, Some(String::from_utf8_lossy(key.as_bytes()).into_owned())),
            _ => return Ok(()),
        };
        if !USER_LEASES.contains(&lease_id.get()) {
            return Ok(());
        }
        let user = USERS.into_iter().find(|user| principal.user() == Some(user)).unwrap_or("root");
        let (credential, now) = (Credential { token: id.clone(), user, groups: None }, self.permissions().clone());
        let may_write = |key: &String| now.allows_user(Some(&credential), &Need::Keys(Permission::Write, key.clone()));
        let granted = UserLease { owner: now.is_enabled().then_some(user), keys: BTreeSet::new() };
        let mut lease = self.leases.remove(&lease_id).unwrap_or(granted);
        let is_foreign =
            lease.owner.is_some_and(|owner| !now.allows_user(Some(&credential), &Need::OwnerOrAdmin(owner)));
        let shares = principal.clone().sharing_leases(Level::NEWEST) == *principal;
        let revokes = matches!(txn.success[0], TxnOp::Revoke { .. });
        let is_allowed = now.accepts(Some(&credential), wall)
            && key.iter().all(may_write)
            && (shares || !is_foreign)
            && (!(shares || revokes) || lease.keys.iter().all(may_write));
        if !is_allowed {
            return Err(Violation::new(NO_EFFECT, format!("{command:?} uses {lease:?} under {now:?}")));
        }
        self.events.shared += u64::from(is_foreign);
        if !revokes {
            lease.keys.extend(key);
            self.leases.insert(lease_id, lease);
        }
        Ok(())
    }

    /// The state machine has accepted a committed command.
    pub(super) fn accepted(&mut self, accepted: &Accepted) -> Result<(), Violation> {
        let Accepted { index, command, revision, level, .. } = accepted;
        let (entries, proposed_at) = (index + 1, command.proposed_at.get());
        if *level < Level::LOWEST_SERVED {
            return Err(Violation::new(NO_EFFECT, format!("entry {index} has {command:?} at level {level}")));
        }
        self.check_extension(command)?;
        self.check_lease_use(command)?;
        let has_written = !self.revisions.contains_key(&revision.get());
        self.revisions.entry(revision.get()).or_insert((entries, proposed_at));
        let changes = |effect: &Effect| match effect {
            // Repeating `auth enable` with the same token changes nothing.
            Effect::EnableAuth => !self.permissions().is_enabled(),
            // Ignore no-op deletes: the lock permission may release a missing claim, and `a/2` looks like a claim.
            Effect::Delete { .. } => has_written,
            _ => true,
        };
        if let Some(effect) = effect(&command.operation).filter(changes) {
            let asking = || self.open.values().filter(|open| open.request.effect.as_ref() == Some(&effect));
            if !asking().any(|open| self.may_take_effect(open, proposed_at)) {
                let requests: Vec<_> = asking().map(|open| (&open.request, open.head, open.body)).collect();
                let permissions = self.permissions();
                let what =
                    format!("entry {index} at level {level} does {effect:?} for {requests:?} under {permissions:?}");
                return Err(Violation::new(NO_EFFECT, what));
            }
            self.events.effects += u64::from(self.permissions().is_enabled());
            if let Effect::Put { value, .. } = effect {
                self.values.insert(value, entries);
            }
        }
        let Operation::Users(change) = &command.operation else { return Ok(()) };
        let mut next = Version { entries, ..self.newest().clone() };
        next.permissions.change(change);
        self.events.changes += 1;
        self.versions.push(next);
        Ok(())
    }

    /// Checks a response or watch message that a user has received.
    pub(super) fn received(&mut self, id: u64, received: &Received, step: u64) -> Result<(), Violation> {
        let Some(open) = self.open.get(&id) else { return Ok(()) };
        let (status, body) = match received {
            Received::Response { status, body } => (*status, String::from_utf8_lossy(body)),
            Received::Changes { revision } => {
                let (entries, proposed_at) = self.revisions.get(revision).copied().unwrap_or_default();
                // A command's timestamp may be ahead of the leader's clock, by the error in measuring peer clocks.
                return self.disclosed(id, entries, proposed_at.saturating_sub(500), &format!("revision {revision}"));
            }
        };
        let (request, head) = (open.request.clone(), open.head);
        let is_denied = matches!(status, 401 | 403);
        self.events.denied += u64::from(is_denied);
        let is_guest = request.credential.as_ref().is_some_and(|credential| credential.user == GUEST);
        self.events.by_claims += u64::from(is_guest && status < 300 && self.permissions().is_enabled());
        if request.effect.is_none() && matches!(status, 200 | 404) {
            let written = body.match_indices(SECRET).filter_map(|(at, _)| {
                let digits = body[at + SECRET.len()..].bytes().take_while(u8::is_ascii_digit).count();
                self.values.get(&body[at..at + SECRET.len() + digits]).copied()
            });
            self.disclosed(id, written.max().unwrap_or(0), 0, &format!("{status} {body}"))?;
        } else if status >= 300 && body.contains(SECRET) {
            return Err(Violation::new(NO_DISCLOSURE, format!("the refusal of {request:?} holds a value: {body}")));
        }
        match &request.effect {
            Some(Effect::Put { value, .. }) if is_denied && self.values.contains_key(value) => {
                return Err(Violation::new(NO_EFFECT, format!("{request:?} was applied, and refused with {status}")));
            }
            Some(Effect::EnableAuth) if status == 201 => {
                let enabled = self.since(head.applied).iter().find(|version| version.permissions.is_enabled());
                let entries = enabled.map_or(0, |version| version.entries);
                self.enabled_at.insert(request.place, (step, entries));
            }
            _ => {}
        }
        // After 500 and 504 the outcome is unknown.
        if !(matches!(status, 500 | 504) || (request.is_watch() && status == 200)) {
            self.open.remove(&id);
        }
        Ok(())
    }

    /// Checks a read that returned data written within the first `entries` entries, no earlier than at `wall`.
    fn disclosed(&mut self, id: u64, entries: u64, wall: u64, what: &str) -> Result<(), Violation> {
        let Open { request, head, .. } = &self.open[&id];
        let entries = entries.max(if request.is_linearizable { head.committed } else { head.applied });
        if !self.is_allowed_since(entries, request, wall.max(WALL_BEGIN + head.step)) {
            let permissions = &self.since(entries)[0].permissions;
            let what = format!("{request:?} sent at {head:?} got {what}; after {entries} entries: {permissions:?}");
            return Err(Violation::new(NO_DISCLOSURE, what));
        }
        self.events.disclosures += u64::from(self.since(entries)[0].permissions.is_enabled());
        Ok(())
    }
}
