//! The number of all live keys, which each snapshot records. Reading the whole index for it would hold compaction back.

use std::sync::{Arc, OnceLock};

use crate::state::mvcc::record::Change;
use crate::storage::Error;

/// The number of live keys at one revision, relative to an earlier revision. Clones share the count at that earlier
/// revision, so only the first snapshot or scrape after a restart reads the index.
#[derive(Debug, Clone, Default)]
pub(in crate::state) struct KeyTotal {
    base: Arc<OnceLock<u64>>,
    change: i64,
}

impl KeyTotal {
    /// The total of a state without records.
    pub(in crate::state) fn zero() -> Self {
        Self { base: Arc::new(0.into()), change: 0 }
    }

    /// Counts a record. `existed` says whether its key had a value before, if that is known.
    pub(in crate::state) fn note(&mut self, change: &Change, existed: Option<bool>) {
        match existed {
            Some(existed) => self.change += i64::from(matches!(change, Change::Put { .. })) - i64::from(existed),
            // Earlier clones keep their base.
            None => *Arc::make_mut(&mut self.base) = OnceLock::new(),
        }
    }

    pub(in crate::state) fn known(&self) -> Option<u64> {
        self.base.get().map(|base| base.wrapping_add_signed(self.change))
    }

    /// Calls `count` if the total is not known yet.
    pub(in crate::state) fn get_or_count(&self, count: impl FnOnce() -> Result<u64, Error>) -> Result<u64, Error> {
        if let Some(keys) = self.known() {
            return Ok(keys);
        }
        let keys = count()?;
        self.base.get_or_init(|| keys.wrapping_add_signed(-self.change));
        Ok(keys)
    }
}
