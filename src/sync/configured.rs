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
use crate::types::Name;
use crate::wire::SyncDeclaration;

/// The pause between retries, while the cluster has no leader.
const PAUSE: Duration = Duration::from_secs(5);

/// Adds the configured syncs to the cluster. Retries until that is done or the node stops.
pub(crate) async fn declare(node: Node, syncs: Vec<(Name, SyncDeclaration)>, stopping: CancellationToken) {
    let work = async {
        for (name, declaration) in syncs {
            declare_one(&node, &name, &declaration).await;
        }
    };
    stopping.run_until_cancelled(work).await;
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
