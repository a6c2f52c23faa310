//! The simulation without the other suites, for the builds of `scripts/sim` and `scripts/mutants`.

#[macro_use]
extern crate macro_rules_attribute;

#[macro_use]
#[path = "support/harness.rs"]
#[allow(unused, reason = "the other suites use the rest")]
mod harness;

#[path = "../src/test_support/scale.rs"]
mod scale;
mod sim;
#[path = "support/storage.rs"]
#[allow(dead_code, reason = "the unit tests use the rest")]
mod storage;

fn main() -> std::process::ExitCode {
    harness::run(|_| harness::Load::Mixed)
}
