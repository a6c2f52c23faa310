//! Control characters from a cluster never reach the terminal, and programs still get the exact data.

use std::process::Command;

use serde_json::{Value, json};

use crate::clients::command_line::at_terminal;
use crate::fake::{self, Reaction, Server};

const TEXT: &str = "a\u{1b}[2J\u{9b}\nb";

fn server() -> Server {
    Server::start(|_, request| match request.target.split('?').next().unwrap() {
        "/v1/auth/tokens" => {
            fake::json(200, &json!({ "tokens": [{ "id": "1", "user": "ada", "note": TEXT }] }).to_string())
        }
        "/v1/kv" => {
            let item =
                json!({ "key": "k", "value": TEXT, "create_revision": 1, "mod_revision": 1, "version": 1, "lease": 0 });
            fake::json(200, &json!({ "revision": 1, "count": 1, "items": [item] }).to_string())
        }
        _ => {
            let names = ["revision", "create-revision", "version", "lease"];
            let mut headers = Vec::from(names.map(|name| (format!("quorate-{name}"), "1".to_owned())));
            headers.push(("etag".to_owned(), "\"1\"".to_owned()));
            Reaction::Answer { status: 200, headers, body: TEXT.into() }
        }
    })
}

fn quorate(server: &Server, line: &str) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_quorate"));
    command.env_clear().env("QUORATE_ENDPOINT", &server.url).args(line.split(' '));
    command
}

#[apply(concurrent_test!)]
fn tables_json_values_exports_and_errors_are_escaped_on_a_terminal() {
    let server = server();
    let error = format!("config check {TEXT}");
    for line in ["auth token list", "auth token list --output json", "get k", "export -", &error] {
        let shown = at_terminal(quorate(&server, line), "").replace("\r\n", "");
        assert!(shown.contains("[2J\\u009b") && !shown.contains(char::is_control), "{line:?}: {shown:?}");
    }
}

#[apply(concurrent_test!)]
fn a_pipe_gets_exact_values_and_json_and_one_line_per_row() {
    let server = server();
    let piped = |line| String::from_utf8(quorate(&server, line).output().unwrap().stdout).unwrap();
    assert_eq!(piped("get k"), TEXT);
    let tokens: Value = serde_json::from_str(&piped("auth token list --output json")).unwrap();
    assert_eq!(tokens["tokens"][0]["note"], TEXT);
    let table = piped("auth token list");
    assert!(table.ends_with("  a\\u{1b}[2J\\u009b\\nb\n"), "{table:?}");
}
