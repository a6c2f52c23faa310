//! Keeps a second cluster from serving beside the real one (ADRs 30 and 35).
//!
//! A node holds back, which means that it serves no data and adds no member, in these cases:
//!
//! - It was restored, and another copy of the same cluster runs at an address in its configuration. An established
//!   copy also counts if it has this node in its own configuration.
//! - It has bootstrapped an empty cluster, and another cluster calls it as a member.
//! - It has bootstrapped alone minutes ago, and a cluster with a quorum claims it by its name and address.
//! - A recovery has replaced its cluster while that was down (`resumption`).
//!
//! The first two are possible only until the cluster is established. Raft keeps running, so a member that holds back
//! finds out when a client has written through another member.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;

use super::profile::Introduction;
use super::resumption::Resumption;
use crate::clock::{self, Instant};
use crate::host;
use crate::node::datadir::lineage::{Lineage, Phase};
use crate::node::datadir::successor::{Relation, Successor};
use crate::node::lifecycle::bootstrap::LocalIdentity;
use crate::raft::RaftNode;
use crate::state::command::{Command, Operation};
use crate::state::{Principal, UserChange, UserEdit};
use crate::types::limits::FIRST_IDS;
use crate::types::{ClusterId, KeyRange};

/// How long a sibling's probe counts as evidence.
const INTRODUCTION_AGE_MAX: Duration = Duration::from_secs(60);

/// For this long after its bootstrap, a lone node holds back for a cluster that claims it, even after a write.
const CLAIM_PERIOD: Duration = Duration::from_mins(30);

/// Another cluster that responds at the address of a configured member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::node) struct OtherCluster {
    pub(in crate::node) id: ClusterId,
    pub(in crate::node) lineage: Lineage,
}

/// Why a node holds back.
pub(in crate::node) struct Hold {
    pub(in crate::node) detail: String,
    pub(in crate::node) action: &'static str,
}

impl Hold {
    fn claimed_by(cluster: ClusterId) -> Self {
        Self {
            detail: format!(
                "it has bootstrapped a new, empty cluster, but cluster {cluster} has a member at its peer address"
            ),
            action: "stop this node, move its data directory away, and start it with --join. In etcd mode, list all \
                     members in --initial-cluster, and set --initial-cluster-state existing. See \
                     docs/runbooks.md#two-clusters-share-addresses",
        }
    }

    fn for_successor(Successor { cluster, address, relation }: Successor) -> Self {
        Self {
            detail: match relation {
                Relation::Recovered => format!("a recovery has replaced its cluster by cluster {cluster} at {address}"),
                Relation::Original => format!(
                    "it has bootstrapped a new cluster, but cluster {cluster} at {address} has a member with its name \
                     and peer address"
                ),
            },
            action: "run 'quorate node rejoin' on this node. Without a configuration file, move its data away, and let \
                     it join. If the other cluster is the wrong one, run 'quorate node resume --data-dir DIR' instead. \
                     See docs/runbooks.md#two-clusters-share-addresses",
        }
    }

    fn beside_sibling(mine: &Lineage, address: &str, other: &OtherCluster) -> Self {
        let mut detail =
            format!("it was restored as a cluster of its own, and so was cluster {} at {address}", other.id);
        if other.lineage.phase == Phase::Established {
            detail += ", which is in use";
        }
        if let (Some(here), Some(there)) = (mine.parent_end, other.lineage.parent_end) {
            let source = match here.cmp(&there) {
                std::cmp::Ordering::Less => "older data",
                std::cmp::Ordering::Equal => "the same log entry",
                std::cmp::Ordering::Greater => "newer data",
            };
            detail += &format!(". This node began from {source} (last_log {here} here, {there} there)");
        }
        Self {
            detail,
            action: "restore only one member. Stop the others, and move their data directories away. Restart the one \
                     that you keep, and let the others join it. See docs/runbooks.md#two-clusters-share-addresses",
        }
    }
}

/// Decides whether this node holds back.
pub(in crate::node) struct SplitGuard {
    local: Arc<LocalIdentity>,
    pub(in crate::node) resumption: Resumption,
    /// When this process found its directory empty, if it did.
    was_empty_at: Option<Instant>,
    /// Every request reads it.
    is_established: AtomicBool,
    /// By peer address.
    others: Mutex<BTreeMap<String, OtherCluster>>,
    /// The established sibling that probed this node last, and when.
    calling_sibling: Mutex<Option<(Introduction, Instant)>>,
    /// Makes concurrent first writes share one blocking thread.
    saving: tokio::sync::Mutex<()>,
}

impl SplitGuard {
    pub(in crate::node) fn new(local: Arc<LocalIdentity>) -> Self {
        Self {
            resumption: Resumption::new(),
            was_empty_at: local.identity_cluster().is_none().then(clock::now),
            local,
            is_established: AtomicBool::new(false),
            others: Mutex::default(),
            calling_sibling: Mutex::default(),
            saving: Default::default(),
        }
    }

    /// Why this node holds back, if it does. Cheap.
    pub(in crate::node) fn hold(&self, raft: &RaftNode) -> Option<Hold> {
        match self.phase(raft) {
            Phase::ClaimedBy(cluster) => Some(Hold::claimed_by(cluster)),
            _ if self.resumption.is_held() => self.resumption.successors().held_for.map(Hold::for_successor),
            Phase::Established => None,
            Phase::New => {
                let mine = self.local.directory().lineage();
                let sibling = self.others().into_iter().find(|(_, other)| other.lineage.is_sibling_of(&mine));
                sibling.map(|(address, other)| Hold::beside_sibling(&mine, &address, &other))
            }
        }
    }

    /// The current phase, which may not be saved yet.
    pub(in crate::node) fn phase(&self, raft: &RaftNode) -> Phase {
        if self.is_established.load(Ordering::Relaxed) {
            return Phase::Established;
        }
        let saved = self.local.directory().lineage();
        let is_restored = saved.parent.is_some();
        if saved.phase == Phase::Established || has_added_member(raft) || (!is_restored && has_data(raft)) {
            self.is_established.store(true, Ordering::Relaxed);
            return Phase::Established;
        }
        // After a recovery, calls from the old members are expected.
        let caller = raft.calling_cluster().filter(|_| !is_restored && saved.phase == Phase::New);
        caller.map_or(saved.phase, Phase::ClaimedBy)
    }

    /// Establishes the cluster, before a client learns that its write was or may have been committed.
    pub(in crate::node) async fn note_client_write(&self) {
        if self.is_established.load(Ordering::Relaxed) {
            return;
        }
        // A cluster that began empty need not wait for the disk: after a crash, its data shows the write.
        if self.local.directory().lineage().parent.is_some() {
            Box::pin(self.save(|saved| Lineage { phase: Phase::Established, ..saved })).await;
        }
        self.is_established.store(true, Ordering::Relaxed);
    }

    /// Changes the lineage on disk. A failure is only logged, because `neighbours` tries again.
    pub(super) async fn save(&self, change: impl FnOnce(Lineage) -> Lineage) {
        let _saving = self.saving.lock().await;
        let saved = self.local.directory().lineage();
        let changed = change(saved);
        if changed == saved {
            return;
        }
        let local = self.local.clone();
        let Ok(result) = host::blocking(move || local.directory().save_lineage(changed)).await else { return };
        match (result, changed.phase) {
            (Err(error), _) => tracing::warn!(%error, "can't update the identity file; retrying"),
            (Ok(()), Phase::ClaimedBy(cluster)) => {
                tracing::error!(%cluster, "refusing requests: another cluster has a member at this address");
            }
            (Ok(()), Phase::New | Phase::Established) => {}
        }
    }

    /// The other clusters that were found, by peer address.
    pub(in crate::node) fn others(&self) -> BTreeMap<String, OtherCluster> {
        let mut others = self.others.lock().clone();
        // This node may have joined the sibling since its call.
        let mine = self.local.identity_cluster();
        if let Some((caller, at)) = &*self.calling_sibling.lock()
            && at.elapsed() < INTRODUCTION_AGE_MAX
            && Some(caller.cluster) != mine
        {
            others.insert(caller.peer_addr.clone(), OtherCluster { id: caller.cluster, lineage: caller.lineage });
        }
        others
    }

    /// A new sibling holds back by itself. So a rehearsal with a copied configuration does not stop this node.
    pub(in crate::node) fn note_introduction(&self, caller: Introduction, raft: Option<&RaftNode>) {
        if raft.is_some_and(|raft| raft.roster().members.len() == 1) && self.is_claimed_by(&caller) {
            let Introduction { cluster, peer_addr: address, .. } = caller.clone();
            self.resumption.hold_for(Successor { cluster, address, relation: Relation::Original });
        }
        if caller.lineage.phase == Phase::Established
            && caller.lineage.is_sibling_of(&self.local.directory().lineage())
            && Some(caller.cluster) != self.local.identity_cluster()
        {
            *self.calling_sibling.lock() = Some((caller, clock::now()));
        }
    }

    pub(in crate::node) fn has_just_bootstrapped_alone(&self) -> bool {
        // After a power cut, the wall clock is often set only later.
        self.local.directory().lineage().bootstrapped_at.is_some_and(|at| {
            self.was_empty_at.is_some_and(|opened| opened.elapsed() < CLAIM_PERIOD)
                || Duration::from_millis(clock::wall().get().abs_diff(at.get())) < CLAIM_PERIOD
        })
    }

    /// Whether this node has just bootstrapped alone, under the name and address of a member of the caller's cluster.
    fn is_claimed_by(&self, caller: &Introduction) -> bool {
        let me = self.local.member();
        let mine = self.local.directory().lineage();
        self.has_just_bootstrapped_alone()
            && Some(caller.cluster) != self.local.identity_cluster()
            && caller.claim.as_ref().is_some_and(|claim| claim.name == me.name && claim.peer_addr == me.peer_addr)
            && mine.token.zip(caller.lineage.token).is_none_or(|(own, other)| own == other)
    }

    pub(super) fn set_others(&self, others: BTreeMap<String, OtherCluster>) {
        *self.others.lock() = others;
    }
}

/// Whether a command establishes a cluster. Clients sign in by themselves, even if they only read.
pub(in crate::node) fn is_client_write(command: &Command) -> bool {
    let is_sign_in = matches!(command.operation, Operation::Users(UserChange::Edit(UserEdit::AddSession { .. })));
    command.principal != Principal::System && !is_sign_in
}

fn has_added_member(raft: &RaftNode) -> bool {
    raft.roster().members.keys().any(|id| *id != raft.id() && id.get() > FIRST_IDS)
}

fn has_data(raft: &RaftNode) -> bool {
    let applied = raft.reader().applied();
    let has_had_keys = match applied.revision.get() {
        0 => false,
        // The first read through etcd's API takes an empty store to revision 1.
        1 => !matches!(raft.reader().view().count(&KeyRange::all()), Ok(0)),
        _ => true,
    };
    has_had_keys || applied.users.users().next().is_some() || raft.integrity().is_unloaded()
}
