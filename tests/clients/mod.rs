//! The client and the command line against a scripted fake server.

mod backup_run;
mod bundle;
mod command_line;
mod contexts;
mod escaping;
mod failover;
mod hints;
mod man;
mod retries;
mod snapshots;
