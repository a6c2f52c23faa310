//! The names of objects in a repository.
//!
//! ```text
//! <prefix>/quorate-repository.json                          the repository marker
//! <prefix>/<cluster>/chain/<seq>.json                       manifests: what belongs to the archive, in order
//! <prefix>/<cluster>/log/<first>-<last>-<random>.log.zst[.age]      entries of the log
//! <prefix>/<cluster>/full/<last>-<random>.snapshot.zst[.age]        full snapshots
//! <prefix>/<cluster>/audit/<node>/<log>/<first>-<last>.jsonl.zst[.age]  records of a node's audit log
//! <prefix>/<cluster>/proof/<time>-<kind>-<passed|failed>-<random>.json      verify, drill and prune reports
//! ```
//!
//! A cluster id has 16 hexadecimal digits. Numbers have 20 decimal digits, so that names sort numerically. Every
//! restore and every recovery from quorum loss creates a new cluster, so the cluster id identifies a timeline. Only
//! names of this form are ever deleted. The name shows whether an object is encrypted.

use std::fmt;

use crate::types::ClusterId;

/// The name of the marker object that identifies a repository.
pub const REPOSITORY: &str = "quorate-repository.json";

/// The end of the name of an encrypted object.
const AGE: &str = ".age";

/// The names of one cluster's objects, relative to the repository's prefix.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Layout(ClusterId);

/// What kind of data an object holds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Kind {
    /// Entries of the log.
    Log,
    /// A snapshot file.
    Full,
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Log => "log",
            Self::Full => "full",
        })
    }
}

impl Layout {
    /// The layout of this cluster's archive.
    #[must_use]
    pub const fn new(cluster: ClusterId) -> Self {
        Self(cluster)
    }

    /// The folder of the cluster.
    #[must_use]
    pub fn folder(&self) -> String {
        cluster_name(self.0)
    }

    /// The folder of the manifests.
    #[must_use]
    pub fn chain(&self) -> String {
        format!("{}/chain", self.folder())
    }

    /// Whether `name` is one of the subfolders that an archive has in the cluster's folder.
    pub(crate) fn is_part(&self, name: &str) -> bool {
        let parts = [self.chain(), self.data(Kind::Log), self.data(Kind::Full), self.proofs(), self.audits()];
        parts.contains(&format!("{}/{name}", self.folder()))
    }

    /// The name of a manifest.
    #[must_use]
    pub fn manifest(&self, seq: u64) -> String {
        format!("{}/{seq:020}.json", self.chain())
    }

    /// The folder of the verification, drill and pruning reports.
    #[must_use]
    pub fn proofs(&self) -> String {
        format!("{}/proof", self.folder())
    }

    /// The folder of the audit logs of all nodes.
    pub(crate) fn audits(&self) -> String {
        format!("{}/audit", self.folder())
    }

    /// The folder of one audit log of a node.
    #[must_use]
    pub fn audit(&self, node: &str, log: u64) -> String {
        format!("{}/{node}/{log:016x}", self.audits())
    }

    /// The name of the object for audit records `first` to `last`, in the `folder` of their log.
    pub(crate) fn audit_object(folder: &str, first: u64, last: u64, encrypted: bool) -> String {
        format!("{folder}/{first:020}-{last:020}.jsonl.zst{}", age(encrypted))
    }

    /// The number of the last record in an object, from its name; `None` for other names.
    #[must_use]
    pub fn audited(name: &str) -> Option<u64> {
        let records = name.strip_suffix(AGE).unwrap_or(name).strip_suffix(".jsonl.zst")?;
        records.rsplit(['/', '-']).next()?.parse().ok()
    }

    /// The folder of a kind of data.
    #[must_use]
    pub fn data(&self, kind: Kind) -> String {
        format!("{}/{kind}", self.folder())
    }

    /// A new name for a log segment. `random` prevents name collisions between concurrent writers.
    #[must_use]
    pub fn log(&self, first: u64, last: u64, random: u64, encrypted: bool) -> String {
        format!("{}/{first:020}-{last:020}-{random:016x}.log.zst{}", self.data(Kind::Log), age(encrypted))
    }

    /// A new name for a snapshot whose last entry is `last`.
    #[must_use]
    pub fn full(&self, last: u64, random: u64, encrypted: bool) -> String {
        format!("{}/{last:020}-{random:016x}.snapshot.zst{}", self.data(Kind::Full), age(encrypted))
    }

    /// The number of a manifest, from its name below the prefix; `None` for other names.
    #[must_use]
    pub fn manifest_seq(&self, name: &str) -> Option<u64> {
        let digits = name.strip_prefix(&self.chain())?.strip_prefix('/')?.strip_suffix(".json")?;
        (digits.len() == 20).then(|| digits.parse().ok())?
    }

    /// The first and the last entry in a log segment, from its name below the prefix; `None` for other names.
    #[must_use]
    pub fn log_range(&self, name: &str) -> Option<(u64, u64)> {
        let rest = name.strip_prefix(&self.data(Kind::Log))?.strip_prefix('/')?;
        let (first, rest) = rest.split_once('-')?;
        let (last, _) = rest.split_once('-')?;
        Some((first.parse().ok()?, last.parse().ok()?))
    }

    /// Whether `name`, relative to the prefix, is a log segment or snapshot of this cluster. Pruning deletes no other
    /// data.
    pub(crate) fn is_data(&self, name: &str) -> bool {
        let ends = |kind: Kind, end: &str| {
            let rest = name.strip_prefix(&self.data(kind)).and_then(|rest| rest.strip_prefix('/'));
            rest.is_some_and(|rest| !rest.contains('/') && rest.strip_suffix(AGE).unwrap_or(rest).ends_with(end))
        };
        ends(Kind::Log, ".log.zst") || ends(Kind::Full, ".snapshot.zst")
    }
}

/// Whether the object of this name is encrypted.
#[must_use]
pub fn is_encrypted(name: &str) -> bool {
    name.ends_with(AGE)
}

/// The folder name of a cluster.
#[must_use]
pub fn cluster_name(cluster: ClusterId) -> String {
    format!("{:016x}", cluster.get())
}

/// The cluster that a folder name stands for.
#[must_use]
pub fn cluster_of(folder: &str) -> Option<ClusterId> {
    let valid = folder.len() == 16 && folder.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
    valid.then(|| u64::from_str_radix(folder, 16).ok().map(ClusterId::new))?
}

fn age(encrypted: bool) -> &'static str {
    if encrypted { AGE } else { "" }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LAYOUT: Layout = Layout::new(ClusterId::new(0xAB));

    #[test]
    fn object_names_are_zero_padded_and_parse_back() {
        assert_eq!(LAYOUT.manifest(7), "00000000000000ab/chain/00000000000000000007.json");
        assert_eq!(
            LAYOUT.log(5, 12, 0xF, true),
            "00000000000000ab/log/00000000000000000005-00000000000000000012-000000000000000f.log.zst.age"
        );
        assert_eq!(
            LAYOUT.full(5, 1, false),
            "00000000000000ab/full/00000000000000000005-0000000000000001.snapshot.zst"
        );
        assert!(is_encrypted(&LAYOUT.log(5, 12, 0, true)) && !is_encrypted(&LAYOUT.full(5, 0, false)));
        assert_eq!(LAYOUT.manifest_seq(&LAYOUT.manifest(u64::MAX)), Some(u64::MAX));
        assert_eq!(cluster_of(&LAYOUT.folder()), Some(ClusterId::new(0xAB)));
        assert_eq!(LAYOUT.log_range(&LAYOUT.log(5, u64::MAX, 0xF, true)), Some((5, u64::MAX)));
        assert_eq!(LAYOUT.log_range(&LAYOUT.full(5, 1, false)), None);
        for other in ["00000000000000ab/chain/7.json", "00000000000000ab/log/00000000000000000007.json", "x"] {
            assert_eq!(LAYOUT.manifest_seq(other), None);
        }
        let records = Layout::audit_object(&LAYOUT.audit("n-1", 7), 5, 12, true);
        assert_eq!(
            records,
            "00000000000000ab/audit/n-1/0000000000000007/00000000000000000005-00000000000000000012.jsonl.zst.age"
        );
        assert_eq!((Layout::audited(&records), Layout::audited(&LAYOUT.full(5, 1, false))), (Some(12), None));
        for other in ["ab", "00000000000000AB", "+0000000000000ab"] {
            assert_eq!(cluster_of(other), None);
        }
    }

    #[test]
    fn only_data_of_the_cluster_may_be_deleted() {
        for name in [LAYOUT.log(1, 2, 3, true), LAYOUT.log(1, 2, 3, false), LAYOUT.full(1, 2, true)] {
            assert!(LAYOUT.is_data(&name), "{name}");
        }
        let other = Layout::new(ClusterId::new(0xAC));
        for name in [LAYOUT.manifest(1), other.full(1, 2, true), "00000000000000ab/log/../x.log.zst".into()] {
            assert!(!LAYOUT.is_data(&name), "{name}");
        }
    }
}
