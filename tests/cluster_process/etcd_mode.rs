//! The program under the name `etcd`: its version, a start from etcd's variables, and the hint of `serve`.

use std::process::Command;

use crate::cluster_process::process::http;
use crate::cluster_process::setup::alone;

const PROGRAM: &str = env!("CARGO_BIN_EXE_quorate");

#[apply(concurrent_test!)]
async fn a_program_named_etcd_starts_from_etcds_settings_and_serve_takes_over_with_the_printed_file() {
    let mut cluster = alone(&[]).await;
    let (link, file) = (cluster.dir.path().join("etcd"), cluster.dir.path().join("quorate.toml"));
    std::os::unix::fs::symlink(PROGRAM, &link).unwrap();
    let version = Command::new(&link).arg("--version").output().unwrap().stdout;
    assert!(version.starts_with(b"etcd Version: 3.6."));

    let node = &mut cluster.nodes[0];
    node.settings.env = vec![("ETCD_DATA_DIR".into(), node.dir.display().to_string())];
    let etcd = format!(
        "'{}' -snapshot-count 5 --listen-client-urls=http://{} --listen-peer-urls http://{}",
        link.display(),
        node.client_addr,
        node.peer_addr
    );
    node.settings.prelude = Some(format!("exec {etcd}"));
    node.start();
    node.ready().await;
    assert_eq!(http().put(node.url("/v1/kv/a")).body("1").send().await.unwrap().status(), 201);
    assert_eq!(node.logs().matches("--snapshot-count").count(), 1);
    assert!(node.terminate().await.success());

    let file = file.display();
    node.settings.prelude = Some(format!("{etcd} --print-config >'{file}'; exec \"$0\" serve --config '{file}'"));
    node.start();
    node.ready().await;
    assert_eq!(http().get(node.url("/v1/kv/a")).send().await.unwrap().text().await.unwrap(), "1");
}

#[apply(concurrent_test!)]
async fn serve_points_to_etcd_mode_only_when_it_is_given_etcds_flags() {
    for (flag, has_hint) in [("--snapshot-count=5", true), ("--initial-cluster=a=http://h:1", true), ("--zoom", false)]
    {
        let output = Command::new(PROGRAM).args(["serve", flag]).output().unwrap();
        let error = String::from_utf8(output.stderr).unwrap();
        assert_eq!((output.status.code(), error.contains("'quorate etcd'")), (Some(2), has_hint), "{error}");
    }
}

#[apply(concurrent_test!)]
async fn the_printed_file_names_the_variables_that_it_lacks_without_their_values() {
    let mut command = Command::new(PROGRAM);
    command.args(["etcd", "--print-config"]).env("QUORATE_ENCRYPTION_KEY_FROM", "command:echo hunter2");
    let printed = String::from_utf8(command.output().unwrap().stdout).unwrap();
    assert!(printed.contains("QUORATE_ENCRYPTION_KEY_FROM") && !printed.contains("hunter2"), "{printed}");
}

#[apply(concurrent_test!)]
async fn help_has_gos_spelling_too() {
    let output = Command::new(PROGRAM).args(["etcd", "-help"]).output().unwrap();
    assert!(output.status.success() && output.stdout.starts_with(b"Run one node"), "{output:?}");
}
