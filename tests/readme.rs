//! README's five-minute tour, the page on the HTTP API and the examples, run as they are printed.
//!
//! Method: every `sh` block is run by bash against `quorate dev` on a fresh directory, with nothing changed but
//! the ports and the length of the benchmark; each `curl` also prints the status it got, and the statuses are compared.
//! Needs bash and curl, as the pages themselves do. Leaves out: what bodies hold; the contract tests look at those.

use std::fs;
use std::net::TcpListener;
use std::path::Path;
use std::process::{Child, Command, Output, Stdio};
use std::sync::atomic::{AtomicU16, Ordering};
use std::thread;
use std::time::{Duration, Instant};

/// What the `curl` commands of each block that has some are answered with, in the order of the tour.
const STATUSES: [&[u16]; 5] = [&[201, 200], &[200, 200, 412], &[200], &[200, 200, 200, 200], &[200, 200]];
/// How long three nodes on one machine may take to elect a leader.
const READY_MAX: Duration = Duration::from_secs(60);
/// Between two looks at whether they have.
const READY_INTERVAL: Duration = Duration::from_millis(100);
/// Ports of `quorate dev`: two for each of three nodes.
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

/// The statuses that a block says itself, each in a comment behind its command.
fn promised(block: &str) -> Vec<u16> {
    let comments = block.lines().filter_map(|line| Some(line.split_once(" # ")?.1));
    comments.map(|comment| comment.get(..3).and_then(|status| status.parse().ok()).expect("a status")).collect()
}

/// The first of as many neighbouring ports as a cluster takes, all free now.
fn base_port() -> u16 {
    /// Tests of this file run side by side.
    static CLUSTERS: AtomicU16 = AtomicU16::new(0);
    let all_free = |base: &u16| (*base..*base + PORTS).all(|port| TcpListener::bind(("127.0.0.1", port)).is_ok());
    // Below those that the system gives to outgoing connections, so that none is taken before its node listens.
    let own = CLUSTERS.fetch_add(500, Ordering::Relaxed);
    let start = 22_000 + own + u16::try_from(std::process::id() % 8_500).expect("below 8,500");
    (start..start + 500).step_by(usize::from(PORTS)).find(all_free).expect("eight neighbouring ports are free")
}

/// A cluster of three nodes in one process, stopped when the test ends.
struct Cluster {
    process: Child,
    port: u16,
}

impl Cluster {
    fn start(folder: &Path) -> Self {
        let port = base_port();
        let log = fs::File::create(folder.join("dev.log")).expect("the folder takes a file");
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

    /// Runs a block, which must end with success, and whose requests must be answered with these statuses.
    fn answers(&self, block: &str, expected: &[u16], folder: &Path) {
        let output = self.run(block, folder);
        let text = String::from_utf8_lossy(&output.stdout);
        let statuses: Vec<u16> =
            text.lines().filter_map(|line| line.strip_prefix("status ")).filter_map(|code| code.parse().ok()).collect();
        let errors = String::from_utf8_lossy(&output.stderr);
        assert_eq!(statuses, expected, "{block}\nanswered\n{text}\n{errors}");
        assert!(output.status.success(), "{block}\nended with {}:\n{text}\n{errors}", output.status);
    }

    /// Runs a block as it is printed, but for ports and the length of the benchmark.
    fn run(&self, block: &str, folder: &Path) -> Output {
        let mut script = block.replace("--duration 5s", "--duration 1s");
        for node in 0..3 {
            script = script.replace(&format!(":{}", 7480 + 2 * node), &format!(":{}", self.port + 2 * node));
        }
        let show_status =
            "curl() { command curl --silent --show-error --write-out '\\nstatus %{http_code}\\n' \"$@\"; }";
        let program = Path::new(env!("CARGO_BIN_EXE_quorate")).parent().expect("a program lies in a folder");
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
        // It may have ended by itself; then there is nothing to stop.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

fn curl(arguments: &[&str]) -> Output {
    Command::new("curl").arg("--silent").args(arguments).output().expect("curl is installed")
}

#[test]
fn the_readmes_requests_are_the_first_block_of_the_tutorial() {
    let mut requests = blocks(include_str!("../README.md"));
    requests.retain(|block| block.starts_with("curl "));
    assert_eq!(requests, tour()[..1]);
}

#[test]
fn the_tutorial_works_as_printed() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let cluster = Cluster::start(folder.path());
    let (requests, commands): (Vec<_>, Vec<_>) = tour().into_iter().partition(|block| block.contains("curl "));
    assert_eq!(requests.len(), STATUSES.len(), "the tour has other blocks than this test knows");
    for (block, expected) in requests.iter().zip(STATUSES) {
        cluster.answers(block, expected, folder.path());
    }
    assert!(commands.iter().any(|block| block.contains("quorate bench ")), "the tour has lost its commands");
    for block in commands {
        let output = cluster.run(&block, folder.path());
        let (text, errors) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
        assert!(output.status.success(), "{block}\nended with {}:\n{text}\n{errors}", output.status);
    }
}

#[test]
fn the_commands_on_the_page_of_the_api_are_answered_as_it_says() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let cluster = Cluster::start(folder.path());
    let page = blocks(include_str!("../docs/use/api.md"));
    assert!(page.iter().map(|block| promised(block).len()).sum::<usize>() > 20, "the page has lost its commands");
    for block in &page {
        cluster.answers(block, &promised(block), folder.path());
    }
}

/// Each starts a cluster of its own, and ends with success only if it found what it says.
#[test]
fn the_examples_run_to_their_end() {
    let program = Path::new(env!("CARGO_BIN_EXE_quorate")).parent().expect("a program lies in a folder");
    let path = format!("{}:{}", program.display(), std::env::var("PATH").unwrap_or_default());
    for example in ["catalogue.sh", "ledger.sh", "sensors.sh"] {
        let script = Path::new("docs/examples").join(example);
        let output =
            Command::new("bash").arg(script).env("PATH", &path).env("PORT", base_port().to_string()).output().unwrap();
        let (text, errors) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
        assert!(output.status.success(), "{example} ended with {}:\n{text}\n{errors}", output.status);
    }
}
