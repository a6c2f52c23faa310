//! Decides which requests are audited: admin requests, sign-ins and denials always, and access to keys by rule.
//!
//! An admin request's record is on disk before the response is sent. If the client disconnects, the request is recorded
//! without an outcome. Records contain no secrets or values. Denials beyond a few per second are only counted.

use std::net::IpAddr;
use std::sync::Arc;

use parking_lot::Mutex;

use super::{Caller, Credentials, EventThrottle, RequestKind, Service};
use crate::audit::{Access, AuditLog, Record};
use crate::state::{Grant, Keys, Right, Users};

/// More uses of keys than this stand in a record as one of all keys.
const ACCESSES_MAX: usize = 64;

/// Records for one node.
pub(super) struct Auditor {
    log: AuditLog,
    /// What is recorded of keys.
    rules: Arc<[Grant]>,
    refusals: EventThrottle,
}

/// What is found out about a request while it is worked on.
#[derive(Debug)]
pub(crate) struct AuditTrail {
    rules: Arc<[Grant]>,
    seen: Mutex<Observed>,
}

#[derive(Debug, Default)]
struct Observed {
    who: Identity,
    keys: Vec<Access>,
}

/// Who somebody says to be.
#[derive(Debug, Default)]
struct Identity {
    user: Option<String>,
    token: Option<String>,
}

/// A request of which something is to be recorded.
pub(crate) struct AuditEvent {
    auditor: Arc<Auditor>,
    trail: Arc<AuditTrail>,
    /// Gone once it is told, or there is nothing to tell.
    record: Option<Record>,
    is_order: bool,
}

/// A record on its way.
pub(crate) struct PendingAuditWrite {
    log: AuditLog,
    record: Record,
    surely: bool,
}

impl PendingAuditWrite {
    /// Returns once the request may be answered.
    pub(crate) async fn finish(self) {
        self.log.tell(self.record, self.surely).await;
    }
}

/// How a request ended.
pub(crate) struct RequestOutcome {
    /// What was asked for, as far as it may be told now.
    pub(crate) request: String,
    pub(crate) request_id: Option<String>,
    pub(crate) code: Option<String>,
    pub(crate) revision: u64,
    /// What was ordered, without secrets.
    pub(crate) order: Option<serde_json::Value>,
}

impl AuditTrail {
    /// Takes note of something that is done with keys, for which one of these rights is enough, if that is the rule.
    pub(super) fn note(&self, rights: &[Right], keys: Keys<'_>) {
        let is_told = |right: &&Right| self.rules.iter().any(|rule| rule.meets(**right, keys));
        let Some(right) = rights.iter().find(is_told) else { return };
        let access = |keys: Keys<'_>| match (keys.single(), keys.bounds()) {
            (Some(key), _) => Access::key(right.name(), key),
            (None, (start, end)) => Access::range(right.name(), start, end),
        };
        let seen = &mut self.seen.lock().keys;
        let access = access(if seen.len() < ACCESSES_MAX { keys } else { Keys::ALL });
        if !seen.contains(&access) {
            seen.push(access);
        }
    }
}

impl Identity {
    /// Names that are none are left out: people type their password there.
    fn of(shown: &Credentials, users: &Users) -> Self {
        match shown {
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

    /// Names them in a record; whom it names already may be known by a certificate.
    fn fill(self, record: &mut Record) {
        record.user = self.user.or(record.user.take());
        record.token = self.token;
    }
}

impl AuditEvent {
    /// The record with what was found out; `None` if there is nothing to record.
    fn take(&mut self, is_refused: bool) -> Option<Record> {
        let (mut record, seen) = (self.record.take()?, std::mem::take(&mut *self.trail.seen.lock()));
        let is_told = self.is_order || is_refused || !seen.keys.is_empty();
        seen.who.fill(&mut record);
        record.keys = seen.keys;
        is_told.then_some(record)
    }
}

impl Drop for AuditEvent {
    fn drop(&mut self) {
        let Some(record) = self.take(false) else { return };
        // Strangers can begin as many as they like.
        let admitted = if record.user.is_some() { Some(0) } else { self.auditor.refusals.admit() };
        if let Some(left_out) = admitted {
            self.auditor.log.note(Record { left_out, ..record });
        }
    }
}

impl Service {
    /// From now on requests are recorded: what is done with keys as far as one of these rules says so.
    pub(crate) fn audit_to(&self, log: AuditLog, rules: &[Grant]) {
        let _ = self.auditor.set(Arc::new(Auditor { log, rules: rules.into(), refusals: EventThrottle::default() }));
    }

    /// The log to which this node records.
    pub(super) fn audit_log(&self) -> Option<&AuditLog> {
        self.auditor.get().map(|auditor| &auditor.log)
    }

    /// Starts a request: returns its caller, not authenticated yet, and its audit record if one may be needed.
    pub(crate) fn begin(
        &self,
        kind: Option<RequestKind>,
        client: Option<IpAddr>,
        request: impl FnOnce() -> Record,
    ) -> (Caller, Option<AuditEvent>) {
        let is_order = kind.is_some_and(RequestKind::is_audited);
        let Some(auditor) = self.auditor.get().filter(|auditor| is_order || !auditor.rules.is_empty()) else {
            return (Caller::new(client, None), None);
        };
        let trail = Arc::new(AuditTrail { rules: Arc::clone(&auditor.rules), seen: Mutex::default() });
        let caller = Caller::new(client, Some(Arc::clone(&trail)));
        (caller, Some(AuditEvent { auditor: Arc::clone(auditor), trail, record: Some(request()), is_order }))
    }

    /// Takes note of who somebody says to be.
    pub(super) fn note_who(&self, caller: &Caller, shown: &Credentials) {
        if let Some(trail) = &caller.trail {
            trail.seen.lock().who = Identity::of(shown, &self.node.users());
        }
    }

    /// Takes note of who somebody turned out to be.
    pub(super) fn note_user(&self, known: &Caller) {
        if let (Some(trail), Some(user)) = (&known.trail, known.user()) {
            let token = known.token().map(str::to_owned);
            trail.seen.lock().who = Identity { user: Some(user.to_owned()), token };
        }
    }

    /// Records how a request ended, if that is the rule. Of one that was not begun only a refusal is.
    pub(crate) fn end(
        &self,
        audit_event: Option<AuditEvent>,
        status: u16,
        ended: impl FnOnce() -> RequestOutcome,
        request: impl FnOnce() -> (Record, Credentials),
    ) -> Option<PendingAuditWrite> {
        let auditor = self.auditor.get()?;
        let is_denied = matches!(status, 401 | 403);
        if audit_event.is_none() && !is_denied {
            return None;
        }
        // Orders that make no sense can come from anybody, too.
        let is_refused = is_denied
            || (400..500).contains(&status) && audit_event.as_ref().is_some_and(|audit_event| audit_event.is_order);
        let admitted = if is_refused { auditor.refusals.admit() } else { Some(auditor.refusals.left_out()) };
        let (is_order, record) = match audit_event {
            Some(mut audit_event) => (audit_event.is_order, audit_event.take(is_refused)?),
            None => {
                admitted?;
                let (mut record, shown) = request();
                Identity::of(&shown, &self.node.users()).fill(&mut record);
                (false, record)
            }
        };
        let left_out = admitted?;
        let RequestOutcome { request, request_id, code, revision, order } = ended();
        let (status, revision) = (Some(status), Some(revision));
        let order = order.filter(|_| is_order);
        let record = Record { request, request_id, status, code, revision, order, left_out, ..record };
        Some(PendingAuditWrite { log: auditor.log.clone(), record, surely: is_order && !is_refused })
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    #[tokio::test]
    async fn an_order_whose_client_went_away_is_recorded_without_an_outcome() {
        let dir = tempfile::tempdir().unwrap();
        let log = AuditLog::open(dir.path(), "n1", 1 << 20).unwrap();
        let auditor = Arc::new(Auditor { log: log.clone(), rules: [].into(), refusals: EventThrottle::default() });
        let begin = |request: &str, is_order| {
            let trail = Arc::new(AuditTrail { rules: [].into(), seen: Mutex::default() });
            let record = Some(Record { request: request.to_owned(), ..Record::default() });
            AuditEvent { auditor: Arc::clone(&auditor), trail, record, is_order }
        };
        drop(begin("PUT /v1/quotas", true));
        drop(begin("GET /v1/kv/a", false));
        log.end().await;
        let (page, _) = log.page(log.behind(1).await.unwrap()).await.unwrap();
        let told = String::from_utf8(page.into()).unwrap();
        assert!(told.lines().count() == 2 && told.contains("PUT /v1/quotas") && !told.contains("status"), "{told}");
    }

    #[test]
    fn of_keys_only_what_a_rule_names_is_noted_and_never_too_much() {
        let rule = Grant { right: Right::Write, prefix: Bytes::from_static(b"a/") };
        let trail = AuditTrail { rules: [rule].into(), seen: Mutex::default() };
        trail.note(&[Right::Read], Keys::one(b"a/1"));
        trail.note(&[Right::Write], Keys::one(b"b/1"));
        assert_eq!(trail.seen.lock().keys, []);
        for number in 0..1_000 {
            trail.note(&[Right::Read, Right::Write], Keys::one(format!("a/{}", number / 2).as_bytes()));
        }
        let seen = &trail.seen.lock().keys;
        assert_eq!((seen.len(), &seen[0]), (ACCESSES_MAX + 1, &Access::key("write", b"a/0")));
        assert_eq!(seen.last(), Some(&Access::range("write", b"", None)));
    }
}
