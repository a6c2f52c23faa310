//! Real processes: the binary as it is shipped, three nodes on loopback, five at times, killed, stopped, cut off and damaged.
//!
//! Each test starts processes of its own, on ports and in directories of its own, and judges by what clients were told:
//! what was acknowledged is there on every node, what was refused is not, all nodes agree by the hash of their state, and where
//! clients noted down all they saw, it is what a single copy would have answered.
//! Leaves out: one process with several nodes (`node_cluster`) and the HTTP contract (`http_contract`).

mod access;
mod alarms;
mod archive;
mod authorization;
mod catch_up;
mod clocks;
mod compaction;
mod crashes;
mod cuts;
mod disk;
mod disk_failures;
mod durability;
mod encryption;
mod far;
mod forming;
mod hand_over;
mod links;
mod load;
mod local_reads;
mod long_values;
mod membership;
mod moving;
mod old_data;
mod old_data_11088eb;
mod open_files;
mod operator;
mod partitions;
mod process;
mod rebuilding;
mod recorder;
mod recovering;
mod refusals;
mod registers;
mod restore;
mod restore_steps;
mod returning;
mod runbook;
mod setup;
mod snapshot_order;
mod syncs;
mod targets;
mod tls;
mod trace;
mod zones;
