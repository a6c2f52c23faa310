//! The manual against the program: its commands do what it says, and its settings are understood.
//!
//! Method: a scene (`scenes/`) is a script that brings a situation about, runs blocks of the pages by `printed PAGE 'WORDS'`, and
//! looks at what they did. A block is changed in nothing but the names that `site` lists. Needs Linux, bash, curl, gzip and openssl.
//! Leaves out: commands in running text, stores that are no folder (`scripts/backup-stores`), and what brokers are told.

#[path = "../clients/fake.rs"]
#[allow(dead_code, reason = "each test file uses its part")]
mod fake;
mod pages;
mod site;

use std::path::Path;

use quorate::backup::seal::Identities;
use quorate::config::Settings;

use crate::pages::Block;

/// A test for each scene, and the list of them.
macro_rules! scenes {
    ($($scene:literal => $test:ident,)*) => {
        const SCENES: &[&str] = &[$($scene),*];
        $(#[test]
        fn $test() {
            site::play($scene);
        })*
    };
}

scenes! {
    "all-on" => the_runbooks_work_with_every_feature_on_after_an_upgrade,
    "backups" => what_is_saved_and_archived_comes_back,
    "data" => data_comes_in_and_goes_out,
    "deploy" => a_cluster_is_started_and_changed_while_it_serves,
    "encryption" => a_directory_is_encrypted,
    "recovery" => a_survivor_or_a_snapshot_becomes_a_cluster,
    "runbooks" => the_runbooks_show_and_mend_what_is_broken,
    "security" => certificates_users_and_the_audit_log_are_turned_on,
    "syncs" => a_copy_follows_takes_over_and_is_followed,
}

/// Blocks that no test runs: page, words, and why. Reasons are cargo itself, root, other programs, and hours.
const EXEMPT: &[(&str, &str, &str)] = &[
    ("README", "cargo install", "cargo itself"),
    ("etcd", "put greeting", "etcdctl; scripts/etcd-clients does the same"),
    ("etcd", "make-mirror", "etcdctl and etcd; scripts/etcd-clients does the same"),
    ("etcd", "restore plan", "Kubernetes; scripts/etcd-clients does the same"),
    ("install", "apt-get install", "root; scripts/package-test runs it"),
    ("install", "put greeting", "root; scripts/package-test runs it"),
    ("install", "tls init", "scripts/package-test runs it"),
    ("install", "NODE=n1", "root; scripts/package-test runs it"),
    ("install", "ReadWritePaths", "root; scripts/package-test runs it"),
    ("install", "tar -xzf", "root; scripts/package-test runs it"),
    ("install", "docker load", "Docker; scripts/package-test does the same"),
    ("install", "scripts/release", "cargo itself, and Docker"),
    ("testing", "scripts/etcd-clients", "package registries, and minutes"),
    ("testing", "scripts/etcd-diff", "etcd, and minutes"),
    ("testing", "scripts/check", "cargo itself"),
    ("testing", "scripts/sim", "cargo itself, with a profile of its own"),
    ("testing", "scripts/faults", "root, and hours"),
];

/// Whether a block is in a part of the manual that another test runs as a whole.
fn is_run_elsewhere(block: &Block) -> bool {
    match (block.page.as_str(), block.heading.as_str()) {
        // tests/readme.rs
        ("tutorial", _) => !block.text.contains("quorate serve"),
        ("README", _) => block.text.starts_with("curl "),
        ("api", _) => true,
        // tests/cluster_process/runbook.rs
        (
            "recovery",
            "All disks are gone, and there is an off-site archive" | "Restoring a prefix into a running cluster",
        ) => true,
        // scripts/helm-test, which fails if it leaves out a block
        ("kubernetes", _) => true,
        _ => false,
    }
}

#[test]
fn every_block_of_commands_is_run_by_a_test_or_says_why_not() {
    let scenes: String = SCENES.iter().copied().map(site::scene).collect();
    let run = scenes.lines().filter_map(site::printed).map(|(block, _)| block);
    let known: Vec<Block> = run.chain(EXEMPT.iter().map(|(page, words, _)| pages::find(page, words))).collect();
    let mut left = pages::commands();
    left.retain(|block| !known.contains(block) && !is_run_elsewhere(block));
    assert!(left.is_empty(), "no scene in tests/manual/scenes runs {left:#?}");
}

#[test]
fn a_path_or_host_outside_of_the_site_is_noticed() {
    for word in ["/var/lib/quorate", "file:/etc/key", "file:///srv", "s3://other", "n4.example:1", "10.3.0.1:7481"] {
        assert_eq!(site::foreign(&format!("true\nquorate --flag='{word}'")), Some(word));
    }
    assert_eq!(site::foreign("quorate ${DISK}/lib http://127.0.7.1:1/v1 read:app/  # not /etc"), None);
}

#[test]
fn every_block_of_settings_is_understood() {
    let folder = tempfile::tempdir().unwrap();
    let recipient = Identities::generate_into(&folder.path().join("key.txt")).unwrap().to_string();
    let blocks = pages::blocks(&["toml"]);
    assert!(blocks.len() >= 3, "the manual has lost its settings");
    for block in blocks {
        if let Err(error) = Settings::from_toml(&block.text.replace("age1...", &recipient), Path::new(&block.page)) {
            panic!("{error}: {block:#?}");
        }
    }
}
