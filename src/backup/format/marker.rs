//! The marker object that identifies a repository and its format version.
//!
//! A directory with other content is never initialized or read as a repository. A repository with a newer format is
//! rejected. Concurrent initializations produce the same repository. If the marker is missing but an archive exists,
//! the archive is still read, and the next writer recreates the marker, except in a guarded directory.

use bytes::Bytes;
use futures::future::{try_join, try_join_all};
use serde::{Deserialize, Serialize};

use super::layout::{self, Layout, REPOSITORY};
use crate::backup::store::repository::directory::ID_FILE;
use crate::backup::store::repository::{Repository, StoreError};
use crate::types::ClusterId;

/// The newest repository format, which new repositories use.
pub const FORMAT_VERSION: u32 = 1;

/// The size limit for a marker, in bytes.
const MARKER_BYTES_MAX: usize = 64 * 1024;

/// The most foreign object names that an error lists.
const FOREIGN_NAMES_MAX: usize = 5;

/// The most cluster folders that are searched for an archive when the marker is missing.
const CLUSTERS_SEARCHED_MAX: usize = 16;

/// What file systems, file servers and consoles put into a folder that a user sees as empty.
const SYSTEM_NAMES: [&str; 12] = [
    "lost+found",
    ".snapshot",
    ".snapshots",
    ".zfs",
    "#snapshot",
    "#recycle",
    "@eaDir",
    "$RECYCLE.BIN",
    "System Volume Information",
    ".DS_Store",
    ".bzEmpty",
    ".keep",
];

/// An explanation stored in the marker, for operators who browse the bucket.
const ABOUT: &str = "An archive of Quorate clusters. Nothing here is changed once it was written. To read it: quorate backup list, \
                     quorate restore; or zstd, and age with one of the private keys.";

#[derive(Debug, Serialize, Deserialize)]
struct Marker {
    /// The repository's format version.
    format: u32,
    /// The lowest format version that a reader must support.
    min_reader: u32,
    about: String,
}

/// Why a location can't be used as a repository.
#[derive(Debug, Clone, thiserror::Error)]
pub enum MarkerError {
    /// A request to the store failed.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The location is empty.
    #[error("{url} is empty; check the bucket and prefix, or that the directory's disk is mounted")]
    Empty {
        /// The URL of the backup target.
        url: String,
    },
    /// The location holds unrelated data.
    #[error(
        "{url} is not a Quorate repository: it has no {REPOSITORY}, but contains {}; use the folder that holds the \
         repository, or an empty folder to create a new repository",
        .found.join(", ")
    )]
    Foreign {
        /// The URL of the backup target.
        url: String,
        /// Some of the names found there.
        found: Vec<String>,
    },
    /// Written by a newer program.
    #[error(
        "the repository {url} has format {found}, the newest this program reads is {FORMAT_VERSION}: use a newer program"
    )]
    Newer {
        /// The URL of the backup target.
        url: String,
        /// The lowest format version that a reader must support.
        found: u32,
    },
    /// The marker can't be read.
    #[error("{REPOSITORY} of {url} is corrupt ({why}); the archive itself may be intact: restore the file with {}", marker_text().trim_end())]
    Damaged {
        /// The URL of the backup target.
        url: String,
        /// What is wrong with it.
        why: String,
    },
}

/// The bytes of a marker; always the same.
#[must_use]
pub fn content() -> Bytes {
    Bytes::from(marker_text())
}

fn marker_text() -> String {
    let marker = Marker { format: FORMAT_VERSION, min_reader: FORMAT_VERSION, about: ABOUT.to_owned() };
    let mut text = serde_json::to_string(&marker).expect("serializing plain data can't fail");
    text.push('\n');
    text
}

/// Reads the marker without parsing it; `None` if it is missing.
pub(in crate::backup) async fn read(repository: &Repository) -> Result<Option<Bytes>, StoreError> {
    match repository.get(REPOSITORY, MARKER_BYTES_MAX).await {
        Ok(bytes) => Ok(Some(bytes)),
        Err(StoreError::Missing { .. }) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Checks that the location is a repository in a format that this release can read.
///
/// # Errors
/// [`MarkerError`].
pub async fn check(repository: &Repository) -> Result<(), MarkerError> {
    inspect(repository).await.map(drop)
}

/// Like [`check`], and returns whether the marker exists.
async fn inspect(repository: &Repository) -> Result<bool, MarkerError> {
    let url = repository.url().to_owned();
    let bytes = match read(repository).await? {
        Some(bytes) => bytes,
        None => {
            let (mut folders, mut objects) = repository.top().await?;
            for names in [&mut folders, &mut objects] {
                names.retain(|name| !SYSTEM_NAMES.contains(&name.as_str()) && name != ID_FILE);
            }
            // Another node may have created the repository since the first read.
            match read(repository).await? {
                Some(bytes) => bytes,
                None if folders.is_empty() && objects.is_empty() => return Err(MarkerError::Empty { url }),
                None if holds_archive(repository, &folders).await? => return Ok(false),
                None => {
                    let found = folders.into_iter().map(|folder| format!("{folder}/")).chain(objects);
                    return Err(MarkerError::Foreign { url, found: found.take(FOREIGN_NAMES_MAX).collect() });
                }
            }
        }
    };
    let marker: Marker = serde_json::from_slice(&bytes)
        .map_err(|error| MarkerError::Damaged { url: url.clone(), why: error.to_string() })?;
    if marker.min_reader > FORMAT_VERSION {
        return Err(MarkerError::Newer { url, found: marker.min_reader });
    }
    Ok(true)
}

/// Like [`check`], but creates a missing marker. Returns whether an empty location became a new repository.
///
/// # Errors
/// Any [`MarkerError`] except [`MarkerError::Empty`].
pub async fn ensure(repository: &Repository) -> Result<bool, MarkerError> {
    let is_empty = match inspect(repository).await {
        Ok(true) => return Ok(false),
        Ok(false) => false,
        Err(MarkerError::Empty { .. }) => true,
        Err(error) => return Err(error),
    };
    match repository.create(REPOSITORY, content()).await {
        Ok(()) => Ok(is_empty),
        // Another node created the marker first.
        Err(StoreError::Exists { .. }) => check(repository).await.map(|()| false),
        Err(error) => Err(error.into()),
    }
}

/// Returns the first of these objects that is missing. If all exist, recreates a missing marker, which a restore also
/// needs.
///
/// # Errors
/// [`StoreError`].
pub(in crate::backup) async fn missing(
    repository: &Repository,
    names: &[String],
) -> Result<Option<String>, StoreError> {
    let objects = try_join_all(names.iter().map(|name| repository.find(name)));
    let (has_marker, present) = try_join(is_present(repository), objects).await?;
    if let Some((name, _)) = names.iter().zip(present).find(|(_, present)| present.is_none()) {
        return Ok(Some(name.clone()));
    }
    if !has_marker {
        match repository.create(REPOSITORY, content()).await {
            Ok(()) => tracing::warn!(url = repository.url(), "{REPOSITORY} was missing and has been recreated"),
            // Another node created the marker first.
            Err(StoreError::Exists { .. }) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(None)
}

/// The clusters that have an archive in a repository, by id.
///
/// # Errors
/// [`MarkerError`].
pub async fn clusters(repository: &Repository) -> Result<Vec<ClusterId>, MarkerError> {
    check(repository).await?;
    let mut clusters: Vec<ClusterId> =
        repository.top().await?.0.iter().filter_map(|folder| layout::cluster_of(folder)).collect();
    clusters.sort_unstable();
    Ok(clusters)
}

/// Whether the marker exists.
pub(crate) async fn is_present(repository: &Repository) -> Result<bool, StoreError> {
    Ok(repository.find(REPOSITORY).await?.is_some())
}

/// Whether any of these folders has the name and the subfolders of a cluster's archive.
async fn holds_archive(repository: &Repository, folders: &[String]) -> Result<bool, StoreError> {
    let clusters = folders.iter().filter_map(|folder| Some((folder, layout::cluster_of(folder)?)));
    for (folder, cluster) in clusters.take(CLUSTERS_SEARCHED_MAX) {
        if repository.folders_in(folder).await?.iter().any(|name| Layout::new(cluster).is_part(name)) {
            return Ok(true);
        }
    }
    Ok(false)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use object_store::memory::InMemory;
    use object_store::path::Path;

    use super::*;
    use crate::backup::tests::faults::{Fault, Faults};

    fn repository() -> Repository {
        Repository::new(Arc::new(InMemory::new()), Path::from("some/prefix"), "memory:")
    }

    #[tokio::test]
    async fn an_empty_target_fails_for_readers_and_is_initialized_by_writers() {
        let repository = repository();
        assert!(matches!(clusters(&repository).await, Err(MarkerError::Empty { .. })));
        assert!(ensure(&repository).await.unwrap());
        assert!(!ensure(&repository).await.unwrap());
        assert_eq!(clusters(&repository).await.unwrap(), []);
        for name in ["00000000000000ac/chain/x", "00000000000000ab/chain/x", "other/x"] {
            repository.create(name, Bytes::new()).await.unwrap();
        }
        assert_eq!(clusters(&repository).await.unwrap(), [ClusterId::new(0xAB), ClusterId::new(0xAC)]);
    }

    #[tokio::test]
    async fn a_folder_with_unrelated_data_is_neither_read_nor_written() {
        let repository = repository();
        repository.create("holiday.jpg", Bytes::new()).await.unwrap();
        for error in [check(&repository).await.unwrap_err(), ensure(&repository).await.unwrap_err()] {
            let text = error.to_string();
            assert!(text.contains("holiday.jpg") && text.contains("not a Quorate repository"), "{text}");
        }
        assert_eq!(repository.top().await.unwrap(), (vec![], vec!["holiday.jpg".to_owned()]));
    }

    #[tokio::test]
    async fn the_root_of_a_new_file_system_becomes_a_repository() {
        let folder = tempfile::tempdir().unwrap();
        std::fs::create_dir(folder.path().join("lost+found")).unwrap();
        let repository =
            crate::backup::store::target::open_existing(folder.path().to_str().unwrap(), &[].into()).unwrap();
        assert!(matches!(check(&repository).await, Err(MarkerError::Empty { .. })));
        assert!(ensure(&repository).await.unwrap());
        assert_eq!(repository.top().await.unwrap(), (vec!["lost+found".to_owned()], vec![REPOSITORY.to_owned()]));
    }

    #[tokio::test]
    async fn a_concurrently_created_repository_is_not_mistaken_for_unrelated_data() {
        let (repository, faults) = Faults::repository();
        assert!(ensure(&repository).await.unwrap());
        // The marker is missing at the first read, but appears in the listing.
        faults.set(Fault::NotYet(1, REPOSITORY));
        assert!(!ensure(&repository).await.unwrap());
        faults.set(Fault::NotYet(2, REPOSITORY));
        assert!(
            matches!(ensure(&repository).await, Err(MarkerError::Foreign { .. })),
            "it is listed, and is not there"
        );
    }

    #[tokio::test]
    async fn an_archive_without_its_marker_is_readable_and_a_writer_recreates_the_marker() {
        let name = "00000000000000ab/log/x";
        for (other, is_archive) in [("00000000000000ab/thumbnails/x", false), ("ab/log/x", false), (name, true)] {
            let repository = repository();
            repository.create(other, Bytes::new()).await.unwrap();
            repository.create("holiday.jpg", Bytes::new()).await.unwrap();
            assert_eq!(clusters(&repository).await.is_ok(), is_archive, "{other}");
            assert_eq!(ensure(&repository).await.ok(), is_archive.then_some(false), "{other}");
            assert_eq!(read(&repository).await.unwrap(), is_archive.then(content), "{other}");
        }
    }

    #[tokio::test]
    async fn the_marker_is_recreated_only_if_all_required_objects_exist() {
        let repository = repository();
        let names = ["a".to_owned(), "b".to_owned()];
        repository.create("a", Bytes::new()).await.unwrap();
        assert_eq!(missing(&repository, &names).await.unwrap(), Some("b".to_owned()));
        assert_eq!(read(&repository).await.unwrap(), None);
        assert_eq!(missing(&repository, &names[..1]).await.unwrap(), None);
        assert_eq!(read(&repository).await.unwrap(), Some(content()));
    }

    #[tokio::test]
    async fn a_newer_repository_and_a_corrupt_marker_are_rejected() {
        for (content, expected) in
            [(r#"{"format":9,"min_reader":2,"about":"","more":1}"#, "newer program"), ("{", "restore the file with")]
        {
            let repository = repository();
            repository.create(REPOSITORY, Bytes::from_static(content.as_bytes())).await.unwrap();
            let text = ensure(&repository).await.unwrap_err().to_string();
            assert!(text.contains(expected), "{text}");
        }
        let repository = repository();
        let newer = r#"{"format":2,"min_reader":1,"about":"","more":1}"#;
        repository.create(REPOSITORY, Bytes::from_static(newer.as_bytes())).await.unwrap();
        check(&repository).await.unwrap();
    }
}
