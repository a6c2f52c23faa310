//! The format of an archive: the names of its objects, their contents, and their encryption.

pub mod catalogue;
pub mod layout;
pub mod manifest;
pub mod marker;
pub(super) mod predating;
pub(crate) mod protection;
pub mod report;
pub mod seal;
pub mod segment;
