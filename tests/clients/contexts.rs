//! Contexts: which server a command reaches and with which credentials, and how the file of contexts changes.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use serde_json::{Value, json};

use crate::fake::{Server, problem};

/// A home directory with the contexts `a` and `b`, each with its own server and token.
struct Home {
    dir: tempfile::TempDir,
    /// The servers of the contexts `a` and `b`, and a third server that no context names.
    servers: [Server; 3],
}

struct Outcome {
    code: Option<i32>,
    out: String,
    errors: String,
}

impl Home {
    fn empty() -> Self {
        let server = |_| Server::start(|_, _| problem(403, "permission_denied", false, "not_applied"));
        let home = Self { dir: tempfile::tempdir().unwrap(), servers: std::array::from_fn(server) };
        for name in ["a", "b", "other"] {
            fs::write(home.dir.path().join(format!("{name}.token")), format!("token-{name}\n")).unwrap();
        }
        home
    }

    fn new() -> Self {
        let home = Self::empty();
        home.ok("context set a --endpoint @A --token-file a.token");
        home.ok("context set b --endpoint @B --token-file b.token");
        home.ok("context use a");
        home
    }

    fn file(&self) -> PathBuf {
        self.dir.path().join(".config/quorate/contexts.toml")
    }

    /// Builds a command from a shell-like line: variables, then arguments. `@A`, `@B` and `@C` are the server URLs.
    fn command(&self, line: &str) -> Command {
        let line = ["@A", "@B", "@C"]
            .iter()
            .zip(&self.servers)
            .fold(line.to_owned(), |line, (name, server)| line.replace(name, &server.url));
        let mut command = Command::new(env!("CARGO_BIN_EXE_quorate"));
        command.env_clear().env("HOME", self.dir.path()).current_dir(&self.dir).stdin(Stdio::null());
        let variables: Vec<_> = line.split(' ').map_while(|word| word.split_once('=')).collect();
        command.args(line.split(' ').skip(variables.len())).envs(variables);
        command
    }

    fn run(&self, line: &str) -> Outcome {
        let output = self.command(line).output().unwrap();
        let text = |bytes| String::from_utf8(bytes).unwrap();
        Outcome { code: output.status.code(), out: text(output.stdout), errors: text(output.stderr) }
    }

    fn ok(&self, line: &str) -> String {
        let outcome = self.run(line);
        assert_eq!(outcome.code, Some(0), "{line}: {}", outcome.errors);
        outcome.out
    }

    fn json(&self, line: &str) -> Value {
        serde_json::from_str(&self.ok(&format!("{line} --output json"))).unwrap()
    }

    /// Runs a command. Returns the server and `Authorization` header of each request, and the command's outcome.
    fn reached(&self, line: &str) -> (Vec<String>, Outcome) {
        let before = self.servers.each_ref().map(|server| server.requests().len());
        let outcome = self.run(line);
        let mut reached = Vec::new();
        for ((name, server), before) in ["A", "B", "C"].iter().zip(&self.servers).zip(before) {
            let requests = server.requests().split_off(before);
            reached.extend(
                requests.iter().map(|request| format!("{name} {}", request.header("authorization").unwrap_or("-"))),
            );
        }
        reached.dedup();
        (reached, outcome)
    }
}

#[apply(concurrent_test!)]
fn flags_override_variables_and_variables_override_the_context() {
    let home = Home::new();
    for (line, expected) in [
        ("get k", "A Bearer token-a"),
        ("--context b get k", "B Bearer token-b"),
        ("QUORATE_CONTEXT=b get k", "B Bearer token-b"),
        ("QUORATE_CONTEXT='b' QUORATE_ENDPOINT= get k", "B Bearer token-b"),
        ("QUORATE_CONTEXT=b get k --context a", "A Bearer token-a"),
        ("get k --token-file other.token", "A Bearer token-other"),
        ("QUORATE_TOKEN=mine get k --context b", "B Bearer mine"),
        ("get k --login ada --password-file a.token", "A Basic YWRhOnRva2VuLWE="),
        ("get k --context b --endpoint @B/", "B Bearer token-b"),
    ] {
        let (reached, outcome) = home.reached(line);
        assert_eq!(reached, [expected], "{line}: {}", outcome.errors);
    }
}

#[apply(concurrent_test!)]
fn credentials_are_sent_only_to_the_endpoints_that_they_were_configured_with() {
    let home = Home::new();
    for (line, expected) in [
        ("get k --endpoint @C", "C -"),
        ("QUORATE_ENDPOINT=@C get k", "C -"),
        ("QUORATE_ENDPOINT=\"@C\" get k", "C -"),
        ("QUORATE_CONTEXT=b get k --endpoint @C", "C -"),
        ("QUORATE_ENDPOINT=@C QUORATE_TOKEN=mine get k", "C Bearer mine"),
        ("QUORATE_CONTEXT=a QUORATE_TOKEN=mine get k --context b", "B Bearer token-b"),
        ("QUORATE_CONTEXT=b QUORATE_TOKEN=mine get k --context b", "B Bearer mine"),
        ("QUORATE_ENDPOINT=@C QUORATE_TOKEN=mine get k --context b", "B Bearer token-b"),
        ("QUORATE_ENDPOINT=@C QUORATE_TOKEN_FILE=other.token get k --context b", "B Bearer token-b"),
    ] {
        let (reached, outcome) = home.reached(line);
        assert_eq!(reached, [expected], "{line}: {}", outcome.errors);
    }
    for line in ["get k --context a --endpoint @A,@C", "QUORATE_CONTEXT=a QUORATE_ENDPOINT=@C get k"] {
        let (reached, Outcome { code, errors, .. }) = home.reached(line);
        assert!(
            reached.is_empty() && code == Some(2) && errors.contains("not an endpoint of the context 'a'"),
            "{errors}"
        );
    }
}

#[apply(concurrent_test!)]
fn every_kind_of_command_uses_the_context() {
    let home = Home::new();
    for line in [
        "put k v",
        "status",
        "doctor",
        "doctor --bundle bundle.tar.gz",
        "member list",
        "watch k",
        "lock l -- true",
        "audit verify",
        "backup list main",
        "snapshot save file",
        "export",
        "bench put --clients 1 --duration 200ms",
        "workload --history run --clients 1 --duration 200ms --final-timeout 200ms",
    ] {
        let (reached, outcome) = home.reached(&format!("--context b {line}"));
        assert_eq!(reached, ["B Bearer token-b"], "{line}: {}", outcome.errors);
    }
}

#[apply(concurrent_test!)]
fn context_set_saves_only_the_given_flags_and_keeps_the_other_settings() {
    let home = Home::empty();
    let path = |name: &str| json!(home.dir.path().canonicalize().unwrap().join(name));
    home.ok("QUORATE_TOKEN=hunter2 QUORATE_CACERT=a.token QUORATE_TIMEOUT=3s context set eu.1 --endpoint @A/,@B");
    let shown = home.json("context show eu.1");
    assert_eq!(shown["endpoints"], json!([home.servers[0].url, home.servers[1].url]));
    assert!(shown["cacert"].is_null() && shown["timeout"].is_null() && shown["current"] == false, "{shown}");
    home.ok("context set eu.1 --token-file a.token --timeout 90s");
    let shown = home.json("context show eu.1");
    assert_eq!((&shown["token_file"], &shown["timeout"]), (&path("a.token"), &json!("1m 30s")));
    home.ok("context set eu.1 --login ada --password-file b.token --unset timeout");
    let shown = home.json("context show eu.1");
    assert!(shown["token_file"].is_null() && shown["timeout"].is_null() && shown["login"] == "ada", "{shown}");
    assert_eq!(shown["endpoints"].as_array().unwrap().len(), 2);
    assert!(!fs::read_to_string(home.file()).unwrap().contains("hunter2"));
    assert_eq!(home.file().metadata().unwrap().permissions().mode() & 0o777, 0o600);
}

#[apply(concurrent_test!)]
fn the_current_context_is_marked_in_the_list_and_unset_when_it_is_removed() {
    let home = Home::new();
    let list = home.ok("context list");
    let rows: Vec<Vec<_>> = list.lines().skip(1).map(|row| row.split_whitespace().collect()).collect();
    assert_eq!(rows, [vec!["*", "a", &home.servers[0].url], vec!["b", &home.servers[1].url]]);
    assert_eq!(home.json("context show")["name"], "a");
    assert!(home.run("QUORATE_ENDPOINT=@C context use b").errors.contains("QUORATE_ENDPOINT is set"));
    assert_eq!(home.json("context remove b"), json!({ "name": "b", "was_current": true }));
    assert_eq!(home.json("context list")["current"], Value::Null);
    home.ok("context use a");
    home.ok("context use --none");
    assert_eq!(home.run("context show").code, Some(2));
}

#[apply(concurrent_test!)]
fn an_invalid_context_command_is_explained_and_changes_nothing() {
    let home = Home::new();
    let before = fs::read(home.file()).unwrap();
    for (line, expected) in [
        ("context set c", "give its endpoints with --endpoint"),
        ("QUORATE_ENDPOINT=@C context set c", "give its endpoints with --endpoint"),
        ("context set a/b --endpoint @C", "a name has"),
        ("context set a --endpoint h:7480", "like http://10.0.0.1:7480"),
        ("context set a --endpoint http://ada:hunter2@h", "more than a host and a port"),
        ("context set a --token-file hunter2", "not the secret itself"),
        ("context set a --cacert .", "give a regular file"),
        ("context set a --cert a.token", "cert and cert_key go together"),
        ("context set a --timeout 0s", "greater than zero"),
        ("context use c", "choose one of a, b"),
        ("context remove c", "there is no context 'c'"),
        ("get k --context c", "there is no context 'c'"),
        ("HOME= get k --context a", "set HOME or XDG_CONFIG_HOME"),
    ] {
        let Outcome { code, errors, .. } = home.run(line);
        assert!(code == Some(2) && errors.contains(expected) && !errors.contains("hunter2"), "{line}: {errors}");
        assert_eq!(fs::read(home.file()).unwrap(), before, "{line}");
    }
    fs::remove_file(home.dir.path().join("a.token")).unwrap();
    assert!(home.run("get k").errors.contains("the context 'a' is in use"));
}

#[apply(concurrent_test!)]
fn a_malformed_contexts_file_is_kept_and_fails_only_the_commands_that_read_it() {
    let home = Home::new();
    fs::write(home.file(), "\ncurrent = ").unwrap();
    for line in ["get k", "context list", "context set c --endpoint @C"] {
        let Outcome { code, errors, .. } = home.run(line);
        assert!(code == Some(2) && errors.contains("contexts.toml: line 2"), "{line}: {errors}");
    }
    assert_eq!(fs::read_to_string(home.file()).unwrap(), "\ncurrent = ");
    assert_eq!(home.reached("get k --endpoint @C").0, ["C -"]);
    home.ok("tls init --node n1");
}

#[apply(concurrent_test!)]
fn a_current_context_that_does_not_exist_is_reported_and_can_be_replaced() {
    let home = Home::new();
    fs::write(home.file(), fs::read_to_string(home.file()).unwrap().replace("= \"a\"", "= \"A\"")).unwrap();
    assert!(home.run("context list").errors.contains("the current context 'A' does not exist"));
    assert!(home.run("get k").errors.contains("there is no context 'A'"));
    home.ok("context use b");
    assert_eq!(home.reached("get k").0, ["B Bearer token-b"]);
}

#[apply(concurrent_test!)]
fn a_symlinked_contexts_file_stays_a_symlink_and_may_contain_relative_paths() {
    let (home, url) = (Home::new(), |home: &Home| home.servers[2].url.clone());
    let linked = home.dir.path().join("dotfiles.toml");
    fs::write(&linked, format!("[contexts.c]\nendpoints = ['{}']\ntoken_file = 'c.token'\n", url(&home))).unwrap();
    fs::write(home.file().with_file_name("c.token"), "token-c").unwrap();
    fs::remove_file(home.file()).unwrap();
    std::os::unix::fs::symlink(&linked, home.file()).unwrap();
    home.ok("context use c");
    assert!(home.file().is_symlink() && fs::read_to_string(&linked).unwrap().contains("current = \"c\""));
    assert_eq!(home.reached("get k").0, ["C Bearer token-c"]);
}

#[apply(concurrent_test!)]
fn concurrent_changes_to_the_contexts_file_are_all_kept() {
    let home = Home::empty();
    let start = |number| home.command(&format!("context set c{number} --endpoint @A")).stdout(Stdio::null()).spawn();
    let children: Vec<_> = (0..8).map(start).collect();
    for child in children {
        assert!(child.unwrap().wait().unwrap().success());
    }
    assert_eq!(home.json("context list")["contexts"].as_array().unwrap().len(), 8);
    assert_eq!(fs::read_dir(home.file().parent().unwrap()).unwrap().count(), 1, "no temporary file is left");
}
