//! This node's identity in memory, and its side of the bootstrap messages, which report the identity or assign one.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;

use super::{FirstMembers, Request, Response, describe_decode_error, initial_level, show_list};
use crate::clock::{self, Instant};
use crate::host::data_files::Replacement;
use crate::latest_value;
use crate::node::access::AccessPolicy;
use crate::node::cluster::profile::{ComparedSettings, Profile};
use crate::node::datadir::directory::{Directory, Identity};
use crate::node::datadir::error::DirectoryError;
use crate::node::datadir::last_members::LastMembers;
use crate::node::datadir::lineage::{Lineage, Phase};
use crate::node::datadir::requests::{self, JoinRequest};
use crate::node::datadir::{files, markers, quarantine};
use crate::node::lifecycle::etcd_origin::EtcdOrigin;
use crate::node::peer_call::PeerRequest;
use crate::raft::FormerMembers;
use crate::state::Level;
use crate::types::limits::FIRST_IDS;
use crate::types::{ClusterId, Member, NodeId, Term};

/// This node's identity, during and after bootstrap. Answers bootstrap messages for as long as the node runs.
pub(in crate::node) struct LocalIdentity {
    pub(super) member: Member,
    /// The members of `--initial-cluster`.
    first_members: Option<FirstMembers>,
    /// Whether the operator can give this node the initial members instead.
    accepts_bootstrap_requests: bool,
    /// The initial members that the operator has given, until the bootstrap is complete.
    requested_members: Mutex<Option<FirstMembers>>,
    /// Why this node takes part in no bootstrap at present.
    bootstrap_obstacle: Mutex<Option<String>>,
    /// The highest term of the initial members, while none of them has an entry.
    bootstrap_term: Mutex<Term>,
    settings: ComparedSettings,
    access: AccessPolicy,
    /// Why the cluster does not admit this node, and since when.
    refusal: Mutex<Option<(String, Instant)>>,
    former_members: Mutex<FormerMembers>,
    directory: Arc<Directory>,
    identity: Mutex<Option<Identity>>,
    /// Set while the node rejoins, to its former cluster if that is known. Its directory then counts as empty, and its
    /// data is quarantined when a new identity arrives.
    rejoining: Mutex<Option<Option<ClusterId>>>,
    /// Set while the node rejoins because the operator has requested that.
    join_request: Mutex<Option<JoinRequest>>,
    /// Held while a new identity or the operator's initial members are stored.
    adopting: Mutex<()>,
    pub(super) identified: latest_value::Sender<bool>,
    /// Whether Raft has ever had an entry; `None` until the log is open.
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
        Self {
            member,
            first_members,
            accepts_bootstrap_requests: false,
            requested_members: Mutex::default(),
            bootstrap_obstacle: Mutex::default(),
            bootstrap_term: Mutex::default(),
            settings: ComparedSettings::default(),
            access: AccessPolicy::default(),
            refusal: Mutex::default(),
            former_members: Mutex::new(FormerMembers::read(directory.path())),
            directory,
            identity: Mutex::new(identity),
            rejoining: Mutex::default(),
            join_request: Mutex::default(),
            adopting: Mutex::default(),
            identified,
            initialized,
        }
    }

    pub(in crate::node) fn with_settings(self, settings: ComparedSettings, access: AccessPolicy) -> Self {
        Self { settings, access, ..self }
    }

    pub(in crate::node) const fn access(&self) -> &AccessPolicy {
        &self.access
    }

    /// Why the cluster has not admitted this node, with the command that does, and since when. A node can have an id
    /// and still wait, because the leader may fail before the change is committed.
    pub(in crate::node) fn refusal(&self) -> Option<(String, Instant)> {
        let refusal = self.refusal.lock().clone();
        refusal.filter(|_| self.identity_cluster().is_none() || *self.initialized.borrow() == Some(false))
    }

    /// Returns whether the reason is new.
    pub(in crate::node) fn note_refusal(&self, why: Option<&str>) -> bool {
        let mut known = self.refusal.lock();
        let is_new = known.as_ref().map(|(known, _)| known.as_str()) != why;
        if is_new {
            *known = why.map(|why| (why.to_owned(), clock::now()));
        }
        is_new
    }

    /// What this node reports about itself.
    pub(in crate::node) fn profile(&self) -> Profile {
        let former_members = self.former_members.lock().clone();
        Profile {
            cluster: self.identity_cluster(),
            lineage: self.directory.lineage(),
            settings: self.settings.clone(),
            former_members: former_members.applies().then_some(former_members),
            bootstrap_term: self.bootstrap_term(),
            resumption: None,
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
    pub(in crate::node) fn was_member(&self) -> bool {
        let saved = LastMembers::read(self.directory.path());
        let is_it = |mine: Identity| saved.is_some_and(|saved| (saved.cluster, saved.me) == (mine.cluster, mine.id));
        self.identity().is_some_and(is_it)
    }

    /// As [`Self::begin_rejoin`], for the cluster that the operator has named. The old data is then preserved.
    pub(in crate::node) fn begin_requested_join(&self, request: JoinRequest) {
        let cluster = request.cluster;
        *self.join_request.lock() = Some(request);
        self.begin_rejoin(Some(cluster));
    }

    pub(in crate::node) fn has_join_request(&self) -> bool {
        self.join_request.lock().is_some()
    }

    /// Waits until this node has an identity, for `timeout` at most.
    pub(in crate::node) async fn await_identity(&self, timeout: Duration) {
        let mut identified = self.identified.subscribe();
        if self.identity_cluster().is_none() {
            let _ = tokio::time::timeout(timeout, identified.next_change()).await;
        }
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

    /// Records whether this node's Raft has ever had an entry.
    pub(in crate::node) fn set_initialized(&self, initialized: bool) {
        self.initialized.send_replace(Some(initialized));
    }

    /// Stores an identity if the node has none yet. Idempotent.
    pub(in crate::node) fn adopt(&self, offered: Identity) -> Result<(), String> {
        self.adopt_at(offered, Level::FIRST, None)
    }

    /// As [`Self::adopt`], with the [`initial_level`]. A repeated bootstrap can lower that level, because a member may
    /// have been replaced by an older version. The coordinator's `members` must be this node's too.
    pub(super) fn adopt_at(
        &self,
        offered: Identity,
        level: Level,
        members: Option<&FirstMembers>,
    ) -> Result<(), String> {
        let level = level.clamp(Level::FIRST, Level::NEWEST);
        let name = &self.member.name;
        if offered.name != *name {
            return Err(format!("this is {name}, not {}", offered.name));
        }
        let Some(_adopting) = self.adopting.try_lock() else {
            return Err(format!("{name} is still moving its old data, or storing another request"));
        };
        // Two coordinators could otherwise agree on this node's id, and both take id 1 in its cluster.
        members.map_or(Ok(()), |members| self.check_first_members(members))?;
        let expected = self.rejoining.lock().flatten();
        if let Some(cluster) = expected.filter(|cluster| *cluster != offered.cluster) {
            let why = if self.has_join_request() { "must join" } else { "has the data of" };
            return Err(format!("{name} {why} cluster {cluster}, not {}", offered.cluster));
        }
        match &*self.identity.lock() {
            Some(mine) if (mine.cluster, mine.id) == (offered.cluster, offered.id) => {
                if mine.id.get() <= FIRST_IDS && *self.initialized.borrow() == Some(false) {
                    self.directory.lower_level(mine, level).map_err(|error| error.to_string())?;
                }
                return Ok(());
            }
            Some(mine) => return Err(format!("{} already belongs to cluster {}", mine.name, mine.cluster)),
            None => {}
        }
        self.store_new_identity(offered, level).map_err(|error| error.to_string())
    }

    /// Moves any old data away, and writes the identity. The node reports its status meanwhile, because data on another
    /// disk is copied.
    fn store_new_identity(&self, identity: Identity, level: Level) -> Result<(), DirectoryError> {
        let dir = self.directory.path();
        let is_rejoining = self.is_rejoining();
        let request = self.join_request.lock().clone();
        if let Some(JoinRequest { cluster, addresses }) = request {
            if let Some(folder) = quarantine::preserve_data(dir)? {
                tracing::warn!(folder = %folder.display(), "the previous data of this node was moved, and is kept");
            }
            *self.former_members.lock() = FormerMembers::default();
            // The request is removed next. A node that restarts before it is a member still needs the addresses.
            LastMembers { cluster, me: NodeId::ZERO, peer_addrs: addresses }.write(dir)?;
        } else if is_rejoining && let Some(folder) = quarantine::quarantine_data(dir)? {
            tracing::warn!(folder = %folder.display(), "the previous data of this node was quarantined");
        }
        let lineage = match self.first_members().filter(|_| identity.id.get() <= FIRST_IDS) {
            Some(first) => {
                // The operator's request shows that a cluster of one is intended.
                let bootstrapped_at = (first.len() == 1 && self.first_members.is_some()).then(clock::wall);
                Lineage { token: self.settings.token, phase: Phase::New, bootstrapped_at, ..Lineage::default() }
            }
            None => Lineage::default(),
        };
        self.directory.write_new_identity(&identity, level, lineage)?;
        if is_rejoining && let Err(error) = markers::remove_outdated(dir, Replacement::Rejoin) {
            tracing::warn!(%error, "can't remove a file that belongs to the previous data of this node");
        }
        *self.refusal.lock() = None;
        let mut mine = self.identity.lock();
        *self.rejoining.lock() = None;
        *self.join_request.lock() = None;
        *mine = Some(identity);
        self.identified.send_replace(true);
        Ok(())
    }

    /// Deletes the data and the identity of a migrated copy that has never served.
    pub(in crate::node) fn discard_data(&self) -> Result<(), DirectoryError> {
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
    pub(in crate::node) fn mark_log(&self) -> Result<Option<Identity>, DirectoryError> {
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
            Ok(((), Request::Adopt(Identity { id, .. })))
                if id.get() <= FIRST_IDS && initial_level::read(request) < Level::LOWEST_SERVED =>
            {
                Response::Refused("an initial member runs a release before 0.4.0; upgrade it".into())
            }
            Ok(((), Request::Adopt(identity))) => {
                let members = initial_level::read_members(request);
                let adopted = self.adopt_at(identity, initial_level::read(request), members.as_ref());
                adopted.map_or_else(Response::Refused, |()| self.probe_response())
            }
            Err(reason) => Response::Refused(reason),
        };
        Some(self.profile().append_to(&Request::encode_response(&response)))
    }

    pub(super) fn probe_response(&self) -> Response {
        let member = self.member.clone();
        match &*self.identity.lock() {
            Some(identity) => match *self.initialized.borrow() {
                Some(initialized) => Response::Identified { member, identity: identity.clone(), initialized },
                None => Response::Refused("it is starting".into()),
            },
            None if self.is_rejoining() => Response::Pristine { member, first_members: FirstMembers::new() },
            None if let Some(obstacle) = self.bootstrap_obstacle() => Response::Refused(obstacle),
            None => Response::Pristine { member, first_members: self.first_members().unwrap_or_default() },
        }
    }
}

/// The initial members of a bootstrap.
impl LocalIdentity {
    /// From `--initial-cluster`, or from the operator.
    pub(in crate::node) fn first_members(&self) -> Option<FirstMembers> {
        self.first_members.clone().or_else(|| self.requested_members())
    }

    fn check_first_members(&self, offered: &FirstMembers) -> Result<(), String> {
        let name = &self.member.name;
        match self.first_members() {
            Some(own) if own == *offered => Ok(()),
            Some(own) => Err(format!("{name} has the initial members {}; give all nodes the same", show_list(&own))),
            // It has restarted without its list during the bootstrap, as after a discovery.
            None if self.identity_cluster().is_some() && *self.initialized.borrow() == Some(false) => Ok(()),
            None => Err(format!("{name} is not waiting for a bootstrap")),
        }
    }

    pub(in crate::node) fn requested_members(&self) -> Option<FirstMembers> {
        self.requested_members.lock().clone()
    }

    pub(in crate::node) fn bootstrap_obstacle(&self) -> Option<String> {
        self.bootstrap_obstacle.lock().clone()
    }

    pub(in crate::node) fn set_bootstrap_obstacle(&self, obstacle: Option<String>) {
        *self.bootstrap_obstacle.lock() = obstacle;
    }

    pub(in crate::node) fn bootstrap_term(&self) -> Term {
        *self.bootstrap_term.lock()
    }

    pub(in crate::node) fn raise_bootstrap_term(&self, term: Term) {
        let mut highest = self.bootstrap_term.lock();
        *highest = term.max(*highest);
    }

    /// Lets the operator bootstrap with this node, and continues a bootstrap that was requested before a restart.
    pub(in crate::node) fn accept_bootstrap_requests(&mut self) {
        self.accepts_bootstrap_requests = true;
        *self.requested_members.get_mut() = requests::read_bootstrap(self.directory.path());
    }

    /// Whether the operator can request a bootstrap, or has requested one that is not complete.
    pub(in crate::node) fn awaits_bootstrap(&self) -> bool {
        self.accepts_bootstrap_requests
            && !self.is_rejoining()
            && (self.identity_cluster().is_none() || self.requested_members().is_some())
    }

    /// Durably stores the operator's initial members. They can change until this node has an identity.
    pub(in crate::node) fn request_bootstrap(&self, members: FirstMembers) -> Result<(), String> {
        let _adopting = self.adopting.lock();
        let name = &self.member.name;
        match (self.identity_cluster(), self.requested_members()) {
            (_, Some(earlier)) if earlier == members => Ok(()),
            (Some(_), Some(earlier)) => Err(format!(
                "{name} has its id in an unfinished bootstrap of {}; use the endpoints of these nodes, or stop {name} \
                 and empty its data directory",
                show_list(&earlier)
            )),
            (Some(cluster), None) => Err(format!("{name} already belongs to cluster {cluster}")),
            (None, _) => {
                requests::write_bootstrap(self.directory.path(), &members).map_err(|error| error.to_string())?;
                *self.requested_members.lock() = Some(members);
                Ok(())
            }
        }
    }

    /// Removes the operator's request, so that no later loss of data can lead to a bootstrap.
    pub(in crate::node) fn end_bootstrap(&self) {
        let _adopting = self.adopting.lock();
        self.remove_request();
    }

    /// Gives up the request for these members in favour of another bootstrap, unless this node has its id already.
    pub(in crate::node) fn withdraw_bootstrap(&self, members: &FirstMembers) {
        let _adopting = self.adopting.lock();
        if self.identity_cluster().is_none() && self.requested_members().as_ref() == Some(members) {
            self.remove_request();
        }
    }

    fn remove_request(&self) {
        *self.requested_members.lock() = None;
        if let Err(error) = requests::remove_bootstrap(self.directory.path()) {
            tracing::warn!(%error, "can't remove the request to bootstrap; the next start tries again");
        }
    }
}
