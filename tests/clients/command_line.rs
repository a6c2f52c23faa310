//! What the program prints and how it exits: golden scripts over the real binary and a server with fixed answers.
//!
//! `UPDATE_GOLDENFILES=1 cargo test clients::` rewrites the expected outputs; read the difference before keeping
//! it.

use std::error::Error;
use std::ffi::OsString;
use std::fmt::Write as _;
use std::io::{Read as _, Write as _};
use std::os::unix::ffi::OsStringExt as _;
use std::process::{Command, Output, Stdio};

use rustix::pty::{OpenptFlags, grantpt, openpt, ptsname, unlockpt};

use crate::fake::{Reaction, Request, Server, json, nobody, problem};

const RECORD: &str = r#""value":"hello","create_revision":3,"mod_revision":7,"version":2,"lease":0"#;

/// The fixed responses of the fake server.
fn react(request: &Request) -> Reaction {
    let (path, query) = request.target.split_once('?').unwrap_or((&request.target, ""));
    let put = r#"{"key":"greeting","create_revision":7,"mod_revision":7,"version":1,"lease":0}"#;
    match (request.method.as_str(), path) {
        ("PUT", "/v1/kv/old") => json(200, &put.replace("\"version\":1", "\"version\":4")),
        ("PUT", "/v1/kv/taken") => problem(412, "precondition_failed", false, "not_applied"),
        ("PUT", "/v1/kv/lost") => problem(504, "outcome_unknown", true, "unknown"),
        ("PUT", "/v1/quotas/low/") => problem(409, "conflict", false, "not_applied"),
        ("DELETE" | "PUT", "/v1/quotas/t/") => json(200, QUOTA),
        ("PUT", "/v1/quotas") => json(202, &QUOTA.replace("t/", "").replace("900", "null").replace("false", "true")),
        ("PUT", _) => json(201, put),
        ("GET", "/v1/kv/greeting") => {
            let headers = [
                ("quorate-revision", "9"),
                ("etag", "\"7\""),
                ("quorate-create-revision", "3"),
                ("quorate-version", "2"),
                ("quorate-lease", "0"),
            ];
            let headers = headers.map(|(name, value)| (name.to_owned(), value.to_owned()));
            Reaction::Answer { status: 200, headers: headers.into(), body: b"hello".into() }
        }
        ("GET" | "DELETE", "/v1/kv/absent") => problem(404, "key_not_found", false, "not_applied"),
        ("DELETE", "/v1/backups/main") => {
            json(200, r#"{"name":"main","dry_run":false,"declared":null,"store":null,"warnings":[]}"#)
        }
        ("DELETE", "/v1/kv") => json(200, r#"{"deleted":3,"revision":8}"#),
        ("DELETE", _) => json(200, r#"{"deleted":1,"revision":8}"#),
        ("GET", "/v1/kv") if query.contains("keys_only=true") => json(
            200,
            r#"{"revision":9,"count":1,"items":[{"key":"greeting","create_revision":3,"mod_revision":7,"version":2,"lease":0}]}"#,
        ),
        ("GET", "/v1/kv") if query.contains("cursor=") => {
            json(200, &format!(r#"{{"revision":9,"count":2,"items":[{{"key_base64":"//8=",{RECORD}}}]}}"#))
        }
        ("GET", "/v1/kv") if query.starts_with("start=none") => json(200, r#"{"revision":9,"count":0,"items":[]}"#),
        ("GET", "/v1/kv") => {
            json(200, &format!(r#"{{"revision":9,"count":2,"items":[{{"key":"a\tb",{RECORD}}}],"next_cursor":"c"}}"#))
        }
        ("POST", "/v1/txn") => json(
            200,
            &format!(
                r#"{{"succeeded":true,"revision":9,"responses":[{{"put":{put}}},{{"delete":{{"deleted":2}}}},
                    {{"get":{{"count":1,"items":[{{"key":"greeting",{RECORD}}}]}}}}]}}"#
            ),
        ),
        ("GET", "/v1/backups") => json(200, BACKUPS),
        ("POST", "/v1/backups") => json(201, DECLARED),
        ("PATCH", "/v1/backups/main") => json(200, &DECLARED.replace("\"dry_run\":false", "\"dry_run\":true")),
        ("GET", "/v1/quotas") => json(200, QUOTAS),
        ("GET", "/v1/status") => json(200, STATUS),
        ("GET", "/v1/cluster") => json(200, CLUSTER),
        ("POST", "/v1/cluster/leader") if request.body == b"{\"to\":1}" => json(200, &leader(1, false)),
        ("POST", "/v1/cluster/leader") => problem(409, "conflict", false, "not_applied"),
        _ => problem(404, "not_found", false, "not_applied"),
    }
}

/// The response to a leadership transfer.
fn leader(id: u64, moved: bool) -> String {
    format!(r#"{{"leader":{{"id":{id},"name":"n{id}","client_url":"http://h{id}:7480"}},"term":2,"moved":{moved}}}"#)
}

const FIXTURES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures");

/// One backup target that is healthy except for a failed drill, and one that was declared in another cluster.
const BACKUPS: &str = r#"{"backups":[
    {"name":"main","url":"s3://bucket/prefix","encrypted":true,"durable":true,"active":2,"candidates":[1,2,3],"archived_index":90,
     "archived_revision":80,"rpo_ms":700,"full":null,"full_under_way":true,"objects":7,"bytes":7000,"troubles":[],"origin":"api",
     "declared":{"name":"main","url":"s3://bucket/prefix"},"idle":null,"errors":0,"held_entries":3,
     "proofs":{"verified_unix_ms":null,"read_unix_ms":null,"drilled_unix_ms":null,"drills_here":true,"drill_error":"no room",
               "failed":{"time_unix_ms":1700000000000,"finding":"drill: x is missing"}}},
    {"name":"old","url":"file:///srv/old","encrypted":true,"durable":false,"active":null,"candidates":[],"archived_index":null,
     "archived_revision":null,"rpo_ms":null,"full":null,"full_under_way":false,"objects":null,"bytes":null,"troubles":[],"origin":"api",
     "declared":{"name":"old","url":"file:///srv/old"},"idle":"it was declared in the cluster 7","errors":0,"held_entries":null,
     "proofs":null}]}"#;

/// The response to adding or changing a backup target.
const DECLARED: &str = r#"{"name":"main","dry_run":false,"declared":{"name":"main","url":"s3://bucket/prefix"},
    "store":{"made":true,"can_delete":false,"skew_ms":12,"clusters":[]},"warnings":["objects are NOT encrypted"]}"#;

const QUOTA: &str = r#"{"prefix":"t/","limit_bytes":1000,"used_bytes":900,"counting":false}"#;

const QUOTAS: &str = r#"{"prefix":"","limit_bytes":null,"used_bytes":2048,"counting":false,"quotas":[
    {"prefix_base64":"//8=","limit_bytes":4096,"used_bytes":null,"counting":true},
    {"prefix":"t/","limit_bytes":1000,"used_bytes":900,"counting":false}]}"#;

pub(crate) const STATUS: &str = r#"{"name":"n1","id":1,"cluster_id":5,"version":"0.1.0","role":"leader",
    "leader":{"id":1,"name":"n1","client_url":"http://h1:7480"},"term":2,"last_log_index":12,"commit_index":12,
    "applied_index":11,"snapshot_index":null,"purged_index":null,"revision":9,"compacted_revision":0,"state_hash":"00",
    "sizes":{"log_bytes":1,"state_bytes":2,"overlay_bytes":3,"snapshot_bytes":4},"ready":true,"not_ready_reason":null,
    "peer_addr":"h1:7481","client_url":"http://h1:7480","zone":"","timers":
    {"heartbeat_ms":50,"election_min_ms":150,"election_max_ms":300}}"#;

const CLUSTER: &str = r#"{"cluster_id":5,"term":2,"leader":1,"view":"leader","members":[
    {"id":1,"name":"n1","role":"voter","zone":"dc1","peer_addr":"h1:7481","client_url":"http://h1:7480","reachable":true,
     "matched_index":12,"lag_entries":0,"rtt_ms":0.25},
    {"id":2,"name":"n2","role":"learner","zone":"","peer_addr":"h2:7481","client_url":"","reachable":false,
     "matched_index":null,"lag_entries":null,"rtt_ms":null}],
    "quorum":{"voters":1,"needed":1,"reachable":1,"spare":0}}"#;

/// Runs the `quorate …` lines of a script. `feed TEXT` sets the next command's standard input, `file NAME TEXT` creates
/// a file in the working directory, and `half NAME FILE` creates one with the first half of FILE.
struct Runner {
    server: Server,
    nobody: String,
    directory: tempfile::TempDir,
    input: Option<String>,
}

impl Runner {
    fn new() -> Self {
        let directory = tempfile::tempdir().expect("a temporary directory");
        Self { server: Server::start(|_, request| react(request)), nobody: nobody(), directory, input: None }
    }

    fn quorate(&mut self, arguments: &[String]) -> std::io::Result<Output> {
        let mut command = Command::new(env!("CARGO_BIN_EXE_quorate"));
        command.env_clear().env("QUORATE_ENDPOINT", &self.server.url).current_dir(self.directory.path());
        command.args(arguments).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn()?;
        let input = self.input.take().unwrap_or_default();
        // A command that does not read its input may be gone already.
        let _ = child.stdin.take().map(|mut stdin| stdin.write_all(input.as_bytes()));
        child.wait_with_output()
    }
}

impl goldenscript::Runner for Runner {
    type Command = goldenscript::Command;

    fn run(&mut self, command: &goldenscript::Command, _: &goldenscript::Context) -> Result<String, Box<dyn Error>> {
        let nobody_tls = self.nobody.replace("http:", "https:");
        let line = command.name.replace("NOBODY_TLS", &nobody_tls);
        let line = line.replace("NOBODY", &self.nobody).replace("SERVER", &self.server.url);
        let line = line.replace("FIXTURES", FIXTURES);
        let mut words = words(&line);
        let arguments = words.split_off(1);
        match (words.concat().as_str(), &arguments[..]) {
            ("feed", [text]) => {
                self.input = Some(text.clone());
                return Ok(String::new());
            }
            ("file", [name, text]) => {
                std::fs::write(self.directory.path().join(name), text.replace("\\n", "\n"))?;
                return Ok(String::new());
            }
            // Cut in the middle, as by an interrupted copy.
            ("half", [name, original]) => {
                let bytes = std::fs::read(original)?;
                std::fs::write(self.directory.path().join(name), &bytes[..bytes.len() / 2])?;
                return Ok(String::new());
            }
            ("quorate", _) => {}
            _ => return Err(format!("unknown command {line}").into()),
        }
        let output = self.quorate(&arguments)?;
        let mut text = String::from_utf8(output.stdout)?;
        let errors = String::from_utf8(output.stderr)?;
        if !text.is_empty() && !text.ends_with('\n') {
            text += "⏎\n";
        }
        for line in errors.lines() {
            // The number of attempts within a deadline varies.
            let line = match line
                .split_once(" attempted)")
                .and_then(|(before, after)| Some((before.rsplit_once('(')?.0, after)))
            {
                Some((before, after)) => format!("{before}(… attempted){after}"),
                None => line.to_owned(),
            };
            writeln!(text, "stderr: {line}")?;
        }
        match output.status.code() {
            Some(0) => {}
            Some(code) => writeln!(text, "exit: {code}")?,
            None => writeln!(text, "killed: {}", output.status)?,
        }
        // The expected output must not depend on the build.
        let text = text.replace(&format!("(commit {}, ", option_env!("QUORATE_COMMIT").unwrap_or_default()), "(");
        let text = text.replace(&nobody_tls, "NOBODY_TLS");
        Ok(text.replace(&self.server.url, "SERVER").replace(&self.nobody, "NOBODY").replace(FIXTURES, "FIXTURES"))
    }
}

/// Splits a line into words like a shell, but handles only spaces and single quotes.
fn words(line: &str) -> Vec<String> {
    let mut words = vec![String::new()];
    let mut quoted = false;
    for character in line.chars() {
        match character {
            '\'' => quoted = !quoted,
            ' ' if !quoted => words.push(String::new()),
            other => words.last_mut().expect("there is always one word").push(other),
        }
    }
    words
}

fn script(name: &str) {
    let path = format!("{}/tests/clients/scripts/{name}", env!("CARGO_MANIFEST_DIR"));
    goldenscript::run(&mut Runner::new(), path).expect("the script can be read");
}

#[apply(concurrent_test!)]
fn help_texts_match_the_golden_file() {
    script("help");
}

#[apply(concurrent_test!)]
fn wrong_usage_is_one_line_and_exit_code_2() {
    script("usage");
}

#[apply(concurrent_test!)]
fn text_and_json_outputs_match_the_golden_file() {
    script("output");
}

#[apply(concurrent_test!)]
fn the_cli_checks_history_files_for_linearizability_and_rejects_invalid_files() {
    script("history");
}

/// A minimal container image has no root certificates.
#[apply(concurrent_test!)]
fn without_root_certificates_http_works_and_the_https_error_names_the_missing_package() {
    let server = Server::start(|_, request| react(request));
    let quorate = |arguments: &[&str]| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_quorate"));
        command.env_clear().env("SSL_CERT_FILE", "/dev/null").args(arguments);
        command.envs([("AWS_ACCESS_KEY_ID", "test"), ("AWS_SECRET_ACCESS_KEY", "test")]);
        let output = command.stdin(Stdio::null()).output().unwrap();
        (output.status.code(), String::from_utf8_lossy(&output.stderr).into_owned())
    };
    assert_eq!(quorate(&["status", "--endpoint", &server.url]), (Some(0), "quorate: version 0.1.0 on n1\n".into()));
    let list = |endpoint: &str| {
        quorate(&["backup", "list", "s3://bucket/x", "--store-option", &format!("endpoint={endpoint}")])
    };
    let (_, errors) = list(&server.url);
    assert!(errors.contains("because of not_found"), "the store was asked: {errors}");
    let (code, errors) = list("https://127.0.0.1:9");
    assert!(code == Some(2) && errors.contains("the package ca-certificates"), "{code:?}: {errors}");
}

#[apply(concurrent_test!)]
fn a_closed_standard_output_ends_a_command_quietly() {
    let server = Server::start(|_, request| react(request));
    for arguments in [&["get", "greeting"][..], &["list"], &["--help"], &["completions", "bash"], &["status"]] {
        let mut command = Command::new(env!("CARGO_BIN_EXE_quorate"));
        command.env_clear().env("QUORATE_ENDPOINT", &server.url).args(arguments);
        let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        drop(child.stdout.take());
        let output = child.wait_with_output().unwrap();
        assert_eq!(
            (output.status.code(), String::from_utf8_lossy(&output.stderr).as_ref()),
            (Some(0), ""),
            "{arguments:?}"
        );
    }
}

/// A child that is killed with its test.
struct Child(std::process::Child);

impl Drop for Child {
    fn drop(&mut self) {
        // The child may have exited already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[apply(concurrent_test!)]
fn bench_refuses_to_start_without_a_file_descriptor_for_each_client() {
    let server = Server::start(|_, _| Reaction::Answer { status: 200, headers: Vec::new(), body: Vec::new() });
    let bench = |limit: &str| {
        let mut command = Command::new("sh");
        command.args(["-c", &format!("{limit}; exec \"$0\" \"$@\""), env!("CARGO_BIN_EXE_quorate"), "bench", "put"]);
        command.args(["--endpoint", &server.url, "--clients", "200", "--duration", "300ms", "--output", "json"]);
        command.output().unwrap()
    };
    let output = bench("ulimit -Sn 100");
    let report: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
    assert!(report["operations"].as_u64() > Some(0) && report["unavailable"] == 0, "{report}");
    let output = bench("ulimit -n 100");
    let said = String::from_utf8_lossy(&output.stderr);
    assert_eq!((output.status.code(), output.stdout.as_slice()), (Some(2), &b""[..]), "{said}");
    assert!(said.contains("--clients is 200") && said.contains("the open file limit is 100;"), "{said}");
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
fn bench_reports_as_text_and_as_json() {
    let server = Server::start(|_, _| Reaction::Answer { status: 200, headers: Vec::new(), body: Vec::new() });
    let bench = |kind: &str, endpoint: &str, format: &str| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_quorate"));
        command.env_clear().args(["bench", kind, "--endpoint", endpoint, "--output", format]);
        command.args(["--clients", "3", "--duration", "500ms", "--keys", "10"]).output().unwrap()
    };
    for kind in ["put", "get", "stale", "mixed", "txn"] {
        let output = bench(kind, &server.url, "json");
        let report: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
        assert_eq!((output.status.code(), output.stderr.as_slice()), (Some(0), &b""[..]));
        assert_eq!((&report["kind"], &report["clients"]), (&kind.into(), &3.into()));
        assert!(report["operations"].as_u64() > Some(0) && report["latency_us"]["p99"].as_u64() > Some(0), "{report}");
    }
    let output = bench("mixed", &server.url, "text");
    assert_eq!(String::from_utf8_lossy(&output.stderr).contains("unoptimized"), cfg!(debug_assertions), "{output:?}");
    let text = String::from_utf8(output.stdout).unwrap();
    // On a busy machine, the run takes longer than `--duration`.
    let took = text
        .strip_prefix("mixed: 3 clients, 10 keys, 256-byte values, ")
        .and_then(|rest| rest.split_once(" s\n  rate "));
    assert!(took.is_some_and(|(took, _)| took.parse::<f64>().is_ok_and(|took| took >= 0.5)), "{text}");
    let output = bench("put", &nobody(), "text");
    assert_eq!(output.status.code(), Some(3));
    assert_eq!(String::from_utf8_lossy(&output.stderr), "quorate: no request succeeded\n");
}

#[apply(concurrent_test!)]
fn settings_come_from_flags_over_environment_over_file() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("node.toml");
    std::fs::write(&file, "name = 'from-file'\ndata_dir = 'd'\nrtt = '7s'\nzone = 'z'\n").unwrap();
    // Each source sets a different invalid `--rtt`, so the error shows which source took precedence.
    let refusal = |environment: &[(&str, &str)], flags: &[&str]| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_quorate"));
        command.env_clear().envs(environment.iter().copied()).arg("serve").arg("--config").arg(&file).args(flags);
        let output = command.output().unwrap();
        assert_eq!((output.status.code(), output.stdout.is_empty()), (Some(2), true));
        String::from_utf8(output.stderr).unwrap()
    };
    assert_eq!(refusal(&[], &[]), "quorate: --rtt is 7s; it must be 1ms to 2s\n");
    let environment = [("QUORATE_RTT", "8s")];
    assert_eq!(refusal(&environment, &[]), "quorate: --rtt is 8s; it must be 1ms to 2s\n");
    assert_eq!(refusal(&environment, &["--rtt", "9s"]), "quorate: --rtt is 9s; it must be 1ms to 2s\n");
}

/// Runs a command in a pseudo-terminal with this input. Returns the terminal's output.
pub(crate) fn at_terminal(mut command: Command, typed: &str) -> String {
    let mut terminal = std::fs::File::from(openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY).unwrap());
    grantpt(&terminal).unwrap();
    unlockpt(&terminal).unwrap();
    let path = OsString::from_vec(ptsname(&terminal, Vec::new()).unwrap().into_bytes());
    let end = || std::fs::File::options().read(true).write(true).open(&path).unwrap();
    let mut child = Child(command.stdin(end()).stdout(end()).stderr(end()).spawn().unwrap());
    // `command` holds the terminal's descriptors open.
    drop(command);
    terminal.write_all(typed.as_bytes()).unwrap();
    let mut seen = Vec::new();
    // The read fails once the child has closed the terminal.
    let _ = terminal.read_to_end(&mut seen);
    child.0.wait().unwrap();
    String::from_utf8(seen).unwrap()
}

#[apply(concurrent_test!)]
fn deleting_all_keys_at_a_terminal_shows_their_number_and_needs_confirmation() {
    let server = Server::start(|_, request| react(request));
    let delete = |arguments: &[&str], typed: &str| {
        let before = server.requests().len();
        let mut command = Command::new(env!("CARGO_BIN_EXE_quorate"));
        command.env_clear().env("QUORATE_ENDPOINT", &server.url).arg("del").args(arguments);
        let seen = at_terminal(command, typed);
        (seen, server.requests()[before..].iter().any(|request| request.method == "DELETE"))
    };
    for everything in [&["--prefix", ""][..], &["--prefix="]] {
        let (seen, deleted) = delete(everything, "no\n");
        assert!(seen.contains("this deletes all 1 keys") && seen.contains("nothing was changed") && !deleted, "{seen}");
        let (seen, deleted) = delete(everything, "yes\n");
        assert!(seen.contains("deleted 3 at revision 8") && deleted, "{seen}");
    }
    for unasked in [&["--prefix", "", "--yes"][..], &["--prefix", "p"]] {
        let (seen, deleted) = delete(unasked, "");
        assert!(!seen.contains("type yes") && deleted, "{seen}");
    }
}

#[apply(concurrent_test!)]
fn unknown_environment_variables_cause_a_warning() {
    let server = Server::start(|_, request| react(request));
    let mut command = Command::new(env!("CARGO_BIN_EXE_quorate"));
    command.env_clear().env("QUORATE_ENDPOINT", &server.url).env("QUORATE_TIMEOUTS", "1s").args(["get", "greeting"]);
    let seen = at_terminal(command, "");
    assert!(seen.contains("unknown environment variable QUORATE_TIMEOUTS") && seen.contains("hello"), "{seen}");
    // A node logs the warning. This one exits at once, because it has no `--initial-cluster`.
    let (directory, addresses) = (tempfile::tempdir().unwrap(), [nobody(), nobody()]);
    let [clients, members] = addresses.each_ref().map(|url| url.trim_start_matches("http://"));
    let mut node = Command::new(env!("CARGO_BIN_EXE_quorate"));
    node.env_clear().env("QUORATE_ZONES", "dc1").current_dir(&directory);
    node.args(["serve", "--name", "n1", "--data-dir", "n1", "--client-addr", clients, "--peer-addr", members]);
    let said = String::from_utf8(node.output().unwrap().stderr).unwrap();
    assert!(said.lines().any(|line| line.contains(" WARN ") && line.contains("QUORATE_ZONES")), "{said}");
}

#[apply(concurrent_test!)]
fn quotes_and_whitespace_around_variables_are_ignored() {
    let server = Server::start(|_, request| react(request));
    let run = |variables: &[(&str, &str)], arguments: &[&str]| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_quorate"));
        command.env_clear().envs(variables.iter().copied()).args(arguments).output().unwrap()
    };
    for endpoints in [format!("\"{}\"\r", server.url), format!(" '{},{}' ", server.url, server.url)] {
        let output = run(&[("QUORATE_ENDPOINT", &endpoints), ("QUORATE_TIMEOUT", " ")], &["get", "greeting"]);
        assert_eq!(output.stdout, b"hello", "{output:?}");
    }
    let serve = |variables: &[(&str, &str)]| {
        let output = run(variables, &["serve", "--rtt", "7s"]);
        assert_eq!(output.status.code(), Some(2));
        String::from_utf8(output.stderr).unwrap()
    };
    // The only error is about `--rtt`, so the variables were accepted.
    let messy =
        [("QUORATE_NAME", "\"n1\""), ("QUORATE_DATA_DIR", "d\r"), ("QUORATE_JOIN", ""), ("QUORATE_LEARNER", "'true'")];
    assert_eq!(serve(&messy), "quorate: --rtt is 7s; it must be 1ms to 2s\n");
    let blank = serve(&[("QUORATE_NAME", "\"\""), ("QUORATE_DATADIR", "d"), ("QUORATE_PORT", "tcp://10.0.0.1:7480")]);
    assert!(blank.starts_with("quorate: --name is missing;"), "{blank}");
    assert!(blank.ends_with("; unknown environment variables: QUORATE_DATADIR\n"), "{blank}");
}

#[apply(concurrent_test!)]
fn a_secret_given_in_place_of_its_file_is_not_printed() {
    let mut runner = Runner::new();
    for (command, flag) in [
        ("get a", "--token-file"),
        ("get a --cert c.crt", "--cert-key"),
        ("import NOBODY --source-cert c.crt", "--source-cert-key"),
        ("serve --name n1 --data-dir d", "--setup-secret-file"),
        ("serve --name n1 --data-dir d --tls-cert c.crt --tls-ca ca.crt", "--tls-key"),
        ("serve --name n1 --data-dir d", "--encryption-key-from"),
        ("backup keys check file:///absent", "--identity"),
        ("backup copy file:///absent/a file:///absent/a", "--credentials-file"),
        ("backup copy file:///absent/a file:///absent/a", "--to-credentials-file"),
    ] {
        // The second secret is too long for a file name, which causes a different I/O error.
        for secret in ["hunter2".to_owned(), "hunter2".repeat(50)] {
            let line = format!("{} {flag} {secret}", command.replace("NOBODY", &runner.nobody));
            let output = runner.quorate(&words(&line)).unwrap();
            let error = String::from_utf8(output.stderr).unwrap();
            assert_eq!(output.status.code(), Some(2), "{flag}: {error}");
            assert!(error.contains(&format!("given by {flag}: ")) && error.contains("os error"), "{flag}: {error}");
            assert!(!error.contains("hunter2"), "{flag}: {error}");
        }
    }
}
