//! Of keys that were saved, those that the cluster has no more as they were.
//!
//! Guarantees: the file is replaced whole or not at all, and is never in memory as a whole. Leaves out: saving them (`export`).

use std::fs::File;
use std::io::{self, BufRead as _, BufReader, BufWriter, Write as _};
use std::path::Path;

use tempfile::NamedTempFile;

use super::import::{Found, look};
use super::read::read;
use super::{BYTES_AT_ONCE, Form, KEYS_AT_ONCE};
use crate::cli::Failure;
use crate::client::Client;
use crate::types::Key;

/// Takes those out of a file of JSON lines that stand in the cluster with the same value; returns how many are left.
pub(in crate::cli) async fn keep_differing(client: &Client, path: &Path) -> Result<usize, Failure> {
    let failed = |error: io::Error| Failure::usage(format!("can't rewrite {}: {error}", path.display()));
    let folder = path.parent().filter(|folder| !folder.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let mut saved = BufReader::new(File::open(path).map_err(failed)?).lines().peekable();
    let mut out = BufWriter::new(NamedTempFile::new_in(folder).map_err(failed)?);
    let mut kept = 0;
    while saved.peek().is_some() {
        let (mut lines, mut batch, mut bytes) = (Vec::new(), Vec::new(), 0);
        while let Some(line) = saved.next_if(|_| lines.len() < KEYS_AT_ONCE && bytes < BYTES_AT_ONCE) {
            let line = line.map_err(failed)?;
            let entry = read(Form::Jsonl, &line).0.pop().and_then(|pair| Some((Key::new(pair.key).ok()?, pair.value)));
            batch.push(entry.ok_or_else(|| failed(io::Error::other("it was changed meanwhile")))?);
            bytes += line.len();
            lines.push(line);
        }
        for (line, found) in lines.iter().zip(look(client, &batch).await?) {
            if found != Found::Same {
                writeln!(out, "{line}").map_err(failed)?;
                kept += 1;
            }
        }
    }
    let file = out.into_inner().map_err(|error| failed(error.into_error()))?;
    file.as_file().sync_all().map_err(failed)?;
    file.persist(path).map_err(|error| failed(error.error))?;
    Ok(kept)
}
