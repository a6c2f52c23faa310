//! All integration suites, in one program, so that tests that wait run beside tests that compute.

#[macro_use]
extern crate macro_rules_attribute;

#[macro_use]
#[path = "support/harness.rs"]
mod harness;

#[path = "support/bundle.rs"]
mod bundle;
#[path = "support/fake.rs"]
mod fake;
#[path = "support/http.rs"]
mod http;
#[path = "support/ports.rs"]
mod ports;
#[path = "../src/test_support/scale.rs"]
mod scale;
#[path = "support/storage.rs"]
#[allow(dead_code, reason = "the unit tests use the rest")]
mod storage;
mod support;

mod backup_stores;
mod clients;
#[cfg_attr(not(target_os = "linux"), allow(dead_code, reason = "only Linux tests call some helpers"))]
mod cluster_process;
mod coordination;
mod etcd_api;
mod fuzz;
mod http_contract;
mod manual;
mod node_cluster;
mod operations;
mod overload;
mod readme;
mod sim;
mod storage_crash;
mod storage_engines;

use harness::Load;

/// Modules of `cluster_process` whose tests check a time limit, or run five members under load.
const TIMED: &[&str] =
    &["crashes", "cut_off", "cuts", "far", "full_disk", "local_reads", "open_files", "partitions", "syncs", "zones"];

fn main() -> std::process::ExitCode {
    harness::run(|name| match name.split("::").collect::<Vec<_>>()[..] {
        ["sim", ..] => Load::Computes,
        ["backup_stores" | "fuzz" | "overload" | "storage_engines", ..] => Load::Mixed,
        ["cluster_process", module, ..] if TIMED.contains(&module) => Load::Mixed,
        _ => Load::Waits,
    })
}
