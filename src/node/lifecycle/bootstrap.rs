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
//! 0xF0 | version (1) | postcard of Request or Response
//! ```
//!
//! Members can start in any order. After a crash, bootstrap continues at the next start. `membership` sends the same
//! messages to nodes that join later.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::clock;
use crate::host;
use crate::latest_value;
use crate::node::datadir::directory::{Directory, DirectoryError, Identity};
use crate::node::datadir::last_members::LastMembers;
use crate::node::datadir::quarantine;
use crate::state::Level;
use crate::transport::{Channel, Transport};
use crate::types::{ClusterId, Member, NodeId};

/// The first byte of these messages.
pub(in crate::node) const BOOTSTRAP: u8 = 0xF0;

/// The newest format of these messages.
const VERSION: u8 = 2;

/// How long one question may take.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);

/// Pause between attempts: short, for an attempt costs one small call a member.
const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// After this many attempts without success the operator is told what is waited for, and again each as many.
const ATTEMPTS_PER_NOTICE: u32 = 25;

/// The first members by name, with the peer address of each.
pub type FirstMembers = BTreeMap<String, String>;

#[derive(Debug, Serialize, Deserialize)]
pub(in crate::node) enum Request {
    /// Who are you?
    Probe,
    /// Take this identity.
    Adopt(Identity),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::node) enum Response {
    /// An empty directory, started with this list; an empty list waits to be added to a cluster.
    Pristine { member: Member, first_members: FirstMembers },
    /// An identity. `initialized` if it has ever had a log entry or a vote.
    Identified { member: Member, identity: Identity, initialized: bool },
    /// The question was not understood or can't be granted.
    Refused(String),
}

/// Why no cluster is formed or joined.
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
    /// The list of first members differs between nodes.
    #[error("{peer} was started with another --initial-cluster ({theirs}) than this node ({ours}); make them the same")]
    OtherList {
        /// Who.
        peer: String,
        /// Its list.
        theirs: String,
        /// The list of this node.
        ours: String,
    },
    /// Another node answers under the address of a first member.
    #[error("{address} answered as {found}, but --initial-cluster says {expected}; correct the list")]
    OtherNode {
        /// The address.
        address: String,
        /// Who answered.
        found: String,
        /// Who was expected.
        expected: String,
    },
    /// The cluster does not take this node.
    #[error("{name} could not join the cluster: {why}")]
    NotTaken {
        /// This node.
        name: String,
        /// What its leader said.
        why: String,
    },
    /// The identity can't be written.
    #[error(transparent)]
    Directory(#[from] DirectoryError),
}

/// What this node knows of itself while, and after, the cluster is formed. Answers probes for as long as it runs.
pub(in crate::node) struct LocalIdentity {
    member: Member,
    first_members: Option<FirstMembers>,
    directory: Arc<Directory>,
    identity: Mutex<Option<Identity>>,
    /// Set where what this node had is of no use any more: it counts as empty, and goes aside for an identity. The cluster
    /// it was of, where known.
    given_up: Mutex<Option<Option<ClusterId>>>,
    identified: latest_value::Sender<bool>,
    /// `None` until Raft has told.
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
        let (identity, given_up) = (Mutex::new(identity), Mutex::default());
        Self { member, first_members, directory, identity, given_up, identified, initialized }
    }

    /// This node, as it is started.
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

    /// From now on this node waits for a new identity from its former cluster. Nothing in its directory changes until that
    /// arrives.
    pub(in crate::node) fn begin_rejoin(&self, cluster: Option<ClusterId>) {
        *self.given_up.lock() = Some(cluster);
        *self.identity.lock() = None;
        self.identified.send_replace(false);
        self.set_initialized(false);
    }

    /// Notes that this node is a member: a leader has said so, once a quorum had it.
    pub(in crate::node) fn note_member(&self, others: &[String]) {
        let Some(Identity { cluster, id, .. }) = self.identity() else { return };
        let members = LastMembers { cluster, me: id, peer_addrs: others.to_vec() };
        if let Err(error) = members.write(self.directory.path()) {
            tracing::warn!(%error, "can't record that this node is a member");
        }
        self.set_initialized(true);
    }

    /// Whether this node is known to have become a member under the id that it has.
    pub(super) fn was_member(&self) -> bool {
        let noted = LastMembers::read(self.directory.path());
        let is_it = |mine: Identity| noted.is_some_and(|noted| (noted.cluster, noted.me) == (mine.cluster, mine.id));
        self.identity().is_some_and(is_it)
    }

    /// Whether this node waits for a new identity to replace its old one.
    pub(in crate::node) fn is_rejoining(&self) -> bool {
        self.given_up.lock().is_some()
    }

    /// The cluster that this node is or was in, where known.
    pub(in crate::node) fn cluster(&self) -> Option<ClusterId> {
        self.identity().map(|identity| identity.cluster).or_else(|| self.given_up.lock().flatten())
    }

    /// Where this node's data lies.
    pub(in crate::node) fn directory(&self) -> &Directory {
        &self.directory
    }

    /// Tells whether this node's Raft has ever had an entry or a vote.
    pub(super) fn set_initialized(&self, initialized: bool) {
        self.initialized.send_replace(Some(initialized));
    }

    /// Writes an identity, if there is none yet; the same one again is fine.
    pub(in crate::node) fn adopt(&self, offered: Identity) -> Result<(), String> {
        if offered.name != self.member.name {
            return Err(format!("this is {}, not {}", self.member.name, offered.name));
        }
        if let Some(cluster) = self.given_up.lock().flatten().filter(|cluster| *cluster != offered.cluster) {
            return Err(format!(
                "the data of {} belongs to cluster {cluster}, not {}",
                self.member.name, offered.cluster
            ));
        }
        let mut identity = self.identity.lock();
        match &*identity {
            Some(mine) if (mine.cluster, mine.id) == (offered.cluster, offered.id) => return Ok(()),
            Some(mine) => return Err(format!("{} already belongs to cluster {}", mine.name, mine.cluster)),
            None => {}
        }
        if self.is_rejoining()
            && let Some(aside) = quarantine::set_aside(self.directory.path()).map_err(|error| error.to_string())?
        {
            tracing::warn!(folder = %aside.display(), "the previous data of this node was quarantined");
        }
        self.directory.write_identity(&offered).map_err(|error| error.to_string())?;
        *self.given_up.lock() = None;
        *identity = Some(offered);
        self.identified.send_replace(true);
        Ok(())
    }

    /// Writes another name into the identity; returns whether it was another.
    pub(in crate::node) fn rename(&self, name: &str) -> Result<bool, DirectoryError> {
        let mut identity = self.identity.lock();
        let Some(mine) = identity.as_mut().filter(|mine| mine.name != name) else { return Ok(false) };
        let renamed = Identity { name: name.to_owned(), ..mine.clone() };
        self.directory.write_identity(&renamed)?;
        *mine = renamed;
        Ok(true)
    }

    /// Has programs refuse the directory that do not know a format level.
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

    /// Answers one forming message.
    pub(in crate::node) fn handle(&self, request: &[u8]) -> Option<Bytes> {
        let response = match decode::<Request>(request) {
            Ok(Request::Probe) => self.introduce(),
            Ok(Request::Adopt(identity)) => match self.adopt(identity) {
                Ok(()) => self.introduce(),
                Err(reason) => Response::Refused(reason),
            },
            Err(reason) => Response::Refused(reason),
        };
        Some(encode(&response))
    }

    fn introduce(&self) -> Response {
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
    /// Set where this node must write the first membership.
    pub(in crate::node) members: Option<BTreeMap<NodeId, Member>>,
}

/// One attempt's findings.
enum Attempt {
    BootstrapOutcome(BootstrapOutcome),
    /// Not yet; for whom or what is waited.
    Waiting(String),
}

/// Forms the cluster or waits until it is formed.
pub(in crate::node) async fn form(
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
            // The other node's list may be the wrong one. It reports that only if its next probe gets a response.
            tokio::time::sleep(CALL_TIMEOUT * 2 + RETRY_PAUSE).await;
        }
        match result? {
            Attempt::BootstrapOutcome(formed) => return Ok(formed),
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
    unreachable!("attempts are not counted to their end within the age of the universe")
}

async fn attempt_once(
    local: &LocalIdentity,
    transport: &Arc<dyn Transport>,
    first_members: &FirstMembers,
    coordinates: bool,
) -> Result<Attempt, BootstrapError> {
    let me = &local.member.name;
    let others: Vec<(&String, &String)> = first_members.iter().filter(|(name, _)| *name != me).collect();
    let answers = join_all(others.iter().map(|(_, address)| ask(&**transport, address, &Request::Probe))).await;

    if local.identity().is_none() {
        check_formed(me, others.iter().map(|(name, _)| *name).zip(&answers))?;
    }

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
    hand_out(local, transport, first_members, cluster, members).await
}

/// The coordinator's part once everybody has answered.
async fn hand_out(
    local: &LocalIdentity,
    transport: &Arc<dyn Transport>,
    first_members: &FirstMembers,
    cluster: Option<ClusterId>,
    members: BTreeMap<String, Member>,
) -> Result<Attempt, BootstrapError> {
    let cluster = cluster.unwrap_or_else(random_cluster_id);
    let ids: BTreeMap<&String, NodeId> = first_members.keys().zip((1..).map(NodeId::new)).collect();
    let identity = |name: &String| Identity { cluster, id: ids[name], name: name.clone(), has_log: false };
    let me = &local.member.name;
    for (name, address) in first_members.iter().filter(|(name, _)| *name != me) {
        match ask(&**transport, address, &Request::Adopt(identity(name))).await {
            Ok(Response::Identified { identity: theirs, .. }) if theirs.cluster == cluster => {}
            Ok(other) => return Ok(Attempt::Waiting(format!("{name} at {address}: {other:?}"))),
            Err(reason) => return Ok(Attempt::Waiting(format!("{name} at {address}: {reason}"))),
        }
    }
    if let Err(reason) = local.adopt(identity(me)) {
        return Ok(Attempt::Waiting(reason));
    }
    let Some(mine) = local.identity() else { return Ok(Attempt::Waiting("this node's own identity".into())) };
    let members = members.into_iter().map(|(name, member)| (ids[&name], member)).collect();
    Ok(Attempt::BootstrapOutcome(BootstrapOutcome { identity: mine, members: Some(members) }))
}

/// Ends the forming where first members are in a cluster already.
fn check_formed<'a>(
    me: &str,
    answers: impl Iterator<Item = (&'a String, &'a Result<Response, String>)>,
) -> Result<(), BootstrapError> {
    let formed: BTreeMap<ClusterId, &String> = answers
        .filter_map(|(name, answer)| match answer {
            Ok(Response::Identified { identity, initialized: true, .. }) => Some((identity.cluster, name)),
            _ => None,
        })
        .collect();
    match formed.first_key_value() {
        None => Ok(()),
        Some((cluster, _)) if formed.len() == 1 => {
            Err(BootstrapError::Wiped { name: me.to_owned(), cluster: *cluster })
        }
        // One was made of what the other has left; which one is to go on, only a person knows.
        Some(_) => {
            let members = formed.iter().map(|(cluster, name)| format!("{name} to {cluster}"));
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
    let deadline = clock::now() + CALL_TIMEOUT;
    let call = transport.ask_anybody(address, Channel::Control, encode(request), deadline);
    decode(&call.await.map_err(|error| error.to_string())?)
}

/// A number below 2^53, so that JSON carries it exactly.
pub(super) fn random_cluster_id() -> ClusterId {
    ClusterId::new(host::random() % crate::types::limits::JSON_INTEGER_MAX + 1)
}

fn encode<T: Serialize>(value: &T) -> Bytes {
    let out = postcard::to_io(value, vec![BOOTSTRAP, VERSION]);
    Bytes::from(out.expect("plain data into a growing vector can't fail"))
}

fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, String> {
    match bytes {
        [BOOTSTRAP, VERSION, body @ ..] => postcard::from_bytes(body).map_err(|error| error.to_string()),
        [BOOTSTRAP, version, ..] => Err(format!(
            "bootstrap message format {version} is not known here (this node speaks {VERSION}); run the same version \
             on all members"
        )),
        _ => Err("not a bootstrap message".into()),
    }
}

#[cfg(test)]
mod tests;
