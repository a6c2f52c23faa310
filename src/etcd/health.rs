//! gRPC's health service. A member is serving while it has a leader.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use tonic::Code;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::{HealthCheckRequest, HealthCheckResponse};

use super::call::Call;
use super::error::Error;
use super::methods::{Messages, Method, encode};
use crate::service::RequestKind;

/// How often a stream checks the status.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

pub(super) fn methods() -> Vec<Method> {
    vec![
        Method::unary("/grpc.health.v1.Health/Check", &[], RequestKind::Probe, check),
        Method::stream("/grpc.health.v1.Health/Watch", &[], RequestKind::Probe, watch),
    ]
}

/// As in etcd, only the server as a whole has a status.
fn status(call: &Call, is_whole_server: bool) -> ServingStatus {
    match call.service.monitoring.leader() {
        _ if !is_whole_server => ServingStatus::ServiceUnknown,
        Some(_) => ServingStatus::Serving,
        None => ServingStatus::NotServing,
    }
}

async fn check(call: Arc<Call>, request: HealthCheckRequest) -> Result<HealthCheckResponse, Error> {
    match status(&call, request.service.is_empty()) {
        ServingStatus::ServiceUnknown => Err(Error::fixed(Code::NotFound, "unknown service")),
        status => Ok(HealthCheckResponse { status: status.into() }),
    }
}

async fn watch(call: Arc<Call>, mut requests: Messages<HealthCheckRequest>) -> Result<Messages<Bytes>, Error> {
    let is_whole_server = requests.try_next().await?.unwrap_or_default().service.is_empty();
    let changes = stream::unfold((call, None), move |(call, sent)| async move {
        loop {
            let status = status(&call, is_whole_server);
            if sent != Some(status) {
                return Some((Ok(encode(&HealthCheckResponse { status: status.into() })), (call, Some(status))));
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    });
    Ok(changes.boxed())
}
