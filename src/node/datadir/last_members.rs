//! The file `members`: this node's member id and the last known addresses of the other members.
//!
//! A node whose data is corrupt or missing uses the addresses to rejoin. The id shows that it really became a member.
//! An unreadable file counts as missing, and no quorum decision depends on it.

use std::path::Path;

use serde::{Deserialize, Serialize};

use super::error::DirectoryError;
use super::files::write_file;
use crate::codec::framed;
use crate::host::data_files::MEMBERS;
use crate::raft::Roster;
use crate::types::{ClusterId, NodeId};

const MAGIC: [u8; 4] = *b"QMEM";
const VERSION: u8 = 1;

/// A node's cluster and member id, and the peer addresses of the other members.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::node) struct LastMembers {
    pub(in crate::node) cluster: ClusterId,
    /// Zero from the moment when a requested join has assigned an id, until the node is known to be a member.
    pub(in crate::node) me: NodeId,
    pub(in crate::node) peer_addrs: Vec<String>,
}

impl LastMembers {
    /// Takes the addresses of all members except `me`.
    pub(in crate::node) fn of(cluster: ClusterId, roster: &Roster, me: NodeId) -> Self {
        let others = roster.members.iter().filter(|(id, _)| **id != me);
        Self { cluster, me, peer_addrs: others.map(|(_, member)| member.peer_addr.clone()).collect() }
    }

    /// Reads the file in a data directory; `None` if it is missing or unreadable.
    pub(in crate::node) fn read(dir: &Path) -> Option<Self> {
        let read = MEMBERS.read(dir, |bytes| postcard::from_bytes(framed::open(MAGIC, VERSION, bytes).ok()?.1).ok());
        read.ok().flatten()
    }

    /// Writes the file in a data directory.
    pub(in crate::node) fn write(&self, dir: &Path) -> Result<(), DirectoryError> {
        let body = postcard::to_vec(self).expect("plain data into a growing vector can't fail");
        write_file(dir, MEMBERS.name, &framed::seal(MAGIC, VERSION, &body))
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn format_one_stays_readable_and_a_corrupt_file_counts_as_missing() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(LastMembers::read(dir.path()), None);
        let members = LastMembers {
            cluster: ClusterId::new(7),
            me: NodeId::new(1),
            peer_addrs: vec!["h2:1".into(), "h3:1".into()],
        };
        members.write(dir.path()).unwrap();
        let path = dir.path().join("members");
        let written = fs::read(&path).unwrap();
        assert_eq!(written, framed::seal(MAGIC, 1, b"\x07\x01\x02\x04h2:1\x04h3:1"));
        assert_eq!(LastMembers::read(dir.path()), Some(members));
        fs::write(&path, &written[..written.len() - 1]).unwrap();
        assert_eq!(LastMembers::read(dir.path()), None);
    }
}
