//! The in-memory engine and the conformance suite for engines. The unit tests have the same files.

#[path = "../../src/storage/conformance.rs"]
pub(crate) mod conformance;
#[path = "../../src/storage/memory.rs"]
mod memory;

pub(crate) use memory::{FaultPoint, MemoryEngine, MemoryEngines};
use quorate::internals::encryption;
use quorate::internals::storage::*;
