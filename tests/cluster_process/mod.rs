//! Clusters of real processes on loopback, with members killed, paused, cut off and corrupted.
//!
//! Each test has its own processes, ports and directories, and checks what clients were told: acknowledged writes are
//! on every node, rejected ones are on none, state hashes agree, and recorded histories are linearizable.

mod access;
#[cfg(target_os = "linux")]
mod admission;
mod alarms;
mod any_data;
mod archive;
mod authorization;
mod bundle;
mod catch_up;
#[cfg(target_os = "linux")]
mod clocks;
mod compaction;
mod config_check;
mod contexts;
mod crashes;
#[cfg(target_os = "linux")]
mod cut_off;
#[cfg(target_os = "linux")]
mod cuts;
mod data_files;
mod disk;
mod disk_failures;
#[cfg(target_os = "linux")]
mod durability;
mod encryption;
mod etcd_mode;
mod etcd_outage;
mod failover;
#[cfg(target_os = "linux")]
mod far;
mod fleets;
mod forming;
#[cfg(target_os = "linux")]
mod full_disk;
#[cfg(target_os = "linux")]
mod half_failures;
mod hand_over;
mod links;
mod listen_urls;
mod load;
#[cfg(target_os = "linux")]
mod local_reads;
mod long_values;
mod membership;
mod memory;
mod mistakes;
mod moving;
mod newest_data;
mod old_data;
mod old_data_0_3_0;
mod old_data_0_4_0;
mod old_data_11088eb;
mod old_data_49956c25;
mod old_data_5ba923f3;
mod old_members;
mod open_files;
mod operator;
#[cfg(target_os = "linux")]
mod partitions;
mod peers;
mod plaintext;
mod probes;
mod process;
#[cfg(target_os = "linux")]
mod protected_mode;
mod rebuilding;
mod recorder;
mod recovering;
mod refusals;
mod registers;
mod restore;
mod restore_config;
mod restore_steps;
mod returning;
mod rolled_back;
mod runbook;
mod safeguards;
mod saved_data;
mod second_cluster;
mod security_settings;
mod series;
mod setup;
mod slow_requests;
#[cfg(target_os = "linux")]
mod snapshot_order;
mod start_table;
mod syncs;
mod systemd;
mod targets;
mod tls;
mod trace;
mod verification;
mod witness;
mod witness_fencing;
mod zones;
