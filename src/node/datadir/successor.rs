//! The files `successor.json` and `successor.ignored`: the cluster for which this member holds back, or does not.
//!
//! The operator's command renames the first to the second. That needs no key and no lock, and keeps the file's owner.

use std::fs;
use std::path::Path;

use serde::{Deserialize, Serialize};

use super::error::DirectoryError;
use super::files::{failed, sync, write_file};
use crate::host::data_files::{Entry, IGNORED_SUCCESSOR, SUCCESSOR};
use crate::types::ClusterId;

/// Another cluster that serves in place of this member's.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Successor {
    pub(crate) cluster: ClusterId,
    /// The peer address of one of its members.
    pub(crate) address: String,
    pub(crate) relation: Relation,
}

/// Why a successor has precedence.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Relation {
    /// It was recovered from this member's cluster.
    Recovered,
    /// It is the cluster that this node belonged to, before the node lost its data and bootstrapped alone.
    Original,
}

#[derive(Serialize, Deserialize)]
struct Contents {
    /// The member's own cluster.
    of: ClusterId,
    #[serde(flatten)]
    successor: Successor,
}

impl Successor {
    /// The successor for which a member of `own` holds back.
    pub(crate) fn read(dir: &Path, own: ClusterId) -> Option<Self> {
        read(dir, &SUCCESSOR).filter(|contents| contents.of == own).map(|contents| contents.successor)
    }

    /// The successor beside which a member of `own` goes on.
    pub(in crate::node) fn read_ignored(dir: &Path, own: ClusterId) -> Option<Self> {
        read(dir, &IGNORED_SUCCESSOR).filter(|contents| contents.of == own).map(|contents| contents.successor)
    }

    pub(in crate::node) fn write(&self, dir: &Path, own: ClusterId) -> Result<(), DirectoryError> {
        let contents = Contents { of: own, successor: self.clone() };
        write_file(dir, SUCCESSOR.name, &serde_json::to_vec(&contents).expect("serializing plain data can't fail"))
    }

    /// Lets the member in this directory go on, even while it runs. Returns the successor for which it held back.
    pub(crate) fn ignore(dir: &Path) -> Result<Option<Self>, DirectoryError> {
        let path = SUCCESSOR.at(dir);
        let bytes = match fs::read(&path) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
            read => read.map_err(failed("read", &path))?,
        };
        let contents: Contents = serde_json::from_slice(&bytes).map_err(|error| failed("read", &path)(error.into()))?;
        fs::rename(&path, IGNORED_SUCCESSOR.at(dir)).map_err(failed("rename", &path))?;
        sync(dir)?;
        Ok(Some(contents.successor))
    }
}

fn read(dir: &Path, entry: &Entry) -> Option<Contents> {
    entry.read(dir, |json| serde_json::from_slice(json).ok()).ok().flatten()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_successor_counts_only_for_its_own_cluster_and_until_it_is_ignored() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        let own = ClusterId::new(7);
        let successor = Successor { cluster: ClusterId::new(8), address: "h:1".into(), relation: Relation::Recovered };
        assert_eq!(Successor::ignore(dir).unwrap(), None);
        successor.write(dir, own).unwrap();
        let stored = fs::read_to_string(dir.join("successor.json")).unwrap();
        assert_eq!(stored, r#"{"of":7,"cluster":8,"address":"h:1","relation":"recovered"}"#);
        assert_eq!(Successor::read(dir, own).as_ref(), Some(&successor));
        assert_eq!(Successor::read(dir, ClusterId::new(9)), None);

        assert_eq!(Successor::ignore(dir).unwrap().as_ref(), Some(&successor));
        assert_eq!((Successor::read(dir, own), Successor::read_ignored(dir, own)), (None, Some(successor)));
    }
}
