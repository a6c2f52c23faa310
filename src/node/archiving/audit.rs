//! Copies this node's audit log to every backup target, next to the archive.
//!
//! Each record is copied once, in order, within minutes. A copy is never replaced or deleted, not even by retention.
//! `cli::access::audit` reads the copies.

use std::future::pending;
use std::io::Write as _;
use std::time::Duration;

use bytes::{Bytes, BytesMut};

use super::context::ArchiverContext;
use super::target::BackupTarget;
use crate::audit::AuditLog;
use crate::backup::format::layout::Layout;
use crate::backup::format::marker::{self, MarkerError};
use crate::backup::format::seal::{Recipients, SealWriter};
use crate::backup::store::repository::Repository;
use crate::host;

/// How often new records are copied.
const INTERVAL: Duration = Duration::from_mins(5);

/// The pause after an attempt that could not copy.
const RETRY_INTERVAL: Duration = Duration::from_secs(30);

/// A new object is started after this many bytes of records.
const OBJECT_BYTES: usize = 8 * 1024 * 1024;

/// Copies existing and new audit records to the backup target until this future is dropped.
pub(super) async fn run(context: &ArchiverContext, target: &BackupTarget, repository: &Repository) {
    let Some(log) = &context.audit else { return pending().await };
    let folder = Layout::new(context.cluster).audit(&context.name, log.id());
    let mut copied = None;
    let mut last_error = String::new();
    let mut verdicts = target.verdict.subscribe();
    // Records have key names, so they are protected like the archive.
    while verdicts.wait_for(|(verdict, _)| verdict.allows_writes()).await.is_ok() {
        match copy(log, &folder, &target.settings.recipients, repository, &mut copied).await {
            Ok(()) => last_error.clear(),
            Err(error) if error == last_error => {}
            Err(error) => {
                tracing::warn!(
                    url = repository.url(),
                    error,
                    "cannot copy the audit log to the backup target; retrying"
                );
                last_error = error;
            }
        }
        tokio::time::sleep(if copied.is_some() { INTERVAL } else { RETRY_INTERVAL }).await;
    }
}

/// Copies all new records. `copied` is the number of the last record in the store, if known.
async fn copy(
    log: &AuditLog,
    folder: &str,
    keys: &Recipients,
    repository: &Repository,
    copied: &mut Option<u64>,
) -> Result<(), String> {
    let to_text = |error: &dyn std::fmt::Display| error.to_string();
    // After an error, list the store again: the upload may have succeeded although its response was lost.
    let mut last = match copied.take() {
        Some(last) => last,
        None => {
            match marker::check(repository).await {
                // The archiver is about to initialize the repository.
                Err(MarkerError::Empty { .. }) => return Ok(()),
                checked => checked.map_err(|error| to_text(&error))?,
            }
            let stored = repository.list(folder, None).await.map_err(|error| to_text(&error))?;
            stored.iter().filter_map(|object| Layout::audited(&object.name)).max().unwrap_or_default()
        }
    };
    let mut cursor = log.position_after(last).await.map_err(|error| to_text(&error))?;
    loop {
        let mut text = BytesMut::new();
        while text.len() < OBJECT_BYTES {
            let (page, next) = log.page(cursor).await.map_err(|error| to_text(&error))?;
            if page.is_empty() {
                break;
            }
            text.extend_from_slice(&page);
            cursor = next;
        }
        let count = text.iter().filter(|byte| **byte == b'\n').count() as u64;
        if count == 0 {
            *copied = Some(last);
            return Ok(());
        }
        // Older records may have been deleted.
        let first = crate::audit::first_seq(&text).unwrap_or(last + 1);
        // Records in between may be missing too, if a file was removed.
        let last_line = text.trim_ascii_end().rsplit(|byte| *byte == b'\n').next();
        last = last_line.and_then(crate::audit::first_seq).unwrap_or(first + count - 1);
        let keys_of = keys.clone();
        let sealing = host::blocking(move || {
            let mut writer = SealWriter::new(Vec::new(), &keys_of)?;
            writer.write_all(&text)?;
            writer.finish().map(|(_, bytes)| Bytes::from(bytes))
        });
        let sealed = sealing.await.map_err(|error| to_text(&error))?.map_err(|error| to_text(&error))?;
        let name = Layout::audit_object(folder, first, last, !keys.is_empty());
        repository.create(&name, sealed).await.map_err(|error| to_text(&error))?;
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;

    use super::*;
    use crate::audit::{ChainVerifier, Record};
    use crate::backup::format::seal::{Identities, OpenReader};
    use crate::backup::store::target::{self, Options};

    #[tokio::test]
    async fn each_audit_record_is_copied_once_and_the_copies_form_a_valid_hash_chain() {
        let dir = tempfile::tempdir().unwrap();
        let log = AuditLog::open(dir.path(), "n1", 1 << 20).unwrap();
        let store = tempfile::tempdir().unwrap();
        let repository = target::open(&format!("file://{}", store.path().display()), &Options::new()).unwrap();
        let (identities, public) = Identities::generate();
        let folder = "00000000000000ab/audit/n1/0000000000000001";
        let keys = Recipients::parse(&[public]).unwrap();
        let mut copied = None;
        copy(&log, folder, &keys, &repository, &mut copied).await.unwrap();
        assert_eq!(repository.top().await.unwrap(), (vec![], vec![]), "the repository is not initialized yet");
        marker::ensure(&repository).await.unwrap();
        for request in ["one", "two"] {
            log.append(Record { request: request.into(), ..Record::default() }, true).await;
            copy(&log, folder, &keys, &repository, &mut copied).await.unwrap();
        }
        // As after a restart.
        copy(&log, folder, &keys, &repository, &mut None).await.unwrap();
        log.close().await;
        copy(&log, folder, &keys, &repository, &mut None).await.unwrap();
        let mut chain = ChainVerifier::default();
        let mut requests = Vec::new();
        for object in repository.list(folder, None).await.unwrap() {
            let sealed = repository.get(&object.name, 1 << 20).await.unwrap();
            let mut text = String::new();
            OpenReader::new(&sealed[..], true, &identities).unwrap().read_to_string(&mut text).unwrap();
            requests.extend(text.lines().map(|line| chain.read(line).unwrap().request));
        }
        assert_eq!(requests[1..], ["one", "two", "stopped"]);
    }

    #[tokio::test]
    async fn no_audit_record_is_copied_twice_after_an_audit_file_was_removed() {
        let dir = tempfile::tempdir().unwrap();
        let store = tempfile::tempdir().unwrap();
        // The size limit is so small that each long record rotates the file.
        let log = AuditLog::open(dir.path(), "n1", 16 * 1024).unwrap();
        for _ in 0..2 {
            log.append(Record { request: "x".repeat(2_048), ..Record::default() }, true).await;
        }
        let files = std::fs::read_dir(dir.path().join("audit")).unwrap().map(|entry| entry.unwrap().path());
        std::fs::remove_file(files.max().unwrap()).unwrap();
        log.close().await;
        let repository = target::open(&format!("file://{}", store.path().display()), &Options::new()).unwrap();
        marker::ensure(&repository).await.unwrap();
        let folder = "00000000000000ab/audit/n1/0000000000000001";
        let mut copied = None;
        for _ in 0..2 {
            copy(&log, folder, &Recipients::default(), &repository, &mut copied).await.unwrap();
        }
        assert_eq!((copied, repository.list(folder, None).await.unwrap().len()), (Some(5), 1));
    }
}
