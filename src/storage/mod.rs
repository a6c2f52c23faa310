//! Bytes on disk: ordered key-value engines behind one small trait.
//!
//! An engine guarantees that a committed batch is atomic, also across a crash; that batches become durable in the order
//! they were committed, at the latest when [`Engine::flush`] returns; and that a key which exists all through a scan is
//! seen by it. Long values may stand beside the rows ([`Values`]). It does *not* guarantee that a scan is a snapshot: callers write
//! immutable, versioned records and filter. Leaves out: what the bytes mean.

pub mod conformance;
mod encrypted;
mod endless;
mod engine;
mod memory;
mod section;
mod sled;
mod spill;
mod stamps;
mod value_files;
mod values;

pub use encrypted::{EncryptedEngine, open};
pub use engine::{BATCH_OPERATIONS_MAX, Batch, Engine, Error, Order, Scan, Write};
pub use memory::{FaultPoint, MemoryEngine, MemoryEngines};
pub use section::Section;
pub use sled::{SledConfig, SledEngine};
pub use spill::Spill;
pub use values::{Chunk, LINKED_BYTES_MIN, Linked, Location, Logged, Origin, Owner, Values};
