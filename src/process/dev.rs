//! The process of `quorate dev`: several nodes, each on its own runtime.
//!
//! So the nodes are as independent as separate processes.

use std::sync::mpsc;
use std::time::Duration;
use std::{io, thread};

use tokio_util::sync::CancellationToken;

use super::logs::{LOG_DEV, init_logs};
use super::member::member_config;
use super::runtime::block_on;
use super::serve::{raise_file_limit, run_server, start_failure};
use super::signals;
use super::signals::signal;
use super::systemd::Notifier;
use crate::clock;
use crate::config::{LogFormat, ResolvedConfig};
use crate::recovery::Error;
use crate::server::{Server, ServerError};

/// How long the nodes of `dev` may take to become ready.
const DEV_READY_TIMEOUT: Duration = Duration::from_secs(60);

/// Runs several nodes in this process until SIGTERM or Ctrl-C; `ready` is called once when all of them serve.
pub(crate) fn run<E: From<Error>>(nodes: Vec<ResolvedConfig>, ready: impl FnOnce() -> Result<(), E>) -> Result<(), E> {
    init_logs(LogFormat::Text, LOG_DEV, None)?;
    raise_file_limit(&nodes)?;
    let stop = CancellationToken::new();
    let (results, node_results) = mpsc::sync_channel(2 * nodes.len());
    let threads: Vec<_> = nodes
        .into_iter()
        .map(|config| {
            let stop = stop.clone();
            let results = results.clone();
            thread::Builder::new().name(config.name.to_string()).spawn(move || {
                let result = dev_node(config, &stop, || drop(results.send(Ok(()))));
                // When one node exits, stop the others.
                stop.cancel();
                let _ = results.send(result);
            })
        })
        .collect::<io::Result<_>>()
        .map_err(|error| Error::unavailable(format!("can't start a thread: {error}")))?;
    drop(results);

    let signals = {
        let stop = stop.clone();
        thread::Builder::new().name("signals".into()).spawn(move || {
            let wait = block_on(1, async move {
                let notifier = Notifier::default();
                let signals = signals::reload_until(signal()?, &notifier)?;
                tokio::select! {
                    () = signals => stop.cancel(),
                    () = stop.cancelled() => {}
                }
                Ok(())
            });
            drop(wait);
        })
    };
    let signals = signals.map_err(|error| Error::unavailable(format!("can't start a thread: {error}")))?;
    let mut result = await_ready(&node_results, threads.len()).map_err(E::from).and_then(|()| ready());
    if result.is_err() {
        stop.cancel();
    }
    for thread in threads {
        // The panic hook has already printed any panic.
        let _ = thread.join();
    }
    let _ = signals.join();
    for node_result in node_results.try_iter() {
        result = result.and(node_result.map_err(E::from));
    }
    result
}

/// Waits until every node serves, or one of them has ended.
fn await_ready(results: &mpsc::Receiver<Result<(), Error>>, nodes: usize) -> Result<(), Error> {
    let deadline = clock::now() + DEV_READY_TIMEOUT;
    for _ in 0..nodes {
        match results.recv_timeout(deadline.saturating_duration_since(clock::now())) {
            Ok(result) => result?,
            Err(_) => return Err(Error::unavailable("the nodes did not become ready in time; see their log")),
        }
    }
    Ok(())
}

fn dev_node(config: ResolvedConfig, stop: &CancellationToken, ready: impl FnOnce()) -> Result<(), Error> {
    let threads = config.tuning.runtime_threads;
    block_on(threads, async move {
        let server = Server::bind(member_config(config.clone())).await.map_err(|error| match error {
            ServerError::Listen { address, source, .. } => Error::usage(format!(
                "can't listen on {address}: {source}; stop the cluster that uses this port, or choose other ports with \
                 --port"
            )),
            error => start_failure(&error),
        })?;
        run_server(&server, &config, &Notifier::default(), stop.cancelled(), ready, stop).await
    })
}
