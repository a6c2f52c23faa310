//! Tests of the status, code and wording of every failure, and of the table in `docs/reference/errors.md`.

use std::collections::BTreeSet;

use super::*;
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

/// One failure of every kind, with a description of its cause.
fn every_failure() -> Vec<(&'static str, Failure)> {
    let bound = Duration::from_secs(2);
    let one = Revision::new(1);
    let id = NodeId::new(9);
    let some = || "n2".to_owned();
    vec![
        ("a parameter, a header or the body is malformed", Invalid::request("x").into()),
        ("a key is empty, too long or badly encoded", Invalid::key("x").into()),
        ("start is not below end, or a bound is too long", Invalid::range("x").into()),
        ("a value in a transaction, or the transaction, is too large", Invalid::too_large("x").into()),
        ("a write found no leader", WriteError::NoLeader.into()),
        ("a write found no quorum", WriteError::NoQuorum.into()),
        ("a write reached a node that starts, stops or is no member", WriteError::NotReady("starting".into()).into()),
        ("too many writes are queued", WriteError::Overloaded { retry_after: RETRY_AFTER }.into()),
        ("a write was proposed, but its outcome is unknown", WriteError::OutcomeUnknown("timeout".into()).into()),
        (
            "a write is to be off-site, and too few backup targets are known",
            WriteError::NoOffsite { known: 0, wanted: 1 }.into(),
        ),
        (
            "a write was done, but is not off-site within the deadline",
            WriteError::NotOffsite { revision: one, copies: 0, wanted: 1 }.into(),
        ),
        (
            "the response of a transaction is too large",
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
        ("history below a revision was compacted", ReadError::Compacted { requested: one, oldest: one }.into()),
        ("the revision does not exist yet", ReadError::FutureRevision { requested: one, newest: one }.into()),
        ("the local disk failed", ReadError::Storage(storage::Error::Damaged("x".into())).into()),
        ("a leadership transfer reached a node that starts or stops", TransferError::NotReady("x".into()).into()),
        ("a leadership transfer found no leader", TransferError::NoLeader.into()),
        ("a leadership transfer reached a node that led until just now", TransferError::NotLeader.into()),
        ("a leadership transfer found no quorum", TransferError::NoQuorum.into()),
        ("the transfer target is unknown", TransferError::UnknownMember { id, voters: some() }.into()),
        ("the transfer target is a learner", TransferError::Learner { name: some(), voters: some() }.into()),
        ("the transfer target is a member that is unreachable", TransferError::Unreachable { name: some() }.into()),
        ("the transfer target is a member that lags", TransferError::Behind { name: some(), entries: 9 }.into()),
        (
            "a member other than the transfer target was elected",
            TransferError::Missed { wanted: some(), leader: some() }.into(),
        ),
        ("another leadership transfer is in progress", TransferError::Busy.into()),
        ("the outcome of a leadership transfer is unknown", TransferError::Unknown("timeout".into()).into()),
        ("a membership change comes before the node is ready", MemberError::NotReady("why".into()).into()),
        ("there is no leader to change the members", MemberError::NoLeader.into()),
        ("the leader of a membership change has no quorum", MemberError::NoQuorum.into()),
        ("no member has this id", MemberError::UnknownMember { id, members: some() }.into()),
        ("the change conflicts with the current membership", MemberError::Conflict("why".into()).into()),
        ("a new member, or a new address, is unreachable", MemberError::Unreachable("why".into()).into()),
        ("too few voters would be reachable", MemberError::WouldLoseQuorum("why".into()).into()),
        ("another membership change is in progress", MemberError::Busy.into()),
        ("the outcome of a membership change is unknown", MemberError::Unknown("timeout".into()).into()),
        ("a backup request comes before the node is ready", BackupError::NotReady("why".into()).into()),
        ("no backup target has this name", BackupError::Unknown { name: some(), known: some() }.into()),
        ("no member can archive to the target now", BackupError::Nobody { name: some(), why: some() }.into()),
        ("a backup target is declared twice", WriteError::Rejected(Rejection::TargetExists { name: some() }).into()),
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
        ("no majority has enough free disk space", WriteError::NoRoom { members: some() }.into()),
        (
            "a backup target was changed meanwhile",
            WriteError::Rejected(Rejection::TargetChanged { name: some() }).into(),
        ),
        ("a backup target is not declared", WriteError::Rejected(Rejection::NoSuchTarget { name: some() }).into()),
        ("too many backup targets are declared", WriteError::Rejected(Rejection::TooManyTargets { limit: 1 }).into()),
        (
            "a declaration of a backup target is too large",
            WriteError::Rejected(Rejection::TargetTooLarge { limit_bytes: 1 }).into(),
        ),
        ("a declaration of a backup target is malformed, or holds a secret", BackupError::Invalid("why".into()).into()),
        ("a backup target conflicts with another", BackupError::Conflict("why".into()).into()),
        ("the store of a backup target can't be used", BackupError::Unusable("why".into()).into()),
        ("the path is unknown", HttpError::UnknownEndpoint.into()),
        (
            "the path is known, the method is not",
            HttpError::MethodNotAllowed { method: Method::PUT, allowed: "GET" }.into(),
        ),
        ("too many headers, or too long ones", HttpError::HeadersTooLarge { headers: 1, bytes: 1 }.into()),
        ("the request comes from a foreign web page", HttpError::FromBrowser { origin: "null".into() }.into()),
        ("a foreign page embeds a response", HttpError::Embedded.into()),
        ("another machine calls in protected mode", ServiceError::Untrusted(crate::service::Untrusted::Remote).into()),
        ("the request is not HTTP/1.1", HttpError::NotHttp.into()),
        ("the setup secret is missing", ServiceError::SetupSecretRequired.into()),
        ("the node has --require-auth, and authentication is disabled", ServiceError::AuthRequired.into()),
        ("the caller is not authenticated", ServiceError::from(Denial::NotSignedIn).into()),
        ("a plaintext request reaches a TLS port", HttpError::NotEncrypted.into()),
        ("the path and query are too long", HttpError::UriTooLong { bytes: 1 }.into()),
        ("the key is absent", HttpError::KeyNotFound.into()),
        ("a lock is not held", HttpError::LockNotHeld { by_lease: true }.into()),
        ("another client holds a lock", LockError::Taken(bound).into()),
        ("an ordinary key is under the name of a lock", LockError::Mixed { key: Key::new("k").unwrap() }.into()),
        ("the name of a lock is too long", LockError::Name("x".into()).into()),
        ("no request with this idempotency key was applied", HttpError::OutcomeNotFound.into()),
        (
            "a lease has ended, or never existed",
            WriteError::Rejected(Rejection::NoSuchLease { lease: LeaseId::new(1) }).into(),
        ),
        ("the id of a lease is taken", WriteError::Rejected(Rejection::LeaseExists { lease: LeaseId::new(1) }).into()),
        (
            "a lease is that of another key",
            WriteError::Rejected(Rejection::LeaseOfKey { lease: LeaseId::new(1), key: Key::new("k").unwrap() }).into(),
        ),
        (
            "an idempotency key was used for another request",
            WriteError::Rejected(Rejection::RequestReused { key: some() }).into(),
        ),
        (
            "a response is too large to be stored",
            WriteError::Rejected(Rejection::AnswerTooLarge { limit_bytes: 1 }).into(),
        ),
        ("too many responses would be stored", WriteError::Rejected(Rejection::TooManyAnswers { limit: 1 }).into()),
        (
            "`If-Match` or `If-None-Match` does not hold",
            HttpError::PreconditionFailed { current: Some(one), had_weak_tag: true }.into(),
        ),
        ("a body is too large", HttpError::BodyTooLarge { limit: 1 }.into()),
        ("a body arrives too slowly", HttpError::BodyTooSlow { limit: bound }.into()),
        ("a body breaks off", HttpError::BodyBroken.into()),
        ("too many requests, bytes or streams are in flight", ServiceError::Busy(OverloadReason::Requests).into()),
        ("a listing takes longer than its deadline", ServiceError::DeadlinePassed.into()),
        ("this node failed in a read", HttpError::Internal("x".into()).into()),
        ("this node failed in a write", HttpError::InternalInWrite("x".into()).into()),
    ]
}

#[test]
fn every_failure_has_an_error_status_and_an_uncapitalized_message_without_a_final_period() {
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
fn every_error_code_is_used_and_its_texts_are_uncapitalized_without_a_final_period() {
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

#[test]
fn retry_after_is_set_only_for_transient_failures() {
    for (when, failure) in every_failure() {
        let class = failure.class();
        // Disk space may be freed at any moment, but the usage of a quota falls only when keys are deleted.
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
fn generated_docs_are_current_for_errors() {
    pages::check("reference/errors.md", &["status", "code", "meaning", "what to do", "`retryable`"], rows());
}
