//! `doctor`: prints the diagnosis of the cluster, or writes a support bundle. An unknown value is a dash or `null`.

use std::io::{self, IsTerminal as _, Write as _};
use std::iter::once;
use std::path::{Path, PathBuf};

use tempfile::NamedTempFile;

use crate::cli::Failure;
use crate::cli::failure::note;
use crate::cli::output::{Format, Output, known};
use crate::cli::support::connect::Global;
use crate::cli::support::fields::{self, time};
use crate::diagnosis::bundle::{self, Bundle, EXCLUDED, INCLUDED, RequestError};
use crate::diagnosis::{self, CertificateExpiry, Diagnosis};

/// Diagnose the cluster: network latency, disks, clocks and zones
///
/// Each member reports its round-trip times to the others, its fsync time, its clock and its Raft timers. COMMIT is the
/// estimated write latency with that member as leader: the time until a majority has the write on disk. CLOCK is the
/// member's clock minus this machine's, with the margin of error. With TLS, it shows when each member's certificate and
/// its CA expire.
///
/// Every active alarm is shown as a warning. Warnings do not change the exit code; to test for alarms in a script, use
/// 'quorate alarms'.
///
/// With the admin permission, it also checks the backup targets and --local-reads, and COMMIT includes the members
/// that have that flag. It then checks for each mirror that the source's applications could use this cluster after a
/// switchover or a failover.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  quorate doctor --output json\n  quorate doctor --bundle support.tar.gz")]
pub(in crate::cli) struct Doctor {
    /// Write a support bundle to this new .tar.gz file instead; '-' is standard output
    ///
    /// The bundle has the status, metrics, alarms and settings of every member, and the diagnosis. It has no tokens,
    /// passwords, private keys or stored values. A request that fails is recorded in the bundle, and the others go on.
    /// The command takes at most about three times --timeout, and fails only if no node reports its status
    #[arg(long, value_name = "FILE")]
    bundle: Option<PathBuf>,
}

impl Doctor {
    pub(in crate::cli) async fn run(self, global: &Global) -> Result<(), Failure> {
        if let Some(path) = &self.bundle {
            return Box::pin(write_bundle(global, path)).await;
        }
        let client = global.client()?;
        let connect = |url: &str| global.client_once(url);
        let diagnosis = Box::pin(diagnosis::examine(&client, global.endpoints()?, connect)).await?;
        global.print_with(&diagnosis, |out| show(out, &diagnosis))
    }
}

fn show(out: &mut Output, diagnosis: &Diagnosis) -> Result<(), Failure> {
    let members = diagnosis.members.iter();
    let rows = members.clone().map(|member| {
        let clock = member.clock_offset_ms.zip(member.clock_error_ms);
        vec![
            member.name.clone(),
            member.role.to_owned(),
            known(Some(&member.zone).filter(|zone| !zone.is_empty())),
            millis(member.fsync_ms),
            known(clock.map(|(offset, error)| format!("{offset:+.0} ± {error:.0} ms"))),
            millis(member.commit_ms),
            known(member.version.as_ref()),
        ]
    });
    out.table(&["NAME", "ROLE", "ZONE", "FSYNC", "CLOCK", "COMMIT", "VERSION"], rows)?;
    out.line("")?;
    let columns: Vec<&str> = once("RTT TO").chain(members.clone().map(|member| member.name.as_str())).collect();
    let rows = members.clone().zip(&diagnosis.rtt_ms);
    let rows = rows.map(|(from, times)| once(from.name.clone()).chain(times.iter().copied().map(millis)).collect());
    out.table(&columns, rows)?;
    out.line("")?;
    if members.clone().any(|member| member.expiry != CertificateExpiry::default()) {
        let rows =
            members.map(|one| vec![one.name.clone(), known(one.expiry.node.map(time)), known(one.expiry.ca.map(time))]);
        out.table(&["NAME", "CERTIFICATE EXPIRES", "CA EXPIRES"], rows)?;
        out.line("")?;
    }
    if let Some(timers) = &diagnosis.timers {
        out.line(&format!(
            "timers: heartbeat {} ms, election {} to {} ms; suitable for round trips of up to {} ms",
            timers.heartbeat_ms,
            timers.election_min_ms,
            timers.election_max_ms,
            diagnosis::suitable_rtt(timers).as_millis()
        ))?;
    }
    if let Some(witness) = &diagnosis.witness {
        out.line(witness)?;
    }
    for mirror in &diagnosis.mirrors {
        out.line(&mirror.summary)?;
    }
    for warning in &diagnosis.warnings {
        out.line(&format!("warning: {}", warning.text))?;
    }
    if diagnosis.warnings.is_empty() {
        out.line("no warnings")?;
    }
    Ok(())
}

fn millis(value: Option<f64>) -> String {
    known(value.map(|value| format!("{value:.1} ms")))
}

impl From<RequestError> for Failure {
    fn from(error: RequestError) -> Self {
        match error {
            RequestError::Client(error) => error.into(),
            RequestError::Unavailable(_) => Self::unavailable(error.to_string()),
            RequestError::Unsupported(_) => Self::refused(error.to_string()),
            RequestError::NotStatus => Self::integrity(error.to_string()),
        }
    }
}

async fn write_bundle(global: &Global, path: &Path) -> Result<(), Failure> {
    let is_piped = path.as_os_str() == "-";
    if is_piped && io::stdout().is_terminal() {
        return Err(Failure::usage(
            "the bundle is binary, and standard output is a terminal; redirect it, or give a file",
        ));
    }
    if !is_piped {
        // Check that the file can be written before querying the nodes, which may take long.
        temporary_file(path)?;
    }
    // Building a client validates the endpoints and the timeout.
    global.client()?;
    let Bundle { archive, file_count, manifest, members, failed, total_failure } =
        bundle::create(global.endpoints()?, |url| global.client_once(url)).await?;
    let mut out = global.out();
    if is_piped {
        out.raw(&archive)?;
    } else {
        let mut file = temporary_file(path)?;
        let written = file.write_all(&archive).and_then(|()| file.as_file().sync_all());
        written.and_then(|()| Ok(file.persist_noclobber(path)?)).map_err(|error| unwritable(path, &error))?;
    }
    let members = if members.is_empty() { "no member".to_owned() } else { members.join(", ") };
    let summary = [
        format!("wrote {}: {} files, {}", path.display(), file_count, fields::size(archive.len() as u64)),
        format!("it has reports from {members}; README.txt in it describes the files"),
        format!("it has no {EXCLUDED}"),
        format!("it has {INCLUDED}"),
    ];
    match out.format {
        _ if is_piped => summary.iter().for_each(|line| note(line)),
        Format::Text => summary.iter().try_for_each(|line| out.line(line))?,
        Format::Json => out.line(&compact(&manifest))?,
    }
    out.finish()?;
    failed.iter().for_each(|request| note(&format!("warning: not collected: {request}")));
    match total_failure {
        Some(failure) => Err(failure.with("no node reported its status, so the bundle has only the errors")),
        None => Ok(()),
    }
}

fn compact(json: &str) -> String {
    serde_json::from_str::<serde_json::Value>(json).map_or_else(|_| json.to_owned(), |value| value.to_string())
}

/// A private file beside `path`, which must not exist.
fn temporary_file(path: &Path) -> Result<NamedTempFile, Failure> {
    if path.symlink_metadata().is_ok() {
        return Err(Failure::usage(format!("{} already exists; remove it, or give another name", path.display())));
    }
    let folder = path.parent().filter(|folder| !folder.as_os_str().is_empty()).unwrap_or(Path::new("."));
    NamedTempFile::new_in(folder).map_err(|error| unwritable(path, &error.kind().into()))
}

fn unwritable(path: &Path, error: &io::Error) -> Failure {
    Failure::usage(format!("can't write {}: {error}; give a file in a writable directory", path.display()))
}
