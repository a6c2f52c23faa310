//! Gets the initial members from etcd's v3 discovery service. They then bootstrap as with `--initial-cluster`.

use std::time::Duration;

use crate::config::InitialCluster;
use crate::config::etcd::{Discovery, Registration};
use crate::etcd_proto::etcdserverpb::{PutRequest, PutResponse, RangeRequest, RangeResponse};
use crate::migrate::live::{Connection, SourceError, SourceOptions};
use crate::process::runtime::block_on;
use crate::process::signals::signal;
use crate::recovery::Error;

/// The pause between two reads of the registered members.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The pause after all endpoints have failed.
const RETRY_PAUSE: Duration = Duration::from_secs(2);

/// How long a node that has an identity tries to read the members.
const RECALL_TIMEOUT: Duration = Duration::from_secs(5);

/// Registers this member, and waits without a time limit for the others. Returns `None` after SIGTERM or Ctrl-C.
pub(super) fn discover(discovery: &Discovery) -> Result<Option<InitialCluster>, Error> {
    let endpoints = discovery.endpoints()?;
    block_on(1, async {
        tokio::select! {
            members = Box::pin(await_members(discovery, &endpoints, true)) => members.map(Some),
            () = signal()? => Ok(None),
        }
    })
}

/// For a node whose bootstrap may have been interrupted. It may also have been restored, and the service may be gone.
pub(super) fn recall(discovery: &Discovery) -> Option<InitialCluster> {
    let members = block_on(1, async {
        let endpoints = discovery.endpoints()?;
        let members = tokio::time::timeout(RECALL_TIMEOUT, Box::pin(await_members(discovery, &endpoints, false))).await;
        members.map_err(|_| Error::unavailable("the discovery service did not list all members in time"))?
    });
    members.inspect_err(|error| tracing::warn!(error = %error.masked(), "starting without the discovered members")).ok()
}

async fn await_members(
    discovery: &Discovery,
    endpoints: &[SourceOptions],
    registers: bool,
) -> Result<InitialCluster, Error> {
    loop {
        for endpoint in endpoints {
            let error = match poll(discovery, endpoint, registers).await {
                Ok(members) => return members,
                Err(error) => error,
            };
            // The connection's advice names the flags of `migrate`.
            let text = error.to_string().replace("-cert-key", "-key").replace("--source-", "--discovery-");
            if !matches!(error, SourceError::Unavailable(_)) {
                return Err(Error::usage(format!("can't use the discovery service at {text}")));
            }
            tracing::warn!(error = text, "the discovery service is unavailable; trying again");
        }
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}

/// The outer error is that of the endpoint, and the inner one is about its keys.
async fn poll(
    discovery: &Discovery,
    endpoint: &SourceOptions,
    registers: bool,
) -> Result<Result<InitialCluster, Error>, SourceError> {
    let connection = Connection::open(endpoint.clone()).await?;
    let key = connection.prefix().clone();
    // The prefix ends with '/', and '0' is the next character.
    let range_end = [&key[..key.len() - 1], b"0"].concat().into();
    let range = RangeRequest { key, range_end, ..RangeRequest::default() };
    let mut logged = 0;
    loop {
        let response: RangeResponse = connection.unary("/etcdserverpb.KV/Range", range.clone()).await?;
        match discovery.registration(response.kvs) {
            Err(error) => return Ok(Err(error.into())),
            Ok(Registration::Complete(members)) => {
                tracing::info!(%members, "discovered the initial members");
                return Ok(Ok(members));
            }
            Ok(Registration::Missing) if registers => {
                let key = discovery.own_key().into();
                let value = discovery.entry.clone().into();
                let request = PutRequest { key, value, ..PutRequest::default() };
                connection.unary::<_, PutResponse>("/etcdserverpb.KV/Put", request).await?;
            }
            Ok(Registration::Waiting { registered, size }) if registered != logged => {
                tracing::info!(registered, size, "waiting for members to register with the discovery service");
                logged = registered;
            }
            Ok(Registration::Missing | Registration::Waiting { .. }) => {}
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
