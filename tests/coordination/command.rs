//! `quorate lock`: the command and its processes run only while the lock is held.

use std::io::{BufRead as _, BufReader, Read as _};
use std::os::unix::process::CommandExt as _;
use std::process::{Child, ChildStdout, Command, Stdio};

#[cfg(target_os = "linux")]
use rustix::process::test_kill_process;
use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use serde_json::json;

use crate::http::{Http, refused};
use crate::support;

/// Prints its fencing token and waits. On SIGTERM it exits with code 5 after a short delay.
const WAITS: &str =
    "trap 'sleep 0.3; echo ended; exit 5' TERM; echo \"token $QUORATE_LOCK_TOKEN\"; while :; do sleep 0.05; done";

fn lock(url: &str, ttl: &str, script: &str) -> Child {
    let arguments = ["--endpoint", url, "lock", "nightly", "--ttl", ttl, "--", "sh", "-c", script];
    let mut command = Command::new(env!("CARGO_BIN_EXE_quorate"));
    command
        .args(arguments)
        .process_group(0)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap()
}

/// Waits for the exit. Returns the exit code, the unread standard output, and standard error.
fn end(mut child: Child, mut out: impl std::io::Read) -> (Option<i32>, String, String) {
    let (mut rest, mut notes) = (String::new(), String::new());
    out.read_to_string(&mut rest).unwrap();
    child.stderr.take().unwrap().read_to_string(&mut notes).unwrap();
    (child.wait().unwrap().code(), rest, notes)
}

#[apply(concurrent_test!)]
async fn a_command_runs_under_a_lock_and_its_exit_code_is_passed_on() {
    let node = support::single_node().await;
    let http = Http::new(&node.url);
    let mut child = lock(&node.url, "30s", "exit 7");
    let out = child.stdout.take().unwrap();
    let (code, _, notes) = end(child, out);
    assert_eq!(code, Some(7), "{notes}");
    http.refused(&refused("GET", "/v1/locks/nightly", 404, "lock_not_held")).await;
}

#[apply(concurrent_test!)]
async fn a_signal_terminates_the_command_before_the_lock_is_released() {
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

#[apply(concurrent_test!)]
async fn a_command_is_terminated_when_another_client_releases_its_lock() {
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

/// A shell script whose subprocess ignores SIGTERM and prints its process id.
#[cfg(target_os = "linux")]
const STUBBORN_STEP: &str = "sh -c 'trap \"\" TERM; echo $$; exec sleep 300'; echo next step";

fn next_line(out: &mut BufReader<ChildStdout>) -> String {
    let mut line = String::new();
    out.read_line(&mut line).unwrap();
    line.trim().to_owned()
}

/// Starts a script whose first line of output is a process id.
fn lock_with_pid(url: &str, ttl: &str, script: &str) -> (Child, BufReader<ChildStdout>, Pid) {
    let mut child = lock(url, ttl, script);
    let mut out = BufReader::new(child.stdout.take().unwrap());
    let pid = Pid::from_raw(next_line(&mut out).parse().unwrap()).unwrap();
    (child, out, pid)
}

#[cfg(target_os = "linux")]
#[apply(concurrent_test!)]
async fn the_next_lock_holder_starts_only_after_the_previous_commands_subprocess_has_exited() {
    let node = support::single_node().await;
    let (first, out, step) = lock_with_pid(&node.url, "6s", STUBBORN_STEP);
    let mut second = lock(&node.url, "30s", &format!("! kill -0 {step}"));
    kill_process(Pid::from_child(&first), Signal::TERM).unwrap();
    let (code, rest, notes) = end(first, out);
    assert_eq!((code, rest.as_str()), (Some(143), ""), "{notes}");
    assert!(second.wait().unwrap().success(), "the step still ran");
}

#[cfg(target_os = "linux")]
#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_subprocess_that_ignores_sigterm_is_killed_when_the_cluster_is_unreachable() {
    let mut cluster = support::cluster(1).await;
    let (child, out, step) = lock_with_pid(&cluster.nodes[0].url, "4s", STUBBORN_STEP);
    cluster.stop(0).await;
    let (code, rest, notes) = end(child, out);
    assert_eq!((code, rest.as_str()), (Some(3), ""), "{notes}");
    assert!(notes.contains("could not be kept alive in time") && test_kill_process(step).is_err(), "{notes}");
}

#[cfg(target_os = "linux")]
#[apply(concurrent_test!)]
async fn a_command_suspended_by_sigstop_is_terminated_without_a_manual_sigcont() {
    let node = support::single_node().await;
    let (child, out, step) = lock_with_pid(&node.url, "4s", &format!("sleep 1; {STUBBORN_STEP}"));
    kill_process_group(Pid::from_child(&child), Signal::STOP).unwrap();
    let (code, rest, notes) = end(child, out);
    assert_eq!((code, rest.as_str()), (Some(3), ""), "{notes}");
    assert!(test_kill_process(step).is_err());
}

#[apply(concurrent_test!)]
async fn signals_are_forwarded_and_the_lock_is_held_until_the_command_exits() {
    let node = support::single_node().await;
    let http = Http::new(&node.url);
    let script =
        "for s in INT HUP QUIT USR1 USR2; do trap \"echo $s\" $s; done; echo $$; until read -r line; do :; done";
    let signals = [
        (Signal::INT, "INT"),
        (Signal::HUP, "HUP"),
        (Signal::QUIT, "QUIT"),
        (Signal::USR1, "USR1"),
        (Signal::USR2, "USR2"),
    ];
    // Under nohup or in the background, some signals are ignored. Children inherit that, unless there is a handler.
    let _handlers = signals.map(|(signal, _)| tokio::signal::unix::signal(signal.as_raw().into()).unwrap());
    let (mut child, mut out, _) = lock_with_pid(&node.url, "30s", script);
    for (signal, name) in signals {
        kill_process(Pid::from_child(&child), signal).unwrap();
        assert_eq!(next_line(&mut out), name);
        assert_eq!(http.get("/v1/locks/nightly").await.status(), 200);
    }
    std::io::Write::write_all(child.stdin.as_mut().unwrap(), b"done\n").unwrap();
    let (code, rest, notes) = end(child, out);
    assert_eq!((code, rest.as_str()), (Some(0), ""), "{notes}");
}

#[apply(concurrent_test!)]
async fn the_command_stays_in_the_process_group_that_has_the_terminal() {
    let node = support::single_node().await;
    let (child, out, command) = lock_with_pid(&node.url, "30s", "echo $$; exec sleep 300");
    assert_eq!(rustix::process::getpgid(Some(command)), Ok(Pid::from_child(&child)));
    kill_process_group(Pid::from_child(&child), Signal::INT).unwrap();
    let (code, _, notes) = end(child, out);
    assert_eq!(code, Some(130), "{notes}");
}

#[apply(concurrent_test!)]
async fn a_background_process_survives_when_the_locked_command_exits_normally() {
    let node = support::single_node().await;
    let (child, out, server) = lock_with_pid(&node.url, "30s", "sleep 300 >/dev/null 2>&1 & echo $!");
    let (code, _, notes) = end(child, out);
    assert_eq!((code, kill_process(server, Signal::KILL)), (Some(0), Ok(())), "{notes}");
}

#[cfg(target_os = "linux")]
#[apply(concurrent_test!)]
async fn the_processes_of_a_killed_lock_end_before_the_next_holder_starts() {
    let node = support::single_node().await;
    // All three ignore SIGTERM. One is an orphan in its own session, and the others have lost their environment.
    let script = "trap '' TERM; (setsid sleep 300 & echo $!); exec env -i sh -c 'sleep 300 & echo $! $$; wait'";
    let mut first = lock(&node.url, "6s", script);
    let mut out = BufReader::new(first.stdout.take().unwrap());
    let pids = [next_line(&mut out), next_line(&mut out)].join(" ");
    // A zombie has no command line.
    let mut second =
        lock(&node.url, "30s", &format!("for pid in {pids}; do ! grep -qs . /proc/$pid/cmdline || exit; done"));
    first.kill().unwrap();
    assert!(second.wait().unwrap().success(), "one of {pids} still ran");
    assert_eq!(end(first, out).0, None);
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn the_command_of_a_killed_candidate_can_clean_up() {
    let node = support::single_node().await;
    let mut command = Command::new(env!("CARGO_BIN_EXE_quorate"));
    command.args(["--endpoint", &node.url, "elect", "scheduler", "me", "--", "sh", "-c", WAITS]);
    let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let mut out = BufReader::new(child.stdout.take().unwrap());
    next_line(&mut out);
    child.kill().unwrap();
    assert_eq!(end(child, out).1, "ended\n");
}
