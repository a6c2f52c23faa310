//! Tests whether a store's create-only writes are atomic, by racing writers for new names.
//!
//! Some stores check for the object first, and then store it without a lock. They reject a later write, but accept
//! concurrent ones. A race can disprove atomicity, but not prove it.

use futures::future::join_all;

use crate::backup::store::repository::{Repository, StoreError};
use crate::host;

/// SeaweedFS makes each further writer of a name wait 2 s, so more writers or rounds would exceed a request's timeout.
const WRITERS: usize = 2;

/// The concurrent races of a thorough test.
const THOROUGH_RACES: usize = 12;

/// More than a witness's record has, so that a store without space for a record refuses this object too.
const OBJECT_BYTES: usize = 512;

pub(crate) const NOT_ATOMIC: &str = "the store accepted two concurrent create-only writes of one object, so it could \
     lose acknowledged writes; use a store with atomic conditional writes (SeaweedFS 4.09 lacks them, and 4.18 has them)";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct RaceReport {
    /// Whether each race had one winner.
    pub(crate) is_atomic: bool,
    /// Whether the objects were deleted afterwards.
    pub(crate) is_cleaned_up: bool,
}

/// Runs one race, or several if `is_thorough`. Fails if the store accepts no write to some name.
///
/// A thorough test also checks listings, so the folder of `prefix` must have an object.
pub(crate) async fn run(repository: &Repository, prefix: &str, is_thorough: bool) -> Result<RaceReport, StoreError> {
    if is_thorough {
        super::check_listing(repository, prefix.rsplit_once('/').map(|(folder, _)| folder)).await?;
    }
    let races = if is_thorough { THOROUGH_RACES } else { 1 };
    let results = join_all((0..races).map(|_| race(repository, prefix))).await;
    if let Some(report) = results.iter().flatten().find(|report| !report.is_atomic) {
        return Ok(*report);
    }
    let mut is_cleaned_up = true;
    for result in results {
        is_cleaned_up &= result?.is_cleaned_up;
    }
    Ok(RaceReport { is_atomic: true, is_cleaned_up })
}

async fn race(repository: &Repository, prefix: &str) -> Result<RaceReport, StoreError> {
    let name = format!("{prefix}{:016x}", host::random());
    // The contents differ, because `create` takes an object with the same content for its own.
    let writes = (0..WRITERS).map(|writer| repository.create(&name, format!("{writer:OBJECT_BYTES$}").into()));
    let mut errors: Vec<StoreError> = join_all(writes).await.into_iter().filter_map(Result::err).collect();
    let is_cleaned_up = repository.delete(&name).await.is_ok();
    errors.sort_by_key(|error| matches!(error, StoreError::Exists { .. }));
    match WRITERS - errors.len() {
        0 => Err(errors.swap_remove(0)),
        winners => Ok(RaceReport { is_atomic: winners == 1, is_cleaned_up }),
    }
}
