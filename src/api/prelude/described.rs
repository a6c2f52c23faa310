//! The parameters and responses that several operations of the OpenAPI document share.
//!
//! `openapi` adds the responses that every operation has, and the body of each error.

use std::collections::BTreeMap;

use utoipa::openapi::path::{Parameter, ParameterBuilder, ParameterIn};
use utoipa::openapi::{RefOr, Required, Response};
use utoipa::{IntoParams, IntoResponses, PartialSchema};

/// Only a parameter in the path is required.
fn parameter<T: PartialSchema>(name: &str, location: ParameterIn, description: &str) -> Parameter {
    let required = if location == ParameterIn::Path { Required::True } else { Required::False };
    let builder = ParameterBuilder::new().name(name).parameter_in(location).required(required);
    builder.description(Some(description)).schema(Some(T::schema())).build()
}

macro_rules! parameters {
    ($($type:ident = $location:ident $name:literal: $value:ty, $description:literal;)+) => {$(
        pub(in crate::api) enum $type {}

        impl IntoParams for $type {
            fn into_params(_: impl Fn() -> Option<ParameterIn>) -> Vec<Parameter> {
                vec![parameter::<$value>($name, ParameterIn::$location, $description)]
            }
        }
    )+};
}

macro_rules! responses {
    ($($type:ident = $($status:literal $description:literal),+;)+) => {$(
        pub(in crate::api) enum $type {}

        impl IntoResponses for $type {
            fn responses() -> BTreeMap<String, RefOr<Response>> {
                [$(($status.to_string(), Response::new($description).into())),+].into()
            }
        }
    )+};
}

parameters! {
    IdempotencyKey = Header "Idempotency-Key": String,
        "idempotency key: a retry with the same key is not applied again";
    PreferLocal = Header "Prefer": String, "local: respond with 503 instead of contacting the leader";
    PreferRedirect = Header "Prefer": String, "redirect: respond with 307 to the leader instead of forwarding";
    Timeout = Header "Quorate-Timeout": String, "how long to wait, such as 5s; at most 60s";
    BackupName = Path "name": String, "the name of the backup target";
    ElectionName = Path "name": String, "the election, percent-encoded; `/` needs no encoding";
    KeyPath = Path "key": String, "1 to 4,096 bytes, percent-encoded; `/` needs no encoding";
    LeasePath = Path "id": String, "its id in decimal, signed or unsigned";
    LockName = Path "name": String, "the lock, percent-encoded; `/` needs no encoding";
    QuotaPrefix = Path "prefix": String, "the key prefix, percent-encoded; / needs no encoding";
    RolePath = Path "name": String, "the role name, percent-encoded";
    SyncName = Path "name": String, "the name of the sync";
    UserPath = Path "name": String, "the user name, percent-encoded";
    AtRevision = Query "revision": u64, "read the store as it was at this revision";
    DryRun = Query "dry_run": bool, "only report what would happen";
    Durability = Query "durability": String,
        "quorum (default), or offsite: respond only once the write is archived off-site";
    ForceMembers = Query "force": bool, "proceed even if too few voters would be reachable";
    KeysOnly = Query "keys_only": bool, "leave the values out";
    MaxStaleness = Query "max_staleness": String, "with consistency=bounded: a duration such as 2s";
    MinRevision = Query "min_revision": u64, "wait until this revision is applied";
    RangeEnd = Query "end": String, "the exclusive upper bound; empty for none";
    RangePrefix = Query "prefix": String, "every key with this prefix; a plus is `%2B`, `+` a space";
    RangeStart = Query "start": String, "the inclusive lower bound";
    ReadConsistency = Query "consistency": String, "linearizable (default), bounded or stale";
}

responses! {
    // For every request with a body.
    BodyErrors = 408 "bad_request: the body arrived too slowly", 413 "value_too_large", 429 "too_many_requests",
        503 "no_leader, no_quorum, not_ready";
    RedirectToLeader = 307 "the leader's URL, if `Prefer: redirect` asked for it";
    InvalidKey = 400 "bad_request, invalid_key";
    InvalidRange = 400 "bad_request, invalid_range";
    BackupNotFound = 404 "backup_not_found";
    LeaseNotFound = 404 "lease_not_found";
    LockNotHeld = 404 "lock_not_held";
    MemberNotFound = 404 "member_not_found";
    NotFound = 404 "not_found";
    QuotaNotFound = 404 "quota_not_found";
    RevisionCompacted = 410 "revision_compacted";
    PreconditionFailed = 412 "precondition_failed";
    IdempotencyMismatch = 422 "idempotency_mismatch";
    TooManyRequests = 429 "too_many_requests";
    Unavailable = 503 "no_leader, no_quorum, not_ready";
    UnavailableOrStale = 503 "no_leader, no_quorum, not_ready, stale_beyond_bound";
    NotReady = 503 "not_ready";
    OutcomeUnknown = 504 "outcome_unknown";
    UnknownOrNotOffsite = 504 "outcome_unknown, not_offsite";
    UnknownUntilRepeated = 504 "outcome_unknown; repeat the request to learn the outcome";
    QuotaExceeded = 507 "quota_exceeded";
}
