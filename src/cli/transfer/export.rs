//! `export`: arguments and the output file. [`crate::migrate`] does the work.
//!
//! A regular file is replaced atomically, so it is either complete or unchanged. An export that is empty or lacks keys
//! does not replace a file that has other content.

use std::ffi::OsString;
use std::fs;
use std::io::{self, BufWriter, Write};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use flate2::Compression;
use flate2::write::GzEncoder;
use tempfile::NamedTempFile;

use crate::cli::Failure;
use crate::cli::failure::note;
use crate::cli::support::connect::Global;
use crate::cli::terminal::{self, DataWriter};
use crate::migrate;
use crate::migrate::export::{ExportResult, export};
use crate::migrate::formats::{Format, ItemError, format_of_name, is_gzip_name, summarize};

/// A file format of `export` and `import`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum FormatName {
    /// One JSON object per line, as GET /v1/kv streams them; holds any bytes. Import also reads an array of them
    Jsonl,
    /// Columns key, value and encoding. Where encoding is base64, both the key and the value are encoded
    Csv,
    /// Like csv, with tabs
    Tsv,
    /// NAME=value, as docker compose and the dotenv libraries read it
    Env,
    /// name=value, as Java reads it
    Properties,
    /// A Kubernetes ConfigMap; import also reads Secrets, lists of both, and YAML
    Configmap,
    /// The JSON of 'consul kv export'
    Consul,
    /// One JSON object. Import turns nested fields into keys such as db/host
    Json,
    /// Like json, in YAML
    Yaml,
    /// Like json, in TOML
    Toml,
}

impl From<FormatName> for Format {
    fn from(name: FormatName) -> Self {
        match name {
            FormatName::Jsonl => Self::Jsonl,
            FormatName::Csv => Self::Csv,
            FormatName::Tsv => Self::Tsv,
            FormatName::Env => Self::Env,
            FormatName::Properties => Self::Properties,
            FormatName::Configmap => Self::Configmap,
            FormatName::Consul => Self::Consul,
            FormatName::Json => Self::Json,
            FormatName::Yaml => Self::Yaml,
            FormatName::Toml => Self::Toml,
        }
    }
}

/// Export keys and values to a file or to standard output
///
/// All keys are from one revision. Keys that the format can't hold are skipped and reported, with exit code 1. jsonl
/// and csv hold any bytes. consul holds any key that is valid UTF-8. To keep revisions and leases too, use 'quorate
/// snapshot save'.
///
/// Only jsonl marks the keys that are on a lease, so the other formats leave them out. Lock claims are not exported.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Examples:\n  quorate export --prefix app/ app.jsonl\n  quorate export --prefix app/ --format env > .env"
)]
pub(in crate::cli) struct Export {
    /// Output file; '-' is standard output. A name that ends with .gz is compressed
    #[arg(value_name = "FILE", default_value = "-", hide_default_value = true)]
    file: PathBuf,
    /// Export only keys with this prefix. The formats env, properties and configmap remove the prefix from each key
    #[arg(long, value_name = "PREFIX", default_value = "", hide_default_value = true)]
    prefix: OsString,
    /// File format [default: by the file name; jsonl for .json and unknown names]
    #[arg(long, value_name = "FORMAT", value_enum)]
    format: Option<FormatName>,
    /// Also write keys on a lease in a format that can't mark them. An import then makes them permanent
    #[arg(long)]
    include_leased: bool,
    /// Replace the file even if the export has no keys, or if the format can't hold every key
    #[arg(long)]
    overwrite: bool,
    /// Whether to write uncompressed data under any name.
    #[arg(skip)]
    never_compress: bool,
    /// Further prefixes. Their keys may be from a later revision.
    #[arg(skip)]
    more: Vec<OsString>,
}

impl Export {
    /// Exports the keys under several prefixes as plain JSON lines, whatever the name of the file.
    pub(super) fn all_of(file: PathBuf, mut prefixes: Vec<OsString>) -> Self {
        let more = if prefixes.is_empty() { Vec::new() } else { prefixes.split_off(1) };
        Self {
            file,
            prefix: prefixes.pop().unwrap_or_default(),
            format: Some(FormatName::Jsonl),
            include_leased: false,
            overwrite: false,
            never_compress: true,
            more,
        }
    }

    pub(in crate::cli) async fn run(self, global: &Global) -> Result<(), Failure> {
        if self.file == Path::new("-") {
            return self.report(&self.write(global, terminal::standard_output()).await?.1);
        }
        // A device or a pipe can't be replaced by a file.
        if fs::metadata(&self.file).is_ok_and(|metadata| !metadata.is_file() && !metadata.is_dir()) {
            let out = fs::OpenOptions::new().write(true).open(&self.file).map_err(|error| self.unwritable(error))?;
            return self.report(&self.write(global, DataWriter::new(out)).await?.1);
        }
        // If the path is a link, its target is replaced.
        let target = fs::canonicalize(&self.file).unwrap_or_else(|_| self.file.clone());
        let folder = target.parent().filter(|folder| !folder.as_os_str().is_empty()).unwrap_or(Path::new("."));
        let file = NamedTempFile::new_in(folder).map_err(|error| self.unwritable(error))?;
        let (out, summary) = self.write(global, BufWriter::new(file)).await?;
        let file = out.into_inner().map_err(|error| self.unwritable(error.into_error()))?;
        file.as_file().sync_all().map_err(|error| self.unwritable(error))?;
        if let Some(defect) = summary.defect().filter(|_| !self.overwrite)
            && has_other_content(&target, file.path())
        {
            return Err(Failure::refused(format!(
                "{defect}; {} was not replaced. To replace it anyway, give --overwrite",
                self.file.display()
            )));
        }
        file.persist(&target).map_err(|error| self.unwritable(error.error))?;
        self.report(&summary)
    }

    /// Fails if the format can't hold every key.
    fn report(&self, summary: &Summary) -> Result<(), Failure> {
        if let Some(reason) = summary.incompleteness() {
            return Err(Failure::refused(reason));
        }
        if self.file != Path::new("-") {
            note(&format!("exported {} keys to {} as {}", summary.written, self.file.display(), self.format().title()));
        }
        Ok(())
    }

    fn unwritable(&self, error: io::Error) -> Failure {
        match error.kind() {
            // The reader has closed the pipe.
            io::ErrorKind::BrokenPipe => error.into(),
            _ => Failure::usage(format!("can't write {}: {error}", self.file.display())),
        }
    }

    fn format(&self) -> Format {
        // Scripts read JSON lines from exports named `.json`, and import detects them under that name.
        let named = || format_of_name(&self.file.to_string_lossy()).filter(|format| *format != Format::Json);
        self.format.map(Into::into).or_else(named).unwrap_or(Format::Jsonl)
    }

    /// Writes every key that the format can hold.
    async fn write<W: Write>(&self, global: &Global, out: W) -> Result<(W, Summary), Failure> {
        if self.never_compress || !is_gzip_name(&self.file.to_string_lossy()) {
            return self.write_plain(global, out).await;
        }
        let compressed = BufWriter::new(GzEncoder::new(out, Compression::default()));
        let (compressed, summary) = self.write_plain(global, compressed).await?;
        let finished = compressed.into_inner().map_err(|error| error.into_error()).and_then(GzEncoder::finish);
        let flushed = finished.and_then(|mut out| out.flush().map(|()| out));
        Ok((flushed.map_err(|error| self.unwritable(error))?, summary))
    }

    async fn write_plain<W: Write>(&self, global: &Global, out: W) -> Result<(W, Summary), Failure> {
        let prefixes = [&self.prefix].into_iter().chain(&self.more);
        let prefixes: Vec<Bytes> = prefixes.map(|prefix| prefix.clone().into_encoded_bytes().into()).collect();
        let exported = export(&global.client()?, &prefixes, self.format(), self.include_leased, out).await;
        let ExportResult { out, written, skipped, leased } = exported.map_err(|error| match error {
            migrate::Error::Output(error) => self.unwritable(error),
            error => error.into(),
        })?;
        if leased > 0 {
            note(&format!(
                "keys with leases were skipped ({leased}), because this format would make them permanent; give \
                 --include-leased to write them"
            ));
        }
        Ok((out, Summary { written, skipped }))
    }
}

/// How many keys an export has, and which ones its format can't hold.
struct Summary {
    written: usize,
    skipped: Vec<ItemError>,
}

impl Summary {
    fn incompleteness(&self) -> Option<String> {
        let Self { written, skipped } = self;
        (!skipped.is_empty()).then(|| {
            let count = skipped.len();
            format!("this format can't hold every key; written: {written}, skipped ({count}): {}", summarize(skipped))
        })
    }

    /// Why the export should not replace an earlier one.
    fn defect(&self) -> Option<String> {
        self.incompleteness().or_else(|| (self.written == 0).then(|| "no key was exported".to_owned()))
    }
}

/// Whether replacing `existing` by `new` would lose anything.
fn has_other_content(existing: &Path, new: &Path) -> bool {
    let size = |path| fs::metadata(path).ok().filter(fs::Metadata::is_file).map_or(0, |metadata| metadata.len());
    size(existing) > 0 && (size(existing) != size(new) || fs::read(existing).ok() != fs::read(new).ok())
}
