//! Frees the unused ends of the slab files of a closed store. The header of `sled.rs` says why.

use std::fs::File;
use std::io;
use std::path::Path;

use super::direct::{rank_and_slot, read_leaves, slot_sizes};

/// The number of slab files that sled creates. With any other number, a rank would name the wrong file.
const SLABS: usize = 78;

/// Truncates each slab after its last leaf. The caller must sync the slabs, and record their stamps.
pub(super) fn truncate_unused(store: &Path) -> io::Result<()> {
    let slabs = store.join("slabs");
    let sizes = slot_sizes(&slabs)?;
    if sizes.len() != SLABS {
        return Err(io::ErrorKind::InvalidData.into());
    }
    // One slot stays, because a slab that has become empty counts as missing after a crash.
    let mut used_slots = [1_u64; SLABS];
    for leaf in read_leaves(store)? {
        let (rank, slot) = rank_and_slot(leaf.location).ok_or(io::ErrorKind::InvalidData)?;
        let used = used_slots.get_mut(rank).ok_or(io::ErrorKind::InvalidData)?;
        *used = (slot + 1).max(*used);
    }
    for (size, slots) in sizes.into_iter().zip(used_slots) {
        let path = slabs.join(size.to_string());
        let bytes = size.saturating_mul(slots);
        if path.metadata()?.len() > bytes {
            File::options().write(true).open(path)?.set_len(bytes)?;
        }
    }
    Ok(())
}
