//! `quorate backup verify`: checks an archive for missing and corrupt data, at one of four levels.

use super::ArchiveCheck;
use crate::backup::format::layout::is_encrypted;
use crate::backup::maintain::verify::{self, Level, Progress, Report, VerifyError, VerifyOptions};
use crate::backup::store::repository::Repository;
use crate::clock;
use crate::recovery::catalogues;
use crate::recovery::error::{Error, ErrorKind, marker_failure, store_failure};
use crate::recovery::files::scratch::scratch;
use crate::recovery::replay::read_identities;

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
