//! Keeps a node from bootstrapping an empty cluster beside the archive of the cluster that it has lost.

use std::time::Duration;

use crate::backup::format::marker::{self, MarkerError};
use crate::backup::settings::TargetSettings;
use crate::backup::store::target::StoreProvider;
use crate::clock::{self, Instant};
use crate::host;
use crate::node::archiving::ArchiveConfig;
use crate::node::lifecycle::bootstrap::LocalIdentity;
use crate::types::ClusterId;

/// The longest wait for the archives.
pub(super) const TIMEOUT_MAX: Duration = Duration::from_secs(20);

/// The first and the longest pause of a start that waits.
const PAUSE_MIN: Duration = Duration::from_millis(500);
const PAUSE_MAX: Duration = Duration::from_secs(10);

/// The obstacle to a bootstrap until the first check has ended.
pub(super) const UNCHECKED: &str = "it is checking that its backup targets hold no cluster";

/// Fails with what was found if a backup target of the node `name` holds a cluster, or can't be read.
pub(super) async fn check(archive: &ArchiveConfig, name: &str, deadline: Instant) -> Result<(), String> {
    for target in &archive.places {
        let listing = Box::pin(archived_clusters(archive.stores.clone(), target.clone()));
        let listed = tokio::time::timeout_at(deadline, listing).await;
        let problem = match listed.unwrap_or_else(|_| Err("its store did not respond in time".to_owned())) {
            Ok(clusters) if clusters.is_empty() => continue,
            Ok(clusters) => {
                let ids: Vec<String> = clusters.iter().map(ToString::to_string).collect();
                format!("already holds the archive of cluster {}", ids.join(" and of cluster "))
            }
            Err(why) => format!("can't be read, so it may hold the archive of a cluster: {why}"),
        };
        return Err(format!("the backup target '{}' of {name} {problem}", target.name));
    }
    Ok(())
}

/// Repeats the check for a node with `initial_cluster` until it passes. The node still rejoins a running cluster
/// meanwhile.
pub(super) async fn clear_obstacle(archive: &ArchiveConfig, local: &LocalIdentity) {
    let mut pause = PAUSE_MIN;
    while local.bootstrap_obstacle().is_some() {
        let Err(found) = check(archive, &local.member().name, clock::now() + TIMEOUT_MAX).await else { break };
        let obstacle = format!(
            "it has no data, and {found}. If its volume is missing, mount it, and restart the node. If other members \
             still run, start it with --join (in etcd mode, as an existing member). If all have lost their data, \
             restore the archive on one. To bootstrap a new, empty cluster anyway, start with --ignore-archive (in \
             etcd mode, --quorate-set ignore_archive=true)"
        );
        // The bootstrap repeats it in the log.
        if pause == PAUSE_MIN {
            tracing::warn!(reason = obstacle, "this node takes part in no bootstrap");
        }
        local.set_bootstrap_obstacle(Some(obstacle));
        tokio::time::sleep(pause).await;
        pause = (pause * 2).min(PAUSE_MAX);
    }
    local.set_bootstrap_obstacle(None);
}

async fn archived_clusters(stores: StoreProvider, mut target: TargetSettings) -> Result<Vec<ClusterId>, String> {
    // A credentials file or a directory may be on a slow disk.
    let opening = host::blocking(move || {
        target.credentials.refresh(&mut target.options)?;
        stores.open_existing(&target.url, &target.options).map_err(|error| error.to_string())
    });
    let repository = opening.await.map_err(|error| error.to_string())??;
    match marker::clusters(&repository).await {
        Err(MarkerError::Empty { .. }) => Ok(Vec::new()),
        listed => listed.map_err(|error| error.to_string()),
    }
}
