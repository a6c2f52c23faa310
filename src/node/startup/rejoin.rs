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

use super::start_error::StartError;
use crate::node::context::Context;
use crate::node::datadir::directory::Identity;
use crate::node::datadir::last_members::LastMembers;
use crate::node::datadir::quarantine;
use crate::node::lifecycle::config::{NodeConfig, Origin};
use crate::node::membership::{self, Join};
use crate::types::ClusterId;

/// How long the node tries to rejoin. The other members may be starting too, or electing a leader. The node then exits,
/// and tries again at its next start.
const REJOIN_TIMEOUT: Duration = Duration::from_secs(20);

/// With this many quarantine folders since the node last caught up, its disk counts as faulty, and it does not rejoin.
const FOLDERS_MAX: usize = 3;

/// Asks the cluster for a new identity. `lost` says what is wrong with the local data.
pub(super) async fn rejoin(context: &Context, config: &NodeConfig, lost: StartError) -> Result<(), StartError> {
    let (returning, cluster) = rejoin_request(context, config, context.local.identity().as_ref(), lost.cluster());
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
    // A node with an empty directory may never have been a member: the cluster may have been restored from a
    // backup.
    let requests = if lost.cluster().is_some() {
        tracing::warn!(why = %lost, "the data directory is empty; asking to join the cluster");
        with_fallback(config, returning)
    } else {
        tracing::error!(why = %lost, "local data is corrupt or missing; rejoining the cluster with a new member id");
        vec![returning]
    };
    context.local.begin_rejoin(cluster);
    match membership::join(&context.local, &context.transport, &requests, Some(REJOIN_TIMEOUT)).await {
        Ok(()) => {
            quarantine::remove_quarantined_state(&context.tasks, &config.data_dir);
            Ok(())
        }
        Err(error) => refused(lost, error.to_string()),
    }
}

/// The join requests to try, in order, for a node that has an id but is not known to be a member. A member keeps its
/// role. The command-line join flags apply only to a node that never was a member.
pub(super) fn join_requests(context: &Context, config: &NodeConfig, identity: &Identity) -> Vec<Join> {
    with_fallback(config, rejoin_request(context, config, Some(identity), None).0)
}

/// Counts the quarantine folders at each scrape.
#[derive(Debug)]
pub(in crate::node) struct QuarantineCollector(pub(in crate::node) PathBuf);

impl Collector for QuarantineCollector {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), fmt::Error> {
        let Ok(folders) = quarantine::folders(&self.0) else { return Ok(()) };
        let gauge = ConstGauge::new(i64::try_from(folders.len()).unwrap_or(i64::MAX));
        let help = "Folders with quarantined corrupt data (damaged-*) in the data directory";
        gauge.encode(encoder.encode_descriptor("node_damaged_folders", help, None, gauge.metric_type())?)
    }
}

/// The join requests of a node that may have been a member: first for its old role, then as its flags say.
fn with_fallback(config: &NodeConfig, returning: Join) -> Vec<Join> {
    let given = match &config.origin {
        Origin::Directory => None,
        Origin::FirstMembers(_) => Some(Join { replaces: None, ..returning.clone() }),
        Origin::Join(join) => Some(join.clone()),
    };
    [returning].into_iter().chain(given).filter(|join| !join.addresses.is_empty()).collect()
}

/// The join request of a node that has lost its data, and its former cluster if known. The addresses saved in the
/// directory come first, because they are newer than those in the configuration.
fn rejoin_request(
    context: &Context,
    config: &NodeConfig,
    identity: Option<&Identity>,
    reported: Option<ClusterId>,
) -> (Join, Option<ClusterId>) {
    let cluster = identity.map(|identity| identity.cluster).or(reported);
    let saved = LastMembers::read(&config.data_dir).filter(|saved| cluster.is_none_or(|mine| mine == saved.cluster));
    let cluster = cluster.or(saved.as_ref().map(|saved| saved.cluster));
    let mut addresses = saved.map(|saved| saved.peer_addrs).unwrap_or_default();
    for address in config.addresses_of_others(&context.search.settings.peers) {
        if !addresses.contains(&address) {
            addresses.push(address);
        }
    }
    (Join::returning(addresses, &config.member.name), cluster)
}
