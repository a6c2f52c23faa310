//! Identifies a backup directory, to distinguish it from the files below its mount point.
//!
//! The file [`ID_FILE`] holds a random id. The cluster records the id of each directory that it archives to (`state`).

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{Repository, StoreError};
use crate::backup::format::layout::REPOSITORY;
use crate::types::WallTime;
use crate::{clock, host};

pub(crate) const ID_FILE: &str = "quorate-directory.json";

const ID_BYTES_MAX: usize = 4 * 1024;

/// A replacement expires, so that one which was written below a mount point can't take over at a later reboot.
const REPLACEMENT_MILLIS: u64 = 5 * 60 * 1_000;

/// The content of [`ID_FILE`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DirectoryId {
    pub(crate) id: u64,
    /// Until this time, clusters accept this id in place of the one that they have recorded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    replaces_until: Option<WallTime>,
}

impl DirectoryId {
    /// The id of a new directory.
    pub(crate) fn first() -> Self {
        Self { id: host::random(), replaces_until: None }
    }

    /// The id that `quorate backup init` writes.
    pub(crate) fn replacement() -> Self {
        Self { replaces_until: Some(WallTime::new(clock::wall().get() + REPLACEMENT_MILLIS)), ..Self::first() }
    }

    pub(crate) fn replaces_at(self, now: WallTime) -> bool {
        // The clock of `backup init` may be somewhat ahead, but one that was far ahead must not allow it for good.
        self.replaces_until
            .and_then(|until| until.get().checked_sub(now.get()))
            .is_some_and(|left| left <= 12 * REPLACEMENT_MILLIS)
    }

    pub(crate) fn encode(self) -> Bytes {
        (serde_json::to_string(&self).expect("serializing plain data can't fail") + "\n").into()
    }

    /// `None` if the file is missing or corrupt.
    pub(crate) async fn read(repository: &Repository) -> Result<Option<Self>, StoreError> {
        match repository.get(ID_FILE, ID_BYTES_MAX).await {
            Ok(json) => Ok(serde_json::from_slice(&json).ok()),
            Err(StoreError::Missing { .. } | StoreError::TooLarge { .. }) => Ok(None),
            Err(error) => Err(error),
        }
    }
}

/// What a directory must hold to be written: the repository's marker, and this id if there is one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct DirectoryGuard {
    pub(crate) id: Option<u64>,
}

impl DirectoryGuard {
    pub(crate) async fn holds(self, repository: &Repository) -> Result<bool, StoreError> {
        if self.id.is_some() && DirectoryId::read(repository).await?.map(|found| found.id) != self.id {
            return Ok(false);
        }
        Ok(repository.find(REPOSITORY).await?.is_some())
    }
}

/// The error for a directory that fails its guard.
pub(crate) fn refusal(repository: &Repository) -> String {
    format!(
        "the directory is not the one that this cluster has archived to; mount its disk on this machine. Only if the \
         archive is lost, or was deleted or replaced by a copy on purpose, run 'quorate backup init {}' where the \
         disk is mounted",
        repository.url()
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup::format::marker;
    use crate::backup::tests::faults::Faults;

    #[test]
    fn only_a_replacement_replaces_and_only_for_five_minutes() {
        let in_minutes = |minutes: u64| WallTime::new(clock::wall().get() + minutes * 60_000);
        let replacement: DirectoryId = serde_json::from_slice(&DirectoryId::replacement().encode()).unwrap();
        assert!(replacement.replaces_at(in_minutes(0)) && !replacement.replaces_at(in_minutes(6)));
        assert!(!replacement.replaces_at(WallTime::ZERO), "it was made by a clock that was years ahead");
        assert!(!DirectoryId::first().replaces_at(in_minutes(0)));
    }

    #[tokio::test]
    async fn a_guarded_directory_is_written_only_with_its_marker_and_its_id() {
        let open = Faults::repository().0;
        let guarded = |id| open.clone().guarded(DirectoryGuard { id });
        let refused = guarded(None).create("a", Bytes::new()).await.unwrap_err().to_string();
        assert!(refused.contains("mount its disk") && refused.contains("quorate backup init"), "{refused}");
        assert!(guarded(None).upload("a").await.is_err() && marker::ensure(&guarded(None)).await.is_err());
        assert_eq!(open.top().await.unwrap(), (vec![], vec![]));

        marker::ensure(&open).await.unwrap();
        guarded(None).create("a", Bytes::new()).await.unwrap();
        guarded(Some(7)).create("b", Bytes::new()).await.unwrap_err();
        open.create(ID_FILE, r#"{"id":7}"#.into()).await.unwrap();
        guarded(Some(8)).create("b", Bytes::new()).await.unwrap_err();
        guarded(Some(7)).create("b", Bytes::new()).await.unwrap();
        open.delete(REPOSITORY).await.unwrap();
        guarded(Some(7)).create("c", Bytes::new()).await.unwrap_err();
    }
}
