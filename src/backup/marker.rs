//! The marker object that identifies a repository and its format version.
//!
//! A directory with other content is never initialized or read as a repository. A repository with a newer format is
//! rejected. Concurrent initializations produce the same repository. If the marker is missing but an archive exists,
//! the archive is still read, and the next writer recreates the marker.

use bytes::Bytes;
use futures::future::{try_join, try_join_all};
use serde::{Deserialize, Serialize};

use super::layout::{self, Layout, REPOSITORY};
use super::repository::{Repository, StoreError};
use crate::types::ClusterId;

/// The newest form of a repository, which is the one that is made.
pub const FORMAT_VERSION: u32 = 1;

/// The longest marker that is read, in bytes.
const MARKER_BYTES_MAX: usize = 64 * 1024;

/// The most foreign object names that an error lists.
const FOREIGN_NAMES_MAX: usize = 5;

/// Folders that could be of clusters, which are looked into at most.
const CLUSTERS_LOOKED_AT_MAX: usize = 16;

/// For people who look into the bucket.
const ABOUT: &str = "An archive of Quorate clusters. Nothing here is changed once it was written. To read it: quorate backup list, \
                     quorate restore; or zstd, and age with one of the private keys.";

#[derive(Debug, Serialize, Deserialize)]
struct Marker {
    /// The form of the repository.
    format: u32,
    /// The oldest form that a program must know to read it.
    min_reader: u32,
    about: String,
}

/// Why a place can't be used as a repository.
#[derive(Debug, Clone, thiserror::Error)]
pub enum MarkerError {
    /// The store refused.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// Nothing at all is there.
    #[error("{url} is empty: nothing was ever archived there; check bucket and prefix")]
    Empty {
        /// Where.
        url: String,
    },
    /// Something else is there.
    #[error(
        "{url} is not a Quorate repository: it has no {REPOSITORY}, but contains {}; use the folder that holds the \
         repository, or an empty folder to create a new repository",
        .found.join(", ")
    )]
    Foreign {
        /// Where.
        url: String,
        /// Some of what is there.
        found: Vec<String>,
    },
    /// Written by a newer program.
    #[error(
        "the repository {url} has format {found}, the newest this program reads is {FORMAT_VERSION}: use a newer program"
    )]
    Newer {
        /// Where.
        url: String,
        /// The least that a reader must know.
        found: u32,
    },
    /// The marker can't be read.
    #[error("{REPOSITORY} of {url} is corrupt ({why}); the archive itself may be intact: restore the file with {}", marker_text().trim_end())]
    Damaged {
        /// Where.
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
    let mut text = serde_json::to_string(&marker).expect("plain data into a growing text can't fail");
    text.push('\n');
    text
}

/// Reads the marker as it stands.
pub(super) async fn read(repository: &Repository) -> Result<Option<Bytes>, StoreError> {
    match repository.get(REPOSITORY, MARKER_BYTES_MAX).await {
        Ok(bytes) => Ok(Some(bytes)),
        Err(StoreError::Missing { .. }) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Makes sure that this is a repository this program reads.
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
            let (folders, objects) = repository.top().await?;
            // Another node may have made it a repository between the two looks.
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

/// As [`check`], but the marker is there then, and an empty location becomes a repository; tells whether it did.
///
/// # Errors
/// [`MarkerError`], but [`MarkerError::Empty`].
pub async fn ensure(repository: &Repository) -> Result<bool, MarkerError> {
    let is_empty = match inspect(repository).await {
        Ok(true) => return Ok(false),
        Ok(false) => false,
        Err(MarkerError::Empty { .. }) => true,
        Err(error) => return Err(error),
    };
    match repository.create(REPOSITORY, content()).await {
        Ok(()) => Ok(is_empty),
        // Another node was first.
        Err(StoreError::Exists { .. }) => check(repository).await.map(|()| false),
        Err(error) => Err(error.into()),
    }
}

/// Looks for all that a restore can't do without: these objects, and the marker, which is put back where it alone is gone.
/// Gives the first object that is not there.
///
/// # Errors
/// [`StoreError`].
pub(super) async fn missing(repository: &Repository, names: &[String]) -> Result<Option<String>, StoreError> {
    let objects = try_join_all(names.iter().map(|name| is_there(repository, name)));
    let (has_marker, there) = try_join(is_there(repository, REPOSITORY), objects).await?;
    if let Some((name, _)) = names.iter().zip(there).find(|(_, there)| !there) {
        return Ok(Some(name.clone()));
    }
    if !has_marker {
        match repository.create(REPOSITORY, content()).await {
            Ok(()) => tracing::warn!(url = repository.url(), "{REPOSITORY} was missing and has been recreated"),
            // Another node was first.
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
        repository.folders().await?.iter().filter_map(|folder| layout::cluster_of(folder)).collect();
    clusters.sort_unstable();
    Ok(clusters)
}

async fn is_there(repository: &Repository, name: &str) -> Result<bool, StoreError> {
    match repository.head(name).await {
        Ok(_) => Ok(true),
        Err(StoreError::Missing { .. }) => Ok(false),
        Err(error) => Err(error),
    }
}

/// Whether some of these folders is that of a cluster, by what is in it.
async fn holds_archive(repository: &Repository, folders: &[String]) -> Result<bool, StoreError> {
    let clusters = folders.iter().filter_map(|folder| Some((folder, layout::cluster_of(folder)?)));
    for (folder, cluster) in clusters.take(CLUSTERS_LOOKED_AT_MAX) {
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
    use crate::backup::faults::{Fault, Faults};

    fn repository() -> Repository {
        Repository::new(Arc::new(InMemory::new()), Path::from("some/prefix"), "memory:")
    }

    #[tokio::test]
    async fn an_empty_target_is_told_by_readers_and_made_a_repository_by_writers() {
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
    async fn a_folder_of_something_else_is_neither_read_nor_written_to() {
        let repository = repository();
        repository.create("holiday.jpg", Bytes::new()).await.unwrap();
        for error in [check(&repository).await.unwrap_err(), ensure(&repository).await.unwrap_err()] {
            let text = error.to_string();
            assert!(text.contains("holiday.jpg") && text.contains("not a Quorate repository"), "{text}");
        }
        assert_eq!(repository.top().await.unwrap(), (vec![], vec!["holiday.jpg".to_owned()]));
    }

    #[tokio::test]
    async fn a_repository_that_another_node_makes_meanwhile_is_no_foreign_folder() {
        let (repository, faults) = Faults::repository();
        assert!(ensure(&repository).await.unwrap());
        // Not there at the first look, and there when it is looked what else there is.
        faults.set(Fault::NotYet(1, REPOSITORY));
        assert!(!ensure(&repository).await.unwrap());
        faults.set(Fault::NotYet(2, REPOSITORY));
        assert!(
            matches!(ensure(&repository).await, Err(MarkerError::Foreign { .. })),
            "it is listed, and is not there"
        );
    }

    #[tokio::test]
    async fn an_archive_without_its_marker_is_read_and_gets_it_back_from_who_writes() {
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
    async fn the_marker_is_put_back_only_where_all_else_is_there() {
        let repository = repository();
        let names = ["a".to_owned(), "b".to_owned()];
        repository.create("a", Bytes::new()).await.unwrap();
        assert_eq!(missing(&repository, &names).await.unwrap(), Some("b".to_owned()));
        assert_eq!(read(&repository).await.unwrap(), None);
        assert_eq!(missing(&repository, &names[..1]).await.unwrap(), None);
        assert_eq!(read(&repository).await.unwrap(), Some(content()));
    }

    #[tokio::test]
    async fn a_newer_repository_and_a_damaged_marker_are_refused() {
        for (content, says) in
            [(r#"{"format":9,"min_reader":2,"about":"","more":1}"#, "newer program"), ("{", "restore the file with")]
        {
            let repository = repository();
            repository.create(REPOSITORY, Bytes::from_static(content.as_bytes())).await.unwrap();
            let text = ensure(&repository).await.unwrap_err().to_string();
            assert!(text.contains(says), "{text}");
        }
        let repository = repository();
        let newer = r#"{"format":2,"min_reader":1,"about":"","more":1}"#;
        repository.create(REPOSITORY, Bytes::from_static(newer.as_bytes())).await.unwrap();
        check(&repository).await.unwrap();
    }
}
