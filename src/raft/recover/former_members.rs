//! The file `log/former-members.json`: the members of the cluster that this one was recovered or restored from.
//!
//! The new cluster's first member has it, and reports it to the others. It lets the leader recognize join flags that
//! were meant for the old cluster. An unreadable file counts as missing.
//!
//! The file also names the old witness, so that it can be fenced later, and the point that was recovered.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::clock;
use crate::raft::store::membership::decode_membership;
use crate::raft::witness::record::WitnessLocation;

const FILE: &str = crate::host::data_files::FORMER_MEMBERS.path;

/// For how long after a recovery the old nodes are expected to return: a week.
const RETURN_PERIOD_MS: u64 = 7 * 24 * 3_600 * 1_000;

/// The members before a recovery; empty if there was none.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FormerMembers {
    pub(crate) names: Vec<String>,
    /// The number of voters, without the witness.
    pub(crate) voters: usize,
    /// When this record stops applying, in milliseconds since the Unix epoch.
    pub(crate) expires_at: u64,
}

/// The part of the file that does not expire.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct RecoveryRecord {
    pub(crate) witness: Option<WitnessLocation>,
    /// The point that `quorate node recover` was asked for. It lets that command recognize a repetition.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) point: Option<String>,
}

#[derive(Default, Serialize, Deserialize)]
struct Contents {
    #[serde(flatten)]
    members: FormerMembers,
    #[serde(flatten)]
    record: RecoveryRecord,
}

impl Contents {
    fn read(data_dir: &Path) -> Self {
        fs::read(data_dir.join(FILE)).ok().and_then(|json| serde_json::from_slice(&json).ok()).unwrap_or_default()
    }
}

impl FormerMembers {
    pub(super) fn of(membership: &[u8]) -> Self {
        let old = decode_membership(membership).unwrap_or_default();
        let nodes = || old.nodes().filter(|(_, member)| !member.is_witness());
        Self {
            names: nodes().map(|(_, member)| member.name.clone()).collect(),
            voters: nodes().filter(|(id, _)| old.voter_ids().any(|voter| voter == **id)).count(),
            expires_at: clock::wall().get() + RETURN_PERIOD_MS,
        }
    }

    /// Whether old nodes are still expected to return.
    pub(crate) fn applies(&self) -> bool {
        clock::wall().get() < self.expires_at
    }

    pub(crate) fn read(data_dir: &Path) -> Self {
        Contents::read(data_dir).members
    }

    /// The witness of the cluster that this directory was recovered from.
    pub(crate) fn read_witness(data_dir: &Path) -> Option<WitnessLocation> {
        Contents::read(data_dir).record.witness
    }

    /// The point to which `quorate node recover` has recovered this directory.
    pub(crate) fn read_point(data_dir: &Path) -> Option<String> {
        Contents::read(data_dir).record.point
    }

    pub(super) fn write(self, record: RecoveryRecord, data_dir: &Path) -> io::Result<()> {
        let mut file = File::create(data_dir.join(FILE))?;
        file.write_all(&serde_json::to_vec(&Contents { members: self, record })?)?;
        file.sync_all()?;
        File::open(data_dir.join("log"))?.sync_all()
    }
}
