//! Builds the only member of a new cluster from the data of another store, one revision at a time.
//!
//! The state store and the snapshot grow together, so that little is left to do when the source stops. As in a restore,
//! they are swapped in last, and no node starts in the directory before that.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use super::{BuildMemory, RestoreDirectory, RestoreError};
use crate::backup::restore::rebuild;
use crate::clock;
use crate::node::datadir::directory::{Identity, write_identity};
use crate::node::datadir::files;
use crate::node::datadir::lineage::Lineage;
use crate::node::datadir::swap::{self, Preparation};
use crate::node::lifecycle::etcd_origin::EtcdMember;
use crate::node::lifecycle::recover::{FIRST_ID, NewCluster, another_cluster};
use crate::raft::{self, InitialMember, RevisionBump};
use crate::state::command::{Command, Operation};
use crate::state::snapshot::{self, Draft};
use crate::state::{Change, Level, LoadError, Outcome, Principal, StateMachine};
use crate::storage;
use crate::types::{ClusterId, Key, LeaseId, LogIndex, LogPosition, Member, NodeId, Revision, Term};

const MEMORY: BuildMemory = BuildMemory { read: 32 << 20, written: 128 << 20, overlay: 96 << 20, values: 8 << 20 };

/// Builds a new member's data from imported revisions. Its methods block on the disk.
pub(crate) struct ClusterBuilder {
    machine: StateMachine,
    draft: Draft,
    preparation: Preparation,
    directory: RestoreDirectory,
    id: NodeId,
    /// All members, and whether each votes. Empty if this member is the only one.
    members: Vec<(NodeId, Member, bool)>,
    lineage: Lineage,
}

impl ClusterBuilder {
    /// Starts with an empty state at the newest format level. Removes what an interrupted attempt left.
    pub(crate) fn new(directory: RestoreDirectory) -> Result<Self, RestoreError> {
        create_stage(&directory)?;
        let mut builder = Self::open(directory, None)?;
        // Raising the level is never rejected.
        drop(builder.apply(Operation::Raise(Level::NEWEST))?);
        Ok(builder)
    }

    /// Starts with the state of a snapshot, which `write` stores at the given path.
    pub(crate) fn from_snapshot<E: From<RestoreError>>(
        directory: RestoreDirectory,
        write: impl FnOnce(&Path) -> Result<(), E>,
    ) -> Result<Self, E> {
        let path = create_stage(&directory)?.join("snapshot");
        write(&path)?;
        Ok(Self::open(directory, Some(&path))?)
    }

    fn open(directory: RestoreDirectory, snapshot: Option<&Path>) -> Result<Self, RestoreError> {
        let preparation = swap::begin(directory.0.path())?;
        let folder = raft::first_engine(&preparation.path())?;
        let draft = raft::begin_snapshot(&preparation.path())?;
        let (engine, state) = MEMORY.open_engine(&folder)?;
        let (machine, draft, lineage) = match snapshot {
            None => (StateMachine::open(engine, state)?, draft, Lineage::restored(ClusterId::ZERO, None)),
            Some(path) => {
                let meta =
                    snapshot::inspect(path).map_err(|error| rebuild::unloadable(path, LoadError::Records(error)))?;
                let (machine, draft) = rebuild::load(engine, state, meta.cluster_id, path, Some(draft))?;
                let draft = draft.expect("the snapshot was read to its end");
                (machine, draft, Lineage::restored(meta.cluster_id, meta.position))
            }
        };
        Ok(Self { machine, draft, preparation, directory, id: FIRST_ID, members: Vec::new(), lineage })
    }

    /// Builds the member `id` of a cluster with these members, instead of the only member.
    pub(crate) fn set_members(&mut self, id: NodeId, members: &[EtcdMember]) {
        self.id = id;
        self.members = members.iter().map(|listed| (listed.id, listed.member.clone(), listed.votes)).collect();
    }

    /// A folder for temporary files. They are encrypted if the directory is, and removed at the end.
    pub(crate) fn stage(&self) -> PathBuf {
        self.directory.stage()
    }

    /// Adds the changes of a revision, which must be above all earlier ones.
    pub(crate) fn add_revision(
        &mut self,
        revision: Revision,
        changes: BTreeMap<Key, Change>,
    ) -> Result<(), RestoreError> {
        for record in self.machine.adopt_revision(revision, changes)? {
            self.draft.push::<storage::Error>(&record).map_err(raft::RecoverError::from)?;
        }
        self.limit_memory()
    }

    /// Adds a lease with its keys.
    pub(crate) fn add_lease(&mut self, id: LeaseId, ttl_ms: u64, keys: &[Key]) -> Result<(), RestoreError> {
        self.machine.adopt_lease(id, ttl_ms, keys)?;
        self.limit_memory()
    }

    /// Applies a command of the cluster itself, such as a change of users.
    pub(crate) fn apply(&mut self, operation: Operation) -> Result<Outcome, RestoreError> {
        let index = self.machine.applied().position.map_or(LogIndex::new(1), |last| last.index.next());
        let position = LogPosition { term: Term::new(1), leader: FIRST_ID, index };
        let command = Command { proposed_at: clock::wall(), principal: Principal::System, request: None, operation };
        Ok(self.machine.apply_entry(position, &[command])?.remove(0))
    }

    /// Makes the new cluster's first write skip every revision that the source store can have reached since `last`.
    pub(crate) fn skip_unseen_revisions(&mut self, last: Revision) -> Result<(), RestoreError> {
        Ok(self.machine.adopt_revision_floor(last.above_unseen(clock::wall()))?)
    }

    fn limit_memory(&mut self) -> Result<(), RestoreError> {
        if self.machine.has_capacity() { Ok(()) } else { self.checkpoint() }
    }

    /// Writes the overlay to the state store, which shortens [`Self::finish`].
    pub(crate) fn checkpoint(&mut self) -> Result<(), RestoreError> {
        self.machine.publish();
        self.machine.checkpointer().run()?;
        Ok(())
    }

    /// Creates the cluster at this revision plus `bump`, with all earlier history compacted.
    pub(crate) async fn finish(
        mut self,
        revision: Revision,
        bump: u64,
        member: Member,
    ) -> Result<NewCluster, RestoreError> {
        self.machine.finish_adoption(revision);
        self.create(RevisionBump::By(bump), member).await
    }

    /// Creates the cluster from the snapshot, at this revision.
    pub(crate) async fn finish_restore(self, revision: Revision, member: Member) -> Result<NewCluster, RestoreError> {
        self.create(RevisionBump::To(revision), member).await
    }

    async fn create(self, raise: RevisionBump, member: Member) -> Result<NewCluster, RestoreError> {
        let Self { machine, draft, preparation, directory, id, members, lineage } = self;
        let member_dir = preparation.path();
        let name = member.name.clone();
        let founder = InitialMember { cluster: another_cluster(lineage.parent.unwrap_or_default()), id, member };
        let made = raft::create_cluster(machine, draft, &founder, &members, raise, &member_dir).await?;
        let identity = Identity { cluster: founder.cluster, id, name, has_log: true };
        // With several members, each has such a copy, and `takeover` makes them one cluster.
        let lineage = if members.len() > 1 { Lineage::default() } else { lineage };
        write_identity(&member_dir, &identity, Level::FIRST, lineage)?;
        directory.swap_in(&preparation.complete()?)?;
        Ok(NewCluster { founder, made: Some(made), aside: None })
    }
}

/// While this folder exists, a node refuses to start instead of bootstrapping an empty cluster.
fn create_stage(directory: &RestoreDirectory) -> Result<PathBuf, RestoreError> {
    let stage = directory.stage();
    fs::create_dir_all(&stage).map_err(files::failed("create", &stage))?;
    files::sync(directory.0.path())?;
    Ok(stage)
}
