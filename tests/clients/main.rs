//! The client and the command line against a server that does whatever a test wants.

mod bundle;
mod command_line;
mod contexts;
mod failover;
mod fake;
mod man;
mod retries;
mod snapshots;
