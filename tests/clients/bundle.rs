//! `doctor --bundle` against servers that hang, send too much, are older, or are not Quorate.

use crate::bundle as archive;

use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::{Command, Output};

use self::archive::Bundle;
use crate::clients::command_line::STATUS;
use crate::fake::{Reaction, Server, json, nobody, problem};

fn bundle(dir: &Path, file: &str, endpoints: &str) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_quorate"));
    command.env_clear().env("QUORATE_TOKEN", "hunter2").current_dir(dir);
    command.args(["doctor", "--bundle", file, "--endpoint", endpoints, "--timeout", "3s"]).output().unwrap()
}

#[apply(concurrent_test!)]
fn a_support_bundle_records_each_bad_response_and_still_collects_the_other_responses() {
    let server = Server::start(|_, request| {
        let echo = |status| Reaction::Answer {
            status,
            headers: Vec::new(),
            body: request.header("authorization").unwrap().into(),
        };
        match request.target.as_str() {
            "/v1/status" => json(200, &STATUS.replacen("\"n1\"", "\"../../n1\"", 1)),
            "/v1/syncs" => json(200, r#"{"syncs":[{"sink":"https://ada:hunter2@hooks/hunter2?hunter2"}]}"#),
            "/v1/alarms" => Reaction::Silence,
            "/v1/backups" => echo(502),
            "/v1/verify" => echo(200),
            "/metrics" => json(200, &"x".repeat(9 << 20)),
            _ => problem(404, "not_found", false, "not_applied"),
        }
    });
    let (dir, down) = (tempfile::tempdir().unwrap(), nobody());
    let output = bundle(dir.path(), "-", &format!("{down},{0},{0}/", server.url));
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success() && !said.contains("hunter2"), "{said}");
    let bundle = Bundle::unpack(&output.stdout);
    let files = ["README.txt", "manifest.json", "members/member/status.json", "members/member/syncs.json"];
    assert_eq!(Vec::from_iter(bundle.0.keys()), files);
    bundle.assert_lacks("hunter2");
    assert_eq!(bundle.json("members/member/syncs.json")["syncs"][0]["sink"], "https://***@hooks/***?***");
    let errors = bundle.errors();
    for (start, why) in [
        (down.as_str(), "refused"),
        ("member alarms.json", "no answer within"),
        ("member backups.json", "not from Quorate: status 502"),
        ("member verify.json", "not from Quorate"),
        ("member metrics.txt", "more than 8388608 bytes"),
        ("member settings.json", "the node's version has no /v1/settings"),
    ] {
        assert!(errors.iter().any(|error| error.starts_with(start) && error.contains(why)), "{start}: {errors:#?}");
        assert!(said.contains(why), "{said}");
    }
}

#[apply(concurrent_test!)]
fn doctor_fails_but_writes_a_bundle_with_the_errors_if_no_node_is_reachable() {
    let dir = tempfile::tempdir().unwrap();
    let output = bundle(dir.path(), "b.tar.gz", &nobody());
    assert_eq!(output.status.code(), Some(3), "{output:?}");
    let path = dir.path().join("b.tar.gz");
    assert_eq!(Bundle::unpack(&std::fs::read(&path).unwrap()).errors().len(), 1);
    assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o600);
    assert_eq!(dir.path().read_dir().unwrap().count(), 1, "no temporary file is left");
}

#[apply(concurrent_test!)]
fn an_unwritable_bundle_path_is_reported_before_any_request() {
    let (dir, server) = (tempfile::tempdir().unwrap(), Server::script([Reaction::HangUp]));
    std::fs::write(dir.path().join("old"), "kept").unwrap();
    for (file, why) in [("old", "old already exists"), ("absent/new", "can't write absent/new")] {
        let output = bundle(dir.path(), file, &server.url);
        assert!(output.status.code() == Some(2) && String::from_utf8_lossy(&output.stderr).contains(why), "{output:?}");
    }
    assert_eq!(std::fs::read(dir.path().join("old")).unwrap(), b"kept");
    assert!(server.requests().is_empty());
}
