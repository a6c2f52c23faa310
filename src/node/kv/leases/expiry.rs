//! Divides expired leases into commands.
//!
//! Each lease has its own command, and so its own revision, as in etcd. The commands are proposed together and may
//! share a log entry, so their total number of keys is limited.

use super::LeaseManager;
use crate::host;
use crate::host::tasks::resume_panic;
use crate::state::StateView;
use crate::storage::Error;
use crate::types::LeaseId;

/// A batch of revocations is full once its leases have this many keys in total.
const KEYS_TOGETHER: usize = 1_000;

/// How many leases from the start of `leases` fit in one batch of revocations. Blocks on the disk.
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
    /// The expired leases that are revoked in one batch. The caller retries the others.
    pub(super) async fn expiry_batch(&self, leases: &[LeaseId]) -> Vec<LeaseId> {
        let mut batch = leases.to_vec();
        if batch.len() > 1 {
            let reader = self.raft.reader();
            let all = batch.clone();
            let together = host::blocking(move || count_together(&reader.view(), &all)).await;
            // A disk error is ignored here, because applying the command will report it.
            batch.truncate(resume_panic(together).and_then(Result::ok).unwrap_or(1));
        }
        batch
    }
}
