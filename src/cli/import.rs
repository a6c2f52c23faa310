//! `import`: arguments, progress and output. [`crate::migrate`] does the work.

use std::ffi::OsString;
use std::io::{IsTerminal as _, Read as _};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use indicatif::{ProgressBar, ProgressStyle};
use serde_json::json;

use super::connect::Global;
use super::export::FormatName;
use super::failure::note;
use super::prompt::password;
use super::run_server::signal;
use super::{Failure, fields, secret_file};
use crate::client::Client;
use crate::config::Name;
use crate::migrate::etcd_gateway::Etcd;
use crate::migrate::etcd_source::{EtcdSource, Followed, Lag, extra_keys};
use crate::migrate::formats::summarize;
use crate::migrate::import::{self, Existing, Importer, Phase};
use crate::tls::ClientTls;

/// Import keys and values from a file or from etcd
///
/// The whole input is checked first. If it has an error, nothing is written. Keys that already have the same value are
/// not written again, so the same command resumes an interrupted import. Besides the formats below, it reads the files
/// of 'etcdctl snapshot save'.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Examples:\n  quorate import app.jsonl --dry-run\n  quorate import .env --prefix app/ --existing replace\n  consul kv export | quorate import -\n  quorate import etcd.db --prefix old/\n  quorate import http://etcd.example:2379 --follow"
)]
pub(super) struct Import {
    /// A file, '-' for standard input, or the URL of a running etcd (3.4 or later)
    #[arg(value_name = "FILE|URL")]
    file: PathBuf,
    /// Prefix to add to every key
    #[arg(long, value_name = "PREFIX", default_value = "", hide_default_value = true)]
    prefix: OsString,
    /// File format [default: detected from the file name or the content]
    #[arg(long, value_name = "FORMAT", value_enum)]
    format: Option<FormatName>,
    /// What to do with keys that exist with another value
    #[arg(long, value_name = "WHAT", value_enum, default_value_t = ExistingName::Fail)]
    existing: ExistingName,
    /// Report what would be written, and write nothing
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    running: EtcdArgs,
}

/// What becomes of keys that are there with another value.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum ExistingName {
    /// Write nothing, and list the conflicting keys
    Fail,
    /// Keep the existing values
    Skip,
    /// Overwrite the existing values
    Replace,
}

impl From<ExistingName> for Existing {
    fn from(name: ExistingName) -> Self {
        match name {
            ExistingName::Fail => Self::Fail,
            ExistingName::Skip => Self::Skip,
            ExistingName::Replace => Self::Replace,
        }
    }
}

/// How an etcd is reached, and what is done behind the copy.
#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Options for a running etcd")]
struct EtcdArgs {
    /// After the copy, apply every change in etcd until Ctrl-C or SIGTERM, overwriting values here. Switch clients over
    /// once it has caught up
    #[arg(long, conflicts_with = "dry_run")]
    follow: bool,
    /// Skip the copy, and follow the changes after this etcd revision; an earlier import prints it as followed_to
    #[arg(long, value_name = "REVISION", requires = "follow")]
    after: Option<u64>,
    /// User for authentication at etcd; the password is prompted for, or read from standard input
    #[arg(long, value_name = "NAME")]
    source_user: Option<Name>,
    /// CA certificates to trust for etcd, in PEM [default: the system's]
    #[arg(long, value_name = "FILE")]
    source_cacert: Option<PathBuf>,
    /// Client certificate for mTLS with etcd, in PEM; needs --source-cert-key
    #[arg(long, value_name = "FILE", requires = "source_cert_key")]
    source_cert: Option<PathBuf>,
    /// Private key of --source-cert, in PEM
    #[arg(long, value_name = "FILE", requires = "source_cert")]
    source_cert_key: Option<PathBuf>,
}

impl Import {
    pub(super) async fn run(self, global: &Global) -> Result<(), Failure> {
        let name = self.file.display().to_string();
        let client = global.client()?;
        if self.running.follow && !is_url(&name) {
            return Err(Failure::usage(format!("--follow needs the URL of a running etcd, not {name}")));
        }
        if self.running.follow && self.existing == ExistingName::Skip {
            return Err(Failure::usage(
                "--existing skip can't be used with --follow, which overwrites every key that changes in etcd",
            ));
        }
        let mut source = if is_url(&name) { Some(self.running.open(&name).await?) } else { None };
        let (parsed, leased) = match &mut source {
            Some(source) => ((std::mem::take(&mut source.pairs), Vec::new()), source.leased),
            None => import::parse(&name, self.read_file(&name)?, self.format.map(Into::into))?,
        };
        if leased > 0 {
            note(&format!("keys with leases were skipped ({leased}), because their owners can't keep them alive here"));
        }
        let prefix = Bytes::copy_from_slice(self.prefix.as_encoded_bytes());
        let importer = Importer { prefix: &prefix, existing: self.existing.into(), dry_run: self.dry_run };
        let (entries, again) = importer.checked(&name, parsed)?;

        let line = progress(entries.len() as u64);
        let show = |phase: Phase, keys: usize| {
            line.set_message(if phase == Phase::Comparing { "comparing" } else { "writing" });
            line.set_position(keys as u64);
        };
        let tally = importer.run(&client, &entries, show).await;
        line.finish_and_clear();
        let tally = tally?;
        fields::print(
            global,
            vec![
                ("file", json!(name)),
                ("dry_run", json!(self.dry_run)),
                ("written", json!(tally.written)),
                ("replaced", json!(tally.replaced)),
                ("same", json!(tally.same)),
                ("skipped", json!(tally.skipped)),
                ("given_again", json!(again)),
            ],
        )?;

        let Some(source) = source.filter(|_| self.running.follow) else { return Ok(()) };
        if self.running.after.is_none() {
            let extra = extra_keys(&client, &prefix, &entries).await?;
            if !extra.is_empty() {
                note(&format!("keys that are left unchanged ({}): {}", extra.len(), summarize(&extra)));
            }
        }
        // Following may take days.
        drop(entries);
        follow(global, &source, &client, &prefix).await
    }

    fn read_file(&self, name: &str) -> Result<Vec<u8>, Failure> {
        let wrong = |why: String| Failure::usage(format!("{name}: {why}"));
        if name.contains("://") {
            return Err(wrong("unsupported URL; give a file, or the http:// or https:// URL of an etcd".to_owned()));
        }
        let mut bytes = Vec::new();
        let read_all = if self.file == Path::new("-") {
            std::io::stdin().lock().read_to_end(&mut bytes)
        } else {
            std::fs::File::open(&self.file).and_then(|mut file| file.read_to_end(&mut bytes))
        };
        read_all.map_err(|error| wrong(error.to_string()))?;
        Ok(bytes)
    }
}

impl EtcdArgs {
    async fn open(&self, url: &str) -> Result<EtcdSource, Failure> {
        secret_file::require("--source-cert-key", self.source_cert_key.as_deref())?;
        let identity = self.source_cert.as_deref().zip(self.source_cert_key.as_deref());
        let tls = (self.source_cacert.is_some() || identity.is_some())
            .then(|| ClientTls::new(self.source_cacert.as_deref(), identity));
        let tls = tls.transpose().map_err(|error| Failure::usage(error.to_string()))?;
        let user = self.source_user.as_ref().map(|user| {
            let password = password(&format!("etcd password for {user}: "))?;
            Ok::<_, Failure>((user.to_string(), password))
        });
        let etcd = Etcd::open(url, tls, user.transpose()?).await?;
        let line = ProgressBar::new_spinner().with_message("reading etcd");
        let source = EtcdSource::open(etcd, self.after, |keys| line.inc(keys as u64)).await;
        line.finish_and_clear();
        Ok(source?)
    }
}

/// Follows etcd until a signal arrives. Fails if the cluster has not caught up by then.
async fn follow(global: &Global, source: &EtcdSource, client: &Client, prefix: &[u8]) -> Result<(), Failure> {
    let line = ProgressBar::new_spinner();
    let show = |lag: Lag| match lag {
        Lag::CaughtUp { revision, is_new } => {
            line.set_message(format!("caught up with revision {revision} of etcd; press Ctrl-C to stop"));
            if is_new && !std::io::stderr().is_terminal() {
                note(&format!("caught up with revision {revision} of etcd"));
            }
        }
        Lag::Revisions(count) => line.set_message(format!("{count} revisions behind etcd")),
        Lag::Unknown(error) => line.set_message(error.to_string()),
    };
    let followed = source.follow(client, prefix, signal()?, show).await;
    line.finish_and_clear();
    let Followed { revision: applied, changes } = followed?;
    fields::print(global, vec![("followed_to", json!(applied)), ("changes", json!(changes))])?;
    let newest = source.etcd.revision().await?;
    if newest > applied {
        let behind = newest - applied;
        return Err(Failure::refused(format!(
            "etcd is at revision {newest}, {behind} ahead; run again with --follow --after {applied} to import the rest"
        )));
    }
    Ok(())
}

fn is_url(name: &str) -> bool {
    name.starts_with("http://") || name.starts_with("https://")
}

/// A line that is drawn anew while it goes on; on a standard error that is no terminal, nothing.
fn progress(keys: u64) -> ProgressBar {
    let line = ProgressBar::new(keys);
    // A template that is wrong would only cost the looks.
    if let Ok(style) = ProgressStyle::with_template("{bar:20} {pos} of {len}, {per_sec}  {msg}") {
        line.set_style(style);
    }
    line
}
