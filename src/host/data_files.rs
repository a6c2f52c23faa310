//! The table of all files and folders in a data directory.
//!
//! Their owners take the names from here, and `node::datadir` takes the rules. The names are released, so they never
//! change. Any entry may also exist with the suffix `.tmp`, while it is written.

use std::path::{Path, PathBuf};
use std::{fs, io};

/// How the name of an entry is matched.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Pattern {
    Exact,
    /// The name, and then a number.
    Numbered,
    Prefix,
    Suffix,
}

/// What an entry means if it exists, but can't be read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Unreadable {
    /// It counts as missing.
    Missing,
    /// Only its existence counts.
    Present,
    /// Its owner refuses to work: the node does not start, or does not archive.
    Refused,
    /// The member's data is corrupt, and is repaired or replaced.
    Corrupt,
}

/// What happens to an entry when the member's data is replaced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fate {
    Kept,
    /// It goes into the folder with the old data.
    Moved,
    Removed,
}

/// The events that replace the data of a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Replacement {
    /// The node joins under a new member id.
    Rejoin,
    /// A recovery or a restore.
    Recovery,
}

/// A file or folder of a data directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Entry {
    /// The fixed part of its name.
    pub(crate) name: &'static str,
    /// Its folder and its name, relative to the data directory.
    pub(crate) path: &'static str,
    pattern: Pattern,
    unreadable: Unreadable,
    at_rejoin: Fate,
    at_recovery: Fate,
    /// Whether it shows that a member has run here. A restore refuses such a directory.
    pub(crate) is_data: bool,
}

/// Declares a constant for each entry, and the list of all.
macro_rules! entries {
    ($(#[doc = $doc:tt] $constant:ident: $folder:literal $pattern:ident $name:literal,
        $unreadable:ident, $at_rejoin:ident, $at_recovery:ident, $is_data:literal;)+) => {
        $(#[doc = $doc]
        pub(crate) const $constant: Entry = Entry {
            name: $name,
            path: concat!($folder, $name),
            pattern: Pattern::$pattern,
            unreadable: Unreadable::$unreadable,
            at_rejoin: Fate::$at_rejoin,
            at_recovery: Fate::$at_recovery,
            is_data: $is_data,
        };)+

        const ALL: &[Entry] = &[$($constant),+];

        #[cfg(test)]
        const DESCRIPTIONS: &[&str] = &[$($doc),+];
    };
}

// The columns: folder, pattern and name; if unreadable; at a rejoin; at a recovery; whether it is data.
entries! {
    /// The cluster and the member that this directory belongs to
    IDENTITY: "" Exact "identity", Corrupt, Moved, Moved, true;
    /// The Raft log
    LOG: "" Exact "log", Corrupt, Moved, Moved, true;
    /// The state store; can be deleted on a stopped node, but never overwritten
    STATE: "" Exact "state", Corrupt, Moved, Moved, true;
    /// The snapshot files
    SNAPSHOTS: "" Exact "snapshots", Corrupt, Moved, Moved, true;
    /// Empty; locked by the running process
    LOCK: "" Exact "LOCK", Refused, Kept, Kept, false;
    /// The data keys, if the directory is encrypted
    KEYRING: "" Exact "keyring", Refused, Kept, Kept, false;
    /// The peer addresses of the other members
    MEMBERS: "" Exact "members", Missing, Kept, Kept, true;
    /// The addresses and zone that this node advertised at its last start
    WHEREABOUTS: "" Exact "whereabouts", Missing, Kept, Kept, true;
    /// The initial members, from the operator's request until the bootstrap is complete
    BOOTSTRAP_REQUEST: "" Exact "bootstrap-request", Missing, Removed, Removed, false;
    /// The cluster that the operator has chosen for this node, and its addresses
    JOIN_REQUEST: "" Exact "join-request", Refused, Removed, Removed, false;
    /// What a migration found in the directory of an etcd member
    ETCD_ORIGIN: "" Exact "etcd-origin", Refused, Kept, Kept, true;
    /// Empty; the last start in etcd mode had `--force-new-cluster`
    FORCED_NEW_CLUSTER: "" Exact "forced-new-cluster", Present, Kept, Kept, false;
    /// Text; together with `proxy`, it keeps etcd from starting in this directory
    ETCD_MEMBER: "" Exact "member", Present, Kept, Kept, false;
    /// The same text
    ETCD_PROXY: "" Exact "proxy", Present, Kept, Kept, false;
    /// The replica is quarantined: cluster id, member id and the report
    QUARANTINED: "" Exact "quarantined.json", Present, Moved, Moved, true;
    /// Replicas differ, and no majority decides: cluster id, member id and the ids of the others
    DISPUTED: "" Exact "disputed.json", Missing, Moved, Moved, true;
    /// The member holds back for another cluster: both ids, an address of the other, and how they are related
    SUCCESSOR: "" Exact "successor.json", Missing, Moved, Moved, true;
    /// The same, for a cluster beside which the member goes on
    IGNORED_SUCCESSOR: "" Exact "successor.ignored", Missing, Moved, Moved, true;
    /// For a backup target: the last object of an archive that is newer than the cluster, a line feed, and the error
    ROLLED_BACK: "" Suffix ".rolled-back", Refused, Kept, Moved, true;
    /// A request of `quorate auth recover` and its result (JSON), while the command runs
    ADMIN_RECOVERY: "" Prefix "admin-recovery-", Missing, Kept, Kept, true;
    /// The audit log
    AUDIT: "" Exact "audit", Refused, Kept, Kept, false;
    /// Tokens, secrets and certificates that syncs refer to
    SYNC_FILES: "" Exact "sync-files", Refused, Kept, Kept, false;
    /// Data that the verification of an archive has unpacked
    VERIFY: "" Exact "verify", Missing, Kept, Kept, true;
    /// Data that a drill has unpacked
    DRILL: "" Exact "drill", Missing, Kept, Kept, true;
    /// A folder for each repair, with `report.json`; the newest also has the state and snapshots that it replaced
    DIVERGED: "" Exact "diverged", Missing, Kept, Kept, true;
    /// Unpacked downloads of a restore; no node starts while it exists, except to follow `join-request`
    RESTORE_STAGE: "" Exact "restore-stage", Present, Removed, Removed, true;
    /// The new data of a recovery or restore, while it replaces the old; no node starts meanwhile
    RECOVERY: "" Numbered "recovery-", Present, Kept, Kept, true;
    /// The data from before a recovery, or before a join that the operator has requested; never deleted
    BEFORE_RECOVERY: "" Numbered "before-recovery-", Present, Kept, Kept, true;
    /// The keys that only the old cluster with this id has written, for `import`; never deleted
    UNRECOVERED: "" Prefix "unrecovered-", Missing, Kept, Kept, true;
    /// Quarantined corrupt data
    DAMAGED: "" Numbered "damaged-", Present, Kept, Kept, true;
    /// Belongs to the file system
    LOST_AND_FOUND: "" Exact "lost+found", Missing, Kept, Kept, false;
    /// Chunks with entries, vote, committed mark and purge mark
    LOG_CHUNK: "log/" Suffix ".wal", Corrupt, Moved, Moved, true;
    /// Empty; locked while the log is open
    LOG_LOCK: "log/" Exact "LOCK", Refused, Moved, Moved, true;
    /// How far the chunks were synced
    LOG_END: "log/" Exact "end", Missing, Moved, Moved, true;
    /// The bytes that were truncated from the end of a chunk
    LOST_END: "log/" Suffix ".lost-end", Missing, Moved, Moved, true;
    /// The configured backup targets, without secrets, for a recovery
    BACKUP_TARGETS: "log/" Exact "backup-targets.json", Missing, Moved, Moved, true;
    /// An entry that the leader lacks; only a leader that sends it is followed
    FORK: "log/" Exact "fork.json", Refused, Moved, Moved, true;
    /// The names, the number of voters and the witness before a recovery or restore
    FORMER_MEMBERS: "log/" Exact "former-members.json", Missing, Moved, Moved, true;
    /// Empty; puts are rejected if the disk is too small for a catch-up
    RESERVES_CATCH_UP: "log/" Exact "reserves-catch-up", Present, Moved, Moved, true;
    /// A generation of the state store
    GENERATION: "state/" Numbered "", Corrupt, Moved, Moved, true;
    /// Marks the generation with that number as corrupt
    CONDEMNED: "state/" Suffix ".condemned", Present, Moved, Moved, true;
    /// The 12-byte owners of the values to check first after a restart
    LOST_VALUES: "state/N/" Exact "lost-values", Missing, Moved, Moved, true;
    /// The newest two snapshots, named by term and index
    SNAPSHOT: "snapshots/" Suffix ".snapshot", Corrupt, Moved, Moved, true;
    /// Hard links to the value files of a shared snapshot
    SNAPSHOT_VALUES: "snapshots/" Suffix ".values", Corrupt, Moved, Moved, true;
    /// A snapshot that is being received
    SNAPSHOT_PART: "snapshots/" Suffix ".part", Missing, Moved, Moved, true;
    /// A quarantined snapshot
    SNAPSHOT_DAMAGED: "snapshots/" Suffix ".damaged", Missing, Moved, Moved, true;
    /// Empty; the state came from one member, and is not confirmed yet
    UNCONFIRMED_COPY: "snapshots/" Exact "copy.unconfirmed", Present, Moved, Moved, true;
    /// The text `FOLDER NUMBER`: the highest known object of the witness
    WITNESS_HIGHEST: "snapshots/" Exact "highest.witness", Missing, Moved, Moved, true;
    /// An entry that the witness required, and this leader lacked (JSON)
    WITNESS_LOST: "snapshots/" Exact "lost.witness", Missing, Moved, Moved, true;
}

/// The entry of a name in a folder of the data directory, such as `log`. The folder is empty for the directory itself.
pub(crate) fn find(folder: &str, name: &str) -> Option<&'static Entry> {
    let name = name.strip_suffix(".tmp").unwrap_or(name);
    ALL.iter().find(|entry| entry.folder().trim_end_matches('/') == folder && entry.matches(name))
}

impl Entry {
    /// Its folder with a final `/`, or an empty text.
    fn folder(&self) -> &'static str {
        &self.path[..self.path.len() - self.name.len()]
    }

    fn matches(&self, name: &str) -> bool {
        match self.pattern {
            Pattern::Exact => name == self.name,
            Pattern::Numbered => name.strip_prefix(self.name).is_some_and(|number| number.parse::<u64>().is_ok()),
            Pattern::Prefix => name.starts_with(self.name),
            Pattern::Suffix => name.ends_with(self.name),
        }
    }

    pub(crate) fn fate(&self, event: Replacement) -> Fate {
        match event {
            Replacement::Rejoin => self.at_rejoin,
            Replacement::Recovery => self.at_recovery,
        }
    }

    /// Its path in a data directory.
    pub(crate) fn at(&self, data_dir: &Path) -> PathBuf {
        data_dir.join(self.path)
    }

    /// Reads and decodes a small file. Returns `None` if it is missing, or is unreadable and then counts as missing.
    pub(crate) fn read<T>(&self, data_dir: &Path, decode: impl FnOnce(&[u8]) -> Option<T>) -> io::Result<Option<T>> {
        let corrupt = || io::Error::other("the file is corrupt");
        match fs::read(self.at(data_dir)).and_then(|bytes| decode(&bytes).ok_or_else(corrupt)) {
            Ok(value) => Ok(Some(value)),
            Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => Ok(None),
            Err(error) if self.unreadable == Unreadable::Missing => {
                tracing::warn!(file = self.path, %error, "ignoring an unreadable file in the data directory");
                Ok(None)
            }
            Err(error) => Err(error),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn generated_docs_are_current() {
        let row = |(entry, description): (&Entry, &&str)| {
            let path = match entry.pattern {
                Pattern::Exact => entry.path.to_owned(),
                Pattern::Numbered => format!("{}N", entry.path),
                Pattern::Prefix => format!("{}*", entry.path),
                Pattern::Suffix => format!("{}*{}", entry.folder(), entry.name),
            };
            let rules = [format!("{:?}", entry.unreadable), format!("{:?}", entry.at_rejoin)];
            let rules = rules.into_iter().chain([format!("{:?}", entry.at_recovery)]).map(|rule| rule.to_lowercase());
            let is_data = if entry.is_data { "yes" } else { "no" };
            [format!("`{path}`"), description.trim().to_owned()]
                .into_iter()
                .chain(rules)
                .chain([is_data.to_owned()])
                .collect::<Vec<String>>()
        };
        let head = ["path", "contents", "if unreadable", "at a rejoin", "at a recovery", "is data"];
        crate::test_support::pages::check("internals/formats.md", &head, ALL.iter().zip(DESCRIPTIONS).map(row));
    }

    #[test]
    fn a_name_is_found_only_in_its_folder_and_also_while_it_is_written() {
        for (folder, name, expected) in [
            ("", "LOCK", Some(&LOCK)),
            ("log", "LOCK", Some(&LOG_LOCK)),
            ("", "members.tmp", Some(&MEMBERS)),
            ("", "before-recovery-12.tmp", Some(&BEFORE_RECOVERY)),
            ("", "main.rolled-back", Some(&ROLLED_BACK)),
            ("state", "7", Some(&GENERATION)),
            ("", "recovery-x", None),
            ("", "fork.json", None),
            ("state", "photo.jpg", None),
        ] {
            assert_eq!(find(folder, name), expected, "{folder}/{name}");
        }
    }

    #[test]
    fn an_entry_inside_a_part_shares_the_fate_of_that_part() {
        for entry in ALL.iter().filter(|entry| !entry.folder().is_empty()) {
            assert_eq!((entry.at_rejoin, entry.at_recovery), (Fate::Moved, Fate::Moved), "{}", entry.path);
        }
    }

    #[test]
    fn an_unreadable_file_counts_as_missing_only_if_the_table_says_so() {
        let dir = tempfile::tempdir().unwrap();
        for (entry, is_refused) in [(MEMBERS, false), (JOIN_REQUEST, true)] {
            assert_eq!(entry.read(dir.path(), |_| Some(1)).unwrap(), None);
            fs::write(entry.at(dir.path()), "x").unwrap();
            assert_eq!(entry.read(dir.path(), |bytes| Some(bytes.len())).unwrap(), Some(1));
            assert_eq!(entry.read(dir.path(), |_| None::<u8>).ok(), (!is_refused).then_some(None));
        }
    }
}
