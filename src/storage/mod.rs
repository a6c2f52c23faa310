//! Ordered key-value engines behind one small trait.
//!
//! - A committed batch is atomic, even across a crash.
//! - Batches become durable in commit order, at the latest when [`Engine::flush`] returns.
//! - A scan sees every key that exists throughout the scan. It is *not* a snapshot: callers write immutable, versioned
//!   records and filter them.
//!
//! Large values can be stored separately from the rows ([`Values`]).

#[cfg(test)]
mod conformance;
mod encrypted;
mod encrypted_values;
mod engine;
pub(crate) mod growing_file;
mod layout;
#[cfg(test)]
#[allow(dead_code, reason = "the integration tests use the rest")]
mod memory;
mod paged;
mod section;
mod sled;
mod spill;
mod stamps;
mod value_files;
mod values;
mod watchdog;

pub(crate) use engine::CorruptValue;
pub use engine::{
    BATCH_OPERATIONS_MAX, Batch, Engine, Error, Order, Scan, SimulatedEngines, Write, check_batch, is_empty_range,
};
pub use layout::open;
pub(crate) use layout::{Layout, copy_store, open_with_cache};
#[cfg(test)]
pub(crate) use memory::{FaultPoint, MemoryEngine, MemoryEngines};
pub(crate) use paged::{PagedEngine, SharedCache};
pub use section::Section;
pub use sled::SledConfig;
pub(crate) use sled::{allocated_bytes, has_row_layout, largest_page_bytes};
pub use spill::Spill;
pub use value_files::write_value_file;
pub(crate) use value_files::{SharedValues, VerifiedValues, open_value_files_max};
pub use values::{
    LINKED_BYTES_MIN, LinkedFile, Location, LogChunk, LogOrigin, LoggedValue, PREAMBLE_BYTES, ValueOwner, Values,
};

#[cfg(test)]
use crate::encryption;
