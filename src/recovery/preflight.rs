//! Warnings before the recovery of a data directory: old members that still run, unknown backup targets, and a
//! second history.
//!
//! None stops the recovery, because a rehearsal on a copy runs beside the live cluster.

use std::path::Path;
use std::time::Duration;

use futures::future::join_all;
use tokio::time::timeout;

use crate::net::names::{Names, Server, split_address};
use crate::node::Survivor;
use crate::raft::disputed_entry;
use crate::types::{ClusterId, LogPosition, Member};

/// The timeout of each of the two probes of a member. All members are probed at once.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// An old member at whose address a process responds.
pub(crate) struct RespondingMember {
    pub(crate) name: String,
    pub(crate) peer_addr: String,
    /// Whether the process reported the old cluster's id. TLS or authentication can hide the id.
    pub(crate) is_confirmed: bool,
}

/// The results of the checks.
#[derive(Default)]
pub(crate) struct Preflight {
    pub(crate) responding: Vec<RespondingMember>,
    pub(crate) archive_warning: Option<&'static str>,
    /// An entry of this node that its last leader lacks.
    pub(crate) disputed_entry: Option<LogPosition>,
}

impl Preflight {
    /// `knows_config` says whether the node's `[[backup]]` blocks are known. `cluster_at` asks a client URL for its
    /// cluster id. A snapshot file gets no checks.
    pub(crate) async fn run(
        cluster_at: impl AsyncFn(&str) -> Option<u64>,
        dir: &Path,
        survivor: &Survivor,
        knows_archive: bool,
        knows_config: bool,
    ) -> Self {
        if survivor.identity().is_none() {
            return Self::default();
        }
        let survey = survivor.survey();
        // The survivor's own address responds if this directory is a copy.
        let members = survey.members.iter().filter(|(_, member, _)| !member.is_witness());
        let probes = join_all(members.map(|(_, member, _)| probe(&cluster_at, member, survey.cluster))).await;
        let archive_warning = match (knows_archive, knows_config) {
            (false, _) => Some("No archive is known. If the cluster has one, give --config or --archive."),
            (true, false) => Some("The directory records no [[backup]] target. If the node has one, give --config."),
            (true, true) => None,
        };
        Self {
            responding: probes.into_iter().flatten().collect(),
            archive_warning,
            disputed_entry: disputed_entry(dir),
        }
    }

    /// Whether a majority of the old voters has reported the old cluster's id.
    pub(crate) fn has_running_majority(&self, survivor: &Survivor) -> bool {
        let voters = || survivor.survey().members.iter().filter(|(.., votes)| *votes);
        let runs = |name: &str| self.responding.iter().any(|member| member.is_confirmed && member.name == name);
        voters().filter(|(_, member, _)| runs(&member.name)).count() > voters().count() / 2
    }
}

async fn connect(address: &str) -> std::io::Result<()> {
    let (host, port) = split_address(address)?;
    // A slow name server must not make a running member look stopped.
    Names::system().prepare(host, Server::Unverified).await?;
    timeout(PROBE_TIMEOUT, Names::system().connect(host, port, Server::Unverified)).await?.map(drop)
}

/// Requests a member's status. If that fails, only tests whether its peer port is open.
async fn probe(
    cluster_at: &impl AsyncFn(&str) -> Option<u64>,
    member: &Member,
    cluster: ClusterId,
) -> Option<RespondingMember> {
    let reported = match member.client_url.as_str() {
        "" => None,
        url => timeout(PROBE_TIMEOUT, cluster_at(url)).await.ok().flatten(),
    };
    let responds = match reported {
        Some(id) => id == cluster.get(),
        None => connect(&member.peer_addr).await.is_ok(),
    };
    responds.then(|| RespondingMember {
        name: member.name.clone(),
        peer_addr: member.peer_addr.clone(),
        is_confirmed: reported.is_some(),
    })
}
