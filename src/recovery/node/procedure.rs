//! `quorate node recover`: makes this node the only member of a new cluster, whatever was lost.
//!
//! The newest state comes from the node's data and the archives; an earlier point comes from an archive. Until the new
//! data is complete, a failure changes nothing but the witness, and starts the node again. A repetition finishes an
//! interrupted swap, and otherwise only checks the result.

use super::check::{self, Check};
use super::nodes;
use super::site::Site;
use crate::backup::restore::plan::RestorePoint;
use crate::backup::restore::point_in_time::ClockAnomaly;
use crate::node::{
    self, Directory, DirectoryError, NewCluster, RecoverError, RecoverOptions, RecoverySource, StoredMember, Survivor,
};
use crate::raft::{self, FormerMembers, LogConfig, SalvageReport};
use crate::recovery::access::{AccessPlan, Point};
use crate::recovery::archive::catalogues::is_id_of;
use crate::recovery::archive::comparison::{ArchiveAccess, Archives};
use crate::recovery::archive::source::{self, ArchivedSource, Targets, Wanted};
use crate::recovery::build::BuiltRecovery;
use crate::recovery::error::Error;
use crate::recovery::fence::FencePlan;
use crate::recovery::files::key::check_plaintext_restore;
use crate::recovery::rules::{Choices, OldData};
use crate::recovery::safeguards::{Conclusion, Safeguards, Surroundings};
use crate::types::{ClusterId, LogPosition, Revision, WallTime};

/// What the operator has asked for.
pub(crate) struct Request {
    pub(crate) point: RestorePoint,
    pub(crate) choices: Choices,
    pub(crate) may_salvage: bool,
    /// Whether the archive of an encrypted cluster may be restored on a node without a key.
    pub(crate) allows_plaintext: bool,
    pub(crate) access: ArchiveAccess,
}

impl Request {
    /// What a repetition is recognized by. The same point with other access is another request.
    fn point_record(&self) -> String {
        let is_rewound = self.choices.rewinds_access && self.point != RestorePoint::Latest;
        format!("{}{}", self.point, if is_rewound { " with its access" } else { "" })
    }
}

/// The result of a recovery.
#[derive(Debug, Default)]
pub(crate) struct Outcome {
    /// The new cluster.
    pub(crate) cluster: ClusterId,
    /// `None` if an earlier run has done the work.
    pub(crate) created: Option<NewCluster>,
    pub(crate) last_write_at: Option<WallTime>,
    pub(crate) salvage: Option<SalvageReport>,
    pub(crate) conclusion: Conclusion,
    pub(crate) access: AccessPlan,
    /// `None` if the operator must start the node.
    pub(crate) check: Option<Check>,
}

impl Outcome {
    fn repeated(cluster: ClusterId) -> Self {
        Self { cluster, ..Self::default() }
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
    let surroundings = Surroundings {
        transport: &site.transport,
        peer_addrs: &site.peer_addrs,
        parser: &site.parser,
        store_options: &request.access.options,
        observer: site.observer,
    };
    let mut safeguards =
        Safeguards::new(&request.choices, surroundings, &site.member.peer_addr).on_node(stored.as_ref());
    Box::pin(safeguards.ask(&[])).await;
    let mut run = Run { site, request, confirm, stored: stored.as_ref(), safeguards, has_stopped_node: false };
    let created = Box::pin(run.create_cluster()).await;
    let mut outcome = created.inspect_err(|_| run.start_old_node())?;
    outcome.salvage = outcome.salvage.or(salvage);
    if !site.is_rehearsal && site.enable()? {
        let has_fenced = outcome.conclusion.has_fenced;
        outcome.check = Some(Box::pin(check::run(site, outcome.cluster, stored.as_ref(), has_fenced)).await?);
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
    safeguards: Safeguards<'a>,
    has_stopped_node: bool,
}

impl Run<'_> {
    async fn create_cluster(&mut self) -> Result<Outcome, Error> {
        let wants_newest = self.request.point == RestorePoint::Latest;
        let repeated = self.repeated_cluster();
        // The newest state may be needed again, after the recovered cluster has lost its quorum too.
        let is_enough = |cluster: &ClusterId| !wants_newest || self.safeguards.nodes.has_quorum(*cluster);
        if let Some(cluster) = repeated.filter(is_enough) {
            return Ok(Outcome::repeated(cluster));
        }
        let request = self.request;
        let is_wanted = |cluster| request.choices.cluster.as_deref().is_none_or(|text| is_id_of(text, cluster));
        let own = self.stored.filter(|stored| wants_newest && (is_wanted(stored.cluster) || repeated.is_some()));
        let Some(own) = own else { return Box::pin(self.restore()).await };
        self.safeguards.check(&OldData { cluster: own.cluster, parent: own.parent, ..OldData::default() })?;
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
        Box::pin(self.continue_survivor(&survivor)).await
    }

    /// This node's cluster, if the same request has created it here.
    fn repeated_cluster(&self) -> Option<ClusterId> {
        let stored = self.stored?;
        let is_same_source = |text| stored.parent.is_some_and(|parent| is_id_of(text, parent));
        let is_same = FormerMembers::read_point(&self.site.data_dir)? == self.request.point_record()
            && self.request.choices.cluster.as_deref().is_none_or(is_same_source);
        is_same.then_some(stored.cluster)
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

    /// Returns whether the node was running.
    fn stop(&mut self) -> Result<bool, Error> {
        let was_running = self.site.stop()?;
        if was_running {
            self.has_stopped_node = true;
            self.site
                .observer
                .note("stopped the service; if you interrupt this command, repeat it or start the service");
        }
        // A running node may have changed its keyring.
        self.site.unlock().map(|()| was_running)
    }

    /// Undoes [`Self::stop`] after a failure.
    fn start_old_node(&self) {
        let is_startable = self.has_stopped_node && !node::has_unfinished_swap(&self.site.data_dir);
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
    async fn continue_survivor(&mut self, survivor: &Survivor) -> Result<Outcome, Error> {
        let Self { site, request, .. } = *self;
        let survey = survivor.survey();
        let configured = site.archives.targets.clone();
        let mut archives =
            Archives::compare(&request.access, survivor, configured, &site.parser, site.observer).await?;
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
        let fence = self.safeguards.plan_fence(archives.newest().is_some()).await?;
        self.confirm(survey.cluster, source, fence, AccessPlan::default())?;
        let options = RecoverOptions {
            peer_addr: Some(site.member.peer_addr.clone()),
            client_url: Some(site.member.client_url.clone()),
            accept_lost_end: true,
            ..RecoverOptions::default()
        };
        let built = BuiltRecovery::of_survivor(survivor, &options, &mut archives, None, site.observer).await?;
        let data = OldData::of_survivor(survivor, self.parent_of(survey.cluster), &archives);
        self.swap_in(data, built, AccessPlan::default()).await
    }

    fn check_survivor(&mut self, survivor: &Survivor, archives: &Archives<'_>) -> Result<(), Error> {
        let mut data = OldData::of_survivor(survivor, self.parent_of(survivor.survey().cluster), archives);
        // A node that was running has already shown that starting it is not enough.
        data.startable.take_if(|_| self.has_stopped_node);
        self.safeguards.add_witness(survivor.witness());
        self.safeguards.check(&data)?;
        if survivor.has_quorum() && archives.newest().is_none() && !self.site.is_rehearsal {
            return Err(RecoverError::HasQuorum(self.site.member.name.clone()).into());
        }
        if let Some(entry) = raft::disputed_entry(&self.site.data_dir) {
            self.site.observer.warn(&format!(
                "the members have two histories: this node has entry {entry}, which its last leader lacks; see \
                 docs/runbooks.md#a-member-lost-acknowledged-entries"
            ));
        }
        archives.check_key()
    }

    /// Reads the targets that the configuration, the running members and the stopped node name.
    async fn read_targets(&self, survivor: Option<&Survivor>) -> Result<Targets, Error> {
        let Self { site, request, .. } = *self;
        let mut targets = Targets::default();
        targets
            .add(
                [site.archives.targets.clone(), request.access.given_locations()?].concat(),
                &request.access,
                site.observer,
            )
            .await;
        let reported = self.safeguards.nodes.states().flat_map(|state| &state.declarations);
        let mut declarations: Vec<_> =
            reported.map(|declaration| (declared_name(declaration), declaration.clone())).collect();
        if let Some(survivor) = survivor {
            let outline = survivor.outline().await.unwrap_or_default();
            declarations
                .extend(outline.declarations.into_iter().map(|(name, declaration)| (name, declaration.to_vec())));
        }
        targets.add_declared(declarations, &site.parser, &request.access, site.observer).await;
        Ok(targets)
    }

    fn archived_data(&self, found: &ArchivedSource, targets: &Targets) -> OldData {
        let cluster = found.plan.cluster;
        let is_earlier_point = self.request.point != RestorePoint::Latest;
        let end = found.catalogue.end().filter(|_| !is_earlier_point);
        let missed = end.map_or_else(|| targets.missed.clone(), |end| targets.missed_after(cluster, end));
        OldData { cluster, parent: self.parent_of(cluster), is_earlier_point, end, missed, ..OldData::default() }
    }

    /// Restores the requested point from an archive, in place of any data that the node has.
    async fn restore(&mut self) -> Result<Outcome, Error> {
        let Self { site, request, stored, .. } = *self;
        let point = request.point;
        let survivor = self.stopped_survivor().await;
        let targets = Box::pin(self.read_targets(survivor.as_deref())).await?;
        let wanted = Wanted { point, cluster: request.choices.cluster.as_deref(), stored };
        let found = source::find(&targets, &wanted, site.observer).await?;
        let plan = &found.plan;
        self.safeguards.add_witness(survivor.as_ref().and_then(|survivor| survivor.witness()));
        self.safeguards.check(&self.archived_data(&found, &targets))?;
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
        let fence = self.safeguards.plan_fence(point == RestorePoint::Latest || stored.is_none()).await?;
        let start = Point::Archived(found.archive(site.observer), plan);
        let own = survivor.as_deref().map(|survivor| (survivor, stored.and_then(|stored| stored.parent)));
        let rewinds = request.choices.rewinds_access;
        let reading = AccessPlan::read(start, &targets.archives, own, rewinds, Some(&site.data_dir), site.observer);
        let mut access = Box::pin(reading).await?;
        targets.missed.iter().for_each(|missed| access.add_unread(format!("archive {} can't be read", missed.name)));
        let own_revision = survivor.map(|survivor| survivor.survey().revision_max());
        self.confirm(plan.cluster, source, fence, access.clone())?;
        Box::pin(self.replace_data(&found, targets, access, own_revision)).await
    }

    /// The data of a node that does not run. For an earlier point it is no source, but knows the witness, the targets
    /// and the newest access.
    async fn stopped_survivor(&self) -> Option<Box<Survivor>> {
        if self.stored.is_none() || node::is_directory_in_use(&self.site.data_dir) {
            return None;
        }
        match Survivor::open(&self.site.data_dir, LogConfig::default()).await {
            Ok(RecoverySource::Survivor(survivor)) => Some(survivor),
            _ => None,
        }
    }

    /// `own_revision` is known if the node's data was read for the plan.
    async fn replace_data(
        &mut self,
        found: &ArchivedSource,
        mut targets: Targets,
        mut access: AccessPlan,
        own_revision: Option<Revision>,
    ) -> Result<Outcome, Error> {
        let Self { site, request, .. } = *self;
        let seen = self.safeguards.nodes.highest_revision().max(own_revision.unwrap_or_default());
        Box::pin(self.safeguards.check_again(&self.archived_data(found, &targets))).await?;
        self.check_same_cluster()?;
        if self.stop()? || own_revision.is_none() {
            self.add_own_access(&mut access).await?;
        }
        let (cluster, reached) = access.reached();
        if let Some((last, name)) = self.safeguards.nodes.newer_than(cluster, reached) {
            access.add_unread(format!("{name} has entries up to {last}, and only those up to {reached} were read"));
        }
        site.unlock_for_writing()?;
        let directory = Directory::open(&site.data_dir)?;
        let mut built =
            Box::pin(BuiltRecovery::of_archive(&directory, &site.member, found, seen, site.observer)).await?;
        if request.point == RestorePoint::Latest {
            // Without a running member or its data, only the archive knows the declared targets.
            let declared = built.state.machine.applied().targets.iter();
            let declared = declared.map(|(name, declaration)| (name.to_owned(), declaration.to_vec())).collect();
            Box::pin(targets.add_declared(declared, &site.parser, &request.access, site.observer)).await;
        }
        access.apply(&mut built.state, site.observer)?;
        self.swap_in(self.archived_data(found, &targets), built, access).await
    }

    /// The node's log may have changes of access that are not archived yet.
    async fn add_own_access(&self, access: &mut AccessPlan) -> Result<(), Error> {
        let Some(stored) = self.stored else { return Ok(()) };
        let Some(survivor) = self.stopped_survivor().await else {
            access.add_unread("this node's data can't be read".to_owned());
            return Ok(());
        };
        access.add_survivor(&survivor, stored.parent, self.site.observer).await
    }

    fn confirm(&self, cluster: ClusterId, source: Source, fence: FencePlan, access: AccessPlan) -> Result<(), Error> {
        let others = || self.safeguards.nodes.others();
        let old_members = nodes::names(others());
        let old_cluster_serves = others().any(nodes::serves);
        (self.confirm)(&Plan { cluster, source, fence, access, old_members, old_cluster_serves })
    }

    async fn swap_in(
        &mut self,
        data: OldData,
        mut built: BuiltRecovery<'_>,
        access: AccessPlan,
    ) -> Result<Outcome, Error> {
        let salvage = built.remove_lost_values(self.request.may_salvage)?;
        let conclusion = Box::pin(self.safeguards.conclude(data, &mut built.state)).await?;
        built.state.record.point = Some(self.request.point_record());
        let last_write_at = built.last_write_at();
        let created = built.finish().await?;
        let cluster = created.founder.cluster;
        Ok(Outcome { cluster, created: Some(created), last_write_at, salvage, conclusion, access, check: None })
    }
}

/// The name in the stored declaration of a backup target, which a running member reports without it.
fn declared_name(declaration: &[u8]) -> String {
    let stored: serde_json::Value = serde_json::from_slice(declaration).unwrap_or_default();
    stored["block"]["name"].as_str().unwrap_or("unnamed").to_owned()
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

/// What a recovery will do.
#[derive(Debug)]
pub(crate) struct Plan {
    /// The cluster whose data is taken.
    pub(crate) cluster: ClusterId,
    pub(crate) source: Source,
    pub(crate) fence: FencePlan,
    pub(crate) access: AccessPlan,
    /// The other nodes that still run an earlier cluster.
    pub(crate) old_members: Vec<String>,
    /// Whether one of them serves.
    pub(crate) old_cluster_serves: bool,
}

/// Where the data comes from.
#[derive(Debug)]
pub(crate) enum Source {
    /// This node's directory. No archive has more.
    Node {
        last_log: LogPosition,
        last_write_at: Option<WallTime>,
        /// Whether the end of its log is corrupt or missing.
        has_lost_end: bool,
        /// Whether an archive could not be compared, and so may have more.
        has_unread_archive: bool,
    },
    /// This node's directory, continued by a newer archive.
    NodeAndArchive { name: String, last_log: LogPosition, bytes: u64 },
    Archive {
        name: String,
        point: RestorePoint,
        archived_until: WallTime,
        bytes: u64,
        clock_anomaly: Option<ClockAnomaly>,
    },
}
