//! Before authentication is enabled, a cluster warns that it is open, and only the setup secret can create an
//! administrator.

use std::os::unix::fs::PermissionsExt as _;
use std::process::Command;

use crate::cluster_process::process::{Cluster, Member, Settings, address};
use crate::cluster_process::recovering::await_log;

/// Exit code, standard output and standard error of a command.
fn quorate(node: &Member, token: &str, words: &str) -> (Option<i32>, String, String) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_quorate"));
    command.args(words.split(' ')).env("QUORATE_ENDPOINT", node.url("")).env("QUORATE_TOKEN", token);
    let done = command.output().unwrap();
    (done.status.code(), String::from_utf8(done.stdout).unwrap(), String::from_utf8(done.stderr).unwrap())
}

pub(crate) async fn alone(flags: &[&str]) -> Cluster {
    let addresses = [address()];
    Cluster::prepare_behind(&Settings::flags(flags), &addresses, &addresses).await
}

#[apply(concurrent_test!)]
async fn the_setup_secret_is_required_for_the_first_administrator_and_useless_afterwards() {
    let (file, secret) = (tempfile::NamedTempFile::new().unwrap(), "5e".repeat(32));
    let mut cluster = alone(&["--setup-secret-file", file.path().to_str().unwrap()]).await;
    std::fs::write(&file, "hunter2").unwrap();
    let (code, logs) = cluster.nodes[0].refusal().await;
    assert!(code == Some(2) && logs.contains("32 to 256 characters") && !logs.contains("hunter2"), "{logs}");
    std::fs::write(&file, format!("\u{feff}{secret}\r\n")).unwrap();
    cluster.start_all().await;
    let node = &cluster.nodes[0];
    assert_eq!(quorate(node, "", "put a 1").0, Some(0), "programs are served as before");
    assert_eq!(quorate(node, &secret, "auth user set ada --role admin").0, Some(0));
    for words in ["auth enable", "auth user set eve --role admin", "auth token create --user ada", "compact 1"] {
        for token in ["", &secret[1..]] {
            let (code, _, logs) = quorate(node, token, words);
            assert!(code == Some(1) && logs.contains("setup secret"), "{words}: {code:?} {logs}");
        }
    }
    let (code, root, logs) = quorate(node, &secret, "auth enable");
    assert_eq!(code, Some(0), "{logs}");
    assert_eq!([&secret, &root].map(|token| quorate(node, token, "auth user list").0), [Some(1), Some(0)]);
    let (code, _, logs) = quorate(node, "", &format!("auth status --token {}", root.trim()));
    assert!(code == Some(2) && logs.contains("in the process list"), "{logs}");
    assert!(!node.logs().contains(&secret));
}

#[apply(concurrent_test!)]
async fn a_remotely_reachable_cluster_warns_that_authentication_is_disabled() {
    let mut cluster = alone(&["--advertise-client-url", "http://n1.invalid:7480"]).await;
    cluster.start_all().await;
    let node = &cluster.nodes[0];
    await_log(node, "open_access").await;
    for words in ["status", "alarms"] {
        let (_, out, logs) = quorate(node, "", words);
        assert!(format!("{out}{logs}").contains("can read and change everything"), "{words}: {out}{logs}");
    }
}

#[apply(concurrent_test!)]
async fn a_node_that_has_not_joined_does_not_serve_its_audit_log() {
    let mut cluster = Cluster::prepare(&Settings::default()).await;
    let node = &mut cluster.nodes[0];
    node.start();
    await_log(node, "starting").await;
    assert_eq!(node.http().get(node.url("/v1/audit")).send().await.unwrap().status(), 503);
}

#[apply(concurrent_test!)]
async fn a_new_unencrypted_directory_is_private_and_an_existing_one_keeps_its_mode() {
    let mut cluster = Cluster::prepare(&Settings { prelude: Some("umask 022".into()), ..Settings::default() }).await;
    std::fs::create_dir(&cluster.nodes[0].dir).unwrap();
    std::fs::set_permissions(&cluster.nodes[0].dir, std::fs::Permissions::from_mode(0o750)).unwrap();
    cluster.start_all().await;
    let mode = |at: usize| cluster.nodes[at].dir.metadata().unwrap().permissions().mode() & 0o777;
    assert_eq!([0, 1].map(mode), [0o750, 0o700]);
}
