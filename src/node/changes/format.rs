//! Encodes a batch of changes in the format of a front end, once for all watchers that share its selection.
//!
//! A front end asks for the size, reserves that memory, and then asks for the bytes.

use std::sync::{Arc, OnceLock};

use super::encoded::{EncodedChanges, Encoding, FormatSlot};
use super::selection::ChangeBatch;
use crate::host;
use crate::host::tasks::spawn_for_request;
use crate::node::ReadError;

/// How a front end encodes changes. The result may depend on nothing but the batch and the slot.
pub(crate) trait ChangeFormat: Copy + Send + 'static {
    fn slot(self) -> FormatSlot;

    /// The most bytes that [`Self::encode`] returns.
    fn size(self, batch: &ChangeBatch) -> usize;

    fn encode(self, batch: &ChangeBatch, size: usize) -> Result<EncodedChanges, String>;
}

fn failed(error: impl std::fmt::Display) -> ReadError {
    ReadError::NotReady(format!("encoding changes failed: {error}"))
}

impl ChangeBatch {
    /// The most bytes that [`Self::encode`] returns.
    pub(crate) async fn encoded_size(&self, format: impl ChangeFormat) -> Result<usize, ReadError> {
        self.once(format.slot(), |encoding| &encoding.size, move |batch| Ok(format.size(batch))).await
    }

    pub(crate) async fn encode(&self, format: impl ChangeFormat) -> Result<Arc<EncodedChanges>, ReadError> {
        let size = self.encoded_size(format).await?;
        let encode = move |batch: &Self| {
            batch.selections.grow(&batch.selection.key, size);
            format.encode(batch, size).map(Arc::new).map_err(failed)
        };
        self.once(format.slot(), |encoding| &encoding.encoded, encode).await
    }

    /// Returns a cached `field` of the encoding, and computes it on first use. Large selections are processed on a
    /// blocking thread, one at a time for the whole node.
    async fn once<T: Clone + Send + Sync + 'static>(
        &self,
        slot: FormatSlot,
        field: fn(&Encoding) -> &OnceLock<T>,
        compute: impl FnOnce(&Self) -> Result<T, ReadError> + Send + 'static,
    ) -> Result<T, ReadError> {
        let get = move |batch: &Self| field(&batch.selection.encodings.0[slot as usize]).get().cloned();
        let set = move |batch: &Self| {
            let value = compute(batch)?;
            Ok(field(&batch.selection.encodings.0[slot as usize]).get_or_init(|| value).clone())
        };
        if let Some(value) = get(self) {
            return Ok(value);
        }
        if self.selection.is_small() {
            return set(self);
        }
        let batch = self.clone();
        let selections = Arc::clone(&self.selections);
        let computing = spawn_for_request(&self.selections.tasks, async move {
            let _turn = selections.encoder.lock().await;
            match get(&batch) {
                Some(value) => Ok(value),
                None => host::blocking(move || set(&batch)).await.map_err(failed)?,
            }
        });
        computing.await.map_err(failed)?
    }
}
