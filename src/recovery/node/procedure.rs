//! `quorate node recover`: makes this node the only member of a new cluster, whatever was lost.
//!
//! The newest state comes from the node's data and the archives; an earlier point comes from an archive. Until the new
//! data is complete, a failure changes nothing but the witness, and starts the node again. A repetition finishes an
//! interrupted swap, and otherwise only checks the result.

use std::cell::Cell;

use super::check::{self, Check};
use super::fence::{Fence, WitnessChoice};
use super::nodes::{self, Nodes};
use super::plan::{FencePlan, Plan, Source};
use super::site::Site;
use crate::backup::plan::RestorePoint;
use crate::node::{
    self, ArchiveLocation, Directory, DirectoryError, NewCluster, RecoverError, RecoverOptions, RecoverySource,
    StoredMember, Survivor,
};
use crate::raft::{self, FormerMembers, LogConfig, SalvageReport};
use crate::recovery::archive::catalogues::is_id_of;
use crate::recovery::archive::comparison::{ArchiveAccess, Archives};
use crate::recovery::archive::source::{self, Wanted};
use crate::recovery::build::BuiltRecovery;
use crate::recovery::error::Error;
use crate::recovery::files::key::check_plaintext_restore;
use crate::types::{ClusterId, LogPosition, Revision, WallTime};

/// What the operator has asked for.
pub(crate) struct Request {
    pub(crate) point: RestorePoint,
    /// The id of the cluster to take, if the archive has several.
    pub(crate) cluster: Option<String>,
    pub(crate) witness: WitnessChoice,
    pub(crate) may_salvage: bool,
    /// Whether the archive of an encrypted cluster may be restored on a node without a key.
    pub(crate) allows_plaintext: bool,
    pub(crate) access: ArchiveAccess,
}

/// The result of a recovery.
#[derive(Debug)]
pub(crate) struct Outcome {
    /// The new cluster.
    pub(crate) cluster: ClusterId,
    /// `None` if an earlier run has done the work.
    pub(crate) created: Option<NewCluster>,
    pub(crate) last_write_at: Option<WallTime>,
    pub(crate) salvage: Option<SalvageReport>,
    pub(crate) has_fenced: bool,
    /// `None` if the operator must start the node.
    pub(crate) check: Option<Check>,
}

impl Outcome {
    const fn repeated(cluster: ClusterId) -> Self {
        Self { cluster, created: None, last_write_at: None, salvage: None, has_fenced: false, check: None }
    }
}

/// Shows the plan, and fails unless the operator agrees.
type Confirm<'a> = &'a dyn Fn(&Plan) -> Result<(), Error>;

/// Recovers the node, starts it, and checks the result.
pub(crate) async fn recover(site: &Site<'_>, request: &Request, confirm: Confirm<'_>) -> Result<Outcome, Error> {
    site.unlock()?;
    let salvage = finish_swap(site).await?;
    let stored = site.stored_member()?;
    if !site.is_rehearsal && stored.is_some() {
        // This node counts toward its cluster's quorum.
        nodes::wait_while_starting(site).await;
    }
    let nodes = if site.is_rehearsal { Nodes::default() } else { Nodes::ask(site, stored.as_ref(), None).await };
    let run = Run { site, request, confirm, stored: stored.as_ref(), nodes, has_stopped_node: Cell::new(false) };
    let mut outcome = Box::pin(run.create_cluster()).await.inspect_err(|_| run.start_old_node())?;
    outcome.salvage = outcome.salvage.or(salvage);
    if !site.is_rehearsal && site.enable()? {
        outcome.check = Some(Box::pin(check::run(site, outcome.cluster, stored.as_ref(), outcome.has_fenced)).await?);
    }
    Ok(outcome)
}

/// Completes a recovery that was confirmed and built, and then interrupted. Returns the report of its salvage.
async fn finish_swap(site: &Site<'_>) -> Result<Option<SalvageReport>, Error> {
    if !node::has_unfinished_swap(&site.data_dir) {
        return Ok(None);
    }
    site.stop()?;
    let RecoverySource::Unfinished(unfinished) = Survivor::open(&site.data_dir, LogConfig::default()).await? else {
        return Ok(None);
    };
    site.observer.note("an earlier recovery was interrupted before its last step; finishing it");
    let salvage = unfinished.salvage()?;
    unfinished.finish()?;
    Ok(salvage)
}

/// One run of the command, with what it has found at its start.
struct Run<'a> {
    site: &'a Site<'a>,
    request: &'a Request,
    confirm: Confirm<'a>,
    stored: Option<&'a StoredMember>,
    nodes: Nodes,
    has_stopped_node: Cell<bool>,
}

impl Run<'_> {
    async fn create_cluster(&self) -> Result<Outcome, Error> {
        let wants_newest = self.request.point == RestorePoint::Latest;
        let repeated = self.repeated_cluster();
        // The newest state may be needed again, after the recovered cluster has lost its quorum too.
        let is_enough = |cluster: &ClusterId| !wants_newest || self.nodes.has_quorum(*cluster);
        if let Some(cluster) = repeated.filter(is_enough) {
            return Ok(Outcome::repeated(cluster));
        }
        let is_wanted = |cluster| self.request.cluster.as_deref().is_none_or(|text| is_id_of(text, cluster));
        let own = self.stored.filter(|stored| wants_newest && (is_wanted(stored.cluster) || repeated.is_some()));
        let Some(own) = own else { return Box::pin(self.restore()).await };
        self.check_nodes(own.cluster)?;
        let mut fence = self.fence()?;
        self.stop()?;
        let Some(survivor) = self.open_survivor().await? else { return Box::pin(self.restore()).await };
        if repeated.is_some() && survivor.has_quorum() {
            return Ok(Outcome::repeated(own.cluster));
        }
        if repeated.is_some() && !is_wanted(own.cluster) {
            return Err(Error::refused(format!(
                "this node was recovered from that cluster already, and its cluster {} has lost its quorum since; \
                 nothing was changed. To recover the newest data, omit --cluster",
                own.cluster
            )));
        }
        if !self.has_stopped_node.get() && survivor.survey().lost_end.is_none() {
            self.nodes.check_start_is_not_enough(own.cluster, &self.site.member.name)?;
        }
        fence.add(survivor.witness())?;
        Box::pin(self.continue_survivor(&survivor, fence)).await
    }

    /// This node's cluster, if the same request has created it here.
    fn repeated_cluster(&self) -> Option<ClusterId> {
        let stored = self.stored?;
        let is_same_source = |text| stored.parent.is_some_and(|parent| is_id_of(text, parent));
        let is_same = FormerMembers::read_point(&self.site.data_dir)? == self.request.point.to_string()
            && self.request.cluster.as_deref().is_none_or(is_same_source);
        is_same.then_some(stored.cluster)
    }

    /// Refuses to take the data of `source` if the running nodes show that this is a mistake.
    fn check_nodes(&self, source: ClusterId) -> Result<(), Error> {
        self.nodes.check_not_recovered(source, self.parent_of(source))?;
        if self.request.point == RestorePoint::Latest { self.nodes.check_quorum_lost(source) } else { Ok(()) }
    }

    /// Asks the nodes again, because a confirmation or a download can take hours. Meanwhile another node may have been
    /// recovered, this node may have joined it, or the old members may have returned. `end` is the last entry that a
    /// recovery of the newest state keeps.
    async fn check_nodes_again(&self, source: ClusterId, end: Option<LogPosition>) -> Result<(), Error> {
        if self.site.is_rehearsal {
            return Ok(());
        }
        let nodes = Box::pin(Nodes::ask(self.site, self.stored, None)).await;
        nodes.check_not_recovered(source, self.parent_of(source))?;
        // A member that only restarts again and again must not discard the work.
        let has_returned = self.request.point == RestorePoint::Latest && nodes.has_quorum(source);
        if has_returned {
            nodes.check_quorum_lost(source)?;
        }
        end.map_or(Ok(()), |end| nodes.check_none_newer(source, end))
    }

    /// The directory is not locked while the plan of a restore waits, so another run may have finished meanwhile.
    fn check_same_cluster(&self) -> Result<(), Error> {
        self.site.unlock()?;
        let present = self.site.stored_member()?.map(|stored| stored.cluster);
        match present.filter(|cluster| Some(*cluster) != self.stored.map(|stored| stored.cluster)) {
            Some(cluster) => Err(Error::refused(format!(
                "this node has become a member of cluster {cluster} since the plan was made; nothing was changed. Run \
                 this command again"
            ))),
            None => Ok(()),
        }
    }

    fn parent_of(&self, source: ClusterId) -> Option<ClusterId> {
        self.stored.filter(|stored| stored.cluster == source).and_then(|stored| stored.parent)
    }

    fn fence(&self) -> Result<Fence<'_>, Error> {
        let mut fence = Fence::new(self.site, self.request.witness, &self.request.access.options);
        fence.add(self.nodes.witnesses())?;
        Ok(fence)
    }

    fn stop(&self) -> Result<(), Error> {
        if self.site.stop()? {
            self.has_stopped_node.set(true);
            self.site
                .observer
                .note("stopped the service; if you interrupt this command, repeat it or start the service");
        }
        // A running node may have changed its keyring.
        self.site.unlock()
    }

    /// Undoes [`Self::stop`] after a failure.
    fn start_old_node(&self) {
        let is_startable = self.has_stopped_node.get() && !node::has_unfinished_swap(&self.site.data_dir);
        if let Some(Err(error)) = self.site.service.filter(|_| is_startable).map(|service| service.start()) {
            self.site.observer.warn(&error.message);
        }
    }

    /// Locks and inspects the node's data; `None` if it can't be a source.
    async fn open_survivor(&self) -> Result<Option<Box<Survivor>>, Error> {
        match Survivor::open(&self.site.data_dir, LogConfig::default()).await {
            Ok(RecoverySource::Survivor(mut survivor)) => {
                survivor.zone = Some(self.site.member.zone.clone());
                Ok(Some(survivor))
            }
            Ok(RecoverySource::Unfinished(_)) => Err(RecoverError::from(raft::RecoverError::Changed).into()),
            Err(error) if is_unusable(&error) => {
                self.site.observer.warn(&format!("this node's data can't be used: {error}"));
                Ok(None)
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Recovers the newest state from the node's data and the archives.
    async fn continue_survivor(&self, survivor: &Survivor, fence: Fence<'_>) -> Result<Outcome, Error> {
        let site = self.site;
        let survey = survivor.survey();
        let configured = site.archives.targets.clone();
        let mut archives =
            Archives::compare(&self.request.access, survivor, configured, &site.parser, site.observer).await?;
        self.check_survivor(survivor, &archives)?;
        let source = match archives.newest() {
            Some(newest) => Source::NodeAndArchive {
                name: newest.location.name.clone(),
                last_log: newest.plan.end,
                bytes: newest.plan.bytes(),
            },
            None => Source::Node {
                last_log: survey.last,
                last_write_at: survey.last_command_at,
                has_lost_end: survey.lost_end.is_some(),
                has_unread_archive: archives.all.iter().any(|archive| archive.comparison.is_err()),
            },
        };
        self.confirm(survey.cluster, source, fence.plan(archives.newest().is_some()).await?)?;
        let options = RecoverOptions {
            peer_addr: Some(site.member.peer_addr.clone()),
            client_url: Some(site.member.client_url.clone()),
            accept_lost_end: true,
            ..RecoverOptions::default()
        };
        let built = BuiltRecovery::of_survivor(survivor, &options, &mut archives, None, site.observer).await?;
        self.swap_in(survey.cluster, Some(archives.end()), built, fence).await
    }

    fn check_survivor(&self, survivor: &Survivor, archives: &Archives<'_>) -> Result<(), Error> {
        let cluster = survivor.survey().cluster;
        if let Some(successor) = archives.successor().filter(|_| self.request.cluster.is_none()) {
            return Err(Error::refused(format!(
                "the archive also holds cluster {successor}, which seems to have replaced this node's cluster {cluster}; \
                 nothing was changed. If it runs, run 'quorate node rejoin'. Otherwise choose one with --cluster"
            )));
        }
        if survivor.has_quorum() && archives.newest().is_none() && !self.site.is_rehearsal {
            return Err(RecoverError::HasQuorum(self.site.member.name.clone()).into());
        }
        if let Some(entry) = raft::disputed_entry(&self.site.data_dir) {
            self.site.observer.warn(&format!(
                "the members have two histories: this node has entry {entry}, which its last leader lacks; see \
                 docs/runbooks.md#a-member-lost-acknowledged-entries"
            ));
        }
        archives.check()?;
        self.nodes.check_none_newer(cluster, archives.end())
    }

    /// Restores the requested point from an archive, in place of any data that the node has.
    async fn restore(&self) -> Result<Outcome, Error> {
        let site = self.site;
        let point = self.request.point;
        let mut fence = self.fence()?;
        let mut declarations: Vec<Vec<u8>> = self.nodes.states().flat_map(|state| state.declarations.clone()).collect();
        let mut seen = self.nodes.highest_revision();
        if let Some(survivor) = self.stopped_survivor().await {
            fence.add(survivor.witness())?;
            let outline = survivor.outline().await.unwrap_or_default();
            declarations.extend(outline.declarations.iter().map(|(_, declaration)| declaration.to_vec()));
            seen = seen.max(survivor.survey().revision_max());
        }
        let declared = declarations.iter().filter_map(|declaration| site.parser.parse_stored(declaration).ok());
        let locations =
            site.archives.targets.iter().cloned().chain(declared.map(|target| ArchiveLocation::of(&target)));
        let wanted = Wanted { point, cluster: self.request.cluster.as_deref(), stored: self.stored };
        let found = source::find(locations.collect(), &self.request.access, &wanted, site.observer).await?;
        let plan = &found.plan;
        self.check_nodes(plan.cluster)?;
        if let Some(end) = found.catalogue.end().filter(|_| point == RestorePoint::Latest) {
            self.nodes.check_none_newer(plan.cluster, end)?;
        }
        found.check_key()?;
        if !site.has_key() && !self.request.allows_plaintext {
            check_plaintext_restore(&found.catalogue)?;
        }
        let source = Source::Archive {
            name: found.name.clone(),
            point,
            archived_until: plan.archived_until,
            bytes: plan.bytes(),
            clock_anomaly: plan.astray,
        };
        let is_continued = point == RestorePoint::Latest || self.stored.is_none();
        self.confirm(plan.cluster, source, fence.plan(is_continued).await?)?;
        self.replace_data(&found, seen, fence).await
    }

    /// The data of a node that does not run. For an earlier point it is no source, but knows the witness and the targets.
    async fn stopped_survivor(&self) -> Option<Box<Survivor>> {
        if self.stored.is_none() || node::is_directory_in_use(&self.site.data_dir) {
            return None;
        }
        match Survivor::open(&self.site.data_dir, LogConfig::default()).await {
            Ok(RecoverySource::Survivor(survivor)) => Some(survivor),
            _ => None,
        }
    }

    async fn replace_data(
        &self,
        found: &source::ArchivedSource,
        seen: Revision,
        fence: Fence<'_>,
    ) -> Result<Outcome, Error> {
        let end = found.catalogue.end().filter(|_| self.request.point == RestorePoint::Latest);
        self.check_nodes_again(found.plan.cluster, end).await?;
        self.check_same_cluster()?;
        self.stop()?;
        self.site.unlock_for_writing()?;
        let directory = Directory::open(&self.site.data_dir)?;
        let building = BuiltRecovery::of_archive(&directory, &self.site.member, found, seen, self.site.observer);
        self.swap_in(found.plan.cluster, end, Box::pin(building).await?, fence).await
    }

    fn confirm(&self, cluster: ClusterId, source: Source, fence: FencePlan) -> Result<(), Error> {
        let old_members = nodes::names(self.nodes.others());
        let old_cluster_serves = self.nodes.others().any(nodes::serves);
        (self.confirm)(&Plan { cluster, source, fence, old_members, old_cluster_serves })
    }

    /// Fences before the swap, so that the new cluster never exists beside a witness that still votes.
    async fn swap_in(
        &self,
        source: ClusterId,
        end: Option<LogPosition>,
        mut built: BuiltRecovery<'_>,
        mut fence: Fence<'_>,
    ) -> Result<Outcome, Error> {
        let salvage = built.remove_lost_values(self.request.may_salvage)?;
        self.check_nodes_again(source, end).await?;
        let witness = fence.fence(built.witness(), self.request.point == RestorePoint::Latest).await?;
        let has_fenced = witness.is_some() && self.request.witness == WitnessChoice::Fence;
        built.record(self.request.point.to_string(), witness);
        let last_write_at = built.last_write_at();
        let created = built.finish().await?;
        let cluster = created.founder.cluster;
        Ok(Outcome { cluster, created: Some(created), last_write_at, salvage, has_fenced, check: None })
    }
}

/// Whether the data is corrupt, quarantined or empty, as opposed to a fault of this machine or its settings.
fn is_unusable(error: &RecoverError) -> bool {
    error.is_damage()
        || matches!(
            error,
            RecoverError::NeverFormed(_)
                | RecoverError::Data(raft::RecoverError::Empty)
                | RecoverError::Directory(DirectoryError::Io { action: "recover from", .. })
        )
}
