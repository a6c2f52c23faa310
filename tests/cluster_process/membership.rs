//! Membership changes under load: no acknowledged write is lost, no rejected write is applied, and all members
//! converge.

#[cfg(target_os = "linux")]
use quorate::internals::workload::history::ViolationKind;
use quorate::wire::{ClusterReply, MemberInfo, MemberRole, NodeRole};
use tokio::time::{Instant, sleep};

use crate::cluster_process::crashes::WRITERS;
#[cfg(target_os = "linux")]
use crate::cluster_process::links::Links;
use crate::cluster_process::load::Load;
use crate::cluster_process::process::{Cluster, Member, PATIENCE, POLL, Settings, http, without_elections};
use crate::cluster_process::registers::Registers;

/// Puts that are acknowledged between two changes.
const PUTS: u64 = 60;

pub(crate) async fn cluster_of(node: &Member) -> ClusterReply {
    let answer = node.http().get(node.url("/v1/cluster")).timeout(PATIENCE).send().await.unwrap();
    answer.json().await.unwrap()
}

/// Waits until the member list at node `at` satisfies `holds` and no change is pending.
pub(crate) async fn await_members(at: &Member, what: &str, holds: impl Fn(&[MemberInfo]) -> bool) -> Vec<MemberInfo> {
    let deadline = Instant::now() + PATIENCE;
    loop {
        let members = cluster_of(at).await.members;
        if holds(&members) && members.iter().all(|member| member.pending.is_none()) {
            return members;
        }
        assert!(Instant::now() < deadline, "timed out waiting for {what}: {members:?}");
        sleep(POLL).await;
    }
}

pub(crate) fn votes(members: &[MemberInfo], name: &str) -> Option<bool> {
    let member = members.iter().find(|member| member.name == name)?;
    Some(member.role == MemberRole::Voter)
}

/// Sends an admin request, which must succeed.
pub(crate) async fn admin_request(at: &Member, method: &str, path: &str, body: &str) {
    let deadline = Instant::now() + PATIENCE;
    loop {
        let request = at.http().request(method.parse().unwrap(), at.url(path)).body(body.to_owned());
        let answer = request.header("quorate-timeout", "20s").timeout(PATIENCE).send().await.unwrap();
        let (status, text) = (answer.status(), answer.text().await.unwrap());
        if status.is_success() {
            return;
        }
        // A membership change that the leader started itself may still be in progress.
        let busy = text.contains("\"membership_busy\"") && Instant::now() < deadline;
        assert!(busy, "{method} {path}: {status} {text}");
        sleep(POLL).await;
    }
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn adding_and_removing_members_under_load_loses_no_acknowledged_write() {
    without_elections(None, add_and_remove_members).await;
}

async fn add_and_remove_members() -> Result<(), String> {
    let mut cluster = Cluster::start(&Settings::default()).await;
    let first_term = cluster.converged().await.term;
    let mut load = Load::start(&cluster.endpoints(), WRITERS);
    load.await_scaled_writes(200).await;

    // A joining member catches up and is promoted automatically.
    let mut later = cluster.later("n4", &["--zone", "dc2"]);
    later.start();
    later.ready().await;
    let members = await_members(&cluster.nodes[0], "n4 to vote", |members| votes(members, "n4") == Some(true)).await;
    let id = members.iter().find(|member| member.name == "n4").unwrap().id;
    load.await_scaled_writes(200).await;
    let path = format!("/v1/cluster/members/{id}");
    admin_request(&cluster.nodes[1], "PATCH", &path, r#"{"role":"learner"}"#).await;
    await_members(&cluster.nodes[0], "n4 to learn", |members| votes(members, "n4") == Some(false)).await;
    load.await_scaled_writes(200).await;
    // A lagging n4 would still list itself as a voter, which would end the wait for its promotion too early.
    await_members(&later, "n4 to see its demotion", |members| votes(members, "n4") == Some(false)).await;
    admin_request(&later, "PATCH", &path, r#"{"role":"voter"}"#).await;
    await_members(&later, "n4 to vote again", |members| votes(members, "n4") == Some(true)).await;

    // Remove the leader. It transfers leadership first, and then reports that it was removed.
    cluster.nodes.push(later);
    let leader = cluster.leader().await;
    // After an election on a busy machine, n4 may lead.
    let other = &cluster.nodes[if leader == 3 { 0 } else { 3 }];
    let removed = cluster.nodes[leader].status().await.unwrap();
    admin_request(other, "DELETE", &format!("/v1/cluster/members/{}", removed.id), "").await;
    await_members(other, "the leader to be out", |members| votes(members, &removed.name).is_none()).await;
    load.await_scaled_writes(200).await;
    let deadline = Instant::now() + PATIENCE;
    loop {
        let status = cluster.nodes[leader].status().await.unwrap();
        if status.role == NodeRole::Removed {
            assert!(status.not_ready_reason.unwrap().contains("it was removed from cluster"));
            break;
        }
        assert!(Instant::now() < deadline, "the node does not learn of its removal: {status:?}");
        sleep(POLL).await;
    }
    let outcomes = load.stop().await;

    // The remaining members converge.
    cluster.nodes.remove(leader).kill();
    let term = cluster.converged().await.term;
    outcomes.check(&cluster).await;
    // The leadership transfer takes one term, and must leave no outcome unknown. A failover may.
    if !outcomes.unknown.is_empty() && term > first_term + 1 {
        return Err(format!("term {term}, which was {first_term}; unknown outcomes: {:?}", outcomes.unknown));
    }
    assert!(outcomes.unknown.is_empty(), "nothing was killed: {:?}", outcomes.unknown);
    Ok(())
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_member_whose_disk_is_gone_is_replaced_by_another_in_one_change() {
    let mut cluster = Cluster::start(&Settings::default()).await;
    let mut load = Load::start(&cluster.endpoints(), WRITERS);
    load.await_scaled_writes(200).await;
    let lost = cluster.follower().await;
    cluster.nodes[lost].kill();
    std::fs::remove_dir_all(&cluster.nodes[lost].dir).unwrap();
    let name = cluster.nodes[lost].name.clone();
    let mut other = cluster.later("n9", &["--replaces", &name]);
    other.start();
    other.ready().await;
    let others = &cluster.nodes[(lost + 1) % 3];
    let members = await_members(others, "n9 to vote", |members| votes(members, "n9") == Some(true)).await;
    assert_eq!((members.len(), votes(&members, &name)), (3, None));
    // After a restart without the join flags, it keeps its identity.
    other.terminate().await;
    other.settings = cluster.nodes[lost].settings.clone();
    other.start();
    other.ready().await;
    load.await_scaled_writes(200).await;
    let outcomes = load.stop().await;
    cluster.nodes[lost] = other;
    cluster.converged().await;
    outcomes.check(&cluster).await;
}

/// A cluster whose membership changes, with clients at all current and former members. The history must be
/// linearizable.
struct Scenario {
    cluster: Cluster,
    /// Removed nodes that keep running. Their responses are checked too.
    removed: Vec<Member>,
    registers: Registers,
    load: Load,
}

impl Scenario {
    async fn start() -> Self {
        let cluster = Cluster::start(&Settings::default()).await;
        let mut registers = Registers::start(&cluster.endpoints());
        let load = Load::start(&cluster.endpoints(), WRITERS);
        registers.await_scaled_writes(PUTS).await;
        Self { cluster, removed: Vec::new(), registers, load }
    }

    fn node(&self, name: &str) -> &Member {
        self.cluster.nodes.iter().find(|node| node.name == name).unwrap()
    }

    fn name(&self, at: usize) -> String {
        self.cluster.nodes[at].name.clone()
    }

    async fn id(&self, name: &str) -> u64 {
        let members = cluster_of(&self.cluster.nodes[0]).await.members;
        members.iter().find(|member| member.name == name).unwrap().id
    }

    /// Starts a joining node, with clients from its first moment, and waits until it is a voter.
    async fn join(&mut self, name: &str, flags: &[&str]) {
        let mut later = self.cluster.later(name, flags);
        later.start();
        self.registers.join(&later.url(""));
        later.ready().await;
        await_members(&later, "the new one to vote", |members| votes(members, name) == Some(true)).await;
        self.cluster.nodes.push(later);
        self.registers.await_scaled_writes(PUTS).await;
    }

    /// Makes a member a voter or a learner.
    async fn set_vote(&mut self, name: &str, vote: bool) {
        let (path, role) =
            (format!("/v1/cluster/members/{}", self.id(name).await), if vote { "voter" } else { "learner" });
        // Send it to the member itself: any member forwards admin requests.
        admin_request(self.node(name), "PATCH", &path, &format!(r#"{{"role":"{role}"}}"#)).await;
        await_members(&self.cluster.nodes[0], role, |members| votes(members, name) == Some(vote)).await;
        self.registers.await_scaled_writes(PUTS).await;
    }

    /// Transfers leadership to `name`.
    async fn lead(&mut self, name: &str) {
        let body = format!(r#"{{"to":{}}}"#, self.id(name).await);
        admin_request(&self.cluster.nodes[0], "POST", "/v1/cluster/leader", &body).await;
        let leader = self.cluster.leader().await;
        assert_eq!(self.name(leader), name);
        self.registers.await_scaled_writes(PUTS).await;
    }

    /// Waits until the node has been removed. It keeps running.
    async fn await_removal(&mut self, name: &str) {
        let at = self.cluster.nodes.iter().position(|node| node.name == name).unwrap();
        self.removed.push(self.cluster.nodes.remove(at));
        await_members(&self.cluster.nodes[0], "it to be out", |members| votes(members, name).is_none()).await;
        self.registers.await_scaled_writes(PUTS).await;
    }

    /// Stops the clients and checks their history.
    async fn judge(self, killed: bool) {
        let outcomes = self.load.stop().await;
        assert!(killed || outcomes.unknown.is_empty(), "nothing was killed: {:?}", outcomes.unknown);
        self.registers.judge(&self.cluster).await;
        self.cluster.converged().await;
        outcomes.check(&self.cluster).await;
    }
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn the_history_is_linearizable_while_members_change_under_load() {
    let mut scenario = Scenario::start().await;
    scenario.join("n4", &[]).await;
    scenario.set_vote("n4", false).await;
    scenario.set_vote("n4", true).await;
    let follower = scenario.cluster.follower().await;
    let follower = scenario.name(follower);
    scenario.set_vote(&follower, false).await;
    scenario.set_vote(&follower, true).await;
    scenario.lead("n4").await;
    // Remove the leader, which transfers leadership first. It must serve no stale read afterwards.
    let path = format!("/v1/cluster/members/{}", scenario.id("n4").await);
    admin_request(scenario.node("n1"), "DELETE", &path, "").await;
    scenario.await_removal("n4").await;
    // Replace a healthy member in one change.
    scenario.join("n5", &["--replaces", "n2"]).await;
    scenario.await_removal("n2").await;
    scenario.lead("n5").await;
    let members = cluster_of(scenario.node("n1")).await.members;
    let mut names: Vec<&str> = members.iter().map(|member| member.name.as_str()).collect();
    names.sort_unstable();
    assert_eq!(names, ["n1", "n3", "n5"]);
    scenario.judge(false).await;
}

/// The change may or may not take effect.
#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn the_history_is_linearizable_when_the_leader_is_killed_during_a_membership_change() {
    let mut scenario = Scenario::start().await;
    for vote in [false, true, false] {
        let leader = scenario.cluster.leader().await;
        let [target, asked] = [1, 2].map(|step| (leader + step) % 3);
        let path = format!("/v1/cluster/members/{}", scenario.id(&scenario.name(target)).await);
        let body = format!(r#"{{"role":"{}"}}"#, if vote { "voter" } else { "learner" });
        let request = http().patch(scenario.cluster.nodes[asked].url(&path)).body(body);
        let answer = tokio::spawn(request.header("quorate-timeout", "5s").timeout(PATIENCE).send());
        // After two puts, the request has usually reached the leader.
        scenario.registers.acknowledged(2).await;
        scenario.cluster.nodes[leader].kill();
        scenario.cluster.nodes[leader].start();
        let answer = answer.await.unwrap().unwrap();
        println!("vote {vote}: {} {}", answer.status(), answer.text().await.unwrap());
        scenario.cluster.ready().await;
        scenario.registers.await_scaled_writes(PUTS).await;
    }
    for name in ["n1", "n2", "n3"] {
        scenario.set_vote(name, true).await;
    }
    scenario.judge(true).await;
}

/// Shows that the checker can fail a recorded history.
#[cfg(target_os = "linux")]
#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_stale_read_in_a_recorded_history_is_detected() {
    let (mut cluster, links) = Links::start(&Settings::default()).await;
    let follower = cluster.follower().await;
    let mut registers = Registers::start(&cluster.endpoints());
    registers.acknowledged(PUTS).await;
    links.isolate(follower, cluster.nodes.len());
    registers.acknowledged(PUTS * 4).await;
    // Record a stale read at the isolated node as if it were linearizable.
    registers.pass_off_as_linearizable(&cluster.nodes[follower].url(""), "?consistency=stale").await;
    links.heal();
    cluster.ready().await;
    registers.acknowledged(PUTS).await;
    let violation = registers.judgement(&cluster).await.unwrap_err();
    assert_eq!(violation.kind, ViolationKind::StaleRead, "{violation}");
}

#[cfg(target_os = "linux")]
#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_history_recorded_at_full_speed_is_linearizable() {
    let (cluster, _links) = Links::start(&Settings::default()).await;
    let mut registers = Registers::at_full_speed(&cluster.endpoints());
    registers.await_scaled_writes(2_000).await;
    registers.judge(&cluster).await;
}
