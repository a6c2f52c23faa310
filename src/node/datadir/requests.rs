//! The files `join-request` and `bootstrap-request`: requests of the operator, until the node has carried them out.
//!
//! They hold no secret and are never encrypted, so they can be written without the directory's key.

use std::collections::BTreeMap;
use std::path::Path;
use std::{fs, io};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::directory::Directory;
use super::error::DirectoryError;
use super::files::{failed, sync, write_file};
use crate::codec::framed;
use crate::host::data_files::{BOOTSTRAP_REQUEST, Entry, JOIN_REQUEST};
use crate::types::ClusterId;

const JOIN_MAGIC: [u8; 4] = *b"QJRQ";
const BOOTSTRAP_MAGIC: [u8; 4] = *b"QBRQ";
const VERSION: u8 = 1;

/// The cluster that a node must join, whatever its data and its settings are.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::node) struct JoinRequest {
    pub(in crate::node) cluster: ClusterId,
    /// Peer addresses of its members.
    pub(in crate::node) addresses: Vec<String>,
}

impl JoinRequest {
    /// An unreadable file is an error, because the node would otherwise serve the data that it must leave.
    pub(in crate::node) fn read(dir: &Path) -> Result<Option<Self>, DirectoryError> {
        read(dir, &JOIN_REQUEST, JOIN_MAGIC).map_err(|error| {
            let advice = format!("{error}; run 'quorate node rejoin' again, or remove the file to cancel the join");
            failed("read", &JOIN_REQUEST.at(dir))(io::Error::other(advice))
        })
    }

    pub(in crate::node) fn remove(dir: &Path) -> Result<(), DirectoryError> {
        remove(dir, &JOIN_REQUEST)
    }
}

/// Makes the next start of the node in this directory join `cluster`. The request is on disk on return.
///
/// The node moves its old data to `before-recovery-N/` only when that cluster has assigned it an identity.
pub(crate) fn request_join(data_dir: &Path, cluster: ClusterId, addresses: &[String]) -> Result<(), DirectoryError> {
    let _locked = Directory::lock(data_dir)?;
    write(data_dir, &JOIN_REQUEST, JOIN_MAGIC, &JoinRequest { cluster, addresses: addresses.to_vec() })
}

/// The cluster of a [`request_join`] that the node has not carried out yet. `None` also for an unreadable request.
pub(crate) fn requested_join(data_dir: &Path) -> Option<ClusterId> {
    JoinRequest::read(data_dir).ok().flatten().map(|request| request.cluster)
}

/// The initial members of an unfinished bootstrap, with their peer addresses.
pub(in crate::node) fn read_bootstrap(dir: &Path) -> Option<BTreeMap<String, String>> {
    read(dir, &BOOTSTRAP_REQUEST, BOOTSTRAP_MAGIC).ok().flatten()
}

pub(in crate::node) fn write_bootstrap(dir: &Path, members: &BTreeMap<String, String>) -> Result<(), DirectoryError> {
    write(dir, &BOOTSTRAP_REQUEST, BOOTSTRAP_MAGIC, members)
}

pub(in crate::node) fn remove_bootstrap(dir: &Path) -> Result<(), DirectoryError> {
    remove(dir, &BOOTSTRAP_REQUEST)
}

fn read<T: DeserializeOwned>(dir: &Path, entry: &Entry, magic: [u8; 4]) -> io::Result<Option<T>> {
    entry.read(dir, |bytes| postcard::from_bytes(framed::open(magic, VERSION, bytes).ok()?.1).ok())
}

fn write(dir: &Path, entry: &Entry, magic: [u8; 4], content: &impl Serialize) -> Result<(), DirectoryError> {
    let body = postcard::to_vec(content).expect("plain data into a growing vector can't fail");
    write_file(dir, entry.name, &framed::seal(magic, VERSION, &body))
}

fn remove(dir: &Path, entry: &Entry) -> Result<(), DirectoryError> {
    let path = entry.at(dir);
    if path.exists() {
        fs::remove_file(&path).map_err(failed("remove", &path))?;
        sync(dir)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::encryption::MasterKeys;
    use crate::node::datadir::{files, swap, unlocking};

    fn request(dir: &Path) -> Result<(), DirectoryError> {
        request_join(dir, ClusterId::new(7), &["h:1".to_owned()])
    }

    #[test]
    fn the_bytes_of_format_one_stay_readable_and_only_a_corrupt_join_request_is_an_error() {
        let dir = tempfile::tempdir().unwrap();
        let members = BTreeMap::from([("n1".to_owned(), "h:1".to_owned())]);
        request(dir.path()).unwrap();
        write_bootstrap(dir.path(), &members).unwrap();
        assert_eq!(fs::read(JOIN_REQUEST.at(dir.path())).unwrap(), framed::seal(*b"QJRQ", 1, b"\x07\x01\x03h:1"));
        let stored = fs::read(BOOTSTRAP_REQUEST.at(dir.path())).unwrap();
        assert_eq!(stored, framed::seal(*b"QBRQ", 1, b"\x01\x02n1\x03h:1"));
        assert_eq!(requested_join(dir.path()), Some(ClusterId::new(7)));
        assert_eq!(read_bootstrap(dir.path()), Some(members));

        for entry in [JOIN_REQUEST, BOOTSTRAP_REQUEST] {
            fs::write(entry.at(dir.path()), "junk").unwrap();
        }
        let error = JoinRequest::read(dir.path()).unwrap_err();
        assert!(!error.is_damage() && error.to_string().contains("quorate node rejoin"), "{error}");
        assert_eq!((requested_join(dir.path()), read_bootstrap(dir.path())), (None, None));
    }

    #[test]
    fn a_join_request_needs_the_lock_but_no_key_and_counts_as_no_data() {
        let parent = tempfile::tempdir().unwrap();
        let dir = parent.path().join("new/node");
        request(&dir).unwrap();
        assert!(files::names(&dir).unwrap().iter().all(|name| swap::is_not_data(&dir, name)));
        unlocking::unlock(&dir, &MasterKeys::parse("5e".repeat(32).as_bytes()).unwrap()).unwrap();
        assert_eq!(requested_join(&dir), Some(ClusterId::new(7)));

        let locked = parent.path().join("locked");
        fs::create_dir(&locked).unwrap();
        fs::copy(dir.join("keyring"), locked.join("keyring")).unwrap();
        request(&locked).unwrap();
        let _running = Directory::open(&dir).unwrap();
        assert!(matches!(request(&dir), Err(DirectoryError::InUse(_))));
    }

    #[test]
    fn a_recovery_removes_a_join_request() {
        let dir = tempfile::tempdir().unwrap();
        request(dir.path()).unwrap();
        swap::begin(dir.path()).unwrap().complete().unwrap().finish().unwrap();
        assert_eq!(requested_join(dir.path()), None);
    }
}
