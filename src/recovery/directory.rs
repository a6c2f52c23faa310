//! `quorate recover`: creates a new cluster from a stopped node's directory, or from a snapshot file.
//!
//! It has three steps: [`Request::open`], [`Source::inspect`] and [`Inspection::recover`]. The caller reports and asks
//! for confirmation before the last one. Until then nothing is changed, except that an interrupted recovery is
//! finished.

use std::path::{Path, PathBuf};

use super::access::{AccessPlan, Point};
use super::archive::comparison::{ArchiveAccess, Archives};
use super::archive::source::Targets;
use super::build::BuiltRecovery;
use super::configured::{Peers, reachable_url, settings_of, zone_of};
use super::error::Error;
use super::fence::WitnessChoice;
use super::files::key::{Encryption, KeyOptions};
use super::files::snapshot::ReadableSnapshot;
use super::node::nodes::Nodes;
use super::observer::Observer;
use super::rules::{Choices, OldData, Purpose};
use super::safeguards::{Conclusion, Safeguards, Surroundings};
use super::warnings::{warn_of_clock, warn_of_doubtful_writes};
use crate::config::{DECLARE, NodeSettings, archive_config};
use crate::node::{
    self, ArchiveConfig, ArchiveLocation, ConfiguredArchives, DeclarationParser, NewCluster, RecoverError,
    RecoverOptions, RecoverySource, Survivor,
};
use crate::raft::{FormerMembers, LogConfig, SalvageReport, WitnessLocation, disputed_entry};
use crate::types::{BaseUrl, ClusterId, HostPort, LogPosition, Member, Name};

/// How far a recovery goes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Intent {
    #[default]
    Report,
    /// It recovers if the operator confirms the report.
    RecoverIfConfirmed,
    Recover,
}

/// What the operator has asked for.
#[derive(Default)]
pub(crate) struct Request {
    pub(crate) intent: Intent,
    pub(crate) data_dir: PathBuf,
    /// A snapshot file to take instead of a node's data.
    pub(crate) from: Option<PathBuf>,
    pub(crate) name: Option<Name>,
    pub(crate) peer_addr: Option<HostPort>,
    pub(crate) client_url: Option<BaseUrl>,
    /// The zone of the new member, for a snapshot file.
    pub(crate) zone: Option<String>,
    pub(crate) skipped_revisions: Option<u64>,
    pub(crate) accepts_lost_end: bool,
    pub(crate) may_salvage: bool,
    pub(crate) choices: Choices,
    /// The node's backup settings, if they come from no configuration file.
    pub(crate) configured: Option<ArchiveConfig>,
    pub(crate) key: KeyOptions,
}

/// What a directory or a snapshot file turns out to hold.
pub(crate) enum Opened<'a> {
    Source(Box<Source<'a>>),
    /// An earlier recovery was interrupted, and is finished now.
    Finished(Box<Outcome>),
    /// The node has never been a member, as this error says.
    NoData(Error),
}

/// The locked data that a recovery starts from.
pub(crate) struct Source<'a> {
    request: &'a Request,
    observer: &'a dyn Observer,
    survivor: Box<Survivor>,
    /// The cluster that the survivor's was recovered from.
    parent: Option<ClusterId>,
    pub(crate) encryption: Encryption,
    targets: Vec<ArchiveLocation>,
    parser: DeclarationParser,
    /// A converted snapshot is removed after `survivor` has closed it.
    _snapshot: Option<ReadableSnapshot>,
}

/// A source, compared with the archives and the running members.
pub(crate) struct Inspection<'a> {
    source: &'a Source<'a>,
    safeguards: Safeguards<'a>,
    pub(crate) access: AccessPlan,
    pub(crate) archives: Archives<'a>,
    pub(crate) preflight: Preflight,
}

/// The result of a recovery.
pub(crate) struct Outcome {
    pub(crate) created: NewCluster,
    pub(crate) salvage: Option<SalvageReport>,
    /// `None` if an earlier run has built the data.
    pub(crate) conclusion: Option<Conclusion>,
    /// The names of the former members, if they are known.
    pub(crate) removed: Vec<String>,
}

impl Request {
    /// Completes the client URL and the zone from the configuration file, if that describes this node.
    pub(crate) fn with_configuration(mut self, observer: &dyn Observer) -> Self {
        let Some(settings) = settings_of(&self.key, self.name.as_ref(), self.peer_addr.as_ref()) else { return self };
        self.client_url = self.client_url.map(|url| reachable_url(url, &settings, observer));
        if self.from.is_some() {
            self.zone = zone_of(&settings);
            self.client_url = self.client_url.or(settings.advertise_client_url);
        }
        self
    }

    /// Locks and reads the directory or the snapshot file.
    pub(crate) async fn open<'a>(&'a self, observer: &'a dyn Observer) -> Result<Opened<'a>, Error> {
        // A mistyped path must not create a directory.
        let writes =
            self.intent != Intent::Report && self.from.clone().unwrap_or_else(|| self.data_dir.join("LOCK")).exists();
        let read: Vec<_> = self.from.as_deref().into_iter().chain([&*self.data_dir]).collect();
        let encryption = self.key.unlock(&read, writes.then_some(&*self.data_dir))?;
        // A corrupt file must not leave a keyring behind, so it is verified first if there is a key.
        let follows_at_once = self.intent == Intent::Recover && self.key.source()?.is_none();
        let mut snapshot = None;
        let opened = match &self.from {
            None => Survivor::open(&self.data_dir, LogConfig::default()).await,
            Some(file) => {
                let path = &snapshot.insert(ReadableSnapshot::open(file, None, observer).await?).path;
                Survivor::open_file(path, &self.data_dir, LogConfig::default(), follows_at_once).await
            }
        };
        let mut survivor = match opened {
            Ok(RecoverySource::Survivor(survivor)) => survivor,
            Ok(RecoverySource::Unfinished(unfinished)) => {
                unfinished.is_recovery()?;
                self.check_unfinished(observer)?;
                let salvage = unfinished.salvage()?.inspect(|salvage| warn_of_doubtful_writes(salvage, observer));
                let created = unfinished.finish()?;
                warn_of_clock(&created, observer);
                return Ok(Opened::Finished(Box::new(Outcome {
                    created,
                    salvage,
                    conclusion: None,
                    removed: Vec::new(),
                })));
            }
            Err(error @ (RecoverError::NoMember(_) | RecoverError::NeverFormed(_))) => {
                return Ok(Opened::NoData(error.into()));
            }
            Err(error) => return Err(error.into()),
        };
        survivor.is_from_etcd = snapshot.as_ref().is_some_and(|file| file.is_from_etcd);
        survivor.zone.clone_from(&self.zone);
        if !survivor.lost_values.is_empty() {
            observer.warn(&format!(
                "these values are corrupt: {}. Unless they are only history, a recovery needs --salvage",
                survivor.lost_values
            ));
        }
        let ConfiguredArchives { targets, allow } = self.configured_archives(observer)?;
        let parser = DeclarationParser { allow, ..DECLARE };
        let parent = node::peek_member(&self.data_dir).ok().flatten().and_then(|stored| stored.parent);
        let source =
            Source { request: self, observer, survivor, parent, encryption, targets, parser, _snapshot: snapshot };
        Ok(Opened::Source(Box::new(source)))
    }

    /// Fails unless this request may finish an interrupted recovery.
    fn check_unfinished(&self, observer: &dyn Observer) -> Result<(), Error> {
        if self.intent == Intent::Report {
            return Err(Error::refused(
                "a recovery of this directory was confirmed and interrupted; give --as-new-cluster to finish it",
            ));
        }
        if self.choices.witness == WitnessChoice::Fence {
            observer.warn(
                "the witness is fenced only if the interrupted command had --fence-witness too; if not, run \
                 'quorate recover --fence-former-witness' next",
            );
        }
        Ok(())
    }

    /// The witness that an earlier recovery has recorded, and the parser for its declaration. Neither locks nor changes
    /// the directory.
    pub(crate) fn former_witness(
        &self,
        observer: &dyn Observer,
    ) -> Result<(WitnessLocation, DeclarationParser), Error> {
        let Some(location) = FormerMembers::read_witness(&self.data_dir) else {
            return Err(Error::usage(format!(
                "{} has no readable record of a former witness; check --data-dir, and run this as the node's user, on \
                 the node that was recovered. A rehearsal or another copy has no such record",
                self.data_dir.display()
            )));
        };
        Ok((location, DeclarationParser { allow: self.configured_archives(observer)?.allow, ..DECLARE }))
    }

    /// The node's backup settings, followed by the targets that the node recorded at its last start.
    fn configured_archives(&self, observer: &dyn Observer) -> Result<ConfiguredArchives, Error> {
        let recorded = ConfiguredArchives::read(&self.data_dir);
        let config = match (&self.configured, &self.key.config) {
            (None, Some(file)) => archive_config(&NodeSettings::from_file(file)?)
                .inspect_err(|error| {
                    observer.warn(&format!("the backup targets in {} can't be used: {error}", file.display()));
                })
                .ok(),
            (configured, _) => configured.clone(),
        };
        let Some(mut configured) = config.as_ref().map(ConfiguredArchives::of) else { return Ok(recorded) };
        configured.targets.extend(recorded.targets);
        Ok(configured)
    }

    fn options(&self) -> RecoverOptions {
        RecoverOptions {
            name: self.name.as_ref().map(ToString::to_string).unwrap_or_default(),
            peer_addr: self.peer_addr.as_ref().map(ToString::to_string),
            client_url: self.client_url.as_ref().map(ToString::to_string),
            skipped_revisions: self.skipped_revisions.unwrap_or_default(),
            accept_lost_end: self.accepts_lost_end,
        }
    }
}

impl Source<'_> {
    /// Compares the data with the archives, and checks the witness and the old members.
    pub(crate) async fn inspect<'a>(
        &'a self,
        stores: &'a ArchiveAccess,
        peers: &'a Peers,
    ) -> Result<Inspection<'a>, Error> {
        let Self { request, survivor, targets, parser, observer, .. } = self;
        let archives = Archives::compare(stores, survivor, targets.clone(), parser, *observer).await?;
        let data = OldData::of_survivor(survivor, self.parent, &archives);
        let surroundings = Surroundings {
            transport: &peers.transport,
            peer_addrs: &peers.addresses,
            parser,
            store_options: &stores.options,
            observer: *observer,
        };
        // Without an address, the recovery fails later, and the report is still of use.
        let peer_addr = survivor.founder(&request.options()).map(|new| new.member.peer_addr).unwrap_or_default();
        let mut safeguards = Safeguards::new(&request.choices, surroundings, &peer_addr);
        safeguards.add_witness(survivor.witness());
        Box::pin(safeguards.ask(&data.members)).await;
        let refusal = safeguards.check(&data).err();
        let mut access = AccessPlan::default();
        if refusal.is_none() {
            access = Box::pin(self.later_access(&archives, stores)).await?;
            safeguards.plan_fence(archives.newest().is_some() || access.has_later_members()).await?;
        }
        let knows_config = !targets.is_empty() || request.key.config.is_some() || request.configured.is_some();
        let preflight = Preflight {
            is_copy: safeguards.is_copy(&data),
            refusal,
            ..Preflight::new(&safeguards.nodes, &request.data_dir, survivor, !archives.all.is_empty(), knows_config)
        };
        Ok(Inspection { source: self, safeguards, access, archives, preflight })
    }

    /// A snapshot file that no archive continues is a return to an earlier point.
    async fn later_access(&self, archives: &Archives<'_>, stores: &ArchiveAccess) -> Result<AccessPlan, Error> {
        let Self { request, survivor, observer, .. } = self;
        let survey = survivor.survey();
        let is_earlier = survivor.identity().is_none() && !survivor.is_from_etcd && archives.newest().is_none();
        let Some(file) = survey.snapshot.as_ref().filter(|_| is_earlier) else { return Ok(AccessPlan::default()) };
        let mut targets = Targets::default();
        targets.add(archives.passed_over(), stores, *observer).await;
        let point = Point::File(survey.cluster, file);
        let rewinds = request.choices.rewinds_access;
        let data_dir = (request.intent != Intent::Report).then_some(&*request.data_dir);
        let mut access = AccessPlan::read(point, &targets.archives, None, rewinds, data_dir, *observer).await?;
        let unreadable = archives.all.iter().filter(|archive| archive.comparison.is_err());
        let names = unreadable.map(|archive| &archive.location.name).chain(targets.missed.iter().map(|one| &one.name));
        names.for_each(|name| access.add_unread(format!("archive {name} can't be read")));
        Ok(access)
    }
}

impl Inspection<'_> {
    pub(crate) fn survivor(&self) -> &Survivor {
        &self.source.survivor
    }

    /// Whether the node can be started as it is.
    pub(crate) fn needs_no_recovery(&self) -> bool {
        self.survivor().has_quorum() && self.archives.newest().is_none()
    }

    /// Whether the survivor's own data allows the request.
    pub(crate) fn permits(&self) -> Result<(), RecoverError> {
        let request = self.source.request;
        match self.survivor().permits(&request.options()) {
            // A sole voter that is behind its archive is an old copy, and must not be started as it is. One that
            // needs a salvage may not start.
            Err(RecoverError::HasQuorum(_)) if self.archives.newest().is_some() || request.may_salvage => Ok(()),
            Err(RecoverError::HasQuorum(_)) if request.choices.purpose == Purpose::Rehearsal => Ok(()),
            checked => checked,
        }
    }

    /// Fails if the survivor, a member, an archive or the witness forbids the recovery.
    pub(crate) fn check(&self) -> Result<(), Error> {
        self.permits()?;
        self.preflight.refusal.clone().map_or(Ok(()), Err)?;
        self.archives.check_key()
    }

    /// Builds the new cluster's data, fences the witness if that was requested, and moves the old data aside.
    pub(crate) async fn recover(&mut self) -> Result<Outcome, Error> {
        self.check()?;
        let source = self.source;
        let Source { request, survivor, .. } = source;
        let observer = source.observer;
        source.encryption.begin()?;
        let options = request.options();
        let mut built =
            BuiltRecovery::of_survivor(survivor, &options, &mut self.archives, request.skipped_revisions, observer)
                .await?;
        let salvage = built.remove_lost_values(request.may_salvage)?;
        salvage.iter().for_each(|salvage| warn_of_doubtful_writes(salvage, observer));
        self.access.apply(&mut built.state, observer)?;
        let data = OldData::of_survivor(survivor, source.parent, &self.archives);
        let conclusion = match survivor.is_from_etcd {
            true => Conclusion::default(),
            false => Box::pin(self.safeguards.conclude(data, &mut built.state)).await?,
        };
        let created = built.finish().await?;
        warn_of_clock(&created, observer);
        let removed = survivor.cut_off().map(|(_, member, _)| member.name.clone()).collect();
        Ok(Outcome { created, salvage, conclusion: Some(conclusion), removed })
    }
}

/// An old member at whose address a process responds.
pub(crate) struct RespondingMember {
    pub(crate) name: String,
    pub(crate) peer_addr: String,
    /// Whether the process reported the old cluster's id. TLS can hide the id.
    pub(crate) is_confirmed: bool,
}

/// The results of the checks.
///
/// What the report of `quorate recover` says besides the data: running members, unknown backup targets, and a second
/// history.
pub(crate) struct Preflight {
    pub(crate) responding: Vec<RespondingMember>,
    /// Whether the result is only a copy beside the cluster.
    pub(crate) is_copy: bool,
    /// Why the safeguards forbid the recovery.
    pub(crate) refusal: Option<Error>,
    pub(crate) archive_warning: Option<&'static str>,
    /// An entry of this node that its last leader lacks.
    pub(crate) disputed_entry: Option<LogPosition>,
}

impl Preflight {
    /// `knows_config` says whether the node's `[[backup]]` blocks are known.
    pub(super) fn new(nodes: &Nodes, dir: &Path, survivor: &Survivor, knows_archive: bool, knows_config: bool) -> Self {
        let survey = survivor.survey();
        let responding = |Member { name, peer_addr, .. }: &Member| {
            let is_confirmed = nodes.of(survey.cluster).any(|node| node.peer_addr == *peer_addr);
            let member = RespondingMember { name: name.clone(), peer_addr: peer_addr.clone(), is_confirmed };
            (is_confirmed || nodes.unidentified.contains(peer_addr)).then_some(member)
        };
        let archive_warning = match (knows_archive, knows_config) {
            _ if survivor.identity().is_none() => None,
            (false, _) => Some("No archive is known. If the cluster has one, give --config or --archive."),
            (true, false) => Some("The directory records no [[backup]] target. If the node has one, give --config."),
            (true, true) => None,
        };
        Self {
            responding: survey.members.iter().filter_map(|(_, member, _)| responding(member)).collect(),
            is_copy: false,
            refusal: None,
            archive_warning,
            disputed_entry: disputed_entry(dir),
        }
    }
}
