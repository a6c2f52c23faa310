//! Operational endpoints: health, readiness, metrics and snapshot download.
//!
//! `/healthz` shows only that the process responds. `/readyz` runs a read barrier, which proves that linearizable reads
//! work.

use std::io::{self, Read as _};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures::{Stream, StreamExt, stream};
use http::Method;
use http::header::{self, HeaderName, HeaderValue};

use crate::api::prelude::*;
use crate::api::request::accept::{VARY, preference};
use crate::host;
use crate::service::{Request, SnapshotExport, SnapshotOptions, TIMEOUT_MAX};
use crate::telemetry;
use crate::wire::RawBytes;

const SNAPSHOT_REVISION: HeaderName = HeaderName::from_static("quorate-snapshot-revision");
const MAY_BE_STALE: HeaderName = HeaderName::from_static("quorate-snapshot-may-be-stale");
const REPR_DIGEST: HeaderName = HeaderName::from_static("repr-digest");
const TEXT: HeaderValue = HeaderValue::from_static("text/plain; charset=utf-8");
const OPEN_METRICS: HeaderValue = HeaderValue::from_static(telemetry::Metrics::CONTENT_TYPE);
const PLAIN_METRICS: HeaderValue = HeaderValue::from_static(telemetry::PLAIN_CONTENT_TYPE);

/// A snapshot is read and sent in pieces of this many bytes.
const SNAPSHOT_CHUNK_BYTES: usize = 256 * 1024;

/// Check liveness
#[utoipa::path(get, path = "/healthz", tag = "operations", responses(
    (status = 200, description = "the process is running", body = String, content_type = "text/plain"),
))]
pub(in crate::api) async fn get_healthz(api: &Api, call: &Call) -> Result<Response, Failure> {
    api.service().monitoring.ping_raft_thread().await;
    alive(call)
}

/// The response of [`get_healthz`]. A node that has not started sends it without asking Raft's thread.
pub(super) fn alive(call: &Call) -> Result<Response, Failure> {
    call.query(&[])?;
    Ok(typed(TEXT, "ok\n"))
}

/// Check readiness for linearizable reads
#[utoipa::path(get, path = "/readyz", tag = "operations", params(
    ("redundant" = Option<bool>, Query, description = "also require that the cluster has a quorum without this node"),
    Timeout,
), responses(
    (status = 200, description = "the node can serve linearizable requests", body = String,
        content_type = "text/plain"),
    (status = 503, description = "not_ready, with the reason"),
))]
pub(in crate::api) async fn get_readyz(api: &Api, call: &mut Call) -> Result<Response, Failure> {
    let needs_redundancy = call.query(&["redundant"])?.flag("redundant")?;
    let deadline = call.deadline(api)?;
    api.service().monitoring.ready(deadline).await?;
    if needs_redundancy {
        Box::pin(api.service().monitoring.check_redundant()).await?;
    }
    Ok(typed(TEXT, "ready\n"))
}

/// Get Prometheus metrics
///
/// Returns OpenMetrics text, or the Prometheus text format if `Accept` prefers `text/plain`.
#[utoipa::path(get, path = "/metrics", tag = "operations", responses(
    (status = 200, description = "all series",
        content((String = "application/openmetrics-text"), (String = "text/plain"))),
))]
pub(in crate::api) fn get_metrics(api: &Api, call: &Call) -> Result<Response, Failure> {
    call.query(&[])?;
    Ok(metrics_response(api, call, api.service().monitoring.visible_metrics(&call.caller, api.metrics_text())?))
}

/// Whether a scrape gets the public metrics if its caller is not a user. etcd serves its metrics without a token. A
/// wrong token or password is still denied and audited.
pub(in crate::api) fn is_open_scrape(api: &Api, call: &Call) -> bool {
    api.service().etcd_config().metrics
        && matches!(call.head.method, Method::GET | Method::HEAD)
        && !call.headers().contains_key(header::AUTHORIZATION)
}

/// `/metrics` for an unknown caller.
pub(in crate::api) fn get_public_metrics(api: &Api, call: &Call) -> Result<Response, Failure> {
    call.query(&[])?;
    Ok(metrics_response(api, call, api.service().monitoring.public_metrics(api.metrics_text())))
}

fn metrics_response(api: &Api, call: &Call, metrics: String) -> Response {
    let weight = |media_type| preference(call.headers(), media_type).weight;
    let plain = weight("text/plain");
    let open = weight("application/openmetrics-text");
    // etcd's users pipe the response to promtool, which reads only the plain format.
    let mut response = match plain > open || (plain == open && api.service().etcd_config().metrics) {
        true => typed(PLAIN_METRICS, telemetry::plain_text(&metrics)),
        false => typed(OPEN_METRICS, metrics),
    };
    response.headers_mut().insert(header::VARY, VARY);
    response
}

/// Download a current snapshot
///
/// `Repr-Digest` is the SHA-256 of the file (RFC 9530). `Quorate-Snapshot-Revision` is its revision.
/// `Quorate-Snapshot-May-Be-Stale` is `true` if no quorum confirmed that the node has all acknowledged writes.
#[utoipa::path(get, path = "/v1/snapshot", tag = "operations", params(
    ("require_current" = Option<bool>, Query,
        description = "fail with 503 instead of sending a snapshot that may be stale"),
    ("Quorate-Timeout" = Option<String>, Header,
        description = "how long to wait for the file to be made, at most 60s; an hour without this header"),
), responses(
    TooManyRequests,
    (status = 200, description = "the snapshot file", body = RawBytes, content_type = "application/octet-stream"),
    (status = 503, description = "not_ready, no_leader, no_quorum"),
))]
pub(in crate::api) async fn get_snapshot(api: &Api, call: &mut Call) -> Result<Response, Failure> {
    let must_be_current = call.query(&["require_current"])?.flag("require_current")?;
    let timeout = call.timeout()?;
    let deadline = api.service().deadline(timeout.or(Some(TIMEOUT_MAX)));
    let operation = SnapshotOptions { built_by: timeout.map(|_| deadline), must_be_current };
    let request = Request { caller: call.caller.clone(), deadline, operation };
    let SnapshotExport { snapshot, permit, may_be_stale } = api.service().backups.snapshot(request).await?;
    let unreadable = |error: io::Error| {
        HttpError::Internal(format!("the snapshot file {} can't be read: {error}", snapshot.path.display()))
    };
    let opening = snapshot.clone();
    let opened = host::blocking(move || opening.reader()).await;
    let file = opened.map_err(io::Error::from).flatten().map_err(unreadable)?;
    let digest = format!("sha-256=:{}:", STANDARD.encode(snapshot.sha256));
    call.revision = Some(snapshot.revision);
    let size = snapshot.size;
    let revision = snapshot.revision;
    // The file and the stream's permit are held until the last piece is sent.
    let held = (snapshot, permit);
    let api = api.clone();
    let caller = call.caller.clone();
    let pieces = pieces_of(file).map(move |piece| {
        let _held = &held;
        api.service().backups.check_download(&caller).map_err(io::Error::other)?;
        piece
    });
    let mut response = typed(HeaderValue::from_static("application/octet-stream"), Body::from_stream(pieces));
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_LENGTH, size.into());
    headers.insert(SNAPSHOT_REVISION, revision.get().into());
    headers.insert(MAY_BE_STALE, HeaderValue::from_static(if may_be_stale { "true" } else { "false" }));
    if let Ok(digest) = HeaderValue::try_from(digest) {
        headers.insert(REPR_DIGEST, digest);
    }
    Ok(response)
}

fn pieces_of(file: Box<dyn io::Read + Send>) -> impl Stream<Item = io::Result<Vec<u8>>> {
    let next = |mut file: Box<dyn io::Read + Send>| {
        let mut piece = vec![0; SNAPSHOT_CHUNK_BYTES];
        let len = file.read(&mut piece)?;
        piece.truncate(len);
        Ok((len > 0).then_some((piece, file)))
    };
    stream::try_unfold(file, move |file| async move { host::blocking(move || next(file)).await? })
}
