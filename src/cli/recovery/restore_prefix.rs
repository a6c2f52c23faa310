//! `restore --prefix`: the flags, the question and the result of restoring one prefix into a running cluster.

use std::ffi::OsString;
use std::path::PathBuf;

use serde_json::json;

use super::undo::UndoScope;
use crate::backup::restore::mismatches::HashMismatches;
use crate::backup::restore::plan::{Plan, RestorePoint};
use crate::cli::Failure;
use crate::cli::support::connect::Global;
use crate::cli::support::fields::{self, Field, size};
use crate::cli::support::prompt::ask;
use crate::recovery::prefix::{PrefixRestore, Request, Writes};
use crate::recovery::replay::ArchiveSource;
use crate::recovery::scope::KeySample;
use crate::types::{KeyRange, Revision};

/// The options for restoring one prefix into a running cluster.
#[derive(Debug, Clone, clap::Args)]
pub(super) struct PrefixArgs {
    /// Restore only the keys with this prefix into a running cluster; atomic up to 1,023 keys and 8 MiB
    #[arg(long, value_name = "PREFIX", requires = "into", conflicts_with_all = ["data_dir", "name", "peer_addr", "client_url", "bump_revision"])]
    prefix: Option<OsString>,
    /// With --prefix: client URL of a node of that cluster
    #[arg(long, value_name = "URL", requires = "prefix")]
    into: Option<String>,
    /// With --prefix: replace the existing keys, except locks and keys on live leases; without it, existing keys are
    /// an error
    #[arg(long, requires = "prefix")]
    replace: bool,
    #[command(flatten)]
    scope: UndoScope,
    /// With --replace, --change or --only-deleted: also restore keys that had a lease, on new leases
    #[arg(long, requires = "prefix")]
    new_leases: bool,
    /// With --prefix: directory for temporary files [default: the system's temporary directory]
    #[arg(long, value_name = "DIR", requires = "prefix")]
    scratch: Option<PathBuf>,
}

impl PrefixArgs {
    /// Whether `--prefix` was given.
    pub(in crate::cli) fn is_given(&self) -> bool {
        self.prefix.is_some()
    }

    /// Rejects options that contradict each other.
    pub(in crate::cli) fn check(&self, point: RestorePoint) -> Result<(), Failure> {
        let scope = self.scope.get();
        let keeps_other_changes = scope.keeps_other_changes();
        let problem = if !self.is_given() && (keeps_other_changes || scope.include_leased || scope.is_all_or_nothing())
        {
            "--change, --only-deleted, --include-leased and --all-or-nothing need --prefix and --into"
        } else if scope.change.is_some() && point != RestorePoint::Latest {
            "--change sets the restore point; leave out --to-revision, --to-time and --to-index"
        } else if self.replace && keeps_other_changes {
            "--replace overwrites the whole prefix; leave it out with --change and --only-deleted"
        } else if scope.include_leased && !self.replace {
            "--include-leased needs --replace; to write only the missing keys, give --only-deleted"
        } else if self.scope.has_skip_leased() && !self.replace && !keeps_other_changes {
            "--skip-leased needs --replace; to write only the missing keys, give --only-deleted"
        } else {
            return Ok(());
        };
        Err(Failure::usage(problem))
    }

    /// The points just before and just after `--change`.
    pub(super) fn change_points(&self) -> Option<[RestorePoint; 2]> {
        let change = self.scope.get().change?;
        Some([change.first - 1, change.last].map(|revision| RestorePoint::Revision(Revision::new(revision))))
    }

    pub(in crate::cli) async fn run(
        self,
        global: &Global,
        source: ArchiveSource<'_>,
        plan: &Plan,
        after_change: Option<Plan>,
        asks: bool,
    ) -> Result<(), Failure> {
        let prefix = KeyRange::prefix(self.prefix.clone().unwrap_or_default().into_encoded_bytes());
        let prefix = prefix.map_err(|error| Failure::usage(error.to_string()))?;
        if !asks && (self.replace || self.scope.get().change.is_some()) {
            self.scope.check_unconfirmed(prefix.start())?;
        }
        let into = self.into.as_deref().unwrap_or_default();
        let client = global.client_at("--into", into)?;
        let request = Request {
            prefix,
            into,
            plan,
            after_change,
            scope: self.scope.get(),
            replace: self.replace,
            new_leases: self.new_leases,
            scratch: self.scratch.as_ref(),
        };
        let mut restore = Box::pin(PrefixRestore::plan(client, source, &request)).await?;
        let route =
            format!("from revision {} of cluster {} will be written to {into}", restore.reached.revision, plan.cluster);
        if asks && let Some(question) = question(&restore.writes, &route) {
            ask(&question).await?;
        }
        let revision = restore.write().await?;
        let mut result = counts(&restore.writes);
        result.extend([
            ("from_revision", json!(restore.reached.revision.get())),
            ("from_index", json!(restore.reached.position.index.get())),
            ("revision", json!(revision)),
        ]);
        result.extend(mismatch_fields(&restore.mismatches));
        fields::print(global, result)?;
        if matches!(&restore.writes, Writes::Selective(selective) if selective.difference.changed_later.count > 0) {
            return Err(Failure::refused("some keys were not put back, because they were changed again"));
        }
        Ok(())
    }
}

/// What the operator confirms; `None` if nothing is written. `route` names the source and the destination.
fn question(writes: &Writes, route: &str) -> Option<String> {
    match writes {
        Writes::Whole(whole) => Some(format!("{} keys ({}) {route}.", whole.keys, size(whole.bytes))),
        Writes::Selective(selective) => {
            let line =
                |(action, keys): &(&str, KeySample)| Some(format!("\n  {action} {}: {}", keys.count, keys.names()?));
            let lines: String = selective.actions().iter().filter_map(line).collect();
            (!lines.is_empty()).then(|| format!("These keys {route}:{lines}"))
        }
    }
}

fn counts(writes: &Writes) -> Vec<Field> {
    match writes {
        Writes::Whole(whole) => vec![
            ("keys", json!(whole.keys)),
            ("replaced", json!(0)),
            ("already_restored", json!(whole.already_restored)),
            ("transactions", json!(whole.transactions())),
        ],
        Writes::Selective(selective) => {
            let difference = &selective.difference;
            let mut counts = vec![("keys", json!(difference.writes.len())), ("replaced", json!(difference.replaced()))];
            counts.extend(selective.actions().map(|(action, keys)| (action, json!(keys.count))));
            counts.extend([
                ("already_restored", json!(difference.already_restored.count)),
                ("changed_later", json!(difference.changed_later.count)),
                ("live_lease", json!(difference.leased.count)),
                ("detached", json!(difference.detached.count)),
                ("lease_ended", json!(difference.lease_ended.count)),
                ("transactions", json!(selective.transactions())),
            ]);
            counts
        }
    }
}

/// The output fields for archived state hashes that a restore did not reproduce.
pub(super) fn mismatch_fields(mismatches: &HashMismatches) -> Vec<Field> {
    if mismatches.count() == 0 {
        return Vec::new();
    }
    vec![("state_mismatches", json!(mismatches.count())), ("state_confirmed", json!(mismatches.is_resolved()))]
}
