//! Cluster bootstrap: the initial members agree on a cluster id and their member ids before any of them has a log.
//!
//! The members of `--initial-cluster`, sorted by name, get the ids 1, 2, …, and the first one coordinates. It waits
//! until *every* initial member responds, then assigns the identities. Once all are on disk, it writes the first
//! membership.
//!
//! If a member reports that the cluster already exists, the attempt ends: this node's directory was emptied, and it
//! must rejoin under a new id (`rejoin`). So one list can produce a second cluster only if every directory was emptied.
//!
//! ```text
//! 0xF0 | version (1) | postcard of Request or Response | after a response, the node's `Profile`
//! ```
//!
//! Members can start in any order. After a crash, bootstrap continues at the next start. `membership` sends the same
//! messages to nodes that join later.

mod initial_level;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::etcd_origin::EtcdOrigin;
use super::token;
use crate::clock;
use crate::host;
use crate::latest_value;
use crate::node::cluster::profile::{ComparedSettings, Introduction, Profile};
use crate::node::datadir::directory::{Directory, Identity};
use crate::node::datadir::error::DirectoryError;
use crate::node::datadir::last_members::LastMembers;
use crate::node::datadir::lineage::{Lineage, Phase};
use crate::node::datadir::{files, quarantine};
use crate::node::peer_call::{DecodeError, MessageType, PeerRequest};
use crate::raft::FormerMembers;
use crate::state::Level;
use crate::transport::{Channel, Transport};
use crate::types::limits::FIRST_IDS;
use crate::types::{ClusterId, Member, NodeId};

/// The timeout of one request.
pub(super) const CALL_TIMEOUT: Duration = Duration::from_secs(2);

/// The timeout of [`Request::Adopt`], which waits for three fsyncs.
const ADOPT_TIMEOUT: Duration = Duration::from_secs(10);

/// The pause between attempts. It is short, because an attempt costs only one small call per member.
pub(super) const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// A warning with the reason for the wait is logged once per this many failed attempts.
pub(super) const ATTEMPTS_PER_NOTICE: u32 = 25;

pub(in crate::node) const UNEXPECTED: &str = "its response does not match the request";

/// The initial members by name, with the peer address of each.
pub type FirstMembers = BTreeMap<String, String>;

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::node) enum Request {
    /// Asks a node for its identity.
    Probe,
    /// Assigns an identity to a node. The [`initial_level`] may follow.
    Adopt(Identity),
    /// Asks a node which etcd member its data was migrated from (`takeover`).
    EtcdOrigin,
}

impl PeerRequest for Request {
    const TYPE: MessageType = MessageType::Bootstrap;
    type Address = ();
    type Response = Response;

    fn channel(&self) -> Channel {
        Channel::Control
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::node) enum Response {
    /// The node has no identity, and was started with these initial members. With none, it waits to be added.
    Pristine { member: Member, first_members: FirstMembers },
    /// The node has an identity. `initialized` is set if it has ever had a log entry or a vote.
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

/// This node's identity, during and after bootstrap. Answers bootstrap messages for as long as the node runs.
pub(in crate::node) struct LocalIdentity {
    member: Member,
    first_members: Option<FirstMembers>,
    settings: ComparedSettings,
    former_members: FormerMembers,
    directory: Arc<Directory>,
    identity: Mutex<Option<Identity>>,
    /// Set while the node rejoins, to its former cluster if that is known. Its directory then counts as empty, and its
    /// data is quarantined when a new identity arrives.
    rejoining: Mutex<Option<Option<ClusterId>>>,
    identified: latest_value::Sender<bool>,
    /// Whether Raft has ever had an entry or a vote; `None` until the log is open.
    initialized: latest_value::Sender<Option<bool>>,
}

impl LocalIdentity {
    pub(in crate::node) fn new(
        member: Member,
        first_members: Option<FirstMembers>,
        directory: Arc<Directory>,
        identity: Option<Identity>,
    ) -> Self {
        let identified = latest_value::Sender::new(identity.is_some());
        let has_log = identity.as_ref().is_some_and(|identity| identity.has_log);
        let initialized = latest_value::Sender::new(if has_log { None } else { Some(false) });
        let (identity, rejoining) = (Mutex::new(identity), Mutex::default());
        let settings = ComparedSettings::default();
        let former_members = FormerMembers::read(directory.path());
        Self {
            member,
            first_members,
            settings,
            former_members,
            directory,
            identity,
            rejoining,
            identified,
            initialized,
        }
    }

    pub(super) fn with_settings(self, settings: ComparedSettings) -> Self {
        Self { settings, ..self }
    }

    /// What this node reports about itself.
    pub(in crate::node) fn profile(&self) -> Profile {
        Profile {
            cluster: self.identity_cluster(),
            lineage: self.directory.lineage(),
            settings: self.settings.clone(),
            former_members: self.former_members.applies().then(|| self.former_members.clone()),
        }
    }

    /// The name and addresses that this node was started with.
    pub(in crate::node) fn member(&self) -> &Member {
        &self.member
    }

    pub(in crate::node) fn identity(&self) -> Option<Identity> {
        self.identity.lock().clone()
    }

    /// The cluster of [`Self::identity`], without a copy of the name.
    pub(in crate::node) fn identity_cluster(&self) -> Option<ClusterId> {
        self.identity.lock().as_ref().map(|identity| identity.cluster)
    }

    /// From now on this node waits for a new identity from its former cluster. Nothing in its directory changes until
    /// that arrives.
    pub(in crate::node) fn begin_rejoin(&self, cluster: Option<ClusterId>) {
        *self.rejoining.lock() = Some(cluster);
        *self.identity.lock() = None;
        self.identified.send_replace(false);
        self.set_initialized(false);
    }

    /// Records that this node is a member, after the leader has reported that the change is committed.
    pub(in crate::node) fn record_membership(&self, others: &[String]) {
        let Some(Identity { cluster, id, .. }) = self.identity() else { return };
        let members = LastMembers { cluster, me: id, peer_addrs: others.to_vec() };
        if let Err(error) = members.write(self.directory.path()) {
            tracing::warn!(%error, "can't record that this node is a member");
        }
        self.set_initialized(true);
    }

    /// Whether this node is known to have become a member under the id that it has.
    pub(super) fn was_member(&self) -> bool {
        let saved = LastMembers::read(self.directory.path());
        let is_it = |mine: Identity| saved.is_some_and(|saved| (saved.cluster, saved.me) == (mine.cluster, mine.id));
        self.identity().is_some_and(is_it)
    }

    /// Whether the next start bootstraps a cluster without asking any other node. The first member of a cluster that
    /// has grown may still list only itself, so saved addresses of other members count too.
    pub(super) fn bootstraps_alone(&self) -> bool {
        self.first_members.as_ref().is_some_and(|first| first.len() == 1)
            && self.identity().is_none()
            && !self.is_rejoining()
            && LastMembers::read(self.directory.path()).is_none_or(|last| last.peer_addrs.is_empty())
    }

    /// Whether this node waits for a new identity to replace its old one.
    pub(in crate::node) fn is_rejoining(&self) -> bool {
        self.rejoining.lock().is_some()
    }

    /// The cluster that this node is or was in, where known.
    pub(in crate::node) fn cluster(&self) -> Option<ClusterId> {
        self.identity().map(|identity| identity.cluster).or_else(|| self.rejoining.lock().flatten())
    }

    pub(in crate::node) fn directory(&self) -> &Directory {
        &self.directory
    }

    /// Records whether this node's Raft has ever had an entry or a vote.
    pub(super) fn set_initialized(&self, initialized: bool) {
        self.initialized.send_replace(Some(initialized));
    }

    /// Stores an identity if the node has none yet. Idempotent.
    pub(in crate::node) fn adopt(&self, offered: Identity) -> Result<(), String> {
        self.adopt_at(offered, Level::FIRST)
    }

    /// As [`Self::adopt`], with the [`initial_level`]. A repeated bootstrap can lower that level, because a member may
    /// have been replaced by an older version.
    fn adopt_at(&self, offered: Identity, level: Level) -> Result<(), String> {
        let level = level.clamp(Level::FIRST, Level::NEWEST);
        if offered.name != self.member.name {
            return Err(format!("this is {}, not {}", self.member.name, offered.name));
        }
        if let Some(cluster) = self.rejoining.lock().flatten().filter(|cluster| *cluster != offered.cluster) {
            return Err(format!(
                "the data of {} belongs to cluster {cluster}, not {}",
                self.member.name, offered.cluster
            ));
        }
        let mut identity = self.identity.lock();
        match &*identity {
            Some(mine) if (mine.cluster, mine.id) == (offered.cluster, offered.id) => {
                if mine.id.get() <= FIRST_IDS && *self.initialized.borrow() == Some(false) {
                    self.directory.lower_level(mine, level).map_err(|error| error.to_string())?;
                }
                return Ok(());
            }
            Some(mine) => return Err(format!("{} already belongs to cluster {}", mine.name, mine.cluster)),
            None => {}
        }
        if self.is_rejoining()
            && let Some(folder) =
                quarantine::quarantine_data(self.directory.path()).map_err(|error| error.to_string())?
        {
            tracing::warn!(folder = %folder.display(), "the previous data of this node was quarantined");
        }
        let lineage = if self.first_members.is_some() && offered.id.get() <= FIRST_IDS {
            Lineage { token: self.settings.token, phase: Phase::New, ..Lineage::default() }
        } else {
            Lineage::default()
        };
        self.directory.write_new_identity(&offered, level, lineage).map_err(|error| error.to_string())?;
        *self.rejoining.lock() = None;
        *identity = Some(offered);
        self.identified.send_replace(true);
        Ok(())
    }

    /// Deletes the data and the identity of a migrated copy that has never served.
    pub(super) fn discard_data(&self) -> Result<(), DirectoryError> {
        // A quarantine first, because it can be continued after a crash.
        quarantine::quarantine_data(self.directory.path())?;
        for folder in quarantine::folders(self.directory.path())? {
            std::fs::remove_dir_all(&folder).map_err(files::failed("remove", &folder))?;
        }
        *self.rejoining.lock() = None;
        *self.identity.lock() = None;
        self.identified.send_replace(false);
        self.set_initialized(false);
        Ok(())
    }

    /// Changes the name in the identity file. Returns `false` if there was nothing to change.
    pub(in crate::node) fn rename(&self, name: &str) -> Result<bool, DirectoryError> {
        let mut identity = self.identity.lock();
        let Some(mine) = identity.as_mut().filter(|mine| mine.name != name) else { return Ok(false) };
        let renamed = Identity { name: name.to_owned(), ..mine.clone() };
        self.directory.write_identity(&renamed)?;
        *mine = renamed;
        Ok(true)
    }

    /// Records a format level in the identity file, so that releases without it refuse the directory.
    pub(in crate::node) fn mark_level(&self, level: Level) -> Result<(), DirectoryError> {
        match &*self.identity.lock() {
            Some(mine) => self.directory.mark_level(mine, level),
            None => Ok(()),
        }
    }

    /// Records that the log was created and may hold a vote from now on.
    pub(super) fn mark_log(&self) -> Result<Option<Identity>, DirectoryError> {
        let mut identity = self.identity.lock();
        if let Some(mine) = identity.as_mut()
            && !mine.has_log
        {
            let marked = Identity { has_log: true, ..mine.clone() };
            self.directory.write_identity(&marked)?;
            *mine = marked;
        }
        Ok(identity.clone())
    }

    /// Answers a bootstrap message.
    pub(in crate::node) fn handle(&self, request: &[u8]) -> Option<Bytes> {
        let response = match Request::decode(request).map_err(describe_decode_error) {
            Ok(((), Request::Probe)) => self.probe_response(),
            Ok(((), Request::EtcdOrigin)) => match EtcdOrigin::read(self.directory.path()) {
                Ok(Some(origin)) => Response::EtcdOrigin(Box::new(origin)),
                Ok(None) => Response::Refused(
                    "its data was not migrated from an etcd data directory; if it serves the cluster already, remove \
                     this member, and add it with an empty directory"
                        .into(),
                ),
                Err(error) => Response::Refused(error.to_string()),
            },
            Ok(((), Request::Adopt(identity))) => match self.adopt_at(identity, initial_level::read(request)) {
                Ok(()) => self.probe_response(),
                Err(reason) => Response::Refused(reason),
            },
            Err(reason) => Response::Refused(reason),
        };
        Some(self.profile().append_to(&Request::encode_response(&response)))
    }

    fn probe_response(&self) -> Response {
        let member = self.member.clone();
        match &*self.identity.lock() {
            Some(identity) => match *self.initialized.borrow() {
                Some(initialized) => Response::Identified { member, identity: identity.clone(), initialized },
                None => Response::Refused("it is starting".into()),
            },
            None if self.is_rejoining() => Response::Pristine { member, first_members: FirstMembers::new() },
            None => Response::Pristine { member, first_members: self.first_members.clone().unwrap_or_default() },
        }
    }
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

async fn attempt_once(
    local: &LocalIdentity,
    transport: &Arc<dyn Transport>,
    first_members: &FirstMembers,
    coordinates: bool,
) -> Result<Attempt, BootstrapError> {
    let me = &local.member.name;
    let others: Vec<(&String, &String)> = first_members.iter().filter(|(name, _)| *name != me).collect();
    let answers = probe_initial_members(local, &**transport, &others).await?;

    let mut members = BTreeMap::from([(me.clone(), local.member.clone())]);
    let mut cluster = local.identity().map(|identity| identity.cluster);
    let mut waiting = Vec::new();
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
            let (address, found, expected) = ((*address).clone(), member.name, (*name).clone());
            return Err(BootstrapError::OtherNode { address, found, expected });
        }
        members.insert(member.name.clone(), member);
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

/// Asks the other initial members, given by name and address. Fails if this node must not bootstrap with them.
async fn probe_initial_members(
    local: &LocalIdentity,
    transport: &dyn Transport,
    others: &[(&String, &String)],
) -> Result<Vec<Result<Response, String>>, BootstrapError> {
    let replies =
        join_all(others.iter().map(|(_, address)| ask_with_profile(transport, address, &Request::Probe, None))).await;
    let mut profiles = Vec::new();
    let mut answers = Vec::new();
    for ((name, _), reply) in others.iter().zip(replies) {
        answers.push(reply.map(|(response, profile)| {
            profiles.push((name.as_str(), profile));
            response
        }));
    }
    if local.identity().is_none() {
        let me = &local.member.name;
        token::check(&local.profile(), &profiles).map_err(|why| BootstrapError::NotTaken { name: me.clone(), why })?;
        check_not_bootstrapped(me, others.iter().map(|(name, _)| *name).zip(&answers))?;
    }
    Ok(answers)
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
        match initial_level::assign(&**transport, address, identity(name), level).await {
            Ok(Response::Identified { identity: theirs, .. }) if theirs.cluster == cluster => {}
            Ok(other) => return Ok(Attempt::Waiting(format!("{name} at {address}: {other:?}"))),
            Err(reason) => return Ok(Attempt::Waiting(format!("{name} at {address}: {reason}"))),
        }
    }
    if let Err(reason) = local.adopt_at(identity(me), level) {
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
    let show = |list: &FirstMembers| {
        list.iter().map(|(name, address)| format!("{name}={address}")).collect::<Vec<_>>().join(",")
    };
    Err(BootstrapError::OtherList { peer: peer.to_owned(), theirs: show(theirs), ours: show(ours) })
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
    let message = introduction.map_or_else(|| request.encode(()), |mine| Request::TYPE.encode(&(request, mine)));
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
