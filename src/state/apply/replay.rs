//! Reads ahead for the replay of the log. The pointers of its keys are in unrelated pages, which the disk can read in
//! parallel.

use crate::state::command::batch::Batch;
use crate::state::command::{Txn, TxnOp};
use crate::state::mvcc::schema::StorageKey;
use crate::state::read::reader::StateReader;
use crate::storage::Engine;
use crate::types::{Key, Selector};

impl StateReader {
    /// Loads the pointers of a batch's single keys into the engine's cache. Blocks on the disk. Applying the batch
    /// reports any error.
    pub(crate) fn read_ahead_for(&self, batch: &Batch) {
        for command in batch.commands().unwrap_or_default() {
            if let Some(txn) = command.operation.txn() {
                load_pointers(&*self.store.engine, txn);
            }
        }
    }
}

fn load_pointers(engine: &dyn Engine, txn: &Txn) {
    let load = |key: &Key| drop(engine.get(&StorageKey::Latest { key: key.as_ref() }.encode()));
    txn.all_compares().for_each(|compare| load(&compare.key));
    for operation in txn.operations() {
        match operation {
            TxnOp::Put { key, .. }
            | TxnOp::Update { key, .. }
            | TxnOp::PutFor { key, .. }
            | TxnOp::Delete { selector: Selector::Key(key) }
            | TxnOp::Take { selector: Selector::Key(key) } => load(key),
            TxnOp::Txn(_)
            | TxnOp::Delete { .. }
            | TxnOp::Take { .. }
            | TxnOp::Get { .. }
            | TxnOp::Query(_)
            | TxnOp::Grant { .. }
            | TxnOp::Revoke { .. } => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::sync::Arc;

    use bytes::Bytes;
    use parking_lot::Mutex;

    use super::*;
    use crate::state::command::{Command, Operation};
    use crate::state::{Principal, StateConfig, StateMachine};
    use crate::storage::{self, Error, MemoryEngine, Scan};
    use crate::types::{LeaseId, LogPosition, WallTime};

    /// Records the rows that are looked up.
    struct LookupRecorder(MemoryEngine, Mutex<BTreeSet<Vec<u8>>>);

    impl Engine for LookupRecorder {
        fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Error> {
            self.1.lock().insert(key.to_vec());
            self.0.get(key)
        }

        fn scan(&self, scan: Scan<'_>) -> Result<Vec<(Bytes, Bytes)>, Error> {
            self.0.scan(scan)
        }

        fn commit(&self, batch: storage::Batch) -> Result<(), Error> {
            self.0.commit(batch)
        }

        fn flush(&self) -> Result<(), Error> {
            self.0.flush()
        }

        fn size_on_disk(&self) -> Result<u64, Error> {
            self.0.size_on_disk()
        }
    }

    #[test]
    fn reading_ahead_for_a_batch_looks_up_the_rows_that_applying_it_needs() {
        let engine = Arc::new(LookupRecorder(MemoryEngine::new(), Mutex::default()));
        let mut machine = StateMachine::open(engine.clone(), StateConfig::default()).unwrap();
        let key = |name: &'static str| Key::new(Bytes::from(name)).unwrap();
        let put = |name| TxnOp::Put { key: key(name), value: Bytes::new(), lease: LeaseId::ZERO };
        let commands = [vec![put("a"), put("b")], vec![TxnOp::Delete { selector: Selector::Key(key("c")) }]];
        let commands = commands.map(|success| Command {
            proposed_at: WallTime::ZERO,
            principal: Principal::Anonymous,
            request: None,
            operation: Operation::Txn(Txn { success, ..Txn::default() }),
        });
        let take_lookups = || std::mem::take(&mut *engine.1.lock());
        take_lookups();
        machine.reader().read_ahead_for(&Batch::new(&commands));
        let ahead = take_lookups();
        machine.apply_entry(LogPosition::default(), &commands).unwrap();
        assert_eq!((ahead.len(), ahead), (3, take_lookups()));
    }
}
