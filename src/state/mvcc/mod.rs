//! The versions of all keys: their encoding, and the overlay, cache and indexes through which they are found.

mod cache;
pub(super) mod counts;
mod gaps;
pub(super) mod history;
pub(super) mod interval;
pub(super) mod overlay;
pub(super) mod record;
pub(super) mod rows;
pub(super) mod scan;
pub(super) mod schema;
pub(super) mod space;
pub(super) mod store;
mod sweep;
mod sweep_plan;
pub(super) mod timeline;
pub(super) mod version_chain;
