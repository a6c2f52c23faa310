//! etcd's Lock service: translates its messages to operations of the service.
//!
//! The locks are those of the HTTP API, and use the same keys as the recipe in etcd's client library.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio_util::sync::CancellationToken;
use tonic::Code;

use super::call::Call;
use super::error::Error;
use super::methods::Method;
use crate::etcd_proto::v3lockpb::{LockRequest, LockResponse, UnlockRequest, UnlockResponse};
use crate::service::{Claim, HeldLock, LockError, RequestKind, TIMEOUT_MAX, new_lease_id};
use crate::state::{KeySpan, Permission, Txn, TxnOp};
use crate::types::{Key, LeaseId, Selector};

/// The TTL of the lease that etcd grants for a request without one.
const DEFAULT_TTL: Duration = Duration::from_secs(60);

const SESSION_EXPIRED: Error = Error::fixed(Code::Unknown, "mutex: session is expired");

pub(super) fn methods() -> Vec<Method> {
    vec![
        Method::unary("/v3lockpb.Lock/Lock", &["/v3/lock/lock"], RequestKind::Data, lock).waiting(),
        Method::unary("/v3lockpb.Lock/Unlock", &["/v3/lock/unlock"], RequestKind::Data, unlock),
    ]
}

/// Changes an error's code to `UNKNOWN`, as etcd's Lock and Election services do, because they use an internal client.
/// Codes that make a client retry or authenticate again are kept.
pub(super) fn without_code(mut error: Error) -> Error {
    let is_final = matches!(error.code, Code::NotFound | Code::InvalidArgument | Code::PermissionDenied);
    if is_final && error.message.starts_with("etcdserver: ") {
        error.code = Code::Unknown;
    }
    error
}

impl From<LockError> for Error {
    fn from(error: LockError) -> Self {
        match error {
            LockError::Service(error) => without_code(error.into()),
            LockError::Name(_) => Self::new(Code::InvalidArgument, format!("quorate: {error}")),
            LockError::Taken(_) | LockError::Mixed { .. } => {
                Self::new(Code::FailedPrecondition, format!("quorate: {error}"))
            }
        }
    }
}

/// Validates the key of a claim that a client has sent.
pub(super) fn claim_key(key: Bytes) -> Result<Key, Error> {
    if key.is_empty() {
        return Err(Error::fixed(Code::Unknown, "etcdserver: key is not provided"));
    }
    Key::new(key).map_err(|error| Error::new(Code::InvalidArgument, format!("quorate: {error}")))
}

/// Waits until the caller holds a lock. If the future is dropped, the caller leaves the queue.
pub(super) async fn acquire(
    call: &Arc<Call>,
    name: Bytes,
    value: Option<Bytes>,
    lease: i64,
) -> Result<HeldLock, Error> {
    let (lease, grant) = match lease {
        0 => (new_lease_id(), Some(DEFAULT_TTL)),
        lease => (LeaseId::from_signed(lease), None),
    };
    let key = [&name[..], b"/", lease.to_hex().as_bytes()].concat();
    call.ensure_ready(Some((&[Permission::Lock], KeySpan::one(&key)))).await.map_err(without_code)?;
    let caller = call.caller.clone();
    let closing = CancellationToken::new();
    let claim = Claim { caller, name, value, lease, ttl: None, grant, wait: TIMEOUT_MAX, closing };
    let service = Arc::clone(&call.service);
    let abandoned = CancellationToken::new();
    let outage_wait = call.leader_wait.per_outage;
    let _guard = abandoned.clone().drop_guard();
    #[expect(clippy::disallowed_methods, reason = "awaited below; an abandoned call only has to leave the queue")]
    let waiting = tokio::spawn(async move { service.locks.lock_unless(claim, outage_wait, abandoned).await });
    waiting.await.map_err(|error| Error::new(Code::Internal, format!("quorate: {error}")))??.ok_or(SESSION_EXPIRED)
}

async fn lock(call: Arc<Call>, request: LockRequest) -> Result<LockResponse, Error> {
    let held = acquire(&call, request.name, None, request.lease).await?;
    Ok(LockResponse { header: call.header(call.service.revision()), key: held.key.into_bytes() })
}

async fn unlock(call: Arc<Call>, request: UnlockRequest) -> Result<UnlockResponse, Error> {
    let delete = TxnOp::Delete { selector: Selector::Key(claim_key(request.key)?) };
    let reply = call.write_txn(Txn { success: vec![delete], ..Txn::default() }).await.map_err(without_code)?;
    Ok(UnlockResponse { header: call.header(reply.revision) })
}
