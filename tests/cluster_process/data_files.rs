//! A node creates only the files that the table in `docs/internals/formats.md` declares. That table is made from the code.

use std::fs;
use std::path::Path;

use tokio::time::{Instant, sleep};

use crate::cluster_process::archive::Archived;
use crate::cluster_process::membership::admin_request;
use crate::cluster_process::process::{Member, PATIENCE, POLL, files};
use crate::cluster_process::rebuilding::flip;
use crate::cluster_process::recovering::recovery;
use crate::cluster_process::returning::returned;

const PAGE: &str = include_str!("../../docs/internals/formats.md");

/// The paths in the table of the section "Data directory".
fn declared() -> Vec<&'static str> {
    let section = PAGE.split_once("## Data directory").unwrap().1.split_once("<!-- end -->").unwrap().0;
    section.lines().filter_map(|line| Some(line.strip_prefix("| `")?.split_once('`')?.0)).collect()
}

fn is_match(pattern: &str, path: &str) -> bool {
    match (pattern.split_once('*'), pattern.strip_suffix('N')) {
        (Some((start, end)), _) => path.starts_with(start) && path.ends_with(end),
        (None, Some(start)) => path.strip_prefix(start).is_some_and(|number| number.parse::<u64>().is_ok()),
        (None, None) => path == pattern,
    }
}

/// The entries of a data directory and of its parts that no row matches.
fn undeclared(dir: &Path) -> Vec<String> {
    let (declared, mut found) = (declared(), Vec::new());
    for folder in ["", "log/", "state/", "snapshots/"] {
        for entry in fs::read_dir(dir.join(folder)).unwrap() {
            let path = format!("{folder}{}", entry.unwrap().file_name().display());
            let mut of_folder = declared.iter().filter(|pattern| pattern.contains('/') != folder.is_empty());
            if !of_folder.any(|pattern| is_match(pattern, path.trim_end_matches(".tmp"))) {
                found.push(path);
            }
        }
    }
    found
}

#[track_caller]
fn assert_declared(node: &Member) {
    assert_eq!(undeclared(&node.dir), [""; 0], "declare these in src/host/data_files.rs");
}

#[apply(concurrent_test!)]
async fn a_node_has_only_declared_files_through_snapshots_a_rejoin_and_a_recovery() {
    let key = format!("command:echo {}", "5e".repeat(32));
    let mut archived =
        Archived::start("plaintext = true", &["--snapshot-log-bytes", "64KiB", "--encryption-key-from", &key]).await;
    let cluster = &mut archived.cluster;
    let deadline = Instant::now() + PATIENCE;
    while cluster.nodes.iter().any(|node| files(&node.dir.join("snapshots")).is_empty()) {
        assert!(Instant::now() < deadline, "no snapshot was taken");
        admin_request(&cluster.nodes[0], "PUT", "/v1/kv/a", &"v".repeat(20_000)).await;
        sleep(POLL).await;
    }
    let old = cluster.nodes[2].status().await.unwrap().id;
    cluster.nodes[2].kill();
    flip(&cluster.nodes[2].dir.join("identity"));
    cluster.nodes[2].start();
    returned(cluster, 2, old).await;
    cluster.nodes.iter().for_each(assert_declared);

    cluster.nodes.iter_mut().for_each(Member::kill);
    let survivor = &mut cluster.nodes[0];
    let recovered = recovery(survivor, &["--as-new-cluster", "--yes", "--encryption-key-from", &key]).output().unwrap();
    assert!(recovered.status.success(), "{}", String::from_utf8_lossy(&recovered.stderr));
    survivor.start();
    survivor.ready().await;
    assert_declared(survivor);

    fs::write(survivor.dir.join("log/unknown.json"), "").unwrap();
    assert_eq!(undeclared(&survivor.dir), ["log/unknown.json"]);
}
