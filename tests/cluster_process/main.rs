//! Clusters of real processes on loopback, with members killed, paused, cut off and corrupted.
//!
//! Each test has its own processes, ports and directories, and checks what clients were told: acknowledged writes are
//! on every node, rejected ones are on none, state hashes agree, and recorded histories are linearizable.

#[macro_use]
extern crate macro_rules_attribute;

#[macro_use]
#[path = "../support/harness.rs"]
mod harness;

mod access;
mod alarms;
mod any_data;
mod archive;
mod authorization;
mod bundle;
mod catch_up;
mod clocks;
mod compaction;
mod config_check;
mod contexts;
mod crashes;
mod cut_off;
mod cuts;
mod disk;
mod disk_failures;
mod durability;
mod encryption;
mod etcd_mode;
mod failover;
mod far;
mod forming;
mod full_disk;
mod hand_over;
mod links;
mod listen_urls;
mod load;
mod local_reads;
mod long_values;
mod membership;
mod memory;
mod mistakes;
mod moving;
mod newest_data;
mod old_data;
mod old_data_11088eb;
mod old_data_49956c25;
mod old_data_5ba923f3;
mod open_files;
mod operator;
mod partitions;
mod probes;
mod process;
mod rebuilding;
mod recorder;
mod recovering;
mod refusals;
mod registers;
mod restore;
mod restore_steps;
mod returning;
mod rolled_back;
mod runbook;
#[path = "../../src/test_support/scale.rs"]
mod scale;
mod second_cluster;
mod security_settings;
mod series;
mod setup;
mod slow_requests;
mod snapshot_order;
mod syncs;
mod systemd;
mod targets;
mod tls;
mod trace;
mod verification;
mod witness;
mod witness_fencing;
mod zones;

/// Modules whose tests check a time limit, or run five members under load.
const HEAVY: &[&str] =
    &["crashes", "cuts", "far", "full_disk", "local_reads", "open_files", "partitions", "syncs", "zones"];

fn main() -> std::process::ExitCode {
    harness::run(|name| match name.split_once("::") {
        Some((module, _)) if HEAVY.contains(&module) => harness::SLOTS / 2,
        _ => 1,
    })
}
