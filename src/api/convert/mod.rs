//! Conversions between the JSON types of `wire` and the types of `state` and `node`, if several handlers need them.
//!
//! They are here so that `wire`, which the client uses, does not depend on the server. All are `impl` blocks, so there
//! is nothing to import. `sync` also calls those for records, changes and sync declarations.

mod cluster;
mod records;
mod syncs;
#[cfg(test)]
mod tests;
mod txn;
