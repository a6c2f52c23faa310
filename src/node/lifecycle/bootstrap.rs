//! Cluster bootstrap: the initial members agree on a cluster id and their member ids before any of them has a log.
//!
//! The members of `--initial-cluster`, sorted by name, get the ids 1, 2, …, and the first one coordinates. It waits
//! until *every* initial member responds, then assigns the identities. Once all are on disk, it writes the first
//! membership.
//!
//! If a member reports that the cluster already exists, the attempt ends: this node's directory was emptied, and it
//! must rejoin under a new id (`startup::rejoin`). So one list can produce a second cluster only if every directory was
//! emptied, and no member finds an archive (`startup::archive_check`). Nodes with `peers` get the list from the
//! operator instead (`startup::operator_bootstrap`).
//!
//! ```text
//! 0xF0 | version (1) | postcard of Request or Response | after a response, the node's `Profile`
//! ```
//!
//! Members can start in any order. After a crash, bootstrap continues at the next start. `membership` sends the same
//! messages to nodes that join later.

mod initial_level;
mod local;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use serde::{Deserialize, Serialize};

pub(in crate::node) use self::local::LocalIdentity;
use super::etcd_origin::EtcdOrigin;
use super::token;
use crate::clock;
use crate::host;
use crate::node::cluster::profile::{Introduction, Profile};
use crate::node::datadir::directory::Identity;
use crate::node::datadir::error::DirectoryError;
use crate::node::peer_call::{DecodeError, MessageType, PeerRequest};
use crate::state::Level;
use crate::transport::{Channel, Transport};
use crate::types::limits::FIRST_IDS;
use crate::types::{ClusterId, Member, NodeId};

/// The timeout of one request.
pub(in crate::node) const CALL_TIMEOUT: Duration = Duration::from_secs(2);

/// The timeout of [`Request::Adopt`], which waits for three fsyncs.
const ADOPT_TIMEOUT: Duration = Duration::from_secs(10);

/// The pause between attempts. It is short, because an attempt costs only one small call per member.
pub(in crate::node) const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// A warning with the reason for the wait is logged once per this many failed attempts.
pub(in crate::node) const ATTEMPTS_PER_NOTICE: u32 = 25;

pub(in crate::node) const UNEXPECTED: &str = "its response does not match the request";

/// The initial members by name, with the peer address of each.
pub type FirstMembers = BTreeMap<String, String>;

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::node) enum Request {
    /// Asks a node for its identity.
    Probe,
    /// Assigns an identity to a node. The [`initial_level`] and the initial members may follow.
    Adopt(Identity),
    /// Asks a node which etcd member its data was migrated from (`startup::takeover`).
    EtcdOrigin,
}

impl PeerRequest for Request {
    const TYPE: MessageType = MessageType::Bootstrap;
    type Address = ();
    type Response = Response;
    const CHANNEL: Channel = Channel::Control;
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::node) enum Response {
    /// The node has no identity, and was started with these initial members. With none, it waits to be added.
    Pristine { member: Member, first_members: FirstMembers },
    /// The node has an identity. `initialized` is set if it has ever had a log entry. A vote alone does not count, so
    /// that a coordinator that has lost its disk after its election can begin again.
    Identified { member: Member, identity: Identity, initialized: bool },
    /// The request is malformed, or was rejected.
    Refused(String),
    /// The response to [`Request::EtcdOrigin`].
    EtcdOrigin(Box<EtcdOrigin>),
}

/// Why the node can't bootstrap or join a cluster.
#[derive(Debug, thiserror::Error)]
pub enum BootstrapError {
    /// This directory is empty, but the cluster exists and knows this node.
    #[error(
        "cluster {cluster} already exists, but {name} has no data: its directory is empty. If it was a member, its votes \
         and log are lost, and it may not run under its old id"
    )]
    Wiped {
        /// This node.
        name: String,
        /// The cluster it was part of.
        cluster: ClusterId,
    },
    /// The list of initial members differs between nodes.
    #[error("{peer} was started with another --initial-cluster ({theirs}) than this node ({ours}); make them the same")]
    OtherList {
        /// The name of the other node.
        peer: String,
        /// Its list.
        theirs: String,
        /// The list of this node.
        ours: String,
    },
    /// A different node responds at the address of an initial member.
    #[error("{address} answered as {found}, but --initial-cluster says {expected}; correct the list")]
    OtherNode {
        /// The address.
        address: String,
        /// The name of the node that responded.
        found: String,
        /// The name in the list.
        expected: String,
    },
    /// The node could not join the cluster.
    #[error("{name} could not join the cluster: {why}")]
    NotTaken {
        /// This node.
        name: String,
        /// The reason, usually from the leader.
        why: String,
    },
    /// The identity can't be written.
    #[error(transparent)]
    Directory(#[from] DirectoryError),
}

/// The result of a bootstrap: this node's identity, and on the coordinator the initial members.
pub(in crate::node) struct BootstrapOutcome {
    pub(in crate::node) identity: Identity,
    /// Set if this node must write the first membership.
    pub(in crate::node) members: Option<BTreeMap<NodeId, Member>>,
}

/// The result of one bootstrap attempt.
enum Attempt {
    BootstrapOutcome(BootstrapOutcome),
    /// Not finished yet. Holds what the node is waiting for.
    Waiting(String),
}

/// Bootstraps the cluster, or waits until the coordinator has assigned this node's identity.
pub(in crate::node) async fn run_bootstrap(
    local: &LocalIdentity,
    transport: &Arc<dyn Transport>,
    first_members: &FirstMembers,
) -> Result<BootstrapOutcome, BootstrapError> {
    let coordinates = first_members.keys().next() == Some(&local.member.name);
    let mut identified = local.identified.subscribe();
    for attempt in 1_u32.. {
        if !coordinates && let Some(identity) = local.identity() {
            return Ok(BootstrapOutcome { identity, members: None });
        }
        let result = attempt_once(local, transport, first_members, coordinates).await;
        if matches!(result, Err(BootstrapError::OtherList { .. })) {
            // Stay up for the other node's next probe, so that it reports the mismatch too. Its list may be the wrong
            // one.
            tokio::time::sleep(CALL_TIMEOUT * 2 + RETRY_PAUSE).await;
        }
        match result? {
            Attempt::BootstrapOutcome(bootstrapped) => return Ok(bootstrapped),
            Attempt::Waiting(reason) if attempt % ATTEMPTS_PER_NOTICE == 0 => {
                tracing::warn!(waiting_for = reason, "the cluster is not bootstrapped yet");
            }
            Attempt::Waiting(_) => {}
        }
        tokio::select! {
            biased;
            () = identified.next_change(), if !coordinates => {}
            () = tokio::time::sleep(RETRY_PAUSE) => {}
        }
    }
    unreachable!("the range of attempts has no end")
}

/// One attempt of the coordinator. The error is what it waits for, or what the operator must correct.
pub(in crate::node) async fn try_bootstrap(
    local: &LocalIdentity,
    transport: &Arc<dyn Transport>,
    first_members: &FirstMembers,
) -> Result<BootstrapOutcome, String> {
    match attempt_once(local, transport, first_members, true).await {
        Ok(Attempt::BootstrapOutcome(outcome)) => Ok(outcome),
        Ok(Attempt::Waiting(reason)) => Err(reason),
        Err(BootstrapError::OtherList { peer, theirs, .. }) => Err(format!("{peer}, which has the members {theirs}")),
        Err(BootstrapError::OtherNode { address, found, expected }) => {
            Err(format!("{expected} at {address}, where {found} responds"))
        }
        Err(error) => Err(error.to_string()),
    }
}

async fn attempt_once(
    local: &LocalIdentity,
    transport: &Arc<dyn Transport>,
    first_members: &FirstMembers,
    coordinates: bool,
) -> Result<Attempt, BootstrapError> {
    let me = &local.member.name;
    let others: Vec<(&String, &String)> = first_members.iter().filter(|(name, _)| *name != me).collect();
    let (answers, lacking_key) = probe_initial_members(local, &**transport, &others).await?;

    let mut members = BTreeMap::from([(me.clone(), local.member.clone())]);
    let mut cluster = local.identity().map(|identity| identity.cluster);
    let mut waiting = Vec::from_iter(local.bootstrap_obstacle().map(|obstacle| format!("this node: {obstacle}")));
    for ((name, address), answer) in others.iter().zip(answers) {
        let member = match answer {
            Ok(Response::Pristine { first_members: theirs, .. }) if theirs.is_empty() => {
                waiting.push(format!("{name} at {address}: it is waiting to join a cluster, not to bootstrap one"));
                continue;
            }
            Ok(Response::Pristine { member, first_members: theirs }) => {
                check_list(name, &theirs, first_members)?;
                member
            }
            // Its cluster exists, so no initial member may get an id in it.
            Ok(Response::Identified { identity, .. }) if identity.id.get() > FIRST_IDS => {
                waiting.push(format!("{name} at {address}: it is joining cluster {}", identity.cluster));
                continue;
            }
            Ok(Response::Identified { member, identity, .. }) => {
                cluster = cluster.or(Some(identity.cluster));
                member
            }
            Ok(Response::EtcdOrigin(_)) => return Ok(Attempt::Waiting(format!("{name} at {address}: {UNEXPECTED}"))),
            Ok(Response::Refused(reason)) | Err(reason) => {
                waiting.push(format!("{name} at {address}: {reason}"));
                continue;
            }
        };
        if member.name != **name {
            let address = (*address).clone();
            let found = member.name;
            let expected = (*name).clone();
            return Err(BootstrapError::OtherNode { address, found, expected });
        }
        members.insert(member.name.clone(), member);
    }
    // Once a member has an identity, its directory can't be encrypted any more.
    if cluster.is_none() {
        let describe = |name| format!("{name} to have --encryption-key-from, like the other initial members");
        waiting.extend(lacking_key.iter().map(describe));
    }
    if !waiting.is_empty() {
        return Ok(Attempt::Waiting(waiting.join("; ")));
    }
    if !coordinates {
        let coordinator = first_members.keys().next().map_or("the coordinator", String::as_str);
        return Ok(Attempt::Waiting(format!("{coordinator} to assign member ids")));
    }
    match initial_level::determine(&**transport, &others).await {
        Ok(level) => assign_identities(local, transport, first_members, cluster, members, level).await,
        Err(reason) => Ok(Attempt::Waiting(reason)),
    }
}

/// Asks the other initial members, given by name and address. Fails if this node must not bootstrap with them. Also
/// returns the members that have no encryption key although another has one.
async fn probe_initial_members(
    local: &LocalIdentity,
    transport: &dyn Transport,
    others: &[(&String, &String)],
) -> Result<(Vec<Result<Response, String>>, Vec<String>), BootstrapError> {
    let replies =
        join_all(others.iter().map(|(_, address)| ask_with_profile(transport, address, &Request::Probe, None))).await;
    let mut profiles = Vec::new();
    let mut answers = Vec::new();
    for ((name, _), reply) in others.iter().zip(replies) {
        answers.push(reply.map(|(response, profile)| {
            local.raise_bootstrap_term(profile.bootstrap_term);
            profiles.push((name.as_str(), profile));
            response
        }));
    }
    let me = &local.member.name;
    let own = local.profile();
    if local.identity().is_none() {
        token::check(&own, &profiles).map_err(|why| BootstrapError::NotTaken { name: me.clone(), why })?;
        check_not_bootstrapped(me, others.iter().map(|(name, _)| *name).zip(&answers))?;
    }
    let all = || profiles.iter().map(|(name, profile)| (*name, profile)).chain([(me.as_str(), &own)]);
    let with_key = |has_key| all().filter(move |(_, profile)| profile.settings.security.encrypts() == Some(has_key));
    let is_encrypted = with_key(true).next().is_some();
    Ok((answers, with_key(false).filter(|_| is_encrypted).map(|(name, _)| name.to_owned()).collect()))
}

/// Assigns the identities. The coordinator does this once all initial members have responded.
async fn assign_identities(
    local: &LocalIdentity,
    transport: &Arc<dyn Transport>,
    first_members: &FirstMembers,
    cluster: Option<ClusterId>,
    members: BTreeMap<String, Member>,
    level: Level,
) -> Result<Attempt, BootstrapError> {
    let cluster = cluster.unwrap_or_else(random_cluster_id);
    let ids: BTreeMap<&String, NodeId> = first_members.keys().zip((1..).map(NodeId::new)).collect();
    let identity = |name: &String| Identity { cluster, id: ids[name], name: name.clone(), has_log: false };
    let me = &local.member.name;
    for (name, address) in first_members.iter().filter(|(name, _)| *name != me) {
        match initial_level::assign(&**transport, address, identity(name), level, first_members).await {
            Ok(Response::Identified { identity: theirs, .. }) if theirs.cluster == cluster => {}
            Ok(other) => return Ok(Attempt::Waiting(format!("{name} at {address}: {other:?}"))),
            Err(reason) => return Ok(Attempt::Waiting(format!("{name} at {address}: {reason}"))),
        }
    }
    if let Err(reason) = local.adopt_at(identity(me), level, Some(first_members)) {
        return Ok(Attempt::Waiting(reason));
    }
    let Some(mine) = local.identity() else { return Ok(Attempt::Waiting("this node's own identity".into())) };
    let members = members.into_iter().map(|(name, member)| (ids[&name], member)).collect();
    Ok(Attempt::BootstrapOutcome(BootstrapOutcome { identity: mine, members: Some(members) }))
}

/// Fails if any initial member already belongs to an initialized cluster.
fn check_not_bootstrapped<'a>(
    me: &str,
    answers: impl Iterator<Item = (&'a String, &'a Result<Response, String>)>,
) -> Result<(), BootstrapError> {
    let bootstrapped: BTreeMap<ClusterId, &String> = answers
        .filter_map(|(name, answer)| match answer {
            Ok(Response::Identified { identity, initialized: true, .. }) => Some((identity.cluster, name)),
            _ => None,
        })
        .collect();
    match bootstrapped.first_key_value() {
        None => Ok(()),
        Some((cluster, _)) if bootstrapped.len() == 1 => {
            Err(BootstrapError::Wiped { name: me.to_owned(), cluster: *cluster })
        }
        // One cluster was recovered from the other's data. Only the operator knows which one to keep.
        Some(_) => {
            let members = bootstrapped.iter().map(|(cluster, name)| format!("{name} to {cluster}"));
            let why = format!(
                "its directory is empty, and the members of --initial-cluster belong to different clusters, {}; name one of the right \
                 one with --join",
                members.collect::<Vec<_>>().join(", ")
            );
            Err(BootstrapError::NotTaken { name: me.to_owned(), why })
        }
    }
}

fn check_list(peer: &str, theirs: &FirstMembers, ours: &FirstMembers) -> Result<(), BootstrapError> {
    if theirs == ours {
        return Ok(());
    }
    Err(BootstrapError::OtherList { peer: peer.to_owned(), theirs: show_list(theirs), ours: show_list(ours) })
}

fn show_list(list: &FirstMembers) -> String {
    list.iter().map(|(name, address)| format!("{name}={address}")).collect::<Vec<_>>().join(",")
}

pub(in crate::node) async fn ask(
    transport: &dyn Transport,
    address: &str,
    request: &Request,
) -> Result<Response, String> {
    ask_with_profile(transport, address, request, None).await.map(|(response, _)| response)
}

/// Like [`ask`], and also returns the node's profile. `introduction` is appended to the request.
pub(in crate::node) async fn ask_with_profile(
    transport: &dyn Transport,
    address: &str,
    request: &Request,
    introduction: Option<&Introduction>,
) -> Result<(Response, Profile), String> {
    let message =
        introduction.map_or_else(|| request.encode(()), |mine| Request::TYPE.encode(&(request, mine, &mine.claim)));
    send(transport, address, request, message).await
}

/// Probes a node, and reports that the node at `own_addr` bootstraps with a minority of its peers.
pub(in crate::node) async fn announce(
    transport: &dyn Transport,
    address: &str,
    own_addr: &str,
) -> Result<(Response, Profile), String> {
    send(transport, address, &Request::Probe, Request::TYPE.encode(&(Request::Probe, own_addr))).await
}

async fn send(
    transport: &dyn Transport,
    address: &str,
    request: &Request,
    message: Bytes,
) -> Result<(Response, Profile), String> {
    let timeout = if matches!(request, Request::Adopt(_)) { ADOPT_TIMEOUT } else { CALL_TIMEOUT };
    let reply = transport.ask_anybody(address, request.channel(), message, clock::now() + timeout).await;
    let reply = reply.map_err(|error| error.to_string())?;
    let (response, rest) = Request::TYPE.decode(&reply).map_err(describe_decode_error)?;
    Ok((response, Profile::read(rest)))
}

/// A number below 2^53, so that JSON carries it exactly.
pub(super) fn random_cluster_id() -> ClusterId {
    ClusterId::new(host::random() % crate::types::limits::JSON_INTEGER_MAX + 1)
}

fn describe_decode_error(error: DecodeError) -> String {
    let newest = MessageType::Bootstrap.version();
    match error {
        DecodeError::Malformed(error) => error.to_string(),
        DecodeError::OtherVersion(version) => format!(
            "bootstrap message format {version} is not known here (this node speaks {newest}); run the same version \
             on all members"
        ),
        DecodeError::OtherType => "not a bootstrap message".into(),
    }
}

#[cfg(test)]
mod tests;
