//! `backup prune` and `backup copy`: maintenance of archives.
//!
//! Pruning never removes the latest restorable state. A copy never overwrites an object, and resumes after an
//! interruption.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use serde_json::{Value, json};

use super::location::Location;
use crate::backup::format::catalogue::Catalogue;
use crate::backup::format::layout::cluster_name;
use crate::backup::format::seal::Recipients;
use crate::backup::maintain::copy::{self, CopyError, CopySummary, ReencryptOptions};
use crate::backup::maintain::prune::{self, PruneError, PruneOptions, PruneSummary};
use crate::backup::maintain::retention::{Reason, RetentionPolicy};
use crate::backup::maintain::trim::TrimError;
use crate::backup::store::address::normal;
use crate::backup::store::probe::ProbeError;
use crate::backup::store::repository::{ObjectInfo, Repository};
use crate::backup::store::transfer::StoreDataError;
use crate::cli::Failure;
use crate::cli::failure::note;
use crate::cli::support::connect::Global;
use crate::cli::support::fields::{self, size};
use crate::cli::support::interrupt::interruptible;
use crate::cli::support::progress::bytes_bar;
use crate::cli::support::repository::{ClusterArg, KeyArgs, StoreArgs};
use crate::clock;
use crate::config::{Span, secret_file};
use crate::recovery::files::scratch::scratch;
use crate::recovery::{Error, catalogue_failure, fetch_failure, marker_failure, store_failure};

/// The values of the author field in the manifests and reports that these commands write.
const PRUNER: &str = "quorate backup prune";
const COPIER: &str = "quorate backup copy";

/// Apply a retention policy to an archive
///
/// The policy is the target's [backup.keep], which the archive records. A flag that keeps less needs --force. If the
/// archive records no policy and no flag gives one, every restore point is kept.
///
/// Expired objects are first dropped from the manifests. A later run deletes them after the grace period, together with
/// orphaned objects. The latest restorable state is always kept, and so is anything younger than --object-lock. The
/// command needs permission to delete objects.
///
/// Nodes with that permission prune by themselves if the target has a [backup.keep] table. They remove superseded
/// manifests even without one.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  quorate backup prune s3://bucket/prefix --dry-run")]
pub(in crate::cli) struct Prune {
    /// Repository URL, or the name of a backup target of the running cluster
    #[arg(value_name = "URL|NAME")]
    repository: String,
    #[command(flatten)]
    retention: RetentionArgs,
    /// Delay before expired and orphaned objects are deleted: at least 1h, and longer than the slowest upload of a full
    /// backup
    #[arg(long, value_name = "DURATION", default_value_t = Span(prune::GRACE))]
    grace: Span,
    /// Also delete objects that predate this archive. They belong to an earlier archive whose manifests are lost, and
    /// which is restorable if the manifests are put back
    #[arg(long)]
    lost: bool,
    /// Report what would happen, and change nothing
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    cluster: ClusterArg,
    #[command(flatten)]
    store: StoreArgs,
}

impl Prune {
    pub(in crate::cli) async fn run(self, global: &Global) -> Result<(), Failure> {
        if self.grace.0 < prune::NAME_WITHIN {
            return Err(Failure::usage(PruneError::Grace(self.grace.0).to_string()));
        }
        let location = Location::resolve(global, &self.repository, &self.store).await?;
        let (repository, cluster) = location.open_archive(&self.cluster).await?;
        let catalogue = Catalogue::read(&repository, cluster).await;
        let recorded = catalogue.map_err(|error| catalogue_failure(&repository, "", &error))?.keep;
        let keep = self.retention.policy(recorded.map(Into::into))?;
        let how = PruneOptions { keep: &keep, grace: self.grace.0, by: PRUNER, lost: self.lost, dry_run: self.dry_run };
        let now = match self.dry_run {
            true => clock::wall(),
            false => {
                let begun = prune::begin(&repository, cluster, PRUNER).await;
                begun.map_err(|error| store_failure(&repository, &error))?
            }
        };
        let pruned = prune::run(&repository, cluster, how, now).await;
        let pruned = pruned.map_err(|error| prune_failure(&repository, &error))?;
        print(global, &pruned, self.dry_run)
    }
}

fn prune_failure(repository: &Repository, error: &PruneError) -> Error {
    match error {
        PruneError::Store(error) => store_failure(repository, error),
        PruneError::Marker(error) => marker_failure(repository, error),
        PruneError::Catalogue(error) => catalogue_failure(repository, "", error),
        PruneError::Trim(TrimError::Chain(error)) => catalogue_failure(repository, "", error),
        PruneError::Trim(TrimError::Refused { source, .. }) => store_failure(repository, source),
        PruneError::Incomplete { .. } => Error::corrupt(error.to_string()),
        PruneError::Grace(_) => Error::usage(error.to_string()),
    }
}

fn print(global: &Global, pruned: &PruneSummary, dry_run: bool) -> Result<(), Failure> {
    let bytes = |objects: &[ObjectInfo]| objects.iter().map(|object| object.bytes).sum::<u64>();
    let names = |objects: &[ObjectInfo]| objects.iter().map(|object| object.name.clone()).collect::<Vec<_>>();
    let reasons = |reasons: &BTreeSet<Reason>| reasons.iter().map(|reason| reason.name()).collect::<Vec<_>>();
    let kept: Value = pruned.plan.kept.iter().map(|(name, why)| (name.clone(), json!(reasons(why)))).collect();
    let result = json!({
        "dry_run": dry_run,
        "kept": kept,
        "taken_out": pruned.plan.drops.iter().map(|object| &object.name).collect::<Vec<_>>(),
        "deleted": names(&pruned.deleted),
        "waiting": names(&pruned.waiting),
        "lost": names(&pruned.lost),
        "manifests_deleted": pruned.manifests,
        "proofs_deleted": pruned.proofs,
    });
    global.print_with(&result, |out| {
        let would = if dry_run { "would be " } else { "" };
        for (name, why) in pruned.plan.kept.iter().filter(|(name, _)| name.contains("/full/")) {
            out.line(&format!("kept       {name} ({})", reasons(why).join(", ")))?;
        }
        for object in &pruned.plan.drops {
            out.line(&format!("dropped    {} ({})", object.name, size(object.bytes)))?;
        }
        for object in &pruned.deleted {
            out.line(&format!("deleted    {} ({})", object.name, size(object.bytes)))?;
        }
        out.line(&format!(
            "\n{} objects {would}kept, {} {would}dropped, {} ({}) {would}deleted, {} ({}) in their grace period",
            pruned.plan.kept.len(),
            pruned.plan.drops.len(),
            pruned.deleted.len(),
            size(bytes(&pruned.deleted)),
            pruned.waiting.len(),
            size(bytes(&pruned.waiting)),
        ))?;
        if !pruned.lost.is_empty() {
            out.line(&format!(
                "{} objects ({}) predate this archive and are kept: they belong to an earlier archive whose manifests \
                     are lost; --lost removes them",
                pruned.lost.len(),
                size(bytes(&pruned.lost)),
            ))?;
        }
        Ok(())
    })
}

/// Copy a cluster's archive to another repository, optionally re-encrypting it
///
/// The destination can be another cloud, another region or a disk. Objects that it already has are skipped, so regular
/// runs keep the copy up to date. With --recipient, every object is decrypted with --identity and encrypted again.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  quorate backup copy s3://bucket/prefix file:///mnt/usb/quorate")]
pub(in crate::cli) struct Copy {
    /// Source repository, or the name of a backup target of the running cluster
    #[arg(value_name = "URL|NAME")]
    from: String,
    /// Destination repository; an empty location is initialized
    #[arg(value_name = "URL")]
    to: String,
    #[command(flatten)]
    cluster: ClusterArg,
    #[command(flatten)]
    keys: KeyArgs,
    /// Encrypt the copy to this public key (age1…); can be repeated
    #[arg(long, value_name = "KEY")]
    recipient: Vec<String>,
    /// Copy plaintext objects as they are, although the destination is encrypted so far
    #[arg(long, conflicts_with = "recipient")]
    plaintext: bool,
    #[command(flatten)]
    store: StoreArgs,
    /// Like --store-option, for the destination
    #[arg(long, value_name = "NAME=VALUE")]
    to_store_option: Vec<String>,
    /// Like --credentials-file, for the destination
    #[arg(long, value_name = "FILE")]
    to_credentials_file: Option<PathBuf>,
    /// Directory for temporary files while re-encrypting [default: the system's temporary directory]
    #[arg(long, value_name = "DIR")]
    scratch: Option<PathBuf>,
}

impl Copy {
    pub(in crate::cli) async fn run(self, global: &Global) -> Result<(), Failure> {
        interruptible(self.copy(global)).await
    }

    async fn copy(self, global: &Global) -> Result<(), Failure> {
        secret_file::require("--to-credentials-file", self.to_credentials_file.as_deref())?;
        let to = StoreArgs::new(self.to_store_option, self.to_credentials_file);
        let source = Location::resolve(global, &self.from, &self.store).await?;
        if normal(&source.url) == normal(&self.to) && source.store.options()? == to.options()? {
            return Err(Failure::usage("both URLs refer to the same repository; choose another destination"));
        }
        let (from, cluster) = source.open_archive(&self.cluster).await?;
        let to = to.open_or_make(&self.to)?;
        let identities = self.keys.identities()?;
        let recipients = Recipients::parse(&self.recipient).map_err(|error| Failure::usage(error.to_string()))?;
        let folder = scratch(self.scratch.as_ref())?;
        let reseal = ReencryptOptions { identities: &identities, recipients: &recipients, scratch: folder.path() };
        let reseal = (!recipients.is_empty()).then_some(reseal);
        let bar = bytes_bar("copying", 0);
        let seen = |done: CopySummary, bytes_total| {
            bar.set_length(bytes_total);
            bar.set_position(done.bytes);
        };
        let copied = copy::copy(&from, &to, cluster, reseal, self.plaintext, COPIER, seen).await;
        bar.finish_and_clear();
        let copied = copied.map_err(|error| copy_failure(&from, &to, &error))?;
        fields::print(
            global,
            vec![
                ("cluster", json!(cluster_name(cluster))),
                ("to", json!(to.url())),
                ("objects", json!(copied.objects)),
                ("bytes", json!(copied.bytes)),
                ("present", json!(copied.present)),
            ],
        )
    }
}

fn copy_failure(from: &Repository, to: &Repository, error: &CopyError) -> Error {
    match error {
        CopyError::Source(error) => marker_failure(from, error),
        CopyError::Catalogue(error) => catalogue_failure(from, "", error),
        CopyError::Fetch(error) => fetch_failure(from, error),
        CopyError::Store(error) => store_failure(from, error),
        CopyError::TargetCatalogue(error) => catalogue_failure(to, "", error),
        CopyError::TargetStore(error)
        | CopyError::Put(StoreDataError::Store(error))
        | CopyError::Target(ProbeError::Store { source: error, .. }) => store_failure(to, error),
        CopyError::Target(ProbeError::Marker(error)) => marker_failure(to, error),
        CopyError::Plaintext { .. } => {
            Error::refused(format!("{error}; nothing was copied. Give --recipient, or allow that with --plaintext"))
        }
        CopyError::Put(StoreDataError::Local(_)) => Error::usage(format!(
            "{error}; temporary files go to --scratch, or else to the system's temporary directory"
        )),
        CopyError::Target(ProbeError::Right { .. } | ProbeError::Replaces { .. }) | CopyError::NoArchive { .. } => {
            Error::usage(error.to_string())
        }
    }
}

const DAY: Duration = Duration::from_hours(24);

#[derive(Debug, Default, clap::Args)]
pub(super) struct RetentionArgs {
    /// Point-in-time recovery window: keep every point that is at most this old [default: the target's, or 7d]
    #[arg(long, value_name = "DURATION")]
    window: Option<Span>,
    /// Number of hourly full backups to keep [default: the target's, or 24]
    #[arg(long, value_name = "COUNT")]
    hourly: Option<u32>,
    /// Number of daily full backups to keep, by days in UTC [default: the target's, or 7]
    #[arg(long, value_name = "COUNT")]
    daily: Option<u32>,
    /// Number of weekly full backups to keep [default: the target's, or 4]
    #[arg(long, value_name = "COUNT")]
    weekly: Option<u32>,
    /// Number of monthly full backups to keep [default: the target's, or 12]
    #[arg(long, value_name = "COUNT")]
    monthly: Option<u32>,
    /// Object lock period of the store; younger objects are not removed [default: the target's, or 0s]
    #[arg(long, value_name = "DURATION")]
    object_lock: Option<Span>,
    /// Apply these flags even if they keep less than the target's [backup.keep]
    #[arg(long)]
    force: bool,
}

impl RetentionArgs {
    /// The policy to apply to an archive that records the target's retention as `recorded`.
    pub(super) fn policy(&self, recorded: Option<RetentionPolicy>) -> Result<RetentionPolicy, Failure> {
        let Some(recorded) = recorded else {
            if self.window.is_some() || [self.hourly, self.daily, self.weekly, self.monthly].iter().any(Option::is_some)
            {
                return Ok(self.applied_to(&RetentionPolicy::default()));
            }
            note("the archive records no retention, so every restore point is kept; to drop old ones, give --window");
            return Ok(self.applied_to(&RetentionPolicy { window: Duration::MAX, ..RetentionPolicy::default() }));
        };
        let policy = self.applied_to(&recorded);
        let lowered = lowered_settings(&policy, &recorded);
        if lowered.is_empty() || self.force {
            return Ok(policy);
        }
        Err(Failure::refused(format!(
            "the target keeps more than these flags: {}; nothing was removed. To apply the flags anyway, give --force",
            lowered.join(", ")
        )))
    }

    fn applied_to(&self, base: &RetentionPolicy) -> RetentionPolicy {
        RetentionPolicy {
            window: self.window.map_or(base.window, |span| span.0),
            hourly: self.hourly.unwrap_or(base.hourly),
            daily: self.daily.unwrap_or(base.daily),
            weekly: self.weekly.unwrap_or(base.weekly),
            monthly: self.monthly.unwrap_or(base.monthly),
            object_lock: self.object_lock.map_or(base.object_lock, |span| span.0),
        }
    }
}

/// Describes each setting in which `policy` keeps less than `recorded`.
fn lowered_settings(policy: &RetentionPolicy, recorded: &RetentionPolicy) -> Vec<String> {
    let span = |name, given, kept| (given < kept).then(|| format!("{name} is {}, not {}", shown(kept), shown(given)));
    let count = |name, given: u32, kept: u32| (given < kept).then(|| format!("{name} is {kept}, not {given}"));
    let settings = [
        span("window", policy.window, recorded.window),
        count("hourly", policy.hourly, recorded.hourly),
        count("daily", policy.daily, recorded.daily),
        count("weekly", policy.weekly, recorded.weekly),
        count("monthly", policy.monthly, recorded.monthly),
        span("object_lock", policy.object_lock, recorded.object_lock),
    ];
    settings.into_iter().flatten().collect()
}

/// Whole days stay days: `Span` shows 90 of them as months, days, hours, minutes and seconds.
fn shown(span: Duration) -> String {
    match span.as_secs() / DAY.as_secs() {
        days @ 1.. if span.as_millis().is_multiple_of(DAY.as_millis()) => format!("{days}d"),
        _ => Span(span).to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flags_change_only_their_own_setting_and_lower_it_only_with_force() {
        let target = RetentionPolicy { window: 90 * DAY, monthly: 36, ..RetentionPolicy::default() };
        let policy = |flags: RetentionArgs| flags.policy(Some(target.clone())).map_err(|error| error.to_string());
        assert_eq!(policy(RetentionArgs::default()), Ok(target.clone()));
        let daily = |count| RetentionArgs { daily: Some(count), ..RetentionArgs::default() };
        assert_eq!(policy(daily(8)), Ok(RetentionPolicy { daily: 8, ..target }));
        assert!(policy(daily(6)).unwrap_err().contains("daily is 7, not 6"));
        assert_eq!(policy(RetentionArgs { force: true, ..daily(6) }), Ok(RetentionPolicy { daily: 6, ..target }));
    }

    #[test]
    fn without_a_recorded_retention_only_a_flag_drops_restore_points() {
        let locked = RetentionArgs { object_lock: Some(Span(DAY)), ..RetentionArgs::default() };
        assert_eq!(locked.policy(None).unwrap().window, Duration::MAX);
        let daily = RetentionArgs { daily: Some(1), ..RetentionArgs::default() };
        assert_eq!(daily.policy(None).unwrap(), RetentionPolicy { daily: 1, ..RetentionPolicy::default() });
    }
}
