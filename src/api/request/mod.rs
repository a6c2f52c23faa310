//! Reads and checks the parts of an HTTP request, for all handlers.

pub(super) mod accept;
pub(super) mod body;
pub(super) mod call;
pub(super) mod credentials;
pub(super) mod cursor;
pub(super) mod freshness;
pub(super) mod guard;
pub(super) mod path;
pub(super) mod precondition;
pub(super) mod query;
