//! Tests of the status, code and wording of every failure, and of the table in `docs/reference/errors.md`.

use std::collections::BTreeSet;

use super::*;
use crate::state::Level;
use crate::storage;
use crate::test_support::pages;
use crate::types::{Key, LeaseId, NodeId};

/// These errors reach the front end inside a [`ServiceError`].
macro_rules! through_service {
    ($($error:ty),+) => {$(
        impl From<$error> for Failure {
            fn from(error: $error) -> Self {
                Self::Service(error.into())
            }
        }
    )+};
}

through_service!(TransferError, MemberError, BackupError);

/// One failure of every kind, and when it comes up.
fn every_failure() -> Vec<(&'static str, Failure)> {
    let bound = Duration::from_secs(2);
    let one = Revision::new(1);
    let (id, some) = (NodeId::new(9), || "n2".to_owned());
    vec![
        ("a parameter, a header or the body is malformed", Invalid::request("x").into()),
        ("a key is empty, too long or badly encoded", Invalid::key("x").into()),
        ("start is not below end, or a bound is too long", Invalid::range("x").into()),
        ("a value in a transaction, or the transaction, is too large", Invalid::too_large("x").into()),
        ("a write found no leader", WriteError::NoLeader.into()),
        ("a write found no quorum", WriteError::NoQuorum.into()),
        ("a write reached a node that starts, stops or is no member", WriteError::NotReady("starting".into()).into()),
        ("more writes wait than are taken", WriteError::Overloaded { retry_after: RETRY_AFTER }.into()),
        ("a write was proposed, but its fate is not known", WriteError::OutcomeUnknown("timeout".into()).into()),
        (
            "a write is to be off-site, and too few places for backups are known",
            WriteError::NoOffsite { known: 0, wanted: 1 }.into(),
        ),
        (
            "a write was done, but is not off-site within the deadline",
            WriteError::NotOffsite { revision: one, copies: 0, wanted: 1 }.into(),
        ),
        (
            "the answer of a transaction is too large",
            WriteError::Rejected(Rejection::ReplyTooLarge { limit_bytes: 1 }).into(),
        ),
        (
            "a transaction or a range delete touches too many keys",
            WriteError::Rejected(Rejection::TooManyKeys { limit: 1 }).into(),
        ),
        ("the command can't be applied", WriteError::Rejected(Rejection::Malformed("x".into())).into()),
        ("a read found no leader", ReadError::NoLeader.into()),
        ("a read found no quorum", ReadError::NoQuorum.into()),
        ("a read reached a node that can't serve it", ReadError::NotReady("starting".into()).into()),
        ("a bounded read can't be proven here", ReadError::StaleBeyondBound { bound, proven: None }.into()),
        ("history below a revision was given up", ReadError::Compacted { requested: one, oldest: one }.into()),
        ("the revision does not exist yet", ReadError::FutureRevision { requested: one, newest: one }.into()),
        ("the local disk failed", ReadError::Storage(storage::Error::Damaged("x".into())).into()),
        (
            "a transfer of the leadership reached a node that starts or stops",
            TransferError::NotReady("x".into()).into(),
        ),
        ("a transfer of the leadership found no leader", TransferError::NoLeader.into()),
        ("a transfer of the leadership reached a node that led until just now", TransferError::NotLeader.into()),
        ("a transfer of the leadership found no quorum", TransferError::NoQuorum.into()),
        ("the leadership is to go to nobody known", TransferError::UnknownMember { id, voters: some() }.into()),
        ("the leadership is to go to a learner", TransferError::Learner { name: some(), voters: some() }.into()),
        (
            "the leadership is to go to a member that is out of reach",
            TransferError::Unreachable { name: some() }.into(),
        ),
        ("the leadership is to go to a member that lags", TransferError::Behind { name: some(), entries: 9 }.into()),
        (
            "another member than the one meant was elected",
            TransferError::Missed { wanted: some(), leader: some() }.into(),
        ),
        ("another transfer of the leadership is under way", TransferError::Busy.into()),
        ("nobody knows yet whether the leadership was moved", TransferError::Unknown("timeout".into()).into()),
        ("a change of the members comes before the node is ready", MemberError::NotReady("why".into()).into()),
        ("there is no leader to change the members", MemberError::NoLeader.into()),
        ("the leader of a change of the members has no quorum", MemberError::NoQuorum.into()),
        ("nobody has this id", MemberError::UnknownMember { id, members: some() }.into()),
        ("the change does not go with how things stand", MemberError::Conflict("why".into()).into()),
        ("a new member, or a new address, is out of reach", MemberError::Unreachable("why".into()).into()),
        ("too few voters would be reachable", MemberError::WouldLoseQuorum("why".into()).into()),
        ("another change of the members is under way", MemberError::Busy.into()),
        ("nobody knows yet whether the members were changed", MemberError::Unknown("timeout".into()).into()),
        ("a question about backups comes before the node is ready", BackupError::NotReady("why".into()).into()),
        ("no place for backups has this name", BackupError::Unknown { name: some(), known: some() }.into()),
        ("nobody can archive there at present", BackupError::Nobody { name: some(), why: some() }.into()),
        (
            "a place for backups is declared twice",
            WriteError::Rejected(Rejection::TargetExists { name: some() }).into(),
        ),
        (
            "a write would take more than a quota allows",
            WriteError::Rejected(Rejection::QuotaExceeded {
                prefix: "p".into(),
                limit_bytes: 2,
                used_bytes: 1,
                wanted_bytes: 3,
            })
            .into(),
        ),
        (
            "more is stored than a quota is to allow",
            WriteError::Rejected(Rejection::QuotaTooLow { prefix: "".into(), limit_bytes: 1, used_bytes: 2 }).into(),
        ),
        (
            "a quota is changed while what is stored is counted",
            WriteError::Rejected(Rejection::QuotaUncounted { prefix: "p".into() }).into(),
        ),
        ("a quota is not declared", WriteError::Rejected(Rejection::NoSuchQuota { prefix: "p".into() }).into()),
        (
            "too many quotas are declared",
            WriteError::Rejected(Rejection::TooManyQuotas { limit: 1, limit_bytes: 1 }).into(),
        ),
        ("no majority has room on its disks", WriteError::NoRoom { members: some() }.into()),
        (
            "a place for backups was changed meanwhile",
            WriteError::Rejected(Rejection::TargetChanged { name: some() }).into(),
        ),
        ("a place for backups is not declared", WriteError::Rejected(Rejection::NoSuchTarget { name: some() }).into()),
        (
            "too many places for backups are declared",
            WriteError::Rejected(Rejection::TooManyTargets { limit: 1 }).into(),
        ),
        (
            "a declaration of a place for backups is too large",
            WriteError::Rejected(Rejection::TargetTooLarge { limit_bytes: 1 }).into(),
        ),
        (
            "a declaration of a place for backups is malformed, or holds a secret",
            BackupError::Invalid("why".into()).into(),
        ),
        ("a place for backups does not go with the others", BackupError::Conflict("why".into()).into()),
        ("the store of a place for backups can't be used", BackupError::Unusable("why".into()).into()),
        ("the path is unknown", HttpError::UnknownEndpoint.into()),
        (
            "the path is known, the method is not",
            HttpError::MethodNotAllowed { method: Method::PUT, allowed: "GET" }.into(),
        ),
        ("too many headers, or too long ones", HttpError::HeadersTooLarge { headers: 1, bytes: 1 }.into()),
        ("a web page asks", HttpError::FromBrowser { origin: "null".into() }.into()),
        ("a development cluster is called by a foreign name", HttpError::ForeignHost { host: "x".into() }.into()),
        ("what comes is not HTTP/1.1", HttpError::NotHttp.into()),
        ("the setup secret is missing", ServiceError::SetupSecretRequired.into()),
        ("nobody is signed in", ServiceError::from(Denial::NotSignedIn).into()),
        ("http:// is asked where only https:// is served", HttpError::NotEncrypted.into()),
        ("the path and query are too long", HttpError::UriTooLong { bytes: 1 }.into()),
        ("the key is absent", HttpError::KeyNotFound.into()),
        ("a lock is not held", HttpError::LockNotHeld { by_lease: true }.into()),
        ("somebody else holds a lock", LockError::Taken(bound).into()),
        ("other keys stand where a lock has its own", LockError::Mixed { key: Key::new("k").unwrap() }.into()),
        ("the name of a lock is too long", LockError::Name("x".into()).into()),
        ("no request of this name was done", HttpError::OutcomeNotFound.into()),
        (
            "a lease has ended, or never was",
            WriteError::Rejected(Rejection::NoSuchLease { lease: LeaseId::new(1) }).into(),
        ),
        ("the id of a lease is taken", WriteError::Rejected(Rejection::LeaseExists { lease: LeaseId::new(1) }).into()),
        (
            "a lease is that of another key",
            WriteError::Rejected(Rejection::LeaseOfKey { lease: LeaseId::new(1), key: Key::new("k").unwrap() }).into(),
        ),
        (
            "an idempotency key stands for another request",
            WriteError::Rejected(Rejection::RequestReused { key: some() }).into(),
        ),
        (
            "an answer is too large to be kept",
            WriteError::Rejected(Rejection::AnswerTooLarge { limit_bytes: 1 }).into(),
        ),
        ("too many answers would be kept", WriteError::Rejected(Rejection::TooManyAnswers { limit: 1 }).into()),
        (
            "`If-Match` or `If-None-Match` does not hold",
            HttpError::PreconditionFailed { current: Some(one), had_weak_tag: true }.into(),
        ),
        ("a body is too large", HttpError::BodyTooLarge { limit: 1 }.into()),
        ("a body arrives too slowly", HttpError::BodyTooSlow { limit: bound }.into()),
        ("a body breaks off", HttpError::BodyBroken.into()),
        (
            "more requests, bytes or streams are in flight than are taken",
            ServiceError::Busy(OverloadReason::Requests).into(),
        ),
        ("a listing takes longer than its deadline", ServiceError::DeadlinePassed.into()),
        ("this node failed in a read", HttpError::Internal("x".into()).into()),
        ("this node failed in a write", HttpError::InternalInWrite("x".into()).into()),
    ]
}

#[test]
fn every_failure_has_a_message_in_house_style() {
    for (when, failure) in every_failure() {
        let class = failure.class();
        let message = failure.to_string();
        println!("{} {} {message}", class.status, class.code);
        assert!(!message.ends_with('.'), "{when}: {message}");
        assert!(
            !message.starts_with(char::is_uppercase)
                || matches!(failure, Failure::Http(HttpError::MethodNotAllowed { .. }))
        );
        assert!(class.status.is_client_error() || class.status.is_server_error());
    }
}

#[test]
fn every_code_is_told_by_some_failure_and_titled() {
    for code in Code::ALL {
        assert!(every_failure().iter().any(|(_, failure)| failure.class().code == code), "{code}");
        for text in [code.title(), code.cause(), code.advice()] {
            assert!(!text.ends_with('.') && !text.starts_with(char::is_uppercase), "{text}");
        }
    }
}

#[test]
fn an_unknown_outcome_is_never_called_retryable() {
    for (when, failure) in every_failure() {
        let class = failure.class();
        assert!(class.outcome == OutcomeKind::NotApplied || !class.retryable, "{when}");
    }
}

/// Released clients do not read `reason`. They match these words in `detail`.
#[test]
fn rejections_with_a_reason_keep_the_words_that_older_clients_match() {
    let mut failures = every_failure();
    let too_low = Rejection::LevelTooLow { level: Level::FIRST, needed: Level::STORED_RESPONSES };
    let held_back = WriteError::LevelHeldBack { newest: Level::STORED_RESPONSES, why: "n2 is down".to_owned() };
    failures.extend([("level too low", WriteError::Rejected(too_low).into()), ("level held back", held_back.into())]);
    for (reason, code, words) in [
        (Reason::FormatLevelTooLow, Code::Conflict, "format level"),
        (Reason::StoredResponseTooLarge, Code::BadRequest, "kept for an idempotency key"),
    ] {
        let marked: Vec<_> = failures.iter().filter(|(_, failure)| failure.class().reason == Some(reason)).collect();
        assert!(!marked.is_empty(), "{reason:?}");
        for (name, failure) in marked {
            assert_eq!(failure.class().code, code, "{name}");
            assert!(failure.to_string().contains(words), "{name}: {failure}");
        }
    }
}

#[test]
fn waiting_is_asked_for_where_it_helps() {
    for (when, failure) in every_failure() {
        let class = failure.class();
        // A disk may have room in a moment; what a quota counts goes only if somebody deletes it.
        let waits =
            [429, 503].contains(&class.status.as_u16()) || matches!(failure, Failure::Write(WriteError::NoRoom { .. }));
        assert_eq!(class.retry_after.is_some(), waits, "{when}");
    }
}

/// A row for each code, in the order of its statuses.
fn rows() -> Vec<Vec<String>> {
    let classes: Vec<Class> = every_failure().iter().map(|(_, failure)| failure.class()).collect();
    let row = |code: Code| {
        let classes: Vec<&Class> = classes.iter().filter(|class| class.code == code).collect();
        let statuses: BTreeSet<u16> = classes.iter().map(|class| class.status.as_u16()).collect();
        let retryable = match classes.iter().filter(|class| class.retryable).count() {
            0 => "no",
            count if count == classes.len() => "yes",
            _ => "by case",
        };
        let shown: Vec<String> = statuses.iter().map(ToString::to_string).collect();
        let meaning = format!("{}: {}", code.title(), code.cause());
        let cells = [shown.join(", "), format!("`{code}`"), meaning, code.advice().to_owned(), retryable.to_owned()];
        (statuses, Vec::from(cells))
    };
    let mut rows: Vec<_> = Code::ALL.into_iter().map(row).collect();
    rows.sort();
    rows.into_iter().map(|(_, cells)| cells).collect()
}

#[test]
fn the_page_has_what_the_code_says_of_errors() {
    pages::check("reference/errors.md", &["status", "code", "meaning", "what to do", "`retryable`"], rows());
}
