//! `export`: arguments and the output file. [`crate::migrate`] does the work.
//!
//! A regular file is replaced atomically, so it is either complete or unchanged.

use std::ffi::OsString;
use std::io::{self, BufWriter, Write};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use tempfile::NamedTempFile;

use super::Failure;
use super::connect::Global;
use super::failure::note;
use crate::migrate;
use crate::migrate::export::{Exported, export};
use crate::migrate::formats::{Format, summarize};

/// A file format of `export` and `import`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum FormatName {
    /// One JSON object per line, as GET /v1/kv streams them; holds any bytes
    Jsonl,
    /// Columns key and value, plus encoding for binary data
    Csv,
    /// NAME=value, as shells and docker compose read it
    Env,
    /// name=value, as Java reads it
    Properties,
    /// A Kubernetes ConfigMap; import also reads Secrets, and lists of both
    Configmap,
    /// The JSON of 'consul kv export'
    Consul,
}

impl From<FormatName> for Format {
    fn from(name: FormatName) -> Self {
        match name {
            FormatName::Jsonl => Self::Jsonl,
            FormatName::Csv => Self::Csv,
            FormatName::Env => Self::Env,
            FormatName::Properties => Self::Properties,
            FormatName::Configmap => Self::Configmap,
            FormatName::Consul => Self::Consul,
        }
    }
}

/// Export keys and values to a file or to standard output
///
/// All keys are from one revision. Keys that the format can't hold are skipped and reported, with exit code 1. jsonl
/// and csv hold any bytes. consul holds any key that is valid UTF-8. To keep revisions and leases too, use 'quorate
/// snapshot save'.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Examples:\n  quorate export --prefix app/ app.jsonl\n  quorate export --prefix app/ --format env > .env"
)]
pub(super) struct Export {
    /// Output file; '-' is standard output
    #[arg(value_name = "FILE", default_value = "-", hide_default_value = true)]
    file: PathBuf,
    /// Export only keys with this prefix. The formats env, properties and configmap remove the prefix from each key
    #[arg(long, value_name = "PREFIX", default_value = "", hide_default_value = true)]
    prefix: OsString,
    /// File format
    #[arg(long, value_name = "FORMAT", value_enum, default_value_t = FormatName::Jsonl)]
    format: FormatName,
    /// Other prefixes, behind the first. Their keys may be from a later revision.
    #[arg(skip)]
    more: Vec<OsString>,
}

impl Export {
    /// Everything with one of several prefixes, as JSON lines.
    pub(super) fn all_of(file: PathBuf, mut prefixes: Vec<OsString>) -> Self {
        let more = if prefixes.is_empty() { Vec::new() } else { prefixes.split_off(1) };
        Self { file, prefix: prefixes.pop().unwrap_or_default(), format: FormatName::Jsonl, more }
    }

    pub(super) async fn run(self, global: &Global) -> Result<(), Failure> {
        if self.file == Path::new("-") {
            return self.write(global, BufWriter::new(io::stdout())).await?.1;
        }
        // A device or a pipe can't be replaced by a file.
        if std::fs::metadata(&self.file).is_ok_and(|found| !found.is_file() && !found.is_dir()) {
            let out =
                std::fs::OpenOptions::new().write(true).open(&self.file).map_err(|error| self.unwritable(error))?;
            return self.write(global, BufWriter::new(out)).await?.1;
        }
        // The file that a link leads to is, and the link stays.
        let target = std::fs::canonicalize(&self.file).unwrap_or_else(|_| self.file.clone());
        let folder = target.parent().filter(|folder| !folder.as_os_str().is_empty()).unwrap_or(Path::new("."));
        let file = NamedTempFile::new_in(folder).map_err(|error| self.unwritable(error))?;
        let (out, is_whole) = self.write(global, BufWriter::new(file)).await?;
        let file = out.into_inner().map_err(|error| self.unwritable(error.into_error()))?;
        file.as_file().sync_all().map_err(|error| self.unwritable(error))?;
        file.persist(&target).map_err(|error| self.unwritable(error.error))?;
        is_whole
    }

    fn unwritable(&self, error: io::Error) -> Failure {
        match error.kind() {
            // Whoever reads has had enough.
            io::ErrorKind::BrokenPipe => error.into(),
            _ => Failure::usage(format!("can't write {}: {error}", self.file.display())),
        }
    }

    /// Writes everything that can be; an error beside it tells what can't.
    async fn write<W: Write>(&self, global: &Global, out: W) -> Result<(W, Result<(), Failure>), Failure> {
        let prefixes = [&self.prefix].into_iter().chain(&self.more);
        let prefixes: Vec<Bytes> = prefixes.map(|prefix| prefix.clone().into_encoded_bytes().into()).collect();
        let exported = export(&global.client()?, &prefixes, self.format.into(), out).await;
        let Exported { out, written, left_out } = exported.map_err(|error| match error {
            migrate::Error::Output(error) => self.unwritable(error),
            error => error.into(),
        })?;
        if left_out.is_empty() {
            if self.file != Path::new("-") {
                note(&format!("exported {written} keys to {}", self.file.display()));
            }
            return Ok((out, Ok(())));
        }
        let why = format!(
            "this format can't hold every key; written: {written}, skipped ({}): {}",
            left_out.len(),
            summarize(&left_out)
        );
        Ok((out, Err(Failure::refused(why))))
    }
}
