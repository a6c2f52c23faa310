//! Divides expired leases into commands.
//!
//! From format level 9 on each lease has its own command, and so its own revision, as in etcd. The commands are
//! proposed together and may share a log entry, so their keys are limited together.

use super::LeaseManager;
use crate::host;
use crate::state::{Level, StateView};
use crate::storage::Error;
use crate::types::LeaseId;

/// No further lease is revoked together with leases that have this many keys.
const KEYS_TOGETHER: usize = 1_000;

/// How many of the first leases are revoked together. Blocks on the disk.
fn count_together(view: &StateView, leases: &[LeaseId]) -> Result<usize, Error> {
    let mut keys = 0;
    for (before, id) in leases.iter().enumerate() {
        if keys >= KEYS_TOGETHER {
            return Ok(before);
        }
        if let Some(lease) = view.lease(*id)? {
            keys += view.lease_keys(*id, &lease, KEYS_TOGETHER)?.len();
        }
    }
    Ok(leases.len())
}

impl LeaseManager {
    /// The leases of each command. Leases that are left out are found to exist afterwards, and are revoked next.
    pub(super) async fn expiry_commands(&self, leases: &[LeaseId]) -> Vec<Vec<LeaseId>> {
        let reader = self.raft.reader();
        if leases.len() == 1 || reader.applied().level < Level::CHECKED_APPLY {
            return vec![leases.to_vec()];
        }
        let all = leases.to_vec();
        let together = host::blocking(move || count_together(&reader.view(), &all)).await;
        // Applying the command reports a failing disk.
        let together = together.ok().and_then(Result::ok).unwrap_or(1);
        leases[..together].iter().map(|lease| vec![*lease]).collect()
    }
}
