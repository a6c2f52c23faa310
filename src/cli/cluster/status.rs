//! `status`: asks each endpoint for its own status, and fails if one does not answer or two clusters claim a member.
//!
//! Different cluster ids alone are no conflict: the endpoints may belong to unrelated clusters, or to a standby and its
//! source. One cluster's membership must list a node of the other.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;
use futures::stream::{FuturesUnordered, StreamExt as _};

use super::{level, quota};
use crate::cli::Failure;
use crate::cli::context::has_endpoint;
use crate::cli::failure::note;
use crate::cli::output::{Format, known};
use crate::cli::support::connect::Global;
use crate::cli::transfer::sync;
use crate::client::{Client, Error, Response};
use crate::clock;
use crate::config::Span;
use crate::diagnosis::version::{self, Program};
use crate::diagnosis::witness;
use crate::types::{AlarmName, redact_url};
use crate::wire::{Code, MemberInfo, StatusReply};

/// How often `--wait` polls, and after how long it prints why it is waiting.
const POLL: Duration = Duration::from_millis(200);
const REPORT_AFTER: Duration = Duration::from_secs(5);

/// How often `--wait` compares the memberships, if several clusters reply.
const COMPARE_INTERVAL: Duration = Duration::from_secs(2);

/// How long the other endpoints have for their first reply, when `--wait` ends without them.
const FIRST_REPLY_WAIT: Duration = Duration::from_secs(2);

/// Show the status of each endpoint
///
/// Each --endpoint is asked once. JSON output has one object per line, in the order of the endpoints that answer. If an
/// endpoint does not answer, the others are still shown, and the exit code is 3. If the endpoints belong to two
/// clusters that claim the same member, as old members do after a recovery, the exit code is 1, also with --wait.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  quorate status --endpoint http://127.0.0.1:7480,http://127.0.0.1:7482")]
pub(in crate::cli) struct Status {
    /// First wait this long for all endpoints to be ready, such as 5m; the exit code is 3 if one is not
    #[arg(long, value_name = "DURATION")]
    wait: Option<Span>,
    /// With --wait: show only the first endpoint that is ready, as after a recovery, when the others are down
    #[arg(long, requires = "wait")]
    any: bool,
}

/// What the endpoints have replied.
struct Survey {
    replies: Replies,
    /// The position of the first endpoint that was ready, with `--any`.
    first_ready: Option<usize>,
    /// Set if two clusters claim the same member.
    split: Option<Failure>,
}

/// Why `--wait` asks an endpoint again; `None` if the node is ready or refuses the request.
fn reason_to_wait(reply: &Result<Response<StatusReply>, Error>) -> Option<String> {
    match reply {
        Ok(status) => status.value.not_ready_reason.clone(),
        Err(Error::Unavailable { last, .. }) => Some(last.clone()),
        Err(_) => None,
    }
}

impl Status {
    /// Asks all endpoints. With `--wait`, asks again until they are ready, or until two clusters claim a member.
    async fn survey(&self, endpoints: &[String], clients: &[Client]) -> Survey {
        let ask = |at: usize, pause: Duration| async move {
            tokio::time::sleep(pause).await;
            (at, Box::pin(clients[at].status()).await)
        };
        let mut pending: FuturesUnordered<_> = (0..clients.len()).map(|at| ask(at, Duration::ZERO)).collect();
        let mut survey = Survey { replies: Replies::new(), first_ready: None, split: None };
        let began = clock::now();
        let mut compared_at = began;
        let mut has_reported = vec![false; clients.len()];
        while let Some((at, reply)) = pending.next().await {
            let reason = reason_to_wait(&reply);
            let is_ready = reply.is_ok() && reason.is_none();
            survey.replies.insert(at, reply);
            if self.any && is_ready {
                survey.first_ready = Some(at);
                break;
            }
            let Some(reason) = reason.filter(|_| self.wait.is_some_and(|wait| began.elapsed() < wait.0)) else {
                continue;
            };
            // An old member without a quorum never becomes ready.
            if compared_at.elapsed() > COMPARE_INTERVAL {
                survey.split = find_split(endpoints, clients, &survey.replies).await;
                compared_at = clock::now();
            }
            if survey.split.is_some() {
                break;
            }
            if began.elapsed() > REPORT_AFTER && !std::mem::replace(&mut has_reported[at], true) {
                note(&format!("still waiting: {reason}"));
            }
            pending.push(ask(at, POLL));
        }
        let deadline = clock::now() + FIRST_REPLY_WAIT;
        while survey.replies.len() < clients.len()
            && let Ok(Some((at, reply))) = tokio::time::timeout_at(deadline, pending.next()).await
        {
            survey.replies.insert(at, reply);
        }
        if survey.split.is_none() {
            survey.split = find_split(endpoints, clients, &survey.replies).await;
        }
        survey
    }

    pub(in crate::cli) async fn run(self, global: &Global) -> Result<(), Failure> {
        let endpoints = global.endpoints()?;
        let clients = endpoints.iter().map(|endpoint| global.client_once(endpoint));
        let clients: Vec<_> = clients.collect::<Result<_, _>>()?;
        let Survey { mut replies, first_ready, split } = Box::pin(self.survey(endpoints, &clients)).await;
        replies.retain(|at, _| first_ready.is_none_or(|first| first == *at));
        let shown = Box::pin(self.show(global, &clients, replies)).await;
        split.map_or(shown, Err)
    }

    /// Prints the replies. Fails if an endpoint gave no status, or with `--wait`, if one is not ready.
    async fn show(&self, global: &Global, clients: &[Client], replies: Replies) -> Result<(), Failure> {
        let endpoints = global.endpoints()?;
        let (positions, replies): (Vec<_>, Vec<_>) = replies.into_iter().unzip();
        let unready = replies.iter().flatten().find_map(|status| {
            Some(format!("{} is not ready: {}", status.value.name, status.value.not_ready_reason.as_ref()?))
        });
        // During the rotation of a CA, only some nodes may reject the client certificate.
        let all_reject = replies
            .iter()
            .all(|reply| matches!(reply, Err(Error::Refused(problem)) if problem.is_certificate_rejection()));
        let responding = replies.iter().position(Result::is_ok).map(|at| &clients[positions[at]]);
        let mut out = global.out();
        let mut rows = Vec::new();
        let mut silent = Vec::new();
        let mut format = None;
        let mut quotas = Vec::new();
        let mut open = None;
        let mut programs = Vec::new();
        for (endpoint, reply) in positions.iter().map(|at| &endpoints[*at]).zip(replies) {
            match reply {
                Ok(status) if out.format == Format::Json => out.json(&status.value)?,
                Ok(status) => {
                    rows.push(row(&status.value));
                    programs.push((status.value.name.clone(), Program::of(&status.value)));
                    let has_level = status.value.has_state();
                    format = format.or(status.value.format.filter(|_| has_level));
                    let mut alarms = status.value.alarms.into_iter();
                    open = open.or(alarms.find(|alarm| alarm.name == AlarmName::OpenAccess.as_str()));
                    if quotas.is_empty() {
                        quotas = status.value.quotas;
                    }
                }
                Err(Error::Unavailable { last, .. }) => {
                    rows.push(silent_row(endpoint));
                    silent.push(last);
                }
                Err(Error::Refused(problem)) if problem.is_certificate_rejection() && !all_reject => {
                    rows.push(silent_row(endpoint));
                    silent.push(problem.detail);
                }
                Err(error) => return Err(error.into()),
            }
        }
        if !rows.is_empty() {
            out.table(&["NODE", "ROLE", "TERM", "COMMIT", "APPLIED", "REVISION", "LEADER", "READY"], rows)?;
        }
        out.finish()?;
        // Further details go to standard error, because scripts parse the table's columns.
        version::by_program(&programs).iter().for_each(|program| note(&format!("version {program}")));
        if let Some(format) = &format {
            note(&level::describe(format));
        }
        open.iter().for_each(|alarm| note(&format!("{}; {}", alarm.detail, alarm.action)));
        quotas.iter().for_each(|quota| note(&quota::describe(quota)));
        if let Some(client) = responding {
            note_witness_and_syncs(global, client).await;
        }
        match silent.first() {
            None => self.wait.and(unready).map_or(Ok(()), |unready| Err(Failure::unavailable(unready))),
            Some(first) => {
                let count = silent.len();
                let all = endpoints.len();
                Err(Failure::unavailable(format!("{count} of {all} endpoints gave no status: {first}")))
            }
        }
    }
}

/// Ignores errors: the caller may lack the permission to list syncs.
async fn note_witness_and_syncs(global: &Global, client: &Client) {
    let (overview, syncs) = futures::join!(client.cluster_overview(), sync::known_to_leader(global));
    overview.iter().filter_map(|overview| witness::describe(&overview.value)).for_each(|text| note(&text));
    syncs.iter().flat_map(|reply| &reply.syncs).for_each(|one| note(&sync::describe(one)));
}

fn silent_row(endpoint: &str) -> Vec<String> {
    [endpoint, "-", "-", "-", "-", "-", "-", "no answer"].map(str::to_owned).to_vec()
}

fn row(status: &StatusReply) -> Vec<String> {
    vec![
        status.name.clone(),
        status.role.as_str().to_owned(),
        known(status.has_state().then_some(status.term)),
        known(status.commit_index),
        known(status.applied_index),
        known(status.applied_index.map(|_| status.revision)),
        known(status.leader.as_ref().map(|leader| &leader.name)),
        match &status.not_ready_reason {
            None => "yes".to_owned(),
            Some(reason) => format!("no: {reason}"),
        },
    ]
}

/// The last reply of each endpoint, by its position.
type Replies = BTreeMap<usize, Result<Response<StatusReply>, Error>>;

const ADVICE: &str = "clients can reach two different stores. After a recovery, run 'quorate node rejoin' on each old \
                      member; see docs/runbooks.md#two-clusters-share-addresses";

/// A node that belongs to a cluster.
struct Node<'a> {
    endpoint: &'a str,
    status: StatusReply,
    /// The members of its cluster; empty if they could not be read.
    members: Vec<MemberInfo>,
}

impl<'a> Node<'a> {
    /// Reads the status again, because the node may have joined another cluster since its last reply.
    async fn read(endpoint: &'a str, client: &Client) -> Option<Self> {
        let status = Box::pin(client.status()).await.ok()?.value;
        let cluster = Box::pin(client.cluster()).await.ok().map(|reply| reply.value);
        let members = cluster.filter(|cluster| cluster.cluster_id == status.cluster_id).map(|cluster| cluster.members);
        (status.cluster_id != 0).then(|| Self { endpoint, status, members: members.unwrap_or_default() })
    }

    /// Whether `other` is in another cluster, and has the name and an address of a member of this one.
    fn claims(&self, other: &Node<'_>) -> bool {
        let is_other = |member: &MemberInfo| {
            let is_at_endpoint = has_endpoint(&[other.endpoint.to_owned()], &member.client_url);
            let has_url = !member.client_url.is_empty() && member.client_url == other.status.client_url;
            // Clusters in separate networks may advertise equal addresses, but then each reaches its own member.
            is_at_endpoint || (!member.reachable && (has_url || member.peer_addr == other.status.peer_addr))
        };
        let mut peers = self.members.iter().filter(|member| member.id != self.status.id);
        self.status.cluster_id != other.status.cluster_id
            && peers.any(|member| member.name == other.status.name && is_other(member))
    }

    fn describe(&self) -> String {
        format!("{} at {}", self.status.name, redact_url(self.endpoint))
    }
}

/// The failure to report, if two clusters claim the same member. Makes no request if only one cluster has replied.
async fn find_split(endpoints: &[String], clients: &[Client], replies: &Replies) -> Option<Failure> {
    let ids: BTreeSet<u64> = statuses(replies).map(|(_, status)| status.cluster_id).collect();
    let mut nodes = Vec::new();
    if ids.len() > 1 {
        let reads = statuses(replies).map(|(at, _)| Node::read(&endpoints[at], &clients[at]));
        nodes.extend(join_all(reads).await.into_iter().flatten());
    }
    let conflict = shared_member(&nodes).or_else(|| reported_by_alarm(endpoints, replies))?;
    Some(Failure::refused(conflict).with(ADVICE))
}

/// The nodes that have replied and belong to a cluster, with their positions.
fn statuses(replies: &Replies) -> impl Iterator<Item = (usize, &StatusReply)> {
    let all = replies.iter().filter_map(|(at, reply)| Some((*at, &reply.as_ref().ok()?.value)));
    all.filter(|(_, status)| status.cluster_id != 0)
}

fn shared_member(nodes: &[Node<'_>]) -> Option<String> {
    let mut pairs = nodes.iter().flat_map(|one| nodes.iter().map(move |other| (one, other)));
    let (claiming, claimed) = pairs.find(|(one, other)| one.claims(other))?;
    let cluster = |id: u64| {
        let own = nodes.iter().filter(|node| node.status.cluster_id == id);
        format!("cluster {id} ({})", own.map(Node::describe).collect::<Vec<_>>().join(", "))
    };
    Some(format!(
        "two clusters claim the member {}: it serves {}, but is also a member of {}",
        claimed.status.name,
        cluster(claimed.status.cluster_id),
        cluster(claiming.status.cluster_id)
    ))
}

/// A cluster that rejects the credentials shows neither its id nor its members, but the other cluster has an alarm.
fn reported_by_alarm(endpoints: &[String], replies: &Replies) -> Option<String> {
    let rejecting = replies
        .iter()
        .filter(|(_, reply)| matches!(reply, Err(Error::Refused(problem)) if problem.code == Code::Unauthenticated));
    let rejecting: Vec<String> = rejecting.map(|(at, _)| redact_url(&endpoints[*at])).collect();
    if rejecting.is_empty() {
        return None;
    }
    statuses(replies).find_map(|(at, status)| {
        let alarm = status.alarms.iter().find(|alarm| alarm.name == AlarmName::OtherCluster.as_str())?;
        Some(format!(
            "the credentials are rejected at {}, and {} at {} reports a second cluster: {}",
            rejecting.join(", "),
            status.name,
            redact_url(&endpoints[at]),
            alarm.detail
        ))
    })
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;
    use crate::cli::Cli;
    use crate::cli::failure::Exit;
    use crate::tls::tests::MtlsServer;
    use crate::wire::NodeRole;
    use serde_json::json;

    #[test]
    fn a_starting_node_has_no_term_and_no_revision() {
        let status = serde_json::json!({
            "name": "n1", "id": 0, "cluster_id": 0, "version": "0.3.0", "role": "starting", "term": 0, "revision": 0,
            "compacted_revision": 0, "state_hash": "", "ready": false, "peer_addr": "", "client_url": "", "zone": "",
            "sizes": {"log_bytes": 0, "state_bytes": 0, "overlay_bytes": 0, "snapshot_bytes": 0},
            "timers": {"heartbeat_ms": 150, "election_min_ms": 500, "election_max_ms": 1000, "rtt_ms": 50},
        });
        let starting: StatusReply = serde_json::from_value(status).unwrap();
        assert!(!starting.has_state());
        assert_eq!(row(&starting)[2..6], ["-", "-", "-", "-"]);
        let empty = StatusReply { role: NodeRole::Leader, term: 1, applied_index: Some(2), ..starting };
        assert_eq!(row(&empty)[2..6], ["1", "-", "2", "0"]);
    }

    #[tokio::test]
    async fn an_endpoint_that_rejects_the_certificate_does_not_hide_the_others() {
        let server = MtlsServer::start().await;
        let ca = server.ca_file().display().to_string();
        for (second, expected, start) in
            [(server.silent_url(), Exit::Unavailable, "2 of 2 endpoints"), (server.url(), Exit::Refused, "https://")]
        {
            let endpoints = format!("{},{second}", server.url());
            let cli =
                Cli::parse_from(["quorate", "status", "--endpoint", &endpoints, "--cacert", &ca, "--timeout=60s"]);
            let status = Status { wait: None, any: false };
            let Err(Failure::Line(exit, line)) = status.run(&cli.global).await else { panic!("no failure") };
            assert!(line.starts_with(start) && line.contains("requires a client certificate"), "{line}");
            assert_eq!(exit, expected);
        }
    }

    /// Member `id` of a cluster of n1 and n2, whose addresses are in `domain`. `reachable` is about the other member.
    fn node<'a>(endpoint: &'a str, cluster: u64, id: u64, domain: &str, reachable: bool) -> Node<'a> {
        let member = |number: u64| {
            json!({
                "id": number, "name": format!("n{number}"), "role": "voter", "zone": "",
                "peer_addr": format!("n{number}.{domain}:7481"),
                "client_url": format!("http://n{number}.{domain}:7480"),
                "reachable": reachable || number == id,
            })
        };
        let own = member(id);
        let status = json!({
            "name": own["name"], "id": id, "cluster_id": cluster, "version": "0.3.0", "role": "follower", "term": 1,
            "revision": 0, "compacted_revision": 0, "state_hash": "", "ready": true, "zone": "",
            "peer_addr": own["peer_addr"], "client_url": own["client_url"],
            "sizes": {"log_bytes": 0, "state_bytes": 0, "overlay_bytes": 0, "snapshot_bytes": 0},
            "timers": {"heartbeat_ms": 150, "election_min_ms": 500, "election_max_ms": 1000, "rtt_ms": 50},
        });
        let members = serde_json::from_value(json!([member(1), member(2)])).unwrap();
        Node { endpoint, status: serde_json::from_value(status).unwrap(), members }
    }

    #[test]
    fn a_member_is_claimed_twice_only_if_its_name_and_address_lead_to_the_other_cluster() {
        let [listed, forwarded, second] = ["http://n1.a:7480/", "http://127.0.0.1:1", "http://127.0.0.1:2"];
        for (case, endpoint, cluster, domain, reachable, expected) in [
            ("recovered", listed, 8, "a", false, true),
            ("recovered, and asked at another URL", forwarded, 8, "a", false, true),
            ("recovered on a machine that took over the name", listed, 8, "a", true, true),
            ("one cluster", listed, 7, "a", false, false),
            ("a standby with the same names", forwarded, 8, "b", false, false),
            ("equal addresses in separate networks", forwarded, 8, "a", true, false),
        ] {
            let old = node(second, 7, 2, "a", reachable);
            let new = node(endpoint, cluster, 1, domain, true);
            assert_eq!(shared_member(&[new, old]).is_some(), expected, "{case}");
        }
        let unlisted = Node { members: Vec::new(), ..node(second, 7, 2, "a", false) };
        assert!(!unlisted.claims(&node(listed, 8, 1, "a", true)));
    }
}
