//! `import`: arguments, progress and output. [`crate::migrate`] does the work.

use std::cell::Cell;
use std::ffi::OsString;
use std::io::{IsTerminal as _, Read as _};
use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use encoding_rs::Encoding;
use indicatif::ProgressBar;
use serde_json::json;

use super::export::FormatName;
use crate::cli::failure::note;
use crate::cli::support::connect::Global;
use crate::cli::support::encryption_key::EncryptionArg;
use crate::cli::support::fields;
use crate::cli::support::progress::bar;
use crate::cli::support::prompt::optional_password;
use crate::cli::{Failure, terminal};
use crate::client::Client;
use crate::config::secret_file;
use crate::encryption::{self, DataFile};
use crate::migrate::etcd_source::{EtcdSource, FollowEvent, FollowResult, extra_keys};
use crate::migrate::formats::{Header, Parsed, ReadOptions, Selection, TableOptions, excerpt, summarize};
use crate::migrate::import::{Existing, Importer, Phase};
use crate::migrate::live::SourceOptions;
use crate::migrate::{folder, input};
use crate::process::signals::signal;
use crate::tls::ClientTls;
use crate::types::redact_url;

/// Import keys and values from a file, a folder or etcd
///
/// The whole input is checked first. If it has an error, nothing is written. Keys that already have the same value are
/// not written again, so the same command resumes an interrupted import. Besides the formats below, it reads folders
/// (one key for each file), gzip, and the output of 'etcdctl snapshot save', 'etcdctl get -w json' and 'quorate list
/// --output json'. The detected format is reported on standard error. To keep etcd's revisions, leases and users, use
/// 'migrate' instead.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Examples:\n  quorate import app.jsonl --dry-run\n  quorate import .env --prefix app/ --existing replace\n  quorate import config.yaml --prefix app/\n  consul kv export | quorate import -\n  quorate import etcd.db --prefix old/\n  quorate import http://etcd.example:2379 --follow"
)]
pub(in crate::cli) struct Import {
    /// A file, a folder, '-' for standard input, or the URL of a running etcd (3.4 or later)
    #[arg(value_name = "FILE|URL")]
    file: PathBuf,
    /// Prefix to add to every key
    #[arg(long, value_name = "PREFIX", default_value = "", hide_default_value = true)]
    prefix: OsString,
    /// File format [default: detected from the file name and the content]
    #[arg(long, value_name = "FORMAT", value_enum)]
    format: Option<FormatName>,
    /// Character encoding of the file, such as windows-1252, iso-8859-1, shift_jis or utf-16le [default: UTF-8, or that
    /// of a byte order mark]
    #[arg(long, value_name = "LABEL", value_parser = parse_encoding)]
    encoding: Option<&'static Encoding>,
    /// Column separator of a table: one character, or 'tab' [default: detected]
    #[arg(long, value_name = "CHARACTER", value_parser = parse_separator)]
    separator: Option<char>,
    /// Line number of a table's header, or 'none'. Lines above it are skipped. Unless it names the columns key and
    /// value, they are the first two; a table that contradicts this is rejected [default: detected]
    #[arg(long, value_name = "LINE", value_parser = parse_header)]
    header: Option<Header>,
    /// Spring profiles to activate in a YAML or properties file, separated by commas [default: those that the file
    /// activates]
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    profile: Vec<String>,
    /// Import only this document of a settings file that has several, counting from 1
    #[arg(long, value_name = "NUMBER", conflicts_with = "profile")]
    document: Option<NonZeroUsize>,
    /// What to do with keys that exist with another value
    #[arg(long, value_name = "WHAT", value_enum, default_value_t = ExistingName::Fail)]
    existing: ExistingName,
    /// Also replace keys that are on a lease here, and import records that had one. These keys become permanent
    #[arg(long)]
    include_leased: bool,
    /// Report what would be written, and write nothing
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    encryption: EncryptionArg,
    #[command(flatten)]
    running: EtcdArgs,
}

fn parse_encoding(label: &str) -> Result<&'static Encoding, &'static str> {
    Encoding::for_label_no_replacement(label.as_bytes()).ok_or(
        "expected a label of the WHATWG Encoding Standard, such as windows-1252, iso-8859-1, shift_jis or utf-16le; \
         convert other encodings, such as UTF-32, with 'iconv -t UTF-8'",
    )
}

fn parse_separator(text: &str) -> Result<char, &'static str> {
    let separator = if matches!(text, "tab" | "\\t") { Some('\t') } else { text.parse().ok() };
    separator.filter(|separator| !"\" \r\n".contains(*separator)).ok_or("expected 'tab' or one character, such as ';'")
}

fn parse_header(text: &str) -> Result<Header, &'static str> {
    match text.parse() {
        Ok(line @ 1..) => Ok(Header::Line(line)),
        _ if text == "none" => Ok(Header::Absent),
        _ => Err("expected a line number from 1, or 'none'"),
    }
}

/// What to do with keys that exist with another value.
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

/// How to connect to etcd, and whether to follow it after the copy.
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
    #[command(flatten)]
    source: SourceArgs,
}

/// How to connect to etcd, and which of its keys to read.
#[derive(Debug, clap::Args)]
pub(in crate::cli) struct SourceArgs {
    /// Read only the keys with this prefix. They keep it
    #[arg(long, value_name = "PREFIX", default_value = "", hide_default_value = true)]
    source_prefix: OsString,
    /// User for authentication at etcd; the password is prompted for, or read from standard input
    #[arg(long, value_name = "NAME")]
    source_user: Option<String>,
    /// CA certificates to trust for etcd, or its self-signed certificate, in PEM [default: the system's]
    #[arg(long, value_name = "FILE")]
    source_cacert: Option<PathBuf>,
    /// Accept any certificate of etcd, such as one from --auto-tls. An attacker on the network can then pose as etcd
    #[arg(long, conflicts_with = "source_cacert")]
    source_insecure_skip_tls_verify: bool,
    /// Client certificate for mTLS with etcd, in PEM; needs --source-cert-key
    #[arg(long, value_name = "FILE", requires = "source_cert_key")]
    source_cert: Option<PathBuf>,
    /// Private key of --source-cert, in PEM
    #[arg(long, value_name = "FILE", requires = "source_cert")]
    source_cert_key: Option<PathBuf>,
}

impl Import {
    pub(in crate::cli) async fn run(self, global: &Global) -> Result<(), Failure> {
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
        if is_url(&name) || self.file.is_dir() {
            self.selection().require_none().map_err(Failure::usage)?;
            if self.encoding.is_some() {
                return Err(Failure::usage(
                    "values from a folder or from etcd are imported as bytes, so --encoding does not apply; leave it out",
                ));
            }
        }
        let mut source = if is_url(&name) { Some(self.running.open(&name).await?) } else { None };
        let mut parsed = Parsed::default();
        if let Some(source) = &mut source {
            parsed.pairs = std::mem::take(&mut source.pairs);
            parsed.warn_of_leases(source.leased);
        } else {
            parsed = self.read().map_err(|reason| Failure::usage(format!("{name}: {reason}")))?;
            note(&format!("{name}: read as {}", parsed.description));
            parsed.keep_prefix(&self.running.source.prefix());
        }
        let prefix = Bytes::copy_from_slice(self.prefix.as_encoded_bytes());
        let importer = Importer {
            prefix: &prefix,
            existing: self.existing.into(),
            include_leased: self.include_leased,
            dry_run: self.dry_run,
        };
        let validated = importer.validate(&name, &mut parsed);
        parsed.warnings.iter().for_each(|warning| note(warning));
        let (entries, duplicates) = validated?;

        let line = bar(entries.len() as u64, "{bar:20} {pos} of {len}, {per_sec}  {msg}", "");
        let show = |phase: Phase, keys: usize| {
            terminal::set_status(&line, if phase == Phase::Comparing { "comparing" } else { "writing" });
            line.set_position(keys as u64);
        };
        let counts = importer.run(&client, &entries, show).await;
        line.finish_and_clear();
        let counts = counts?;
        if !counts.live_leases.is_empty() {
            let keys = summarize(&counts.live_leases);
            note(&format!("keys on live leases are skipped; give --include-leased to replace them: {keys}"));
        }
        fields::print(
            global,
            vec![
                ("file", json!(if source.is_some() { redact_url(&name) } else { name })),
                ("dry_run", json!(self.dry_run)),
                ("written", json!(counts.written)),
                ("replaced", json!(counts.replaced)),
                ("same", json!(counts.same)),
                ("skipped", json!(counts.skipped)),
                ("live_lease", json!(counts.live_leases.len())),
                ("given_again", json!(duplicates)),
            ],
        )?;

        let Some(mut source) = source.filter(|_| self.running.follow) else { return Ok(()) };
        if self.running.after.is_none() {
            let copied = Bytes::from([&prefix[..], &self.running.source.prefix()[..]].concat());
            let extra = extra_keys(&client, &copied, &entries).await?;
            if !extra.is_empty() {
                note(&format!("keys that are left unchanged ({}): {}", extra.len(), summarize(&extra)));
            }
        }
        // Free the copied keys, because following etcd's changes may run for days.
        drop(entries);
        follow(global, &mut source, &client, &importer).await
    }

    fn selection(&self) -> Selection {
        let profiles = self.profile.iter().map(|name| name.trim().to_owned()).collect();
        Selection { profiles, document: self.document.map(NonZeroUsize::get) }
    }

    /// Reads the file, the folder or standard input.
    fn read(&self) -> Result<Parsed, String> {
        let name = self.file.to_string_lossy();
        if name.contains("://") {
            return Err("unsupported URL; give a file, or the http:// or https:// URL of an etcd".to_owned());
        }
        let table = TableOptions { separator: self.separator, header: self.header };
        let options = ReadOptions {
            format: self.format.map(Into::into),
            encoding: self.encoding,
            table,
            selection: self.selection(),
        };
        let bytes = if self.file == Path::new("-") {
            let mut bytes = Vec::new();
            std::io::stdin().lock().read_to_end(&mut bytes).map(|_| bytes)
        } else if self.file.is_file() && encryption::is_encrypted_file(&self.file) {
            // 'node rejoin' has saved it in an encrypted data directory.
            self.encryption.options().unlock_existing(&self.file).map_err(|error| error.message)?;
            let mut bytes = Vec::new();
            DataFile::open(&self.file).and_then(|mut file| file.read_to_end(&mut bytes)).map(|_| bytes)
        } else if !self.file.is_dir() {
            std::fs::read(&self.file)
        } else if options == ReadOptions::default() {
            return folder::read(&self.file).map_err(|error| error.to_string());
        } else {
            return Err(
                "each file in a folder is one value, so --format, --separator and --header don't apply".to_owned()
            );
        };
        input::parse(&name, bytes.map_err(|error| error.to_string())?, options)
    }
}

impl SourceArgs {
    pub(in crate::cli) fn prefix(&self) -> Bytes {
        Bytes::copy_from_slice(self.source_prefix.as_encoded_bytes())
    }

    /// Reads the certificates and the password.
    pub(in crate::cli) fn options(&self, url: &str) -> Result<SourceOptions, Failure> {
        secret_file::require("--source-cert-key", self.source_cert_key.as_deref())?;
        let identity = self.source_cert.as_deref().zip(self.source_cert_key.as_deref());
        let tls = if self.source_insecure_skip_tls_verify {
            Some(ClientTls::without_verification(identity))
        } else {
            (self.source_cacert.is_some() || identity.is_some())
                .then(|| ClientTls::new(self.source_cacert.as_deref(), identity))
        };
        let tls = tls.transpose().map_err(|error| Failure::usage(error.to_string()))?;
        let user = self.source_user.as_ref().map(|user| {
            // An etcd without authentication needs no password.
            let password = optional_password(&format!("etcd password for {user}: "))?.unwrap_or_default();
            Ok::<_, Failure>((user.clone(), password))
        });
        Ok(SourceOptions { url: url.to_owned(), tls, user: user.transpose()?, prefix: self.prefix() })
    }
}

impl EtcdArgs {
    async fn open(&self, url: &str) -> Result<EtcdSource, Failure> {
        let options = self.source.options(url)?;
        let line = ProgressBar::new_spinner();
        terminal::set_status(&line, "reading etcd");
        let source = Box::pin(EtcdSource::open(options, self.after, |keys| line.inc(keys as u64))).await;
        line.finish_and_clear();
        Ok(source?)
    }
}

/// Follows etcd until a signal arrives. Fails if the cluster has not caught up by then.
async fn follow(
    global: &Global,
    source: &mut EtcdSource,
    client: &Client,
    importer: &Importer<'_>,
) -> Result<(), Failure> {
    let line = ProgressBar::new_spinner();
    // Without a terminal there is no status line, so each change of status is printed.
    let printed = Cell::new(String::new());
    let status = |message: String| {
        if !std::io::stderr().is_terminal() && printed.replace(message.clone()) != message {
            note(&message);
        }
        terminal::set_status(&line, format!("{message}; press Ctrl-C to stop"));
    };
    let show = |event: FollowEvent| match event {
        FollowEvent::CaughtUp(revision) => status(format!("caught up with revision {revision} of etcd")),
        FollowEvent::Lagging(count) => status(format!("{count} revisions behind etcd")),
        FollowEvent::Unreachable(error) => status(error.to_string()),
        FollowEvent::Leased(key) => line.suspend(|| {
            note(&format!("the key '{}' got a lease in etcd, so it is deleted here", excerpt(key)));
        }),
        FollowEvent::LiveLease(key) => line.suspend(|| {
            note(&format!("the key '{}' is on a lease here, so its change in etcd is skipped", excerpt(key)));
        }),
    };
    let followed = Box::pin(source.follow(client, importer, signal()?, show)).await;
    line.finish_and_clear();
    let FollowResult { revision: applied, changes, leased } = followed?;
    fields::print(
        global,
        vec![("followed_to", json!(applied)), ("changes", json!(changes)), ("deleted_for_lease", json!(leased))],
    )?;
    let newest = source.newest().await?;
    if newest > applied {
        let behind = newest - applied;
        return Err(Failure::refused(format!(
            "etcd is at revision {newest}, {behind} ahead; run again with --follow --after {applied} to import the rest"
        )));
    }
    Ok(())
}

pub(super) fn is_url(name: &str) -> bool {
    name.starts_with("http://") || name.starts_with("https://")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_separator_and_header_options_are_rejected() {
        assert_eq!(["tab", "\\t", ";"].map(parse_separator), [Ok('\t'), Ok('\t'), Ok(';')]);
        assert!(["", ",,", "\"", " "].map(parse_separator).iter().all(Result::is_err));
        assert_eq!(["none", "3"].map(parse_header), [Ok(Header::Absent), Ok(Header::Line(3))]);
        assert!(["0", "yes"].map(parse_header).iter().all(Result::is_err));
    }
}
