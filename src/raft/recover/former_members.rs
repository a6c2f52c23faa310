//! The file `log/former-members.json`: the members of the cluster that this one was recovered or restored from.
//!
//! The new cluster's first member has it, and reports it to the others. It lets the leader recognize join flags that
//! were meant for the old cluster. An unreadable file counts as missing.
//!
//! The file also names the old witness, so that it can be fenced later.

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

/// The contents of the file. The witness is not sent to other nodes, and does not expire.
#[derive(Default, Serialize, Deserialize)]
struct Contents {
    #[serde(flatten)]
    members: FormerMembers,
    witness: Option<WitnessLocation>,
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
        Contents::read(data_dir).witness
    }

    pub(super) fn write(self, witness: Option<WitnessLocation>, data_dir: &Path) -> io::Result<()> {
        let mut file = File::create(data_dir.join(FILE))?;
        file.write_all(&serde_json::to_vec(&Contents { members: self, witness })?)?;
        file.sync_all()?;
        File::open(data_dir.join("log"))?.sync_all()
    }
}
