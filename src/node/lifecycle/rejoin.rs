//! Rejoins the cluster under a new member id when local data is corrupt or missing.
//!
//! A node must not vote with a log that it can't trust, and ids are never reused. A cluster that has a quorum without
//! this node needs none of the lost data, so the node asks to replace itself. The leader assigns a new id only after
//! committing an entry without it. Only then is the old data quarantined. The node catches up as a learner, and one
//! membership change moves the vote from its old id to the new one.
//!
//! Without a quorum nothing on disk changes, and an operator decides. After a crash, rejoining continues at the next
//! start. A removed node does not rejoin automatically, unless its directory is empty and it is started as an initial
//! member. It then joins like any new node, as it does with a cluster restored from a backup. Corruption found at run
//! time makes the node exit, and is handled here at its next start.

use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric as _};
use prometheus_client::metrics::gauge::ConstGauge;

use super::identity::Startup;
use super::start::{NodeConfig, Origin, StartError};
use crate::node::datadir::directory::Identity;
use crate::node::datadir::last_members::LastMembers;
use crate::node::datadir::{cleanup, quarantine};
use crate::node::membership::{self, Join};
use crate::types::ClusterId;

/// How long the group is asked. The others may be starting as well, or electing; whoever starts this node again after it has
/// ended has it ask on.
const REJOIN_TIMEOUT: Duration = Duration::from_secs(20);

/// So many folders with damaged data, without the node having stood in its group since: this disk damages what it is given.
const FOLDERS_MAX: usize = 3;

impl Startup<'_> {
    /// Asks the cluster for a new identity after the local data was `lost`.
    pub(super) async fn rejoin(&self, lost: StartError) -> Result<(), StartError> {
        let config = self.config;
        let (returning, cluster) = rejoin_request(config, self.context.local.identity().as_ref(), lost.cluster());
        if !config.rejoins {
            return Err(StartError::stays_out(lost));
        }
        let refused = |lost: StartError, why: String| Err(StartError::NotTakenAnew { lost: Box::new(lost), why });
        if returning.addresses.is_empty() {
            return refused(
                lost,
                "it knows no other member through which to rejoin; if there is one, name it with --join".into(),
            );
        }
        match quarantine::folders(&config.data_dir) {
            Ok(folders) if folders.len() < FOLDERS_MAX => {}
            Ok(folders) => {
                let why = format!(
                    "this has happened {} times without the node catching up in between, so it does not rejoin: check \
                     the disk, then remove the folders damaged-*",
                    folders.len()
                );
                return refused(lost, why);
            }
            Err(error) => return refused(lost, error.to_string()),
        }
        // An empty directory does not tell whether it ever was a member: the cluster may be one that was made of a backup.
        let ways = if lost.cluster().is_some() {
            tracing::warn!(why = %lost, "the data directory is empty; asking to join the cluster");
            with_fallback(config, returning)
        } else {
            tracing::error!(why = %lost, "local data is corrupt or missing; rejoining the cluster with a new member id");
            vec![returning]
        };
        self.context.local.begin_rejoin(cluster);
        match membership::join(&self.context.local, &self.context.transport, &ways, Some(REJOIN_TIMEOUT)).await {
            Ok(()) => {
                cleanup::remove_quarantined_state(&self.context.tasks, &config.data_dir);
                Ok(())
            }
            Err(error) => refused(lost, error.to_string()),
        }
    }
}

/// The join requests, in order, of a node that has an id but is not known to be a member. If it is one, it keeps its role.
/// Its flags count only if it never was.
pub(super) fn join_requests(config: &NodeConfig, identity: &Identity) -> Vec<Join> {
    with_fallback(config, rejoin_request(config, Some(identity), None).0)
}

/// Counts, at each scrape, the folders with damaged data that wait for somebody to look at them.
#[derive(Debug)]
pub(super) struct QuarantineCollector(pub(in crate::node) PathBuf);

impl Collector for QuarantineCollector {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), fmt::Error> {
        let Ok(folders) = quarantine::folders(&self.0) else { return Ok(()) };
        let gauge = ConstGauge::new(i64::try_from(folders.len()).unwrap_or(i64::MAX));
        let help = "Folders with quarantined corrupt data (damaged-*) in the data directory";
        gauge.encode(encoder.encode_descriptor("node_damaged_folders", help, None, gauge.metric_type())?)
    }
}

/// What a node asks with that may have been a member: to be what it was, and then to join as its flags say.
fn with_fallback(config: &NodeConfig, returning: Join) -> Vec<Join> {
    let given = match &config.origin {
        Origin::Directory => None,
        Origin::FirstMembers(_) => Some(Join { replaces: None, ..returning.clone() }),
        Origin::Join(join) => Some(join.clone()),
    };
    [returning].into_iter().chain(given).filter(|join| !join.addresses.is_empty()).collect()
}

/// Whom a node without its data asks, and the cluster it was in where that is known. What the directory tells of the others is
/// newer than what the node was started with.
fn rejoin_request(
    config: &NodeConfig,
    identity: Option<&Identity>,
    told: Option<ClusterId>,
) -> (Join, Option<ClusterId>) {
    let cluster = identity.map(|identity| identity.cluster).or(told);
    let noted = LastMembers::read(&config.data_dir).filter(|noted| cluster.is_none_or(|mine| mine == noted.cluster));
    let cluster = cluster.or(noted.as_ref().map(|noted| noted.cluster));
    let mut addresses = noted.map(|noted| noted.peer_addrs).unwrap_or_default();
    for address in config.addresses_of_others() {
        if !addresses.contains(&address) {
            addresses.push(address);
        }
    }
    (Join::returning(addresses, &config.member.name), cluster)
}
