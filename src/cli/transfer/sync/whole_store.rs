//! Keeps `sync add --data "$UNSET" --overwrite` from replacing every key of the cluster.

use crate::cli::Failure;
use crate::client::{Client, ListOptions};
use crate::types::KeyRange;
use crate::wire::{SyncDeclaration, SyncPart};

/// Refuses a mirror of the whole store onto existing keys, unless a mirror writes all of them already.
pub(super) async fn check_overwrite(client: &Client, declaration: &SyncDeclaration) -> Result<(), Failure> {
    let writes_all =
        |sink: &Option<String>, data: &[SyncPart]| sink.is_none() && data.iter().any(|part| part.into.is_empty());
    if !writes_all(&declaration.sink, &declaration.data) {
        return Ok(());
    }
    let options = ListOptions { page_records: Some(1), keys_only: true, ..ListOptions::default() };
    let count = client.list_page(&KeyRange::all(), None, options).await?.value.count;
    if count == 0 || client.syncs().await?.value.syncs.iter().any(|sync| writes_all(&sync.sink, &sync.data)) {
        return Ok(());
    }
    Err(Failure::usage(format!(
        "a prefix in --data is empty, so the mirror would replace all {count} keys of this cluster; nothing was \
         changed. To replace them, give --all-keys"
    )))
}
