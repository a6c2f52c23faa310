//! Warnings before the recovery of a data directory: old members that still run, unknown backup targets, and a
//! second history.
//!
//! None stops the recovery, because a rehearsal on a copy runs beside the live cluster.

use std::path::Path;
use std::time::Duration;

use futures::future::join_all;
use serde_json::{Value, json};
use tokio::time::timeout;

use crate::cli::connect::Global;
use crate::cli::connection::Connection;
use crate::cli::fields::Field;
use crate::net::names::{Names, Server, split_address};
use crate::node::Survivor;
use crate::raft::disputed_entry;
use crate::types::{ClusterId, LogPosition, Member};

/// The timeout of each of the two probes of a member. All members are probed at once.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// An old member at whose address a process responds.
struct RespondingMember {
    name: String,
    peer_addr: String,
    /// Whether the process reported the old cluster's id. TLS or authentication can hide the id.
    is_confirmed: bool,
}

impl RespondingMember {
    fn json(&self) -> Value {
        json!({ "name": self.name, "peer_addr": self.peer_addr, "confirmed": self.is_confirmed })
    }

    fn text(&self) -> String {
        let doubt = if self.is_confirmed { "" } else { ", cluster id unknown" };
        format!("{} ({}{doubt})", self.name, self.peer_addr)
    }
}

/// The results of the checks.
#[derive(Default)]
pub(super) struct Preflight {
    responding: Vec<RespondingMember>,
    archive_warning: Option<&'static str>,
    disputed_entry: Option<LogPosition>,
}

impl Preflight {
    /// `knows_config` says whether the node's `[[backup]]` blocks are known. A snapshot file gets no checks.
    pub(super) async fn run(
        global: &Global,
        dir: &Path,
        survivor: &Survivor,
        knows_archive: bool,
        knows_config: bool,
    ) -> Self {
        if survivor.identity().is_none() {
            return Self::default();
        }
        // The address of a lost machine may have a new owner, which must not get a token or a password.
        let anonymous =
            Connection { token: None, token_file: None, login: None, password_file: None, ..global.given() };
        let survey = survivor.survey();
        // The survivor's own address responds if this directory is a copy.
        let members = survey.members.iter().filter(|(_, member, _)| !member.is_witness());
        let probes = join_all(members.map(|(_, member, _)| probe(&anonymous, member, survey.cluster))).await;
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
    pub(super) fn has_running_majority(&self, survivor: &Survivor) -> bool {
        let voters = || survivor.survey().members.iter().filter(|(.., votes)| *votes);
        let runs = |name: &str| self.responding.iter().any(|member| member.is_confirmed && member.name == name);
        voters().filter(|(_, member, _)| runs(&member.name)).count() > voters().count() / 2
    }

    /// The warning about old members; `None` if none responds.
    pub(super) fn member_warning(&self) -> Option<String> {
        let members: Vec<String> = self.responding.iter().map(RespondingMember::text).collect();
        (!members.is_empty()).then(|| {
            format!(
                "The addresses of old members still respond: {}. If a majority runs, the quorum is not lost, and a \
                 recovery creates a second cluster. Unless this is a rehearsal, check 'quorate status' there, and stop \
                 all old members before you recover.",
                members.join(", ")
            )
        })
    }

    fn warnings(&self) -> Vec<String> {
        let fork = self.disputed_entry.map(|entry| {
            format!(
                "The members have two histories, so do not choose by last_log. This node has entry {entry}, which its \
                 last leader lacks. A recovery keeps the writes of one history; copy the other's data directory first."
            )
        });
        [self.archive_warning.map(str::to_owned), self.member_warning(), fork].into_iter().flatten().collect()
    }

    /// The lines for the text report.
    pub(super) fn text(&self) -> String {
        self.warnings().iter().fold(String::new(), |text, warning| text + "Warning: " + warning + "\n")
    }

    /// The fields for the JSON report.
    pub(super) fn fields(&self) -> Vec<Field> {
        let responding: Value = self.responding.iter().map(RespondingMember::json).collect();
        vec![("responding_members", responding), ("warnings", json!(self.warnings()))]
    }
}

async fn connect(address: &str) -> std::io::Result<()> {
    let (host, port) = split_address(address)?;
    // A slow name server must not make a running member look stopped.
    Names::system().prepare(host, Server::Unverified).await?;
    timeout(PROBE_TIMEOUT, Names::system().connect(host, port, Server::Unverified)).await?.map(drop)
}

/// Requests a member's status. If that fails, only tests whether its peer port is open.
async fn probe(connection: &Connection, member: &Member, cluster: ClusterId) -> Option<RespondingMember> {
    let reported = reported_cluster(connection, &member.client_url).await;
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

async fn reported_cluster(connection: &Connection, client_url: &str) -> Option<u64> {
    if client_url.is_empty() {
        return None;
    }
    let client = connection.client_once(client_url).ok()?;
    let status = timeout(PROBE_TIMEOUT, Box::pin(client.status())).await.ok()?.ok()?;
    Some(status.value.cluster_id)
}
