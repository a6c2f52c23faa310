//! Adds the syncs in a node's configuration file to the cluster at startup.
//!
//! An existing sync is either updated to match the file or left as it is. A new sync never overwrites keys. A sync that
//! is no longer in the file is not removed, because another node's file may list it.

use std::time::Duration;

use tokio_util::sync::CancellationToken;

use super::runner::COMMAND_TIMEOUT;
use crate::clock;
use crate::node::{Node, WriteError};
use crate::state::{MirrorRejection, Rejection};
use crate::types::{Name, Sink};
use crate::wire::SyncDeclaration;

/// The pause between retries, while the cluster bootstraps or its format level is too low.
const PAUSE: Duration = Duration::from_secs(5);

/// Adds the configured syncs to the cluster. Retries until that is done or the node stops.
pub(crate) async fn declare(node: Node, syncs: Vec<(Name, SyncDeclaration)>, stopping: CancellationToken) {
    let work = async {
        for (name, declaration) in declaration_order(syncs) {
            declare_one(&node, &name, &declaration).await;
        }
    };
    stopping.run_until_cancelled(work).await;
}

/// Puts sinks with options last. They wait until an operator raises the format level, and must not hold up the others.
fn declaration_order(mut syncs: Vec<(Name, SyncDeclaration)>) -> Vec<(Name, SyncDeclaration)> {
    let has_options = |sink: &str| sink.parse::<Sink>().is_ok_and(|sink| sink.has_options());
    syncs.sort_by_key(|(_, declaration)| declaration.sink.as_deref().is_some_and(has_options));
    syncs
}

async fn declare_one(node: &Node, name: &Name, declaration: &SyncDeclaration) {
    let mut logged = None;
    loop {
        let why = match try_once(node, name, declaration).await {
            Ok(()) => return,
            Err(WriteError::Rejected(refusal @ Rejection::Mirror(_))) => {
                tracing::warn!(sync = %name, why = %refusal, "a sync from the configuration file was rejected");
                return;
            }
            Err(error) => error.to_string(),
        };
        if logged.as_ref() != Some(&why) {
            tracing::info!(sync = %name, why, "cannot add a sync from the configuration file yet; retrying");
            logged = Some(why);
        }
        tokio::time::sleep(PAUSE).await;
    }
}

async fn try_once(node: &Node, name: &Name, declaration: &SyncDeclaration) -> Result<(), WriteError> {
    let invalid =
        |error: crate::wire::Invalid| WriteError::Rejected(Rejection::Mirror(MirrorRejection::Invalid(error.detail)));
    let add = declaration.add(name, false, false).map_err(invalid)?;
    match node.change_mirrors(add, clock::now() + COMMAND_TIMEOUT).await {
        Err(WriteError::Rejected(Rejection::Mirror(MirrorRejection::Exists { .. }))) => {
            let replace = declaration.replace(name).map_err(invalid)?;
            node.change_mirrors(replace, clock::now() + COMMAND_TIMEOUT).await
        }
        added => added,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_feed_that_may_wait_for_the_format_level_is_declared_last() {
        let sinks = [("a", Some("kafka://k/t#tombstones")), ("c", Some("kafka://k/t")), ("b", None)];
        let syncs = sinks.map(|(name, sink)| {
            (name.parse().unwrap(), SyncDeclaration { sink: sink.map(str::to_owned), ..SyncDeclaration::default() })
        });
        let names: Vec<String> = declaration_order(syncs.into()).iter().map(|(name, _)| name.to_string()).collect();
        assert_eq!(names, ["c", "b", "a"]);
    }
}
