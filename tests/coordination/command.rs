//! `quorate lock`: the command runs only while the lock is held, whoever ends whom.

use std::io::{BufRead as _, BufReader, Read as _};
use std::process::{Child, Command, Stdio};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::json;

use crate::http::{Http, refused};
use crate::support;

/// Says that it runs, then waits; SIGTERM ends it after a while, with code 5.
const WAITS: &str =
    "trap 'sleep 0.3; echo ended; exit 5' TERM; echo \"token $QUORATE_LOCK_TOKEN\"; while :; do sleep 0.05; done";

fn lock(url: &str, ttl: &str, script: &str) -> Child {
    let arguments = ["--endpoint", url, "lock", "nightly", "--ttl", ttl, "--", "sh", "-c", script];
    let mut command = Command::new(env!("CARGO_BIN_EXE_quorate"));
    command.args(arguments).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
}

/// The exit code, and what standard output had behind its first line, and standard error.
fn end(mut child: Child, mut out: impl std::io::Read) -> (Option<i32>, String, String) {
    let (mut rest, mut notes) = (String::new(), String::new());
    out.read_to_string(&mut rest).unwrap();
    child.stderr.take().unwrap().read_to_string(&mut notes).unwrap();
    (child.wait().unwrap().code(), rest, notes)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_command_runs_under_a_lock_and_its_exit_code_is_passed_on() {
    let node = support::single_node().await;
    let http = Http::new(&node.url);
    let mut child = lock(&node.url, "30s", "exit 7");
    let out = child.stdout.take().unwrap();
    let (code, _, notes) = end(child, out);
    assert_eq!(code, Some(7), "{notes}");
    http.refused(&refused("GET", "/v1/locks/nightly", 404, "lock_not_held")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_signal_ends_the_command_first_and_then_the_lock() {
    let node = support::single_node().await;
    let http = Http::new(&node.url);
    let mut child = lock(&node.url, "30s", WAITS);
    let mut out = BufReader::new(child.stdout.take().unwrap());
    let mut first = String::new();
    out.read_line(&mut first).unwrap();
    let held: serde_json::Value = http.get("/v1/locks/nightly").await.json().await.unwrap();
    assert_eq!(first.trim(), format!("token {}", held["fencing_token"]));
    kill_process(Pid::from_child(&child), Signal::TERM).unwrap();
    let (code, rest, notes) = end(child, out);
    assert_eq!((code, rest.as_str()), (Some(5), "ended\n"), "{notes}");
    http.refused(&refused("GET", "/v1/locks/nightly", 404, "lock_not_held")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_command_is_ended_when_its_lock_was_released_by_others() {
    let node = support::single_node().await;
    let http = Http::new(&node.url);
    let mut child = lock(&node.url, "3s", WAITS);
    let mut out = BufReader::new(child.stdout.take().unwrap());
    out.read_line(&mut String::new()).unwrap();
    let held: serde_json::Value = http.get("/v1/locks/nightly").await.json().await.unwrap();
    let gone = http.send("DELETE", &format!("/v1/kv/{}", held["key"].as_str().unwrap()), &[], "").await;
    assert_eq!(gone.json::<serde_json::Value>().await.unwrap()["deleted"], json!(1));
    let (code, rest, notes) = end(child, out);
    assert_eq!((code, rest.as_str()), (Some(3), "ended\n"), "{notes}");
    assert!(notes.contains("the lock is lost: another client released it"), "{notes}");
}
