//! `doctor --bundle`: writes a support bundle to a file or to standard output, and describes it.

use std::io::{self, IsTerminal as _, Write as _};
use std::path::Path;

use tempfile::NamedTempFile;

use crate::cli::Failure;
use crate::cli::failure::note;
use crate::cli::output::Format;
use crate::cli::support::connect::Global;
use crate::cli::support::fields;
use crate::diagnosis::bundle::{self, Bundle, EXCLUDED, INCLUDED, RequestError};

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

pub(super) async fn run(global: &Global, path: &Path) -> Result<(), Failure> {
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
