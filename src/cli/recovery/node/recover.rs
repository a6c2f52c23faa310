//! `node recover`: its flags, the confirmation of its plan, and its result.

use std::io::{self, IsTerminal as _};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use serde_json::json;

use super::ConfigArg;
use super::report::{self, Report};
use crate::backup::format::seal::Identities;
use crate::backup::restore::plan::RestorePoint;
use crate::cli::recovery::recover::salvage_fields;
use crate::cli::recovery::safeguards::{SafeguardArgs, access_fields};
use crate::cli::support::connect::Global;
use crate::cli::support::environment::Variables;
use crate::cli::support::fields::time;
use crate::cli::support::progress::Console;
use crate::cli::support::prompt;
use crate::cli::support::repository::{ClusterArg, PointArgs, StoreArgs};
use crate::cli::{Failure, client_command, terminal};
use crate::config::secret_file;
use crate::encryption::KeySource;
use crate::process::machine::Machine;
use crate::recovery::{self, ArchiveAccess, Error, Outcome, Plan, Purpose, Request, Site, warnings};
use crate::types::escape::quoted;

/// Make this node the only member of a new cluster, after a lost quorum, lost disks or a mistake
///
/// The command takes the newest data that this node and the archives have. With --to-time, --to-revision or --to-index
/// it takes that point from an archive instead, but keeps the newest users, roles and tokens. It shows a plan, and asks
/// for confirmation. Then it moves the old data aside, starts the service, checks the result, and prints the command
/// for the other nodes.
///
/// It refuses if the quorum is not lost, if a running member has newer data, if a known archive can't be read, or if
/// another node is recovered already. Each refusal names the option that overrides it. The exit code is 1 too while the
/// old cluster still serves on other nodes.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  \
    quorate node recover --identity backup.key --fence-witness\n  \
    quorate node recover --identity backup.key --fence-witness --to-time 2026-11-20T09:30:00Z\n  \
    quorate node recover --identity - --rehearse /var/tmp/rehearsal --yes <backup.key")]
pub(in crate::cli) struct Recover {
    #[command(flatten)]
    config: ConfigArg,
    /// File with the archive's private key, or - for standard input; can be repeated
    #[arg(long, value_name = "FILE")]
    identity: Vec<PathBuf>,
    #[command(flatten)]
    point: PointArgs,
    #[command(flatten)]
    safeguards: SafeguardArgs,
    /// Recover into this directory, which is new or a copy of a node's; the node, witness and archives stay unchanged
    #[arg(long, value_name = "DIR")]
    rehearse: Option<PathBuf>,
    #[command(flatten)]
    cluster: ClusterArg,
    /// Also consider this repository; can be repeated
    #[arg(long, value_name = "URL")]
    archive: Vec<String>,
    /// Do not use this backup target, and lose the writes that only it has; can be repeated
    #[arg(long, value_name = "NAME")]
    ignore_archive: Vec<String>,
    #[command(flatten)]
    store: StoreArgs,
    /// Proceed although some values are corrupt: delete their keys, and list them
    #[arg(long)]
    salvage: bool,
    /// Allow a plaintext data directory, although the archived cluster was encrypted at rest
    #[arg(long)]
    plaintext: bool,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
}

impl Recover {
    pub(super) fn run(self, global: &Global, variables: &Variables) -> Result<ExitCode, Failure> {
        let machine = self.config.machine(variables)?;
        // The node's user may be unable to read these files.
        let request = self.request()?;
        let rehearsal = self.rehearse.as_ref().map(|dir| std::path::absolute(dir).unwrap_or_else(|_| dir.clone()));
        rehearsal.iter().try_for_each(|dir| Site::check_rehearsal_dir(&machine.config.data_dir, dir))?;
        let mut site = machine.enter(rehearsal.as_ref().unwrap_or(&machine.config.data_dir), &Console)?;
        if let Some(dir) = &rehearsal {
            site = site.for_rehearsal(dir);
        }
        let confirm = |plan: &Plan| self.confirm(&report::plan(plan, &site));
        let outcome = client_command(async { Ok(Box::pin(recovery::recover(&site, &request, &confirm)).await?) })?;
        describe(outcome, request.point, &site, &machine).print(global)
    }

    fn request(&self) -> Result<Request, Failure> {
        let mut identities = Identities::default();
        for file in &self.identity {
            identities.add(read_identities(file)?);
        }
        Ok(Request {
            point: self.point.target(),
            choices: self.safeguards.choices(Purpose::Replacement, self.rehearse.is_some(), self.cluster.id()),
            may_salvage: self.salvage,
            allows_plaintext: self.plaintext,
            access: ArchiveAccess {
                given: self.archive.clone(),
                ignored: self.ignore_archive.clone(),
                identities,
                options: recovery::check_options(self.store.options()?)?,
            },
        })
    }

    /// Uses standard error, because a script may read standard output.
    fn confirm(&self, plan: &str) -> Result<(), Error> {
        let show = |text: &str| terminal::write_stderr(text).map_err(|error| Error::usage(error.to_string()));
        show(plan)?;
        if self.yes {
            return Ok(());
        }
        if !io::stdin().is_terminal() {
            return Err(Error::usage(
                "standard input is not a terminal, so nothing was changed; to proceed, give --yes",
            ));
        }
        show("To proceed, type yes: ")?;
        prompt::confirmed(&mut io::stdin().lock()).map_err(|failure| Error::refused(failure.to_string()))
    }
}

fn read_identities(file: &Path) -> Result<Identities, Failure> {
    let read = if file != Path::new("-") {
        secret_file::require("--identity", Some(file))?;
        Identities::from_file(file)
    } else if io::stdin().is_terminal() {
        Identities::from_stream(prompt::password("The archive's private key: ")?.as_bytes(), "standard input")
    } else {
        Identities::from_stream(io::stdin().lock(), "standard input")
    };
    read.map_err(|error| Failure::usage(error.to_string()))
}

fn describe(outcome: Outcome, point: RestorePoint, site: &Site<'_>, machine: &Machine) -> Report {
    let Outcome { cluster, created, last_write_at, salvage, conclusion, access, check } = outcome;
    let mut report = Report::new(cluster, created.is_some());
    created.iter().for_each(|created| warnings::warn_of_clock(created, &Console));
    salvage.iter().for_each(|salvage| warnings::warn_of_doubtful_writes(salvage, &Console));
    let made = created.as_ref().and_then(|created| created.made.as_ref());
    let aside = created.as_ref().and_then(|created| created.aside.as_ref()).map(|path| path.display().to_string());
    report.lines.push(match (made, point) {
        (Some(made), _) => format!(
            "Recovered: {} keys, as of revision {}{}.",
            made.keys,
            made.revision_before,
            last_write_at.map(|at| format!(", last written at {}", time(at))).unwrap_or_default()
        ),
        (None, RestorePoint::Latest) => "Recovered: earlier, so nothing was changed.".to_owned(),
        (None, point) => format!("Recovered: earlier, to {point}, so nothing was changed."),
    });
    report.lines.extend(aside.iter().map(|aside| format!("Old data:  {aside}; remove it when you no longer need it.")));
    if created.is_some() && !conclusion.replaces_old_cluster && !site.is_rehearsal {
        report
            .lines
            .push("Warning:   the old members may have a quorum, so they don't hold back; stop them.".to_owned());
    }
    let deleted = salvage.iter().flat_map(|salvage| &salvage.deleted_keys);
    report.lines.extend(deleted.map(|key| format!("Deleted:   {key}")));
    report.fields.extend([
        ("keys", json!(made.map(|made| made.keys))),
        ("revision_before", json!(made.map(|made| made.revision_before.get()))),
        ("last_write_at", json!(last_write_at.map(time))),
        ("old_data", json!(aside)),
        ("witness_fenced", json!(conclusion.has_fenced)),
        ("replaces_old_cluster", json!(created.as_ref().map(|_| conclusion.replaces_old_cluster))),
    ]);
    report.fields.extend(access_fields(&access));
    report.fields.extend(salvage_fields(salvage.as_ref()));
    match check {
        _ if site.is_rehearsal => {
            let place = format!("To look at the data on {}, run:", site.member.client_url);
            report.set_next(&place, rehearsal_command(site, machine));
        }
        Some(check) => report.add_check(&check, &site.member.peer_addr),
        None => report.set_manual_start(machine),
    }
    report
}

/// Starts the rehearsal without the configuration file, so that it reaches neither the members nor the archives.
fn rehearsal_command(site: &Site<'_>, machine: &Machine) -> String {
    let key = match &machine.config.encryption_key {
        None => String::new(),
        Some(KeySource::File(path)) => format!(" --encryption-key-from {}", quoted(path)),
        Some(KeySource::Variable(name)) => format!(" --encryption-key-from env:{name}"),
        // The command may contain a token.
        Some(KeySource::Command(_)) => " --encryption-key-from \"${SOURCE:?as in the configuration}\"".to_owned(),
    };
    let serve = machine.command(&format!(
        "serve --name {} --data-dir {} --client-addr {} --peer-addr {}{key}",
        site.member.name,
        quoted(&site.data_dir),
        site.member.client_url.trim_start_matches("http://"),
        site.member.peer_addr
    ));
    format!("env -u QUORATE_CONFIG {serve}")
}
