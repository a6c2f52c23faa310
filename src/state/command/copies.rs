//! Estimates the bytes that a transaction stores beyond its log entry: values that `ignore_value` puts write again, and
//! records in a stored response. The free disk space check must count these copies too. No outcome depends on them.

use std::sync::atomic::Ordering;

use super::{Command, OpReply, Txn, TxnOp};
use crate::state::access::permissions::{KeySpan, Permission};
use crate::state::apply::txn::{LARGE_REPLY_BYTES_MAX, READ_BYTES_MAX, TxnEffects};
use crate::state::internal::responses::RESPONSE_BYTES_MAX;
use crate::state::mvcc::record::VersionedRecord;
use crate::state::mvcc::store::Store;
use crate::state::read::reader::StateReader;
use crate::storage::Error;
use crate::types::Key;
use crate::types::limits::VALUE_BYTES_MAX;

/// The bytes that a command is expected to copy.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct CopyEstimate {
    /// The estimate for the current values.
    pub(crate) current: u64,
    /// The estimate for values of the maximum size, because writes in flight may enlarge them first.
    pub(crate) max: u64,
}

impl Txn {
    /// The keys whose current values the transaction writes again, in any branch.
    fn kept_keys(&self) -> impl Iterator<Item = &Key> {
        self.operations()
            .filter_map(|op| if let TxnOp::Update { key, value: None, .. } = op { Some(key) } else { None })
    }
}

impl Command {
    fn stores_records(&self) -> bool {
        self.request.is_some() && self.operation.txn().is_some_and(Txn::returns_records)
    }

    /// Whether [`StateReader::bytes_to_copy`] has to look up keys.
    pub(crate) fn keeps_values(&self) -> bool {
        self.operation.txn().is_some_and(|txn| txn.kept_keys().next().is_some())
    }
}

impl Store {
    /// Adds an upper estimate of the bytes that an applied command has copied to `copied_bytes`.
    pub(in crate::state) fn count_copies(&self, command: &Command, effects: &TxnEffects) {
        if command.keeps_values() {
            let bytes: usize = effects.records.iter().map(VersionedRecord::payload_len).sum();
            self.copied_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
        }
        if command.stores_records() {
            let bytes: usize = effects.reply.responses.iter().map(OpReply::memory_bytes).sum();
            self.copied_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
        }
    }
}

impl StateReader {
    /// The bytes that `apply` has copied since the last call.
    pub(crate) fn take_copied_bytes(&self) -> u64 {
        self.store.copied_bytes.swap(0, Ordering::Relaxed)
    }

    /// Estimates the bytes that a command would copy. Blocks on the disk.
    pub(crate) fn bytes_to_copy(&self, command: &Command) -> Result<CopyEstimate, Error> {
        let kept = self.kept_bytes(command)?;
        let stored = if command.stores_records() { RESPONSE_BYTES_MAX as u64 } else { 0 };
        Ok(CopyEstimate { current: kept.current + stored, max: kept.max + stored })
    }

    fn kept_bytes(&self, command: &Command) -> Result<CopyEstimate, Error> {
        let Some(txn) = command.operation.txn() else { return Ok(CopyEstimate::default()) };
        let mut current = 0;
        let mut max = 0;
        for key in txn.kept_keys() {
            let key = key.as_ref();
            let view = self.view();
            let has =
                |permission| self.applied().users.check(&command.principal, permission, KeySpan::one(key)).is_ok();
            // Skip keys that the caller may not access: a rejection for lack of disk space would reveal their size.
            if has(Permission::Read) && has(Permission::Write) {
                let live = self.store.users.find(key, view.revision())?;
                let applied = live.map(|live| self.store.users.value_len(key, &live)).transpose()?;
                current += applied.unwrap_or(0) as usize;
                max += VALUE_BYTES_MAX;
            }
        }
        let [current, max] =
            [current, max.min(READ_BYTES_MAX).max(current)].map(|bytes| bytes.min(LARGE_REPLY_BYTES_MAX) as u64);
        Ok(CopyEstimate { current, max })
    }
}
