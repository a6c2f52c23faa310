//! Reports the log id that a proposed batch gets. openraft reports it only when the entry is committed.

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::raft::types::{Entry, LogId, Payload};
use crate::state::Batch;

/// The batches whose append is awaited. Clones share them.
#[derive(Debug, Clone, Default)]
pub(in crate::raft) struct AppendWatches(Arc<Mutex<Vec<Watched>>>);

/// The batch is kept, so that no other batch can get the address of its bytes.
type Watched = (Batch, oneshot::Sender<LogId>);

/// Waits for the append of one batch.
pub(in crate::raft) struct AppendWatch {
    appended: oneshot::Receiver<LogId>,
    watches: AppendWatches,
}

impl AppendWatches {
    /// Call it before the batch is proposed.
    pub(in crate::raft) fn watch(&self, batch: &Batch) -> AppendWatch {
        let (sender, appended) = oneshot::channel();
        self.0.lock().push((batch.clone(), sender));
        AppendWatch { appended, watches: self.clone() }
    }

    pub(super) fn note(&self, entry: &Entry) {
        let Payload::Normal(appended) = &entry.payload else { return };
        let mut watches = self.0.lock();
        // Compare batches by pointer, because two followers can forward equal commands.
        let found = watches.iter().position(|(batch, _)| std::ptr::eq(&**batch.as_bytes(), &**appended.as_bytes()));
        if let Some(found) = found {
            // The round may have ended meanwhile.
            let _ = watches.swap_remove(found).1.send(entry.log_id);
        }
    }
}

impl AppendWatch {
    pub(in crate::raft) async fn log_id(mut self) -> Option<LogId> {
        (&mut self.appended).await.ok()
    }
}

impl Drop for AppendWatch {
    fn drop(&mut self) {
        self.appended.close();
        self.watches.0.lock().retain(|(_, sender)| !sender.is_closed());
    }
}
