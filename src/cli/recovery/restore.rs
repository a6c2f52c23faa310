//! `restore`: creates a new cluster from a snapshot file, or from any point in an archive.
//!
//! `plan` only reports, and needs no private key. A restore reports first and asks for confirmation. It rejects a
//! directory that is not empty. The same command resumes an interrupted restore. `restore_prefix` restores a part of
//! the data.

mod configured_store;

use std::io::IsTerminal as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use serde_json::{Value, json};

pub(in crate::cli) use self::configured_store::with_configured_store;
use super::archive::{self, ClusterArg, Console, KeyArgs, StoreArgs, fetch_and_share, restore_failure};
use super::next_steps;
use super::recover::{self, Recover};
use super::restore_prefix::{ArchiveSource, PrefixArgs};
use super::restore_warnings::{needs_later_log, report_failed_check, report_mismatches};
use crate::backup::catalogue::Catalogue;
use crate::backup::layout::{cluster_name, is_encrypted};
use crate::backup::plan::{self, Plan, PointInfo, RestorePoint, rfc3339};
use crate::backup::point_in_time::ClockAnomaly;
use crate::backup::repository::Repository;
use crate::backup::seal::Identities;
use crate::backup::stage::StagedFiles;
use crate::cli::output::Format;
use crate::cli::support::connect::Global;
use crate::cli::support::encryption_key::EncryptionArg;
use crate::cli::support::fields::{self, Field, size, time};
use crate::cli::support::interrupt::interruptible;
use crate::cli::support::prompt::ask;
use crate::cli::support::scratch::{Scratch, scratch};
use crate::cli::{Failure, failure};
use crate::clock;
use crate::config::{BaseUrl, HostPort, Name};
use crate::node::{NewCluster, OverlappedRestore, Restorable, RestoreDirectory, RestoredCluster};
use crate::raft::RevisionBump;
use crate::recovery::catalogues;
use crate::types::{LogIndex, Member, Revision, WallTime};

/// Whether to preview or perform the restore.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum Step {
    /// Show what would be downloaded, which point is reached, and what is lost after it
    Plan,
    /// Perform the restore
    Run,
}

/// Restore a backup as a new cluster, or one prefix of it (point-in-time recovery)
///
/// The source is a snapshot file of Quorate or etcd, which may be gzipped, or an off-site archive. An archive can be
/// restored at its end, or at any point in its window. 'restore plan' previews a restore, and needs no private key. The
/// same command resumes an interrupted restore.
///
/// The new cluster has one member, whose directory must be empty. The other members then join with empty directories.
/// The cluster has a new id, so it can't be mixed with members or archives of the old one. Its revisions continue above
/// any that clients may have seen, and earlier history is compacted.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  \
    quorate restore plan --from s3://bucket/prefix --to-time 2026-11-20T09:30:00Z\n  \
    quorate restore --from s3://bucket/prefix --to-time 2026-11-20T09:30:00Z --identity key.txt \\\n    \
    --data-dir /var/lib/quorate --name n1 --peer-addr 10.0.0.1:7481 --client-url http://10.0.0.1:7480\n\n\
    Example, one subtree into a running cluster:\n  \
    quorate restore --from s3://bucket/prefix --identity key.txt --prefix users/ --into http://10.0.0.1:7480")]
pub(in crate::cli) struct Restore {
    /// Whether to preview or perform the restore [default: run]
    #[arg(value_enum, default_value_t = Step::Run, value_name = "STEP", hide_default_value = true)]
    step: Step,
    /// A snapshot file, or a repository's URL (s3://, az://, gs://, file:///) or directory
    #[arg(long, value_name = "FILE|URL")]
    from: String,
    #[command(flatten)]
    point: PointArgs,
    /// Start from a snapshot that ends before this log index, if a later one is corrupt
    #[arg(long, value_name = "INDEX")]
    full_before: Option<u64>,
    /// Data directory of the new node; must be empty or not exist yet
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Name of the new cluster's first node
    #[arg(long, value_name = "NAME")]
    name: Option<Name>,
    /// Advertised peer address of the new node
    #[arg(long, value_name = "HOST:PORT")]
    peer_addr: Option<HostPort>,
    /// Advertised client URL of the new node
    #[arg(long, value_name = "URL")]
    client_url: Option<BaseUrl>,
    /// Skip this many revisions, instead of all that clients may have seen, and compact the history; 0 does neither
    #[arg(long, value_name = "COUNT")]
    bump_revision: Option<u64>,
    /// For a snapshot file with a folder of values: proceed although some are corrupt, delete their keys, and list them
    #[arg(long)]
    salvage: bool,
    #[command(flatten)]
    encryption: EncryptionArg,
    #[command(flatten)]
    subtree: PrefixArgs,
    #[command(flatten)]
    cluster: ClusterArg,
    #[command(flatten)]
    keys: KeyArgs,
    #[command(flatten)]
    store: StoreArgs,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
}

/// The restore point. The default is the end of the archive.
#[derive(Debug, Clone, clap::Args)]
#[group(multiple = false)]
pub(in crate::cli) struct PointArgs {
    /// Restore the state at this revision
    #[arg(long, value_name = "REVISION")]
    to_revision: Option<u64>,
    /// Restore the state just before the first write proposed after this time, in UTC: 2026-11-20T09:30:00Z
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    to_time: Option<WallTime>,
    /// Restore the state after this Raft log entry
    #[arg(long, value_name = "INDEX")]
    to_index: Option<u64>,
}

pub(in crate::cli) fn parse_time(text: &str) -> Result<WallTime, String> {
    let parsed = humantime::parse_rfc3339_weak(text);
    let since = parsed.ok().and_then(|time| time.duration_since(UNIX_EPOCH).ok());
    let millis = since.and_then(|since| u64::try_from(since.as_millis()).ok());
    millis.map(WallTime::new).ok_or_else(|| "it must be a time in UTC like 2026-11-20T09:30:00Z".to_owned())
}

impl PointArgs {
    pub(in crate::cli) fn target(&self) -> RestorePoint {
        match (self.to_revision, self.to_time, self.to_index) {
            (Some(revision), ..) => RestorePoint::Revision(Revision::new(revision)),
            (_, Some(time), _) => RestorePoint::Time(time),
            (.., Some(index)) => RestorePoint::Index(LogIndex::new(index)),
            (None, None, None) => RestorePoint::Latest,
        }
    }
}

/// The data directory, name and addresses of the new member.
struct NewNode {
    data_dir: PathBuf,
    member: Member,
    /// The file in `--config`.
    config: Option<PathBuf>,
}

impl Restore {
    pub(in crate::cli) async fn run(mut self, global: &Global) -> Result<(), Failure> {
        self.apply_config();
        self.subtree.check(self.point.target())?;
        let asks = self.asks()?;
        if !self.from.contains(":/") && !Path::new(&self.from).is_dir() {
            // A plan needs no data directory, so it uses a temporary one.
            let folder = if self.step == Step::Plan { Some(scratch(None)?) } else { None };
            return self.into_recover(folder.as_ref().map(Scratch::path))?.run(global).await;
        }
        let node = if self.step == Step::Run && !self.subtree.is_given() { Some(self.node()?) } else { None };
        (self.store, self.keys) =
            with_configured_store(self.encryption.config.as_deref(), &self.from, &self.store, &self.keys);
        let repository = self.store.open(&self.from)?;
        let catalogue = archive::catalogue(&repository, &self.cluster, self.has_point()).await?;
        let (plan, after_change) = self.plans(&repository, &catalogue).await?;
        let failed = report_failed_check(&repository, plan.cluster).await;
        let fields = [self.fields(&repository, &catalogue, &plan), failed].concat();
        if self.step == Step::Plan {
            return Self::print_plan(global, fields, &plan);
        }
        let identities = self.keys.for_plan(&plan)?;
        if self.subtree.is_given() {
            let source = ArchiveSource { repository: &repository, catalogue: &catalogue, identities: &identities };
            let encrypts = self.encryption.source()?.is_some();
            return interruptible(self.subtree.run(global, &source, &plan, after_change, asks, encrypts)).await;
        }
        let node = node.expect("a full restore has a node");
        let encryption = self.encryption.unlock(&[], Some(&node.data_dir))?;
        let empty_dir = match RestoreDirectory::open(&node.data_dir).map_err(Failure::of_recovery)? {
            Restorable::Empty(empty_dir) => empty_dir,
            Restorable::Unfinished(unfinished) => {
                let same = unfinished.is_restore_of(plan.cluster, plan.target, &node.member.name);
                same.map_err(Failure::of_recovery)?;
                failure::note("an earlier restore was interrupted before its last step; finishing it");
                let mut created = unfinished.finish().map_err(Failure::of_recovery)?;
                created.founder.member.peer_addr.clone_from(&node.member.peer_addr);
                return print(global, Vec::new(), recover::result(&created), &created, &node);
            }
        };
        self.confirm(global, &fields, &(explanation(&plan) + encryption.notice()), asks).await?;
        encryption.begin()?;
        let started = clock::now();
        let attempt = async |directory, plan: &Plan| {
            let (restore, staged) = download(directory, &repository, plan, &identities).await?;
            let fetched = started.elapsed();
            let bar = archive::bytes_bar("applying", staged.log_bytes());
            let counted = bar.clone();
            let raise = self.raise(plan);
            let count = move |bytes| counted.inc(bytes as u64);
            let restored = restore.finish(staged, plan.target, node.member.clone(), raise, count).await;
            bar.finish_and_clear();
            Ok::<_, Failure>((restored, fetched))
        };
        let (mut restored, mut fetched) = Box::pin(attempt(empty_dir, &plan)).await?;
        if let Some(longer) = plan.with_later_log(&catalogue).filter(|_| needs_later_log(&restored))
            && let Ok(Restorable::Empty(directory)) = RestoreDirectory::open(&node.data_dir)
        {
            (restored, fetched) = Box::pin(attempt(directory, &longer)).await?;
        }
        let (restored, mismatches) = restored.map_err(restore_failure)?;
        let created = NewCluster { founder: restored.founder.clone(), made: Some(restored.made.clone()), aside: None };
        let mut result = recover::result(&created);
        result.retain(|(name, _)| *name != "old_data");
        result.extend(reached(&restored).into_iter().chain(report_mismatches(&mismatches, &plan)));
        result.extend([
            ("fetch_ms", json!(u64::try_from(fetched.as_millis()).unwrap_or(u64::MAX))),
            ("build_ms", json!(u64::try_from((started.elapsed() - fetched).as_millis()).unwrap_or(u64::MAX))),
        ]);
        print(global, fields, result, &created, &node)
    }

    /// Whether the operator must confirm. Fails if that is not possible.
    fn asks(&self) -> Result<bool, Failure> {
        let asks = self.step == Step::Run && !self.yes;
        if asks && !std::io::stdin().is_terminal() {
            return Err(Failure::usage(
                "can't ask for confirmation, because standard input is not a terminal; give --yes to proceed",
            ));
        }
        Ok(asks)
    }

    fn has_point(&self) -> bool {
        self.point.target() != RestorePoint::Latest || self.subtree.change_points().is_some()
    }

    /// The plan for the restore point. With `--change`, also the plan for the state after that change.
    async fn plans(&self, repository: &Repository, catalogue: &Catalogue) -> Result<(Plan, Option<Plan>), Failure> {
        let plan = |point| self.plan(repository, catalogue, point);
        match self.subtree.change_points() {
            Some([before, after]) => Ok((plan(before).await?, Some(plan(after).await?))),
            None => Ok((plan(self.point.target()).await?, None)),
        }
    }

    async fn plan(&self, repository: &Repository, catalogue: &Catalogue, point: RestorePoint) -> Result<Plan, Failure> {
        if self.salvage {
            return Err(Failure::usage(
                "--salvage is for snapshot files; to avoid a corrupt object in a repository, use --full-before or --to-index",
            ));
        }
        let mut plan = plan::plan(catalogue, point).map_err(|error| archive::plan_failure(&error))?;
        if let Some(index) = self.full_before {
            plan = plan.starting_before(catalogue, index).ok_or_else(|| {
                Failure::usage(format!(
                    "--full-before {index}: the log does not lead from such a snapshot to the restore point; \
                     'quorate backup show' lists the snapshots and gaps"
                ))
            })?;
        }
        if !self.subtree.is_given() {
            self.include_other_clusters(repository, &mut plan).await?;
        }
        Ok(plan)
    }

    /// Converts the restore of a snapshot file into `recover --from`. With `folder`, the file is only inspected there.
    fn into_recover(self, folder: Option<&Path>) -> Result<Recover, Failure> {
        if self.point.target() != RestorePoint::Latest || self.subtree.is_given() {
            return Err(Failure::usage(
                "a snapshot file holds one point: --to-revision, --to-time, --to-index and --prefix are for repositories",
            ));
        }
        if self.full_before.is_some() {
            return Err(Failure::usage("--full-before is for repositories, and --from names a snapshot file"));
        }
        let data_dir = match folder {
            Some(folder) => folder.to_owned(),
            None => self.node()?.data_dir,
        };
        Ok(Recover {
            data_dir,
            as_new_cluster: folder.is_none(),
            accept_lost_end: false,
            salvage: self.salvage,
            fence_witness: false,
            fence_former_witness: false,
            archives: recover::ArchiveArgs::disabled(),
            from: Some(PathBuf::from(self.from)),
            name: self.name,
            peer_addr: self.peer_addr,
            client_url: self.client_url,
            bump_revision: self.bump_revision,
            encryption: self.encryption,
            yes: self.yes,
            is_forced: false,
        })
    }

    /// Takes the options that were not given from `--config`, unless the given ones describe another node.
    fn apply_config(&mut self) {
        let Some(settings) = recover::settings_of(&self.encryption, self.name.as_ref(), self.peer_addr.as_ref()) else {
            return;
        };
        self.client_url = self.client_url.take().map(|url| recover::reachable_url(url, &settings));
        // A copy in another directory must not take the addresses of a running node.
        if self.data_dir.is_none() || self.data_dir == settings.data_dir {
            self.peer_addr = settings.configured_peer_addr().cloned();
            self.name.clone_from(&settings.name);
            self.data_dir.clone_from(&settings.data_dir);
            self.client_url = self.client_url.take().or_else(|| settings.advertise_client_url.clone());
        }
    }

    fn node(&self) -> Result<NewNode, Failure> {
        let (Some(data_dir), Some(name), Some(peer_addr)) = (&self.data_dir, &self.name, &self.peer_addr) else {
            // An unusable --config is the likelier cause.
            self.encryption.source()?;
            return Err(Failure::usage(
                "a restore needs --data-dir, --name and --peer-addr of the new node; 'quorate restore plan' does not",
            ));
        };
        let member = recover::first_member(&self.encryption, name, peer_addr, self.client_url.clone());
        Ok(NewNode { data_dir: data_dir.clone(), member, config: self.encryption.config.clone() })
    }

    /// Raises the plan's highest archived revision to the highest of any cluster in the repository.
    async fn include_other_clusters(&self, repository: &Repository, plan: &mut Plan) -> Result<(), Failure> {
        for (cluster, highest) in catalogues::revisions_of_others(repository, plan.cluster, &Console).await? {
            let name = cluster_name(cluster);
            if self.bump_revision.is_some_and(|skipped| plan.revision_min.get().saturating_add(skipped) < highest.get())
            {
                failure::note(&format!(
                    "warning: cluster {name} in this repository has reached revision {highest}, so revisions and \
                     fencing tokens go back for its clients; omit --bump-revision to prevent that"
                ));
            }
            plan.revision_archived_max = plan.revision_archived_max.max(highest);
        }
        Ok(())
    }

    fn raise(&self, plan: &Plan) -> RevisionBump {
        let unseen = || RevisionBump::To(plan.new_revision(clock::wall()));
        self.bump_revision.map_or_else(unseen, RevisionBump::By)
    }

    /// Prints what a restore would do.
    fn print_plan(global: &Global, fields: Vec<Field>, plan: &Plan) -> Result<(), Failure> {
        let mut out = global.out();
        match out.format {
            Format::Json => out.json(&fields::object(fields))?,
            Format::Text => {
                out.text(&text(&fields))?;
                out.text(&explanation(plan))?;
            }
        }
        out.finish()
    }

    /// Prints the plan, and asks for confirmation if `asks` is set.
    async fn confirm(&self, global: &Global, fields: &[Field], meaning: &str, asks: bool) -> Result<(), Failure> {
        let text = text(fields) + meaning;
        if asks {
            return ask(&text).await;
        }
        if matches!(global.output, Format::Text) {
            let mut out = global.out();
            out.text(&text)?;
            out.finish()?;
        }
        Ok(())
    }

    /// The report on a plan.
    fn fields(&self, from: &Repository, catalogue: &Catalogue, plan: &Plan) -> Vec<Field> {
        let state = plan.full.state.map(|state| state.revision);
        let revision = match self.raise(plan) {
            RevisionBump::To(revision) => json!(revision.get()),
            // The bump is added to a revision that is known only after the log is replayed.
            RevisionBump::By(_) => Value::Null,
        };
        let windows = plan::windows(catalogue);
        let mut fields = vec![
            ("repository", json!(from.url())),
            ("cluster", json!(cluster_name(plan.cluster))),
            ("cluster_id", json!(plan.cluster.get())),
            ("target", json!(plan.target.to_string())),
            ("full", json!(plan.full.name)),
            ("full_index", json!(plan.full.last.index)),
            ("full_revision", json!(state)),
            ("full_at", json!(plan.full.times.map(|(at, _)| time(WallTime::new(at))))),
            ("log_objects", json!(plan.segments.len())),
            ("bytes", json!(plan.bytes())),
            ("plain_bytes", json!(plan.plain_bytes())),
            ("encrypted", json!(plan.objects().any(|object| is_encrypted(&object.name)))),
            ("index_min", json!(plan.index.start())),
            ("index_max", json!(plan.index.end())),
            ("revision_min", json!(plan.revision_min.get())),
            ("revision_max", json!(plan.revision_max.map(Revision::get))),
            ("archived_index", json!(plan.newest.index.get())),
            ("archived_revision", json!(plan.newest.revision.map(Revision::get))),
            ("archived_at", json!(plan.newest.at.map(time))),
            ("archived_until", json!(time(plan.archived_until))),
            ("new_revision", revision),
            ("window", json!(windows.iter().map(ToString::to_string).collect::<Vec<_>>())),
        ];
        fields.extend(plan.astray.iter().flat_map(anomaly_fields));
        fields
    }
}

/// Downloads the objects of a plan, and loads its snapshot meanwhile.
async fn download(
    directory: RestoreDirectory,
    repository: &Repository,
    plan: &Plan,
    identities: &Identities,
) -> Result<(OverlappedRestore, StagedFiles), Failure> {
    let stage = directory.stage();
    let (restore, snapshot) = OverlappedRestore::begin(directory, plan.cluster).map_err(restore_failure)?;
    match fetch_and_share(repository, plan, identities, &stage, Some(snapshot)).await {
        Ok(staged) => Ok((restore, staged)),
        Err(failure) => {
            restore.abandon().await;
            Err(failure)
        }
    }
}

/// The output fields for entries whose timestamps can't be trusted.
fn anomaly_fields(anomaly: &ClockAnomaly) -> [Field; 6] {
    let revision = |mark: PointInfo| json!(mark.revision.map(Revision::get));
    [
        ("untrusted_index_min", json!(anomaly.from.index.get() + 1)),
        ("untrusted_index_max", json!(anomaly.to.index.get())),
        ("untrusted_ahead_ms", json!(anomaly.ahead_ms)),
        ("revision_before_untrusted", revision(anomaly.from)),
        ("revision_behind_untrusted", revision(anomaly.to)),
        ("revision_by_later_times", revision(anomaly.until)),
    ]
}

fn text(fields: &[Field]) -> String {
    fields::lines(fields, |value| match value {
        Value::Array(lines) => lines.iter().filter_map(Value::as_str).collect::<Vec<_>>().join("; "),
        other => other.to_string(),
    })
}

/// Explains a plan in sentences.
fn explanation(plan: &Plan) -> String {
    let mut lines = vec![format!(
        "Objects to read: {}, with {}, or {} unpacked.",
        plan.objects().count(),
        size(plan.bytes()),
        size(plan.plain_bytes())
    )];
    let low = *plan.index.start();
    let high = *plan.index.end();
    let exact = low == high && plan.revision_max.is_none_or(|most| most == plan.revision_min);
    lines.push(match plan.target {
        RestorePoint::Latest => format!("Reached: the end of the archive, index {high}."),
        RestorePoint::Revision(revision) => format!("Reached: revision {revision}, at an index from {low} to {high}."),
        RestorePoint::Index(index) => format!("Reached: index {index}."),
        RestorePoint::Time(at) if exact => format!("Reached: index {low}, the last before {}.", rfc3339(at)),
        RestorePoint::Time(at) => format!(
            "Reached: the last write before {} (by the leaders' clocks), from index {low} to {high}; the exact index is \
             known only after the restore.",
            rfc3339(at)
        ),
    });
    let newest = plan.newest.index.get();
    lines.push(match (newest.saturating_sub(low), newest.saturating_sub(high)) {
        (0, _) => {
            format!("Lost: nothing that is archived; writes after {} may be missing.", rfc3339(plan.archived_until))
        }
        (most, least) if most == least => format!("Not restored: {most} archived entries, up to index {newest}."),
        (most, least) => format!("Not restored: {least} to {most} archived entries, up to index {newest}."),
    });
    lines.extend(plan.astray.map(warning));
    lines.iter().fold("\n".to_owned(), |text, line| text + line + "\n")
}

/// Explains a clock anomaly near the requested time, and which revisions to choose from instead.
pub(in crate::cli) fn warning(ClockAnomaly { from, to, ahead_ms, until }: ClockAnomaly) -> String {
    format!(
        "Warning: a leader's clock was wrong. The entries {} to {} are stamped up to {} later than the entries after them. \
         The restore considers all nearby timestamps, and reports the revision that it reached. To choose the point \
         yourself, give --to-revision or --to-index: before those entries it was {from}, after them {to}; by the later \
         timestamps, the point is {until}.",
        from.index.next(),
        to.index,
        humantime::format_duration(Duration::from_secs(ahead_ms / 1_000)),
    )
}

/// The output fields for the point that the restore reached.
fn reached(restored: &RestoredCluster) -> [Field; 7] {
    let reached = &restored.reached;
    [
        ("index", json!(reached.position.index.get())),
        ("last_write_at", json!(reached.last_command_at.map(time))),
        ("state_hash", json!(format!("{:032x}", reached.hash))),
        ("log_entries", json!(reached.entries)),
        ("log_writes", json!(reached.commands)),
        ("writes_left_out_of_the_last_entry", json!(reached.left_out)),
        ("states_compared", json!(reached.compared)),
    ]
}

fn print(
    global: &Global,
    fields: Vec<Field>,
    result: Vec<Field>,
    created: &NewCluster,
    node: &NewNode,
) -> Result<(), Failure> {
    next_steps::warn_of_clock(created);
    let mut out = global.out();
    match out.format {
        Format::Json => out.json(&fields::object(fields.into_iter().chain(result)))?,
        Format::Text => {
            out.line("")?;
            out.text(&text(&result))?;
            out.text(&next_steps::describe(created, &node.data_dir, &[], node.config.as_deref()))?;
        }
    }
    out.finish()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_clock_warning_lists_the_revisions_to_choose_from() {
        let mark = |index, revision| PointInfo {
            index: LogIndex::new(index),
            revision: Some(Revision::new(revision)),
            at: None,
        };
        let anomaly = ClockAnomaly { from: mark(10, 7), to: mark(14, 9), ahead_ms: 7_200_000, until: mark(90, 80) };
        let fields = warning(anomaly);
        for what in [
            "entries 11 to 14 are stamped up to 2h later",
            "before those entries it was revision 7, index 10",
            "after them revision 9, index 14",
            "the point is revision 80, index 90",
        ] {
            assert!(fields.contains(what), "{what}: {fields}");
        }
    }

    #[test]
    fn only_utc_times_are_accepted() {
        assert_eq!(parse_time("2023-11-14T22:13:20.123Z"), Ok(WallTime::new(1_700_000_000_123)));
        assert_eq!(parse_time("2023-11-14 22:13:20"), Ok(WallTime::new(1_700_000_000_000)));
        for other in ["", "yesterday", "2023-11-14", "2023-11-14T22:13:20+02:00", "1969-12-31T00:00:00Z"] {
            assert!(parse_time(other).unwrap_err().contains("UTC"), "{other}");
        }
    }
}
