//! Executes quota commands, and tracks how a transaction changes the usage of quotas.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::{QuotaChange, Quotas, UsageDelta};
use crate::state::access::authorize::Authorizer;
use crate::state::command::Reply;
use crate::state::command::rejection::{Rejection, TxnAbort};
use crate::state::command::replicated::{ApplyContext, Replicated};
use crate::state::level::Level;
use crate::state::mvcc::record::Change;
use crate::state::mvcc::space::{LiveValue, RecordSpace};
use crate::storage::Error;

impl Replicated for QuotaChange {
    const KIND: u32 = 4;

    fn needed_level(&self) -> Level {
        Level::QUOTAS
    }

    fn apply(&self, ApplyContext { applied, .. }: ApplyContext<'_>) -> Result<Reply, TxnAbort> {
        applied.quotas.apply(self, applied.revision)?;
        Ok(Reply::Done)
    }

    fn authorize(&self, authorizer: &Authorizer<'_>) -> Result<(), TxnAbort> {
        if let Self::Count { .. } = self { authorizer.admin_or_anonymous() } else { authorizer.admin() }
    }
}

/// Tracks a transaction's change in quota usage while it is executed.
pub(in crate::state) struct UsageTracker<'a> {
    store: &'a RecordSpace,
    quotas: &'a Quotas,
    usage: UsageDelta,
}

impl<'a> UsageTracker<'a> {
    pub(in crate::state) fn new(store: &'a RecordSpace, quotas: &'a Quotas) -> Self {
        Self { store, quotas, usage: UsageDelta::new() }
    }

    /// Subtracts the stored size of a key. Call it once, before the transaction changes the key.
    pub(in crate::state) fn replaces(&mut self, key: &[u8], live: &LiveValue) -> Result<(), Error> {
        if self.quotas.of(key).next().is_some() {
            let bytes = key.len() as u64 + self.store.value_len(key, live)?;
            self.add(key, -signed(bytes));
        }
        Ok(())
    }

    /// Returns the total change in usage, or rejects it.
    pub(in crate::state) fn finish(mut self, changes: &BTreeMap<Bytes, Change>) -> Result<UsageDelta, Rejection> {
        if self.quotas.is_empty() {
            return Ok(UsageDelta::new());
        }
        for (key, change) in changes {
            if let Change::Put { value, .. } = change {
                self.add(key, signed((key.len() + value.len()) as u64));
            }
        }
        self.usage.iter().try_for_each(|(at, change)| self.quotas.check(*at, *change))?;
        Ok(self.usage)
    }

    fn add(&mut self, key: &[u8], bytes: i64) {
        for at in self.quotas.of(key) {
            *self.usage.entry(at).or_default() += bytes;
        }
    }
}

fn signed(bytes: u64) -> i64 {
    i64::try_from(bytes).unwrap_or(i64::MAX)
}
