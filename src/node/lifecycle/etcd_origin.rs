//! The file `etcd-origin`: what a migration found in the data directory of one etcd member.
//!
//! Each member migrates its own directory, so the copies can differ. [`choose`] selects the one that the cluster starts
//! with. `startup::takeover` exchanges these records at the first start.

use std::path::Path;
use std::{fs, io};

use serde::{Deserialize, Serialize};

use crate::codec::framed;
use crate::host;
use crate::node::datadir::error::DirectoryError;
use crate::node::datadir::files::failed;
use crate::types::{ClusterId, Member, NodeId};

const MAGIC: [u8; 4] = *b"QETC";
const VERSION: u8 = 1;
const FILE: &str = host::data_files::ETCD_ORIGIN.name;

/// A member of etcd, and of the cluster that replaces it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct EtcdMember {
    pub(crate) etcd_id: u64,
    pub(crate) id: NodeId,
    pub(crate) member: Member,
    pub(crate) votes: bool,
}

/// The source of one member's migrated data.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct EtcdOrigin {
    pub(crate) etcd_cluster: u64,
    pub(crate) me: EtcdMember,
    /// All members, including this one.
    pub(crate) members: Vec<EtcdMember>,
    /// The last bbolt transaction of etcd's database. Every start of etcd raises it.
    pub(crate) transaction: u64,
    /// The index of the last entry of etcd's log that its database includes.
    pub(crate) applied: u64,
    /// The index of the last write after `applied` in etcd's log, committed or not; 0 if there is none.
    pub(crate) unapplied_write: u64,
    pub(crate) revision: u64,
    pub(crate) with_users: bool,
    /// The cluster id in this copy. It is random, so it also identifies one run of the migration.
    pub(crate) copy: ClusterId,
    /// `None` until the members have compared their copies. Raft is never opened before that.
    pub(crate) choice: Option<CopyChoice>,
}

/// The result of comparing the copies.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct CopyChoice {
    /// The copy that the cluster starts with.
    pub(in crate::node) cluster: ClusterId,
    /// The highest applied index of etcd among the copies.
    pub(in crate::node) applied: u64,
    /// The other copies. Only their nodes may take an initial member id: a node that migrates again may have voted.
    pub(in crate::node) replaced: Vec<ClusterId>,
}

impl EtcdOrigin {
    /// How to make etcd's directories complete and equal. etcd 3.4 saves its applied index only when a key changes.
    pub(crate) const REPAIR: &str = "start etcd again on all members, stop its clients, put any key, stop etcd with \
                                     SIGTERM, and run 'quorate migrate' again on every member";

    /// Reads the file in a data directory, if there is one.
    pub(crate) fn read(dir: &Path) -> Result<Option<Self>, DirectoryError> {
        let path = dir.join(FILE);
        if !path.exists() {
            return Ok(None);
        }
        let bytes = fs::read(&path).map_err(failed("read", &path))?;
        let decoded = framed::open(MAGIC, VERSION, &bytes).ok().and_then(|(_, body)| postcard::from_bytes(body).ok());
        let corrupt = || {
            io::Error::other(
                "the file is corrupt. If the node has served since the migration, move only this file and etcd's folder \
                 'member' away. If it never has, move its directory away, and run 'quorate migrate' again",
            )
        };
        decoded.map(Some).ok_or_else(corrupt).map_err(failed("read", &path))
    }

    /// Durably writes the file in a data directory.
    pub(crate) fn write(&self, dir: &Path) -> Result<(), DirectoryError> {
        let body = postcard::to_vec(self).expect("plain data into a growing vector can't fail");
        host::replace_file(dir, FILE, &framed::seal(MAGIC, VERSION, &body)).map_err(failed("write", &dir.join(FILE)))
    }

    /// Marks this as the copy of a restored snapshot, which `fingerprint` identifies.
    pub(crate) fn record_adoption(&mut self, copy: ClusterId, revision: u64, fingerprint: u64) {
        self.copy = copy;
        self.revision = revision;
        // Members compare their copies only if this id is equal.
        self.etcd_cluster ^= fingerprint;
        // Two restored snapshots can have the same transaction id, so etcd's files never count as unchanged.
        self.transaction = 0;
    }

    pub(crate) fn is_adopted(&self) -> bool {
        self.transaction == 0
    }

    /// Whether the migration has replaced a name that is invalid or not unique.
    pub(crate) fn has_replaced_name(&self) -> bool {
        self.me.member.name == format!("{:x}", self.me.etcd_id)
    }

    pub(crate) fn others(&self) -> impl Iterator<Item = &EtcdMember> {
        self.members.iter().filter(|other| other.id != self.me.id)
    }
}

/// Selects the newest copy of a voter, given the records of all members. Fails if it may lack a committed write.
pub(in crate::node) fn choose(all: &[EtcdOrigin]) -> Result<CopyChoice, String> {
    let voters = || all.iter().filter(|origin| origin.me.votes);
    let newest = voters().max_by_key(|origin| (origin.applied, origin.me.id)).ok_or("etcd has no voter")?;
    let name = &newest.me.member.name;
    let repair = EtcdOrigin::REPAIR;
    for origin in all {
        let other = &origin.me.member.name;
        if origin.members != newest.members {
            return Err(format!("etcd's directories on {name} and {other} list different members; {repair}"));
        }
        if origin.with_users != newest.with_users {
            return Err(format!("only one of {name} and {other} was migrated with --without-users; migrate it again"));
        }
        if origin.revision > newest.revision {
            return Err(format!(
                "{other} has etcd's revision {}, but the most advanced voter, {name}, has only {}; {repair}",
                origin.revision, newest.revision
            ));
        }
    }
    // A committed entry is in the logs of a majority. etcd does not fsync its commit index, so that proves nothing.
    if voters().filter(|origin| origin.unapplied_write > newest.applied).count() > voters().count() / 2 {
        return Err(format!(
            "etcd may have acknowledged writes after index {} that are only in its write-ahead logs; {repair}",
            newest.applied
        ));
    }
    Ok(CopyChoice {
        cluster: newest.copy,
        applied: all.iter().map(|origin| origin.applied).fold(0, u64::max),
        replaced: all.iter().map(|origin| origin.copy).filter(|copy| *copy != newest.copy).collect(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// One record for each applied index and unapplied write. Members after the third are learners.
    fn origins(positions: &[(u64, u64)]) -> Vec<EtcdOrigin> {
        let origin = |(&(applied, unapplied_write), id): (&(u64, u64), u64)| EtcdOrigin {
            etcd_cluster: 7,
            me: EtcdMember { etcd_id: id, id: NodeId::new(id), member: Member::default(), votes: id <= 3 },
            members: Vec::new(),
            transaction: 1,
            applied,
            unapplied_write,
            revision: 1,
            with_users: true,
            copy: ClusterId::new(id),
            choice: None,
        };
        positions.iter().zip(1..).map(origin).collect()
    }

    #[test]
    fn the_newest_copy_is_chosen_unless_a_majority_has_a_later_write() {
        let chosen = |positions: &[(u64, u64)]| choose(&origins(positions)).ok().map(|choice| choice.cluster.get());
        assert_eq!(chosen(&[(9, 0), (9, 0), (9, 0)]), Some(3));
        assert_eq!(chosen(&[(5, 9), (9, 12), (8, 9)]), Some(2));
        assert_eq!(chosen(&[(5, 10), (9, 12), (8, 0)]), None);
        assert_eq!(chosen(&[(9, 10)]), None);
        assert_eq!(chosen(&[(9, 11), (8, 0), (8, 0), (10, 11)]), Some(1));
        assert_eq!(chosen(&[(9, 11), (8, 11), (8, 0), (8, 0)]), None);
    }

    #[test]
    fn copies_that_contradict_each_other_are_refused() {
        let error = |change: fn(&mut EtcdOrigin)| {
            let mut all = origins(&[(9, 0); 3]);
            change(&mut all[0]);
            choose(&all).unwrap_err()
        };
        assert!(error(|origin| origin.revision = 2).contains("revision 2"));
        assert!(error(|origin| origin.with_users = false).contains("--without-users"));
        assert!(error(|origin| origin.members.push(origin.me.clone())).contains("different members"));
    }

    #[test]
    fn a_corrupt_record_never_counts_as_missing() {
        let dir = tempfile::tempdir().unwrap();
        let origin = origins(&[(9, 0)]).remove(0);
        origin.write(dir.path()).unwrap();
        assert_eq!(EtcdOrigin::read(dir.path()).unwrap(), Some(origin));
        fs::write(dir.path().join(FILE), MAGIC).unwrap();
        assert!(EtcdOrigin::read(dir.path()).is_err());
    }
}
