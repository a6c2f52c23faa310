//! `status`: asks each endpoint for its own status, and fails if one does not answer or two clusters claim a member.

mod split;

use std::time::Duration;

use futures::stream::{FuturesUnordered, StreamExt as _};

use self::split::Replies;
use super::{level, quota};
use crate::cli::Failure;
use crate::cli::failure::note;
use crate::cli::output::{Format, known};
use crate::cli::support::connect::Global;
use crate::cli::transfer::sync;
use crate::client::{Client, Error, Response};
use crate::clock;
use crate::config::Span;
use crate::diagnosis::version::{self, Program};
use crate::diagnosis::witness;
use crate::types::AlarmName;
use crate::wire::StatusReply;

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
                survey.split = split::find(endpoints, clients, &survey.replies).await;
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
            survey.split = split::find(endpoints, clients, &survey.replies).await;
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

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;
    use crate::cli::Cli;
    use crate::cli::failure::Exit;
    use crate::tls::tests::MtlsServer;
    use crate::wire::NodeRole;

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
}
