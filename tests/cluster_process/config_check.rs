//! `config check` rejects what `serve` rejects, with the same words, and changes nothing.

use std::path::{Path, PathBuf};
use std::process::Command;

use crate::cluster_process::process::{address, files};
use crate::cluster_process::setup::alone;

/// The exit code and all output of a command that is run in `dir`.
fn quorate(dir: &Path, env: &[(&str, &str)], line: &str) -> (Option<i32>, String) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_quorate"));
    command.env_clear().env("RUST_LOG", "off").envs(env.iter().copied()).current_dir(dir);
    let output = command.args(line.split(' ')).output().unwrap();
    (output.status.code(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
}

fn check(dir: &Path, text: &str) -> (Option<i32>, String) {
    std::fs::write(dir.join("node.toml"), text).unwrap();
    quorate(dir, &[], "config check node.toml")
}

#[track_caller]
fn assert_both_reject(dir: &Path, text: &str, words: &str) {
    let checked = check(dir, text);
    assert!(checked.0 == Some(2) && checked.1.contains(words), "{text}: {checked:?}");
    assert_eq!(checked, quorate(dir, &[], "serve --config node.toml"), "{text}");
}

fn contents(dir: &Path) -> Vec<(PathBuf, Vec<u8>)> {
    files(dir).into_iter().map(|path| (path.clone(), std::fs::read(path).unwrap())).collect()
}

#[apply(concurrent_test!)]
async fn config_check_and_serve_reject_the_same_invalid_configurations() {
    let folder = tempfile::tempdir().unwrap();
    let (dir, peer) = (folder.path(), address());
    std::fs::write(dir.join("junk"), "junk").unwrap();
    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let node = format!("name = 'n1'\ndata_dir = 'data'\nclient_addr = '{}'\npeer_addr = '{peer}'\n", address());
    let valid = format!("{node}initial_cluster = 'n1={peer}'\n");
    for text in [valid.clone(), format!("\u{feff}{}", valid.replace('\n', "\r\n"))] {
        assert_eq!(check(dir, &text), (Some(0), "node.toml is valid for node n1\n".to_owned()));
    }
    let (code, output_text) = quorate(dir, &[], "config check /dev/zero");
    assert!(code == Some(2) && output_text.contains("more than the maximum"), "{output_text}");
    let taken_port = format!("probe_listen = '{}'", taken.local_addr().unwrap());
    for (line, words) in [
        ("rtt = 'soon'", "node.toml:6: "),
        ("nmae = 'n1'", "unknown field `nmae`"),
        ("rtt = '1h'", "--rtt is 1h"),
        ("tls_cert = 'junk'", "give all three"),
        ("tls_cert = 'junk'\ntls_key = 'junk'\ntls_ca = 'junk'", "junk"),
        ("jwt_keys = 'junk'\njwt_issuer = 'a'\njwt_audience = 'b'", "JWKS"),
        ("setup_secret_file = 'junk'", "32 to 256 characters"),
        ("require_auth = true", "needs --setup-secret-file"),
        ("setup_secret_file = 'hunter2'", "not the secret itself"),
        ("encryption_key_from = 'junk'", "not a valid key"),
        ("encryption_key_from = 'env:ABSENT'", "it is not set"),
        ("[[backup]]\nname = 'b'\nurl = 'ftp://b'", "[[backup]] b"),
        (&taken_port, "--probe-listen"),
    ] {
        assert_both_reject(dir, &format!("{valid}{line}"), words);
    }
    assert!(!dir.join("data").exists());
    assert_both_reject(dir, &node, "has no identity");
    let (code, output_text) = check(dir, &valid.replace("'data'", "'junk/data'"));
    assert!(code == Some(2) && output_text.contains("junk is not a directory"), "{output_text}");

    let (code, output_text) = check(dir, &format!("{valid}{taken_port}\nencryption_key_from = 'junk'"));
    assert!(code == Some(2) && output_text.ends_with("node.toml has 2 problems\n"), "{output_text}");
    assert_eq!(quorate(dir, &[], "config check node.toml --settings-only").0, Some(0));
    assert_eq!(quorate(dir, &[], "config check absent.toml").0, Some(2));
}

#[apply(concurrent_test!)]
async fn config_check_passes_while_the_node_runs_and_verifies_the_data_directory() {
    let key = format!("command:echo {}", "5e".repeat(32));
    let mut cluster = alone(&["--encryption-key-from", &key]).await;
    cluster.start_all().await;
    let (dir, node) = (cluster.dir.path(), &mut cluster.nodes[0]);
    let plain = format!(
        "name = 'n1'\ndata_dir = 'n1'\nclient_addr = '{}'\npeer_addr = '{}'\n",
        node.client_addr, node.peer_addr
    );
    let valid = format!("{plain}encryption_key_from = '{key}'");
    let (code, output_text) = check(dir, &valid);
    assert!(
        code == Some(0) && output_text.contains("is in use; assuming that the running node has it"),
        "{output_text}"
    );
    assert!(node.terminate().await.success());

    let before = contents(&node.dir);
    assert_eq!(check(dir, &valid).0, Some(0));
    assert!(contents(&node.dir) == before, "the check changed the data directory");
    assert_both_reject(dir, &plain, "is encrypted");
    assert_both_reject(dir, &valid.replace("5e", "6f"), "keyring");
    assert_both_reject(dir, &valid.replace("name = 'n1'", "name = 'n2'"), "belongs to node n1");

    std::fs::remove_dir_all(node.dir.join("log")).unwrap();
    let (code, output_text) = check(dir, &valid);
    assert!(code == Some(0) && output_text.contains("warning: n1 has lost its log"), "{output_text}");
    assert_eq!(check(dir, &format!("{valid}\nrejoin = false")).0, Some(2));
}

#[apply(concurrent_test!)]
async fn config_check_completes_the_example_config_with_flags_and_environment_variables() {
    let folder = tempfile::tempdir().unwrap();
    let dir = folder.path();
    let (code, output_text) = check(dir, &quorate(dir, &[], "config example").1);
    assert!(code == Some(2) && output_text.contains("--name is missing"), "{output_text}");
    let line = "config check node.toml --settings-only --data-dir data --output json";
    let expected = "{\"file\":\"node.toml\",\"name\":\"n7\",\"warnings\":[]}\n";
    assert_eq!(quorate(dir, &[("QUORATE_NAME", "n7")], line), (Some(0), expected.to_owned()));
}

#[apply(concurrent_test!)]
async fn the_version_flag_and_the_status_command_report_the_same_version() {
    let mut cluster = alone(&[]).await;
    cluster.start_all().await;
    let (dir, node) = (cluster.dir.path(), &cluster.nodes[0]);
    let printed = quorate(dir, &[], "--version").1;
    let version = printed.trim_end().strip_prefix("quorate ").unwrap();
    let newest = node.status().await.unwrap().format.unwrap().newest;
    assert!(version.starts_with(env!("CARGO_PKG_VERSION")) && version.ends_with(&format!("format level {newest})")));
    let status = quorate(dir, &[("QUORATE_ENDPOINT", &node.url(""))], "status").1;
    assert!(status.contains(&format!("version {version} on n1\n")), "{status}");
}
