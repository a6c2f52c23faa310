//! `restore`: creates a new cluster from a snapshot file, or from any point in an archive.
//!
//! `plan` only reports, and needs no private key. A restore reports first and asks for confirmation. It rejects a
//! directory that is not empty. The same command resumes an interrupted restore. `restore_prefix` restores a part of
//! the data.

use std::path::{Path, PathBuf};
use std::time::Duration;

use serde_json::{Value, json};

use super::next_steps;
use super::recover::{self, Recover};
use super::restore_prefix::{PrefixArgs, mismatch_fields};
use super::safeguards::{SafeguardArgs, access_fields, conclusion_fields};
use crate::backup::format::catalogue::Catalogue;
use crate::backup::format::layout::{cluster_name, is_encrypted};
use crate::backup::restore::plan::{self, Plan, PointInfo, RestorePoint};
use crate::backup::restore::point_in_time::ClockAnomaly;
use crate::backup::store::repository::Repository;
use crate::cli::Failure;
use crate::cli::output::{Format, print_text};
use crate::cli::support::connect::Global;
use crate::cli::support::encryption_key::{EncryptionArg, encryption_notice};
use crate::cli::support::environment::{self, Variables};
use crate::cli::support::fields::{self, Field, size, time};
use crate::cli::support::interrupt::interruptible;
use crate::cli::support::progress::Console;
use crate::cli::support::prompt::{ask, require_terminal};
use crate::cli::support::repository::{ClusterArg, KeyArgs, PointArgs, StoreArgs, with_configured_store};
use crate::node::NewCluster;
use crate::raft::RevisionBump;
use crate::recovery::configured::{self, Peers};
use crate::recovery::files::scratch::{Scratch, scratch};
use crate::recovery::replay::{self, ArchiveSource};
use crate::recovery::restore::{self, Destination, NewNode, Outcome};
use crate::recovery::warnings::failed_check;
use crate::recovery::{self, AccessPlan, Purpose, catalogues};
use crate::types::units::{format_duration, rfc3339};
use crate::types::{BaseUrl, HostPort, Name, Revision, WallTime};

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
/// any that clients may have seen, and earlier history is compacted. At an earlier point, its users, roles and tokens
/// are those of the newest archived data.
///
/// The command refuses to take the address of a member whose cluster has not lost its quorum, to lose the writes of a
/// running member, or to leave a witness unfenced. Each refusal names the option that overrides it. A copy at another
/// --peer-addr may be restored beside a serving cluster.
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
    /// Allow a plaintext data directory, although the archived cluster was encrypted at rest
    #[arg(long)]
    plaintext: bool,
    #[command(flatten)]
    safeguards: SafeguardArgs,
    /// Make only a copy: contact neither the old members nor the witness
    #[arg(long)]
    rehearse: bool,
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

impl Restore {
    pub(in crate::cli) async fn run(mut self, global: &Global, variables: &Variables) -> Result<(), Failure> {
        self.apply_config();
        self.subtree.check(self.point.target())?;
        if self.subtree.is_given() && (self.rehearse || self.safeguards != SafeguardArgs::default()) {
            return Err(Failure::usage(
                "--prefix creates no cluster; leave out --rehearse and the options for members, access and the witness",
            ));
        }
        let asks = self.step == Step::Run && !self.yes;
        if asks {
            require_terminal()?;
        }
        if !self.from.contains(":/") && !Path::new(&self.from).is_dir() {
            // A plan needs no data directory, so it uses a temporary one.
            let folder = if self.step == Step::Plan { Some(scratch(None)?) } else { None };
            return Box::pin(self.into_recover(folder.as_ref().map(Scratch::path))?.run(global, variables)).await;
        }
        let is_whole = self.step == Step::Run && !self.subtree.is_given();
        let node = if is_whole { Some(self.node(variables)?) } else { None };
        (self.store, self.keys) =
            with_configured_store(self.encryption.config.as_deref(), &self.from, &self.store, &self.keys);
        let repository = self.store.open(&self.from)?;
        let catalogue = catalogues::for_restore(&repository, self.cluster.id(), self.has_point(), &Console).await?;
        let (plan, after_change) = self.plans(&repository, &catalogue).await?;
        let failed = failed_check(&repository, plan.cluster, &Console).await;
        let mut fields = self.fields(&repository, &catalogue, &plan);
        fields.extend(failed.map(|finding| ("failed_check", json!(finding))));
        let identities = match self.step {
            Step::Plan => self.keys.identities()?,
            Step::Run => replay::identities_for(&plan, &self.keys.identity)?,
        };
        let source = ArchiveSource {
            repository: &repository,
            catalogue: &catalogue,
            identities: &identities,
            observer: &Console,
        };
        if self.step == Step::Plan {
            return interruptible(self.print_plan(global, fields, source, &plan)).await;
        }
        let Some(node) = node else {
            return interruptible(self.subtree.run(global, source, &plan, after_change, asks)).await;
        };
        let directory = match Destination::open(&node, &catalogue, &plan, &Console)? {
            Destination::Empty(directory) => directory,
            Destination::Finished(created) => {
                return print(global, Vec::new(), recover::result(&created), &created, &node, self.rehearse);
            }
        };
        let planned = Box::pin(directory.inspect(source, &plan)).await?;
        let meaning = explanation(&plan) + &planned.access.describe() + encryption_notice(&planned.encryption);
        self.confirm(global, &fields, &meaning, asks).await?;
        let outcome = Box::pin(planned.run(self.bump_revision)).await?;
        fields.extend(access_fields(&outcome.access));
        print(global, fields, result_fields(&outcome), &outcome.created, &node, outcome.conclusion.is_copy)
    }

    fn choices(&self) -> recovery::Choices {
        self.safeguards.choices(Purpose::Unstated, self.rehearse, self.cluster.id())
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
        let mut plan = restore::plan(catalogue, point, self.full_before)?;
        if !self.subtree.is_given() {
            restore::include_other_clusters(repository, &mut plan, self.bump_revision, &Console).await?;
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
            None => self.place()?.0.clone(),
        };
        Ok(Recover {
            data_dir,
            as_new_cluster: folder.is_none(),
            accept_lost_end: false,
            salvage: self.salvage,
            safeguards: self.safeguards,
            rehearse: self.rehearse,
            cluster: self.cluster,
            fence_former_witness: false,
            archives: recover::ArchiveArgs::of(self.keys, self.store),
            from: Some(PathBuf::from(self.from)),
            name: self.name,
            peer_addr: self.peer_addr,
            client_url: self.client_url,
            bump_revision: self.bump_revision,
            encryption: self.encryption,
            yes: self.yes,
        })
    }

    /// Takes the options that were not given from `--config`, unless the given ones describe another node.
    fn apply_config(&mut self) {
        let Some(settings) =
            configured::settings_of(&self.encryption.options(), self.name.as_ref(), self.peer_addr.as_ref())
        else {
            return;
        };
        self.client_url = self.client_url.take().map(|url| configured::reachable_url(url, &settings, &Console));
        // A copy in another directory must not take the addresses of a running node.
        if self.data_dir.is_none() || self.data_dir == settings.data_dir {
            self.peer_addr = settings.configured_peer_addr().cloned();
            self.name.clone_from(&settings.name);
            self.data_dir.clone_from(&settings.data_dir);
            self.client_url = self.client_url.take().or_else(|| settings.advertise_client_url.clone());
        }
    }

    /// The data directory, name and peer address of the new node.
    fn place(&self) -> Result<(&PathBuf, &Name, &HostPort), Failure> {
        let (Some(data_dir), Some(name), Some(peer_addr)) = (&self.data_dir, &self.name, &self.peer_addr) else {
            // An unusable --config is the likelier cause.
            self.encryption.options().source()?;
            return Err(Failure::usage(
                "a restore needs --data-dir, --name and --peer-addr of the new node; 'quorate restore plan' does not",
            ));
        };
        Ok((data_dir, name, peer_addr))
    }

    fn node(&self, variables: &Variables) -> Result<NewNode, Failure> {
        let key = self.encryption.options();
        let (data_dir, name, peer_addr) = self.place()?;
        Ok(NewNode {
            data_dir: data_dir.clone(),
            member: configured::first_member(&key, name, peer_addr, self.client_url.clone(), &Console),
            peers: Peers::of_settings(environment::node_settings(variables)?, &key, &Console),
            key,
            allows_plaintext: self.plaintext,
            choices: self.choices(),
            store_options: self.store.options()?,
        })
    }

    /// Prints what a restore would do.
    async fn print_plan(
        &self,
        global: &Global,
        fields: Vec<Field>,
        source: ArchiveSource<'_>,
        plan: &Plan,
    ) -> Result<(), Failure> {
        let access = &match self.subtree.is_given() {
            true => AccessPlan::default(),
            false => Box::pin(restore::plan_access(source, plan, self.choices().rewinds_access, None)).await?,
        };
        global.print_with(&fields::object([fields.clone(), access_fields(access)].concat()), |out| {
            out.text(&text(&fields))?;
            out.text(&(explanation(plan) + &access.describe()))
        })
    }

    /// Prints the plan, and asks for confirmation if `asks` is set.
    async fn confirm(&self, global: &Global, fields: &[Field], meaning: &str, asks: bool) -> Result<(), Failure> {
        let text = text(fields) + meaning;
        if asks {
            return ask(&text).await;
        }
        if matches!(global.output, Format::Text) {
            print_text(&text)?;
        }
        Ok(())
    }

    /// The report on a plan.
    fn fields(&self, from: &Repository, catalogue: &Catalogue, plan: &Plan) -> Vec<Field> {
        let state = plan.full.state.map(|state| state.revision);
        let revision = match restore::revision_bump(plan, self.bump_revision) {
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
        format_duration(Duration::from_secs(ahead_ms / 1_000)),
    )
}

/// The output fields for the new cluster, and for the point that the restore reached.
fn result_fields(outcome: &Outcome) -> Vec<Field> {
    let Outcome { created, reached, mismatches, conclusion, fetch_time, build_time, .. } = outcome;
    let millis = |time: &Duration| json!(u64::try_from(time.as_millis()).unwrap_or(u64::MAX));
    let mut fields = recover::result(created);
    fields.retain(|(name, _)| *name != "old_data");
    fields.extend([
        ("index", json!(reached.position.index.get())),
        ("last_write_at", json!(reached.last_command_at.map(time))),
        ("state_hash", json!(format!("{:032x}", reached.hash))),
        ("log_entries", json!(reached.entries)),
        ("log_writes", json!(reached.commands)),
        ("writes_left_out_of_the_last_entry", json!(reached.left_out)),
        ("states_compared", json!(reached.compared)),
    ]);
    fields.extend(mismatch_fields(mismatches));
    fields.extend(conclusion_fields(conclusion));
    fields.extend([("fetch_ms", millis(fetch_time)), ("build_ms", millis(build_time))]);
    fields
}

fn print(
    global: &Global,
    fields: Vec<Field>,
    result: Vec<Field>,
    created: &NewCluster,
    node: &NewNode,
    is_copy: bool,
) -> Result<(), Failure> {
    global.print_with(&fields::object(fields.into_iter().chain(result.clone())), |out| {
        out.line("")?;
        out.text(&text(&result))?;
        out.text(&next_steps::describe(created, &node.data_dir, &[], node.key.config.as_deref(), is_copy))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::LogIndex;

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
}
