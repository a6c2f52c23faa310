//! Updates this node's entry in the membership after it was started with other addresses or another zone.
//!
//! The node requests the change, like `quorate member set`, through any member: they can't call it yet, but it can call
//! them. The leader changes an address only after this node has responded there, unless an operator forces it.
//!
//! If all members moved at once, there is no leader to make the change. Each node then probes the addresses that it was
//! started with (`--peers`, `--initial-cluster`, `--join`). It calls a member where it found it, until the membership
//! has a new address for that member, or the member responds at its old one.
//!
//! No change is requested while another process runs as this member, for example from a copy of its directory. Two
//! members can swap addresses.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use tokio_util::sync::CancellationToken;

use super::admission::Requester;
use super::conflict::ConflictKind;
use super::joining::{REQUEST_TIMEOUT, request_through};
use super::plan::majority;
use super::{Change, ChangeOptions, ChangeOutcome, MemberError, MemberPatch, Membership};
use crate::host::tasks::Task;
use crate::node::context::Context;
use crate::node::datadir::advertised::AdvertisedLocation;
use crate::node::datadir::last_members::LastMembers;
use crate::node::lifecycle::bootstrap::{self, LocalIdentity, Request, Response};
use crate::node::lifecycle::etcd_origin::EtcdOrigin;
use crate::raft::{Leader, RaftNode, Roster};
use crate::types::{ClusterId, Member, NodeId};
use crate::{clock, host};

/// The first and the longest pause between attempts. The pause doubles each time.
const PAUSE_MIN: Duration = Duration::from_millis(500);
const PAUSE_MAX: Duration = Duration::from_secs(60);

/// A warning is logged only after this many failures, because requests also fail during an election.
const QUIET_ATTEMPTS: u32 = 4;

/// The timeout of one read barrier.
const BARRIER_TIMEOUT: Duration = Duration::from_secs(5);

/// The settings that differ from etcd's record of a migrated member. etcd's flag for the peer address may be stale.
fn changes_since_migration(local: &LocalIdentity, here: &AdvertisedLocation) -> Option<MemberPatch> {
    let origin = EtcdOrigin::read(local.directory().path()).ok()??;
    let named = here.client_url.clone().filter(|url| url.named);
    let here = AdvertisedLocation { peer_addr: None, client_url: named, zone: here.zone.clone() };
    Some(here.missing_in(&origin.me.member))
}

impl Membership {
    /// Spawns the tasks that publish this node's addresses and zone, and find members that have moved. `others`
    /// holds the peer addresses in this node's configuration.
    pub(in crate::node) fn advertise(&self, context: &Context, here: AdvertisedLocation, others: Vec<String>) {
        let follows_settings = context.options.follows_settings;
        let inputs = (self.clone(), context.local.clone(), here, others.clone());
        let publish = Task::restarting("own address", inputs, move |(membership, local, here, others)| async move {
            membership.publish_location(&local, here, &others, follows_settings).await;
        });
        context.tasks.spawn_until_stopped(publish);
        let find = Task::restarting("moved members", (self.clone(), others), |(membership, others)| async move {
            membership.find_moved_members(&others).await;
        });
        context.tasks.spawn_until_stopped(find);
    }

    async fn publish_location(
        &self,
        local: &Arc<LocalIdentity>,
        here: AdvertisedLocation,
        others: &[String],
        follows_settings: bool,
    ) {
        let last = AdvertisedLocation::read(local.directory().path());
        // Without the settings of the last start, it is unknown whether these settings or the membership are newer.
        let patch = last.as_ref().map(|last| here.changes_since(last));
        let patch = patch.or_else(|| changes_since_migration(local, &here)).unwrap_or_default();
        if patch != MemberPatch::default() {
            self.move_to(local, &patch, others).await;
        }
        let now = here.clone().or(last.unwrap_or_default());
        let own = local.clone();
        let written = host::blocking(move || now.write(own.directory().path(), &own.member().peer_addr)).await;
        if let Ok(Err(error)) = written {
            tracing::warn!(%error, "can't save the advertised addresses of this node");
        }
        if follows_settings {
            self.publish_name_and_url().await;
        }
        self.log_difference(local.member(), &here).await;
    }

    /// Publishes this node's name and client URL if the membership has others, as etcd does at each start.
    async fn publish_name_and_url(&self) {
        let Some(known) = self.current_entry().await else { return };
        let changed = |own: &String, known: &String| (own != known).then(|| own.clone());
        let own = self.local.member();
        let name = changed(&own.name, &known.name);
        let client_url = changed(&own.client_url, &known.client_url);
        let patch = MemberPatch { name, client_url, ..MemberPatch::default() };
        if patch != MemberPatch::default() {
            self.move_to(&self.local, &patch, &[]).await;
        }
    }

    /// This node's entry in the membership. Catches up first, because the local log may be out of date.
    async fn current_entry(&self) -> Option<Member> {
        while self.raft().read_barrier(clock::now() + BARRIER_TIMEOUT).await.is_err() {
            tokio::time::sleep(PAUSE_MIN).await;
        }
        self.raft().roster().members.remove(&self.raft().id())
    }

    /// On the leader: fails unless a quorum is left while a member is cut off by its new address. The others are probed,
    /// because one that has responded recently may just have been given a new address too.
    pub(super) async fn check_quorum_without(&self, roster: &Roster, moving: NodeId) -> Result<(), MemberError> {
        if roster.voters.len() == 1 || !roster.voters.contains(&moving) {
            return Ok(());
        }
        let mut probes = Vec::new();
        for (id, member) in &roster.members {
            if *id != moving && roster.voters.contains(id) && !member.is_witness() {
                probes.push(self.responds_at(*id, &member.peer_addr));
            }
        }
        let left = join_all(probes).await.into_iter().filter(|answers| *answers).count();
        let needed = majority(roster.voters.len());
        if left >= needed {
            return Ok(());
        }
        Err(MemberError::Conflict(format!(
            "member {moving} would be cut off until it restarts, and the others are no quorum ({left} reachable, {needed} \
             needed); nothing was changed. Start the missing members, or restart it with listeners on both addresses first"
        )))
    }

    /// Requests the change until it succeeds.
    async fn move_to(&self, local: &LocalIdentity, patch: &MemberPatch, others: &[String]) {
        let change = Change::Update(self.raft().id(), patch.clone());
        let mut pause = PAUSE_MIN;
        for attempt in 1_u32.. {
            let Err(why) = self.request(local, &change, others).await else {
                tracing::info!(news = settings(patch), "updated the addresses and zone of this node in the membership");
                return;
            };
            if matches!(why, MemberError::Conflict(_)) || attempt == QUIET_ATTEMPTS {
                let id = self.raft().id().to_string();
                let command = command(if patch.name.is_some() { &id } else { &local.member().name }, patch);
                tracing::warn!(%why, command, "can't update the addresses and zone of this node in the membership; retrying, or run the command");
            }
            tokio::time::sleep(pause).await;
            pause = (pause * 2).min(PAUSE_MAX);
        }
    }

    /// Requests a change through this node if it has a leader, and otherwise through each other member in turn.
    async fn request(
        &self,
        local: &LocalIdentity,
        change: &Change,
        others: &[String],
    ) -> Result<ChangeOutcome, MemberError> {
        self.check_no_duplicate(local).await?;
        let silence = self.peers.timers.leader_silence();
        let mut result = match self.raft().leader_heard(silence) {
            Leader::None => Err(MemberError::NoLeader),
            _ => {
                self.carry_out(change, Requester::Stranger, ChangeOptions::default(), clock::now() + REQUEST_TIMEOUT)
                    .await
            }
        };
        let roster = self.raft().roster();
        let members = roster.members.iter().filter(|(id, _)| **id != self.raft().id());
        for address in members.map(|(_, member)| &member.peer_addr).chain(others) {
            if matches!(result, Ok(_) | Err(MemberError::Conflict(_) | MemberError::Busy)) {
                break;
            }
            let asked = request_through(&*self.peers.transport, address, Some(self.peers.cluster), change, None).await;
            result = match asked {
                Ok(Err(error)) if ConflictKind::of(&error) == Some(ConflictKind::OtherCluster) => {
                    Err(MemberError::Unreachable(format!("{address}: {error}")))
                }
                Ok(result) => result,
                Err(why) => Err(MemberError::Unreachable(format!("{address}: {why}"))),
            };
        }
        result
    }

    /// Fails if another process responds as this member at its address in the membership.
    async fn check_no_duplicate(&self, local: &LocalIdentity) -> Result<(), MemberError> {
        let roster = self.raft().roster();
        let Some(known) = roster.members.get(&self.raft().id()).map(|member| &member.peer_addr) else { return Ok(()) };
        match self.member_at(known).await {
            Some((id, theirs)) if id == self.raft().id() && theirs != *local.member() => {
                Err(MemberError::Conflict(format!(
                    "another process runs at {known} as member {id}, probably from a copy of the same data directory; \
                     stop one of them"
                )))
            }
            _ => Ok(()),
        }
    }

    /// The id and settings of the member of this cluster that responds at an address.
    async fn member_at(&self, address: &str) -> Option<(NodeId, Member)> {
        match bootstrap::ask(&*self.peers.transport, address, &Request::Probe).await {
            Ok(Response::Identified { member, identity, .. }) if identity.cluster == self.peers.cluster => {
                Some((identity.id, member))
            }
            _ => None,
        }
    }

    /// Logs a warning if the membership differs from the settings that this node was started with.
    async fn log_difference(&self, started: &Member, here: &AdvertisedLocation) {
        let other = self.current_entry().await.map(|known| here.missing_in(&known)).unwrap_or_default();
        if other != MemberPatch::default() {
            let command = command(&started.name, &other);
            tracing::warn!(
                command,
                "the membership has other addresses or another zone for this node than its settings, and keeps them; \
                 run the command to change them"
            );
        }
    }

    /// While there is no leader, searches for members that are not at their address in the membership. Stale DNS can
    /// mislead that search, so its results are checked again for as long as they are used.
    async fn find_moved_members(&self, addresses: &[String]) {
        let silence = self.peers.timers.leader_silence();
        loop {
            tokio::time::sleep(silence).await;
            let members = self.raft().roster().members;
            join_all(members.iter().map(|(id, member)| self.check_found_address(*id, &member.peer_addr))).await;
            if self.raft().leader_heard(silence) != Leader::None {
                continue;
            }
            for address in addresses {
                let Some((id, _)) = self.member_at(address).await.filter(|(id, _)| *id != self.raft().id()) else {
                    continue;
                };
                let Some(known) = members.get(&id).map(|member| &member.peer_addr) else { continue };
                if known != address && !self.responds_at(id, known).await {
                    self.raft().found_at(id, address);
                }
            }
        }
    }

    /// Calls a member at its `known` address in the membership again, once it responds there.
    async fn check_found_address(&self, id: NodeId, known: &str) {
        let is_overridden = self.raft().address_of(id).is_some_and(|address| address != known);
        if is_overridden && self.responds_at(id, known).await {
            self.raft().found_at(id, known);
        }
    }

    async fn responds_at(&self, id: NodeId, address: &str) -> bool {
        self.member_at(address).await.is_some_and(|(found, _)| found == id)
    }
}

/// The CLI command that applies a patch to a member.
pub(super) fn command(name: &str, patch: &MemberPatch) -> String {
    format!("quorate member set {name} {}", settings(patch))
}

fn settings(patch: &MemberPatch) -> String {
    let MemberPatch { name, peer_addr, client_url, zone, .. } = patch;
    let settings = [("--name", name), ("--peer-addr", peer_addr), ("--client-url", client_url), ("--zone", zone)];
    let given = settings.into_iter().filter_map(|(flag, value)| Some(format!("{flag} {}", value.as_ref()?)));
    given.collect::<Vec<_>>().join(" ")
}

/// Follows the membership until `shutdown`.
///
/// A new name is written to the identity file soon after it is committed. The next start must use that name, or fails
/// with an error that gives it. A node whose name follows its settings keeps that name instead.
pub(super) async fn follow_own_entry(
    cluster: ClusterId,
    raft: RaftNode,
    local: Arc<LocalIdentity>,
    follows_settings: bool,
    shutdown: CancellationToken,
) {
    let mut changes = raft.changes();
    let mut saved = LastMembers::read(local.directory().path());
    loop {
        let roster = raft.roster();
        // A node that joins as an unstarted member replays the placeholder name before its own.
        let own = roster.members.get(&raft.id()).filter(|member| roster.committed && !member.is_unstarted());
        let name = own.map(|member| member.name.clone());
        if let Some(name) = name {
            let others = LastMembers::of(cluster, &roster, raft.id());
            let has_changed = saved.as_ref() != Some(&others);
            let keeping = local.clone();
            let now = others.clone();
            // Writes and fsyncs small files.
            let kept = host::blocking(move || {
                if !follows_settings {
                    save_name(&keeping, &name);
                }
                if has_changed && let Err(error) = now.write(keeping.directory().path()) {
                    tracing::warn!(%error, "can't save the addresses of the other members");
                }
            });
            if kept.await.is_err() {
                return;
            }
            saved = Some(others);
        }
        if shutdown.run_until_cancelled(changes.changed()).await.is_none() {
            return;
        }
    }
}

fn save_name(local: &LocalIdentity, name: &str) {
    match local.rename(name) {
        Ok(true) => tracing::warn!(name, "this node was renamed; start it with --name {name} from now on"),
        Ok(false) => {}
        Err(error) => tracing::error!(%error, "this node was renamed, but its identity file can't be written"),
    }
}
