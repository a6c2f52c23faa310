//! Checks that an archive can be restored: its private keys, a verification, and a drill.
//!
//! The archive only gains a report. A report that can't be stored causes a note, not a failure.

pub(crate) mod drill;

use std::path::PathBuf;

use futures::future::OptionFuture;

use super::observer::Observer;
use crate::backup::format::layout::is_encrypted;
use crate::backup::format::report::{self, StoredReport};
use crate::backup::format::seal::Identities;
use crate::backup::maintain::verify::{self, Level, Progress, Report, VerifyError, VerifyOptions};
use crate::backup::store::repository::Repository;
use crate::backup::store::transfer;
use crate::clock;
use crate::recovery::catalogues;
use crate::recovery::error::{Error, ErrorKind, marker_failure, store_failure};
use crate::recovery::files::scratch::scratch;
use crate::recovery::replay::read_identities;
use crate::types::ClusterId;

/// One cluster's archive, and how it is checked.
pub(crate) struct ArchiveCheck<'a> {
    pub(crate) repository: Repository,
    pub(crate) cluster: ClusterId,
    pub(crate) identity_files: &'a [PathBuf],
    /// The parent of the temporary directory.
    pub(crate) scratch: Option<&'a PathBuf>,
    pub(crate) stores_report: bool,
    pub(crate) observer: &'a dyn Observer,
}

impl ArchiveCheck<'_> {
    async fn store_report(&self, report: &StoredReport) {
        if self.stores_report
            && let Err(error) = report::write(&self.repository, self.cluster, report).await
        {
            self.observer.note(&format!("can't store the verification report: {error}"));
        }
    }
}

/// The author that the report records.
const AUTHOR: &str = "quorate backup verify";

impl ArchiveCheck<'_> {
    /// Verifies the archive, and stores the report. The default level is the deepest that the private keys allow.
    pub(crate) async fn verify(
        &self,
        level: Option<Level>,
        progress: impl Fn(Progress) + Send + Sync,
    ) -> Result<Report, Error> {
        let catalogue = match catalogues::read(&self.repository, self.cluster).await {
            Ok(catalogue) => Some(catalogue),
            // Continue if the manifest chain is corrupt: the verification reports that as a finding, with advice.
            Err(Error { kind: ErrorKind::Corrupt, .. }) => None,
            Err(error) => return Err(error),
        };
        let identities = read_identities(self.identity_files)?;
        let sealed = catalogue.is_some_and(|found| found.objects().any(|object| is_encrypted(&object.name)));
        let deepest = if sealed && identities.is_empty() { Level::Chain } else { Level::Replay };
        let began = clock::wall();
        let folder = scratch(self.scratch)?;
        let options =
            VerifyOptions { level: level.unwrap_or(deepest), identities: &identities, scratch: folder.path() };
        let report = verify::verify(&self.repository, self.cluster, options, &progress).await;
        drop((progress, folder));
        let report = report.map_err(|error| verify_failure(&self.repository, &error))?;
        self.store_report(&report.proof(AUTHOR, began, clock::wall())).await;
        Ok(report)
    }
}

fn verify_failure(repository: &Repository, error: &VerifyError) -> Error {
    match error {
        VerifyError::Store(error) => store_failure(repository, error),
        VerifyError::Marker(error) => marker_failure(repository, error),
        VerifyError::NoArchive { .. }
        | VerifyError::NoIdentity
        | VerifyError::WrongIdentity
        | VerifyError::Newer { .. }
        | VerifyError::Scratch { .. }
        | VerifyError::Replay(_) => Error::usage(error.to_string()),
    }
}

/// Whether the given private keys decrypt an object.
#[derive(PartialEq, Eq)]
pub(crate) enum Decryption {
    NotEncrypted,
    Succeeds,
    Fails(String),
}

/// Tries the keys on all full backups, and on the first and last log segments. Returns each object's name and result.
pub(crate) async fn check_keys(
    repository: &Repository,
    cluster: ClusterId,
    identities: &Identities,
) -> Result<Vec<(String, Decryption)>, Error> {
    let catalogue = catalogues::read(repository, cluster).await?;
    let segments = catalogue.segments();
    let ends = segments.first().into_iter().chain(segments.last()).copied();
    let mut found = Vec::new();
    for object in catalogue.fulls().into_iter().chain(ends) {
        let opened = is_encrypted(&object.name).then(|| transfer::opens(repository, object, identities));
        let decryption = match OptionFuture::from(opened).await {
            None => Decryption::NotEncrypted,
            Some(Ok(())) => Decryption::Succeeds,
            Some(Err(transfer::FetchError::Store(error))) => return Err(store_failure(repository, &error)),
            Some(Err(error)) => Decryption::Fails(error.to_string()),
        };
        found.push((object.name.clone(), decryption));
    }
    found.dedup();
    Ok(found)
}
