//! Syncs: mirrors replicate prefixes from another cluster, and feeds deliver this cluster's changes to a sink.
//!
//! The leader runs them. After a failover, the new leader continues from the replicated progress. A mirror applies each
//! source revision whole and in order. If the source is a different cluster than before, or has lost data, the mirror
//! stops and deletes nothing. A feed delivers each change at least once. `state::internal::mirrors` applies each change only once
//! and keeps mirrored keys read-only. A mirror can also copy the source's users (`user_task`).

mod checks;
mod compare;
mod configured;
mod event;
mod feed;
mod files;
mod leases;
mod mirror;
mod replicate;
mod runner;
mod sinks;
mod source;
mod source_faults;
mod standby;
mod switchover;
mod user_copier;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::{BoxFuture, join};
use tokio::sync::Mutex;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

pub(crate) use self::configured::declare;
use self::files::SyncFiles;
use self::runner::{RETRY_PAUSE_MAX, SyncRunner};
use self::source::Source;
use self::user_copier::{CopyError, UserCopier};
use crate::client::{Builder, Client, SendFn};
use crate::clock::{self, Instant};
use crate::host::tasks::{Task, Tasks};
use crate::node::Node;
use crate::state::{Mirror, Mirrors};
use crate::types::redact_urls;
use crate::wire::SyncDeclaration;
use crate::{host, latest_value};

/// How often leadership is checked while there are syncs.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The default directory for the secrets and certificates of syncs, inside the data directory.
pub(crate) const FILES: &str = host::data_files::SYNC_FILES.name;

/// A sync that this node runs.
struct RunningSync {
    declaration: Bytes,
    stop: CancellationToken,
}

/// Receives the JSON of each event of a feed, in order.
pub(crate) type EventSink = Arc<dyn Fn(Bytes) -> BoxFuture<'static, Result<(), String>> + Send + Sync>;

/// What all runners of a node share.
#[derive(Clone)]
struct Context {
    node: Node,
    files: SyncFiles,
    /// The builder from which all clients of source clusters are made.
    client: Builder,
    sink: Option<EventSink>,
    tasks: Tasks,
}

/// Runs the syncs of a started node until it stops. `files` is the directory with their secrets and certificates.
pub(crate) async fn run(node: Node, files: PathBuf, stopping: CancellationToken) {
    let files = SyncFiles(files);
    let tasks = new_tasks(&node, &stopping);
    checks::install(&node, files.clone());
    let inputs = (node.clone(), files.clone());
    tasks.spawn_until_stopped(Task::restarting("sync files", inputs, |(node, files)| checks::watch_files(node, files)));
    supervise(Context { node, files, client: Client::builder(), sink: None, tasks }).await;
}

fn new_tasks(node: &Node, stopping: &CancellationToken) -> Tasks {
    Tasks::new(TaskTracker::new(), stopping.child_token(), node.supervisor().clone())
}

/// Runs only the feeds of a started node, and delivers their events to `sink`. For the simulation, which has no sockets or files.
#[doc(hidden)]
pub async fn keep_feeds(node: Node, sink: EventSink, stopping: CancellationToken) {
    let files = SyncFiles(PathBuf::new());
    let tasks = new_tasks(&node, &stopping);
    supervise(Context { node, files, client: Client::builder(), sink: Some(sink), tasks }).await;
}

/// Runs the mirrors of a started node, and hands their requests to `send`. For the simulation.
#[doc(hidden)]
pub async fn keep_mirrors(node: Node, send: Arc<SendFn>, stopping: CancellationToken) {
    let files = SyncFiles(PathBuf::new());
    let tasks = new_tasks(&node, &stopping);
    supervise(Context { node, files, client: Client::builder().simulated(send), sink: None, tasks }).await;
}

/// Runs one sync. Never returns.
async fn run_sync(context: Context, name: String, updates: latest_value::Receiver<Mirrors>, is_feed: bool) {
    let runner = SyncRunner::new(context.clone(), name.clone(), updates);
    let copier = Arc::clone(&runner.user_copier);
    // Boxed, because the future contains the clients of all sinks.
    let keys = Box::pin(runner.run());
    if is_feed {
        keys.await;
    } else {
        join(keys, Box::pin(keep_users_current(context, name, copier))).await;
    }
}

async fn supervise(context: Context) {
    let Context { node, tasks, .. } = &context;
    let stopping = tasks.stopping();
    // After a panic, the next run starts the syncs again.
    let _stop_syncs = stopping.clone().drop_guard();
    let Some(mut updates) = node.subscribe_mirrors() else { return };
    let mut running = BTreeMap::<String, RunningSync>::new();
    while !stopping.is_cancelled() {
        let mirrors = updates.borrow_and_update().clone();
        // A cluster that awaits authentication may have lost its data. Its feeds would make consumers discard theirs.
        let is_active = node.leads() && !node.awaits_auth();
        let runs = |mirror: &&Mirror| is_active && !mirror.is_paused && (mirror.is_feed() || context.sink.is_none());
        let wanted = |name: &str| mirrors.get(name).filter(runs);
        running.retain(|name, sync| {
            let is_current = wanted(name).is_some_and(|mirror| mirror.declaration == sync.declaration);
            if !is_current {
                sync.stop.cancel();
                node.syncs().set_source_status(name, None);
                node.syncs().set_user_copy_problem(name, None);
            }
            is_current
        });
        // Keep the pause reasons of running feeds too: a feed records the reason before its pause is applied.
        node.syncs().retain_pause_reasons(|name| {
            running.contains_key(name) || mirrors.get(name).is_some_and(|mirror| mirror.is_paused)
        });
        for (name, mirror) in mirrors.iter() {
            if !running.contains_key(name) && wanted(name).is_some() {
                let group = tasks.subgroup();
                let stop = group.stopping().clone();
                let declaration = mirror.declaration.clone();
                let inputs = (context.clone(), name.to_owned(), updates.clone(), mirror.is_feed());
                let task = Task::restarting(&format!("sync {name}"), inputs, |(context, name, updates, is_feed)| {
                    run_sync(context, name, updates, is_feed)
                });
                group.spawn_until_stopped(task);
                running.insert(name.to_owned(), RunningSync { declaration, stop });
            }
        }
        let has_syncs = mirrors.iter().next().is_some();
        tokio::select! {
            biased;
            () = stopping.cancelled() => {}
            changed = updates.changed() => if changed.is_err() { break },
            () = tokio::time::sleep(POLL_INTERVAL), if has_syncs => {}
        }
    }
    tasks.wait().await;
}

/// The pause between two passes that copy users.
const PASS_INTERVAL: Duration = Duration::from_secs(1);

/// A client keeps the CA and the token that it was built with, and a rotation replaces their files.
const CONNECTION_AGE_MAX: Duration = Duration::from_secs(30);

/// Copies users whenever the mirror is set to. Never returns. It runs beside the mirror, so that a revocation waits for
/// no comparison, period or quota.
async fn keep_users_current(context: Context, name: String, copier: Arc<Mutex<UserCopier>>) {
    let node = &context.node;
    let mut source = None;
    let mut reported = None;
    loop {
        let is_copying = node.users().copying_sync() == Some(name.as_str());
        let passed = if is_copying { Box::pin(run_pass(&context, &name, &mut source, &copier)).await } else { Ok(()) };
        let problem = match passed {
            Ok(()) | Err(CopyError::Changed) => None,
            Err(CopyError::Failed(why)) => Some(redact_urls(&format!("users are not copied: {why}"))),
        };
        if let Some(why) = problem.as_ref().filter(|_| problem != reported) {
            tracing::warn!(sync = name, why, "a mirror can't copy users");
        }
        node.syncs().set_user_copy_problem(&name, problem.clone());
        let pause = if problem.is_some() { RETRY_PAUSE_MAX } else { PASS_INTERVAL };
        reported = problem;
        tokio::time::sleep(pause).await;
    }
}

/// `kept` is the connection of the previous pass, if that succeeded, and when it was made.
async fn run_pass(
    context: &Context,
    name: &str,
    kept: &mut Option<(Source, Instant)>,
    copier: &Mutex<UserCopier>,
) -> Result<(), CopyError> {
    let (source, made) = match kept.take().filter(|(_, made)| made.elapsed() < CONNECTION_AGE_MAX) {
        Some(kept) => kept,
        None => {
            let mirror = context.node.mirrors().get(name).cloned().ok_or(CopyError::Changed)?;
            let declaration: SyncDeclaration =
                serde_json::from_slice(&mirror.declaration).map_err(|error| CopyError::Failed(error.to_string()))?;
            let connected = Box::pin(Source::connect(context.client.clone(), &context.files, &declaration, 0)).await;
            (connected.map_err(CopyError::Failed)?, clock::now())
        }
    };
    copier.lock().await.copy(&source.client).await?;
    *kept = Some((source, made));
    Ok(())
}

#[cfg(test)]
mod tests;
