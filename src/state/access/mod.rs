//! Who may do what: users, roles and tokens, and the authorization of commands.

pub(super) mod authorize;
pub(super) mod caller;
pub(super) mod permissions;
mod txn_access;
pub(super) mod users;
