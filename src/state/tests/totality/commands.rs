//! Generates commands of every kind, with keys, values and numbers at and beyond their limits.
//!
//! Most names and ids come from small sets, and some fields are copied from the state, so that commands also succeed.

use bytes::Bytes;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use crate::state::access::users::{CopyBatch, CopyChange, CopyStep, EntryValue, UserCopy};
use crate::state::command::{Command, Operation};
use crate::state::*;
use crate::types::limits::{
    JSON_INTEGER_MAX, KEY_BYTES_MAX, PAGE_RECORDS_MAX, TXN_DEPTH_MAX, TXN_OPERATIONS_MAX, VALUE_BYTES_MAX,
};
use crate::types::{ClusterId, InternalRevision, Key, KeyRange, LeaseId, Revision, Selector, Term, WallTime};

pub(super) struct Generator {
    random: SmallRng,
    /// No command raises the level above this one.
    level: Level,
    now: u64,
}

impl Generator {
    pub(super) fn new(seed: u64, level: Level) -> Self {
        Self { random: SmallRng::seed_from_u64(seed), level, now: 0 }
    }

    pub(super) fn commands(&mut self, state: &Applied) -> Vec<Command> {
        self.several(3, |this| {
            this.now += this.pick(&[0, 1, 70_000, 700_000]);
            let proposed_at = WallTime::new(if this.one_in(30) { this.number() } else { this.now });
            let request = this.one_in(3).then(|| RequestId::new(this.name(), this.pick(&[0, u128::MAX])));
            Command { proposed_at, principal: this.principal(), request, operation: this.operation(state) }
        })
    }

    fn one_in(&mut self, times: u32) -> bool {
        self.random.random_ratio(1, times)
    }

    fn below(&mut self, end: usize) -> usize {
        self.random.random_range(0..end)
    }

    fn pick<T: Clone>(&mut self, choices: &[T]) -> T {
        choices[self.below(choices.len())].clone()
    }

    fn several<T>(&mut self, most: usize, mut make: impl FnMut(&mut Self) -> T) -> Vec<T> {
        (0..self.below(most + 1)).map(|_| make(self)).collect()
    }

    fn maybe<T>(&mut self, make: impl FnOnce(&mut Self) -> T) -> Option<T> {
        self.one_in(2).then(|| make(self))
    }

    fn number(&mut self) -> u64 {
        let edges = [u64::from(u32::MAX), JSON_INTEGER_MAX, JSON_INTEGER_MAX + 1, i64::MAX as u64, u64::MAX];
        if self.one_in(4) { self.pick(&edges) } else { self.pick(&[0, 1, 2, 3, 1_000]) }
    }

    fn revision(&mut self) -> Revision {
        Revision::new(self.number())
    }

    fn lease(&mut self) -> LeaseId {
        LeaseId::new(if self.one_in(2) { 0 } else { self.number() })
    }

    fn name(&mut self) -> String {
        match self.below(12) {
            0 => {
                "n".repeat(self.pick(&[64, 65, 256, 257, KEY_BYTES_MAX - 2, KEY_BYTES_MAX - 1, KEY_BYTES_MAX, 70_000]))
            }
            1 => self.pick(&["", "\n", "a\n", "a\nb", "a\n1\nb", "\0", "é", "claim:a=b", ADMIN_ROLE]).to_owned(),
            _ => self.pick(&["a", "b"]).to_owned(),
        }
    }

    /// Bytes that may or may not be a valid key.
    fn bytes(&mut self) -> Bytes {
        let mut bytes = self.pick(&["", "a", "a/", "a/1", "a/2", "b", "m/", "m/a", "m/b", "\0"]).as_bytes().to_vec();
        if self.one_in(6) {
            let len = self.pick(&[KEY_BYTES_MAX - 1, KEY_BYTES_MAX, KEY_BYTES_MAX + 1, KEY_BYTES_MAX + 2]);
            bytes.resize(len, self.pick(&[0, 0xFF]));
        }
        bytes.into()
    }

    fn key(&mut self) -> Key {
        loop {
            if let Ok(key) = Key::new(self.bytes()) {
                return key;
            }
        }
    }

    fn value(&mut self) -> Bytes {
        let len = match self.below(2_000) {
            0 => VALUE_BYTES_MAX,
            1..40 => self.pick(&[TARGET_BYTES_MAX, TARGET_BYTES_MAX + 1, 70_000]),
            _ => self.pick(&[0, 1, 64, 65, 901]),
        };
        vec![self.pick(&[0_u8, 0xFF]); len].into()
    }

    fn selector(&mut self) -> Selector {
        match KeyRange::new(self.bytes(), self.maybe(Self::bytes)) {
            Ok(range) if self.one_in(2) => Selector::Range(range),
            _ => Selector::Key(self.key()),
        }
    }

    fn principal(&mut self) -> Principal {
        let credential = match self.below(6) {
            0 => Credential::Token { id: self.name() },
            1 => Credential::password(&self.name()),
            2 => Credential::Jwt { expires: WallTime::new(self.number()) },
            3 => Credential::MappedJwt {
                expires: WallTime::new(self.number()),
                mappings: vec![self.name(), self.name()],
            },
            _ => self.pick(&[Credential::Certificate, Credential::SetupSecret, Credential::Embedded]),
        };
        match self.below(10) {
            0 | 1 => Principal::Anonymous,
            2 => Principal::User(self.name()),
            3 if self.one_in(2) => Principal::setup(),
            3 => Principal::authenticated(self.name(), credential),
            4 => Principal::authenticated(self.name(), credential).for_level(self.level),
            5 => Principal::authenticated(self.name(), credential).sharing_leases(self.level).for_level(self.level),
            _ => Principal::System,
        }
    }

    fn operation(&mut self, state: &Applied) -> Operation {
        match self.below(20) {
            0 if self.one_in(4) => Operation::BackupDirectory(BackupDirectory {
                url: self.name(),
                id: self.pick(&[0, 1, u64::MAX]),
                replaces: self.one_in(2),
            }),
            0 => Operation::Target(self.target_change(state)),
            1 if self.one_in(2) => Operation::Raise(Level::new(self.random.random_range(0..=self.level.get()))),
            1 => Operation::Compact(if self.one_in(2) { state.revision } else { self.revision() }),
            2 | 3 => Operation::Quota(self.quota_change(state)),
            4 => {
                let leases = self.several(4, Self::lease);
                let term = Term::new(self.pick(&[1, 1, u64::MAX]));
                let turn = if self.one_in(2) { state.internal.turn } else { InternalRevision::new(self.number()) };
                Operation::Expire(Expiry { leases, term, turn })
            }
            5..=7 => Operation::Users(self.user_change()),
            13 if self.level >= Level::USER_COPIES || self.one_in(8) => self.user_copy(state),
            8..=11 => Operation::Mirror(self.mirror_change(state)),
            12 => Operation::OrderedTxn(OrderedTxn(self.txn_at_limits())),
            _ => Operation::Txn(self.txn_at_limits()),
        }
    }

    fn txn_at_limits(&mut self) -> Txn {
        let of = |success| Txn { success, ..Txn::default() };
        match self.below(60) {
            0 => {
                let depth = TXN_DEPTH_MAX + self.below(2);
                let innermost = of(vec![self.op(0)]);
                (1..depth).fold(innermost, |inner, _| of(vec![TxnOp::Txn(Box::new(inner))]))
            }
            1 => {
                let put = TxnOp::Put { key: Key::new("a").unwrap(), value: Bytes::new(), lease: self.lease() };
                of(vec![put; TXN_OPERATIONS_MAX + self.below(2)])
            }
            2..30 => of(vec![self.op(2)]),
            _ => self.txn(2),
        }
    }

    fn txn(&mut self, depth: usize) -> Txn {
        use CompareOperator::{Equal, Greater, GreaterOrEqual, Less, LessOrEqual, NotEqual};
        let compares = self.several(2, |this| {
            if this.one_in(8) {
                return Compare::unchanged_since(this.key(), this.revision());
            }
            let operator = this.pick(&[Equal, NotEqual, Less, Greater, LessOrEqual, GreaterOrEqual]);
            Compare { key: this.key(), target: this.compare_target(), operator }
        });
        Txn {
            compares,
            success: self.several(3, |this| this.op(depth)),
            failure: self.several(2, |this| this.op(depth)),
        }
    }

    fn compare_target(&mut self) -> CompareTarget {
        match self.below(6) {
            0 => CompareTarget::Value(self.value()),
            1 => CompareTarget::Version(self.number()),
            2 => CompareTarget::CreateRevision(self.revision()),
            3 => CompareTarget::ModRevision(self.revision()),
            4 => CompareTarget::Lease(self.lease()),
            _ => CompareTarget::Every { end: self.maybe(Self::bytes), target: Box::new(self.compare_target()) },
        }
    }

    fn limit(&mut self) -> u32 {
        self.pick(&[0, 1, 1, 2, 2, PAGE_RECORDS_MAX as u32, PAGE_RECORDS_MAX as u32, u32::MAX])
    }

    fn op(&mut self, depth: usize) -> TxnOp {
        match self.below(14) {
            0 => TxnOp::Get { selector: self.selector(), limit: self.limit(), keys_only: self.one_in(2) },
            1 => TxnOp::Delete { selector: self.selector() },
            2 => {
                let value = self.maybe(Self::value);
                let lease = self.maybe(Self::lease);
                TxnOp::Update { key: self.key(), value, lease, previous: self.one_in(2) }
            }
            3 => TxnOp::Query(Box::new(self.query())),
            4 => TxnOp::Take { selector: self.selector() },
            5 if depth > 0 => TxnOp::Txn(Box::new(self.txn(depth - 1))),
            6 | 7 => TxnOp::Grant { lease: LeaseId::new(self.number()), ttl_ms: self.number() },
            8 => TxnOp::Revoke { lease: LeaseId::new(self.number()) },
            9 => {
                let lease = LeaseId::new(self.number());
                TxnOp::PutFor { key: self.key(), value: self.value(), lease, ttl_ms: self.number() }
            }
            _ => TxnOp::Put { key: self.key(), value: self.value(), lease: self.lease() },
        }
    }

    fn query(&mut self) -> Query {
        let sorts = [SortBy::Key, SortBy::Version, SortBy::CreateRevision, SortBy::ModRevision, SortBy::Value];
        Query {
            selector: self.selector(),
            limit: self.limit(),
            keys_only: self.one_in(2),
            revision: self.revision(),
            modified: Span { min: self.revision(), max: self.revision() },
            created: Span { min: self.revision(), max: self.revision() },
            sort: self.pick(&sorts),
            descending: self.one_in(2),
        }
    }

    fn target_change(&mut self, state: &Applied) -> TargetChange {
        let name = self.name();
        let declaration = self.value();
        match self.below(3) {
            0 => TargetChange::Add { name, declaration },
            1 => {
                TargetChange::Replace { was: state.targets.get(&name).cloned().unwrap_or_default(), name, declaration }
            }
            _ => TargetChange::Remove { name },
        }
    }

    fn quota_change(&mut self, state: &Applied) -> QuotaChange {
        let uncounted = state.quotas.uncounted().next().map(|(prefix, since)| (prefix.clone(), since));
        match self.below(5) {
            0 | 1 => QuotaChange::Set { prefix: self.bytes(), limit_bytes: self.number(), force: self.one_in(2) },
            2 => QuotaChange::Remove { prefix: self.bytes() },
            _ => {
                let (prefix, since) = uncounted.unwrap_or_else(|| (self.bytes(), self.revision()));
                QuotaChange::Count { prefix, since, bytes: self.maybe(Self::number) }
            }
        }
    }

    fn token(&mut self) -> Token {
        let expires = self.maybe(Self::number).map(WallTime::new);
        Token { user: self.name(), digest: [0xFF; 32], expires, note: self.name() }
    }

    fn scope(&mut self) -> KeyScope {
        match self.below(3) {
            0 => KeyScope::Prefix(self.bytes()),
            1 => KeyScope::Key(self.bytes()),
            _ => KeyScope::Range { start: self.bytes(), end: self.maybe(Self::bytes) },
        }
    }

    fn user_edit(&mut self, name: String) -> UserEdit {
        let right = self.pick(&Permission::ALL);
        match self.below(13) {
            0 => UserEdit::Enable { user: name },
            1 => UserEdit::AddUser { name, password: self.maybe(Self::name) },
            2 => UserEdit::SetPassword { user: name, password: self.name() },
            3 => UserEdit::GrantRole { user: name, role: self.name() },
            4 => UserEdit::RevokeRole { user: name, role: self.name() },
            5 => UserEdit::AddRole { name },
            6 => UserEdit::SetRole { name, grants: self.several(3, |this| ScopedGrant { right, scope: this.scope() }) },
            7 => UserEdit::Grant { role: name, scope: self.scope(), rights: self.several(2, |_| right) },
            8 => UserEdit::Revoke { role: name, scope: self.scope() },
            9 => UserEdit::ExtendSessions {
                expiries: vec![(format!("{SESSION_PREFIX}{name}"), WallTime::new(self.number()))],
            },
            10 => UserEdit::PatchRole {
                name,
                create: self.below(2) == 0,
                grant: self.several(3, |this| ScopedGrant { right, scope: this.scope() }),
                revoke: self.several(2, |this| ScopedGrant { right, scope: this.scope() }),
            },
            11 => UserEdit::PatchUser {
                name,
                create: self.below(2) == 0,
                grant: self.several(3, Self::name),
                revoke: self.several(2, Self::name),
                password: self.maybe(Self::name),
            },
            _ => {
                let after = self.maybe(|this| format!("{SESSION_PREFIX}{}", this.name()));
                UserEdit::AddSession { id: format!("{SESSION_PREFIX}{name}"), token: self.token(), after }
            }
        }
    }

    fn copy_change(&mut self) -> CopyChange {
        let id = EntryId { kind: self.pick(&EntryKind::ALL), name: self.name() };
        let kind = if self.one_in(10) { self.pick(&EntryKind::ALL) } else { id.kind };
        let value = self.maybe(|this| match kind {
            EntryKind::Role => EntryValue::Role(
                this.several(2, |this| ScopedGrant { right: this.pick(&Permission::ALL), scope: this.scope() }),
            ),
            EntryKind::User => {
                EntryValue::User(User { roles: this.several(1, Self::name), password: this.maybe(Self::name) })
            }
            EntryKind::Token => EntryValue::Token(this.token()),
        });
        CopyChange { id, value, adopts: !self.one_in(4) }
    }

    fn user_copy(&mut self, state: &Applied) -> Operation {
        let sync = state.users.copying_sync().map_or_else(|| self.name(), str::to_owned);
        let source = state.mirrors.get(&sync).and_then(|mirror| mirror.progress.source);
        let step = match self.below(10) {
            0 => CopyStep::Stop,
            1 | 2 => CopyStep::Start,
            _ if state.users.copying_sync().is_none() && !self.one_in(4) => CopyStep::Start,
            _ => CopyStep::Apply(CopyBatch {
                sequence: if self.one_in(8) { self.number() } else { state.users.copy_sequence() },
                upstream: source.into_iter().chain(self.maybe(Self::number).map(ClusterId::new)).collect(),
                changes: self.several(5, Self::copy_change),
                ends_pass: self.one_in(2),
            }),
        };
        Operation::Users(UserChange::Edit(UserEdit::Copy(UserCopy { sync, step })))
    }

    fn user_change(&mut self) -> UserChange {
        let name = self.name();
        match self.below(16) {
            10.. => UserChange::Edit(self.user_edit(name)),
            0 => UserChange::TurnOn { id: name, token: self.token() },
            1 => UserChange::TurnOff,
            2 | 3 => {
                let grants = self.several(3, |this| Grant { right: this.pick(&Permission::ALL), prefix: this.bytes() });
                UserChange::SetRole { name, grants }
            }
            4 => UserChange::RemoveRole { name },
            5 | 6 => {
                let roles = self.maybe(|this| this.several(2, Self::name));
                UserChange::SetUser { name, roles, password: self.maybe(Self::name) }
            }
            7 => UserChange::RemoveUser { name },
            8 => UserChange::AddToken { id: name, token: self.token() },
            _ => UserChange::RemoveToken { id: name },
        }
    }

    fn progress(&mut self) -> MirrorProgress {
        let comparing = self.maybe(|this| ComparisonProgress {
            part: this.pick(&[0, 1, u32::MAX]),
            behind: this.maybe(Self::bytes),
            equal: this.number(),
            repaired: this.number(),
        });
        MirrorProgress { source: self.maybe(Self::number).map(ClusterId::new), revision: self.revision(), comparing }
    }

    fn mirror_change(&mut self, state: &Applied) -> MirrorChange {
        let name = self.name();
        let known = state.mirrors.get(&name);
        let prefixes = known.map_or_else(|| self.several(2, Self::bytes), |mirror| mirror.prefixes.clone());
        match self.below(20) {
            0..=2 => {
                let is_paused = self.one_in(8);
                let overwrites = self.one_in(2);
                MirrorChange::Add { name, declaration: self.value(), prefixes, is_paused, overwrites }
            }
            3 => MirrorChange::Remove { name },
            4 => MirrorChange::Pause { name, is_paused: self.one_in(4) },
            5 => MirrorChange::Switch { name },
            6 => MirrorChange::Compare { name },
            7 => MirrorChange::Declare { name, declaration: self.value(), prefixes },
            8 => MirrorChange::CompleteSwitch { name },
            9 => MirrorChange::RemovePaused { name },
            kind => {
                let was = known.map_or_else(|| self.progress(), |mirror| mirror.progress.clone());
                let prefix = prefixes.first().cloned().unwrap_or_default();
                let write =
                    |this: &mut Self| (Bytes::from([&prefix[..], &this.bytes()[..]].concat()), this.maybe(Self::value));
                let steps = self.several(2, |this| MirrorStep { now: this.progress(), writes: this.several(3, write) });
                if kind < 16 {
                    return MirrorChange::Take { name, was, steps };
                }
                let steps = steps.into_iter().map(|step| self.leased(step)).collect();
                MirrorChange::TakeLeased { name, was, steps, completes_leases: self.one_in(2) }
            }
        }
    }

    fn leased(&mut self, step: MirrorStep) -> LeasedStep {
        let lease = |this: &mut Self| SourceLease {
            id: LeaseId::new(this.number()),
            ttl_ms: this.number(),
            create_revision: this.revision(),
            mod_revision: this.revision(),
        };
        let leases = step.writes.iter().map(|(key, _)| (key.clone(), self.maybe(lease))).collect();
        LeasedStep { step, leases }
    }
}
