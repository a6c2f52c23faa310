//! Runs the README's requests, the tutorial, the page on the HTTP API and the example scripts as they are printed.
//!
//! bash runs each `sh` block against a fresh `quorate dev`. Only the ports and the benchmark's duration are changed.
//! The status of each `curl` is checked here, and response bodies in the contract tests. Needs bash and curl.

use std::fs;
use std::path::Path;
use std::process::{Child, Command, Output, Stdio};
use std::thread;
use std::time::{Duration, Instant};

/// The expected statuses of the tutorial's `curl` commands, block by block.
const STATUSES: [&[u16]; 5] = [&[201, 200], &[200, 200, 412], &[200], &[200, 200, 200, 200], &[200, 200]];
/// How long three nodes on one machine may take to elect a leader.
const READY_MAX: Duration = Duration::from_secs(60);
const READY_INTERVAL: Duration = Duration::from_millis(100);
/// Two ports for each of three nodes, and two for the second cluster of `catalogue.sh`.
const PORTS: u16 = 8;

/// The tutorial's `sh` blocks, except those that start another node. `tests/manual` runs those.
fn tour() -> Vec<String> {
    blocks(include_str!("../docs/start/tutorial.md"))
        .into_iter()
        .filter(|block| !block.contains("quorate serve"))
        .collect()
}

/// The `sh` blocks of a text.
fn blocks(text: &str) -> Vec<String> {
    text.split("```sh\n").skip(1).map(|rest| rest.split("```").next().unwrap_or("").to_owned()).collect()
}

/// The statuses that a block documents, each in a comment after its command.
fn documented_statuses(block: &str) -> Vec<u16> {
    let comments = block.lines().filter_map(|line| Some(line.split_once(" # ")?.1));
    comments.map(|comment| comment.get(..3).and_then(|status| status.parse().ok()).expect("a status")).collect()
}

/// The first of [`PORTS`] consecutive free ports.
fn base_port() -> u16 {
    crate::ports::reserve(PORTS)
}

/// A cluster of three nodes in one process, stopped when the test ends.
struct Cluster {
    process: Child,
    port: u16,
}

impl Cluster {
    fn start(folder: &Path) -> Self {
        let port = base_port();
        let log = fs::File::create(folder.join("dev.log")).expect("the log file is created");
        let process = Command::new(env!("CARGO_BIN_EXE_quorate"))
            .args(["dev", "--port", &port.to_string(), "--data-dir"])
            .arg(folder.join("data"))
            .stdout(Stdio::null())
            .stderr(log)
            .spawn()
            .expect("the program starts");
        let mut cluster = Self { process, port };
        cluster.wait_ready(folder);
        cluster
    }

    fn wait_ready(&mut self, folder: &Path) {
        let deadline = Instant::now() + READY_MAX;
        let log = || fs::read_to_string(folder.join("dev.log")).unwrap_or_default();
        for node in 0..3 {
            let url = format!("http://127.0.0.1:{}/readyz", self.port + 2 * node);
            while !curl(&["--fail", "--max-time", "5", &url]).status.success() {
                assert!(self.process.try_wait().is_ok_and(|ended| ended.is_none()), "quorate dev ended:\n{}", log());
                assert!(Instant::now() < deadline, "{url} is not ready after {READY_MAX:?}:\n{}", log());
                thread::sleep(READY_INTERVAL);
            }
        }
    }

    /// Runs a block, which must succeed, and whose requests must get these statuses.
    fn assert_statuses(&self, block: &str, expected: &[u16], folder: &Path) {
        let output = self.run(block, folder);
        let text = String::from_utf8_lossy(&output.stdout);
        let statuses: Vec<u16> =
            text.lines().filter_map(|line| line.strip_prefix("status ")).filter_map(|code| code.parse().ok()).collect();
        let errors = String::from_utf8_lossy(&output.stderr);
        assert_eq!(statuses, expected, "{block}\nanswered\n{text}\n{errors}");
        assert!(output.status.success(), "{block}\nended with {}:\n{text}\n{errors}", output.status);
    }

    /// Runs a block as it is printed, except for ports and the length of the benchmark.
    fn run(&self, block: &str, folder: &Path) -> Output {
        let mut script = block.replace("--duration 5s", "--duration 1s");
        for node in 0..3 {
            script = script.replace(&format!(":{}", 7480 + 2 * node), &format!(":{}", self.port + 2 * node));
        }
        let show_status =
            "curl() { command curl --silent --show-error --write-out '\\nstatus %{http_code}\\n' \"$@\"; }";
        let program = Path::new(env!("CARGO_BIN_EXE_quorate")).parent().expect("the program has a parent folder");
        let path = std::env::var("PATH").unwrap_or_default();
        Command::new("bash")
            .args(["-e", "-c", &format!("{show_status}\n{script}")])
            .env("PATH", format!("{}:{path}", program.display()))
            .env("QUORATE_ENDPOINT", format!("http://127.0.0.1:{}", self.port))
            .current_dir(folder)
            .output()
            .expect("bash is installed")
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        // The process may have exited already.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

fn curl(arguments: &[&str]) -> Output {
    Command::new("curl").arg("--silent").args(arguments).output().expect("curl is installed")
}

#[apply(concurrent_test!)]
fn the_readmes_requests_are_the_first_block_of_the_tutorial() {
    let mut requests = blocks(include_str!("../README.md"));
    requests.retain(|block| block.starts_with("curl "));
    assert_eq!(requests, tour()[..1]);
}

#[apply(concurrent_test!)]
fn the_tutorial_works_as_printed() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let cluster = Cluster::start(folder.path());
    let log = fs::read_to_string(folder.path().join("dev.log")).expect("the log file is readable");
    assert_eq!(log.matches("unoptimized").count(), usize::from(cfg!(debug_assertions)), "{log}");
    let (requests, commands): (Vec<_>, Vec<_>) = tour().into_iter().partition(|block| block.contains("curl "));
    assert_eq!(requests.len(), STATUSES.len(), "STATUSES does not match the tutorial's blocks");
    for (block, expected) in requests.iter().zip(STATUSES) {
        cluster.assert_statuses(block, expected, folder.path());
    }
    assert!(commands.iter().any(|block| block.contains("quorate bench ")), "the tutorial has no bench command");
    for block in commands {
        let output = cluster.run(&block, folder.path());
        let (text, errors) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
        assert!(output.status.success(), "{block}\nended with {}:\n{text}\n{errors}", output.status);
    }
}

#[apply(concurrent_test!)]
fn requests_on_the_api_page_get_the_documented_statuses() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let cluster = Cluster::start(folder.path());
    let page = blocks(include_str!("../docs/use/api.md"));
    assert!(
        page.iter().map(|block| documented_statuses(block).len()).sum::<usize>() > 20,
        "the page has too few requests"
    );
    for block in &page {
        cluster.assert_statuses(block, &documented_statuses(block), folder.path());
    }
}

/// Each script starts its own cluster, and checks its own results.
#[apply(long_tier!)]
#[apply(concurrent_test!)]
fn the_example_scripts_succeed() {
    let program = Path::new(env!("CARGO_BIN_EXE_quorate")).parent().expect("the program has a parent folder");
    let path = format!("{}:{}", program.display(), std::env::var("PATH").unwrap_or_default());
    for example in ["catalogue.sh", "ledger.sh", "sensors.sh"] {
        let script = Path::new("docs/examples").join(example);
        let output =
            Command::new("bash").arg(script).env("PATH", &path).env("PORT", base_port().to_string()).output().unwrap();
        let (text, errors) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
        assert!(output.status.success(), "{example} ended with {}:\n{text}\n{errors}", output.status);
    }
}
