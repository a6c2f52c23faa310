//! The manifest format. The chain of manifests records which objects belong to a cluster's archive, and in which order
//! they were added.
//!
//! A manifest is a small JSON object with the next sequence number. A create-only write decides between two writers:
//! the loser reads the winner's manifest and retries. Each manifest holds the SHA-256 of the previous one, so a missing
//! or changed manifest is detected. Periodically a manifest lists all objects (`base`), so that older manifests need
//! not be read and can be deleted.
//!
//! Manifests are not encrypted: they hold sizes, positions and hashes, but no keys or values. Encoding is
//! deterministic. Readers ignore unknown fields and reject a newer `format`.

use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use super::layout::Kind;
use super::segment::StateMark;
use crate::types::{ClusterId, LogIndex, LogPosition, NodeId, Revision, Term};

/// The newest format, which is the one that is written.
pub const FORMAT_VERSION: u32 = 1;

/// A SHA-256 digest.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Sha(#[serde(with = "hex::serde")] pub [u8; 32]);

impl Sha {
    /// Hashes `bytes`.
    #[must_use]
    pub fn of(bytes: &[u8]) -> Self {
        Self(Sha256::digest(bytes).into())
    }
}

impl std::fmt::Display for Sha {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&hex::encode(self.0))
    }
}

impl std::fmt::Debug for Sha {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        std::fmt::Display::fmt(self, f)
    }
}

/// A Raft log position in the JSON form that manifests use.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ManifestPosition {
    /// Term of the leader that made the entry.
    pub term: u64,
    /// The member id of the leader that made the entry.
    pub leader: u64,
    /// Index of the entry.
    pub index: u64,
}

impl From<LogPosition> for ManifestPosition {
    fn from(position: LogPosition) -> Self {
        Self { term: position.term.get(), leader: position.leader.get(), index: position.index.get() }
    }
}

impl From<ManifestPosition> for LogPosition {
    fn from(position: ManifestPosition) -> Self {
        Self {
            term: Term::new(position.term),
            leader: NodeId::new(position.leader),
            index: LogIndex::new(position.index),
        }
    }
}

/// The revision and state hash after a log entry, in the JSON form that manifests use.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ManifestState {
    /// The revision of the store.
    pub revision: u64,
    /// The state hash: 32 hexadecimal digits, most significant first.
    #[serde(with = "hex::serde")]
    pub hash: [u8; 16],
}

impl From<StateMark> for ManifestState {
    fn from(mark: StateMark) -> Self {
        Self { revision: mark.revision.get(), hash: mark.hash.to_be_bytes() }
    }
}

impl From<ManifestState> for StateMark {
    fn from(state: ManifestState) -> Self {
        Self { revision: Revision::new(state.revision), hash: u128::from_be_bytes(state.hash) }
    }
}

/// A data object: a log segment or a full snapshot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Object {
    /// Its name, below the prefix of the repository.
    pub name: String,
    /// What it holds.
    pub kind: Kind,
    /// Its length, in bytes.
    pub bytes: u64,
    /// Its SHA-256.
    pub sha256: Sha,
    /// The length of its content, unpacked, in bytes.
    pub plain_bytes: u64,
    /// The entry before a log segment's first entry. `None` at the start of the log, and for a snapshot.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub previous: Option<ManifestPosition>,
    /// The last entry of a segment, or the last entry applied to a snapshot.
    pub last: ManifestPosition,
    /// The state after the last entry. A snapshot always has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub state: Option<ManifestState>,
    /// When a segment's earliest and latest commands were proposed, by their leaders' clocks, in milliseconds since the
    /// epoch; `None` without commands. Older releases recorded the first and last commands' times. For a snapshot, both
    /// are the time at which it was written.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub times: Option<(u64, u64)>,
}

/// A target's retention policy, in the JSON form that manifests use.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ManifestRetention {
    /// The point-in-time recovery window.
    pub window_ms: u64,
    /// The number of hourly snapshots.
    pub hourly: u32,
    /// The number of daily snapshots.
    pub daily: u32,
    /// The number of weekly snapshots.
    pub weekly: u32,
    /// The number of monthly snapshots.
    pub monthly: u32,
    /// The store's object lock period.
    pub object_lock_ms: u64,
}

/// One manifest of the chain: the objects that it adds to the archive and drops from it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    /// [`FORMAT_VERSION`].
    pub format: u32,
    /// The cluster, as its folder is named.
    pub cluster: String,
    /// Its number; the first is 1.
    pub seq: u64,
    /// The SHA-256 of the previous manifest; `None` in the first.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub previous: Option<Sha>,
    /// When it was written, by the writer's clock, in milliseconds since the epoch. Informational.
    pub written_at: u64,
    /// The name of the node that wrote it, or of a command.
    pub written_by: String,
    /// Whether the node that last archived encrypts its data directory, so that a restore does not omit that.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub encrypted_at_rest: bool,
    /// Whether the cluster began as a rehearsal or another copy, so that no recovery takes it for a successor.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub copy: bool,
    /// The retention of the node that last archived, so that `backup prune` applies the same.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keep: Option<ManifestRetention>,
    /// When the archive's first object was stored, by the store's clock, in milliseconds since the epoch. Older
    /// unlisted objects do not belong to this archive. Set in the first manifest and in those with a `base`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub began: Option<u64>,
    /// The objects that this manifest adds to the archive.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub adds: Vec<Object>,
    /// The names of the objects that it drops. They may then be deleted.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub drops: Vec<String>,
    /// All objects of the archive after this manifest. Only base manifests have this list.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub base: Option<Vec<Object>>,
}

/// Why a manifest can't be used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ManifestError {
    /// Written by a newer program.
    #[error("its format {0} is newer than the newest this program reads ({FORMAT_VERSION}); use a newer program")]
    Newer(u32),
    /// Not a manifest.
    #[error("corrupt: {0}")]
    Damaged(String),
    /// Its content does not match the name that it is stored under.
    #[error("it identifies itself as manifest {found_seq} of cluster {found}, not {seq} of {cluster}")]
    Misplaced {
        /// The expected number.
        seq: u64,
        /// The expected cluster.
        cluster: String,
        /// The number it has.
        found_seq: u64,
        /// The cluster it names.
        found: String,
    },
}

impl Manifest {
    /// Encodes the manifest as one line of JSON.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = serde_json::to_vec(self).expect("serializing plain data can't fail");
        bytes.push(b'\n');
        bytes
    }

    /// Reads manifest `seq` of a cluster.
    ///
    /// # Errors
    /// [`ManifestError`].
    pub fn decode(bytes: &[u8], cluster: ClusterId, seq: u64) -> Result<Self, ManifestError> {
        #[derive(Deserialize)]
        struct Format {
            format: u32,
        }
        let corrupt = |error: serde_json::Error| ManifestError::Damaged(error.to_string());
        // Check the version first: a newer format may define the other fields differently.
        let Format { format } = serde_json::from_slice(bytes).map_err(corrupt)?;
        if format > FORMAT_VERSION {
            return Err(ManifestError::Newer(format));
        }
        let manifest: Self = serde_json::from_slice(bytes).map_err(corrupt)?;
        let cluster = super::layout::cluster_name(cluster);
        if manifest.seq != seq || manifest.cluster != cluster {
            let found_seq = manifest.seq;
            let found = manifest.cluster;
            return Err(ManifestError::Misplaced { seq, cluster, found_seq, found });
        }
        Ok(manifest)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn object(name: &str) -> Object {
        Object {
            name: name.into(),
            kind: Kind::Log,
            bytes: 10,
            sha256: Sha([1; 32]),
            plain_bytes: 20,
            previous: Some(ManifestPosition { term: 1, leader: 2, index: 3 }),
            last: ManifestPosition { term: 1, leader: 2, index: 9 },
            state: Some(StateMark { revision: Revision::new(5), hash: 6 }.into()),
            times: Some((7, 8)),
        }
    }

    fn manifest() -> Manifest {
        Manifest {
            format: FORMAT_VERSION,
            cluster: "00000000000000ab".into(),
            seq: 2,
            previous: Some(Sha::of(b"first")),
            written_at: 1_700_000_000_000,
            written_by: "n1".into(),
            encrypted_at_rest: false,
            copy: false,
            keep: None,
            began: None,
            adds: vec![object("a")],
            drops: vec!["b".into()],
            base: None,
        }
    }

    #[test]
    fn a_manifest_round_trips_and_its_encoding_is_stable() {
        let bytes = manifest().encode();
        assert_eq!(Manifest::decode(&bytes, ClusterId::new(0xAB), 2), Ok(manifest()));
        let stored = crate::test_support::golden::check("backup-manifest-v1", [("manifest", bytes)]);
        assert_eq!(Manifest::decode(&stored["manifest"], ClusterId::new(0xAB), 2), Ok(manifest()));
    }

    #[test]
    fn newer_corrupt_and_misplaced_manifests_give_different_errors() {
        let decode = |bytes: &[u8]| Manifest::decode(bytes, ClusterId::new(0xAB), 2).unwrap_err();
        assert_eq!(decode(br#"{"format":2,"seq":"?"}"#), ManifestError::Newer(2));
        assert!(matches!(decode(b"{"), ManifestError::Damaged(_)));
        for other in [Manifest { seq: 3, ..manifest() }, Manifest { cluster: "x".into(), ..manifest() }] {
            assert!(matches!(decode(&other.encode()), ManifestError::Misplaced { .. }));
        }
    }
}
