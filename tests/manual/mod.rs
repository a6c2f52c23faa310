//! Checks the manual against the program: its commands work, its settings parse, and its links resolve.
//!
//! A scene (`scenes/`) is a script that sets up a situation, runs blocks of the manual with `printed PAGE 'WORDS'`, and
//! checks their effect. Only the hosts, ports and paths that `site` lists are replaced in a block. Needs Linux, bash,
//! curl, gzip and openssl.
//!
//! Not covered: commands in prose, object stores (`scripts/backup-stores`), and delivery to NATS and Kafka.

mod links;
mod pages;
#[cfg_attr(not(target_os = "linux"), allow(dead_code, reason = "scenes run only on Linux"))]
mod site;

use std::path::Path;

use quorate::internals::backup::format::seal::Identities;

use crate::manual::pages::Block;

/// Defines a test for each scene, and the list `SCENES`.
macro_rules! scenes {
    ($($(#[$($mark:tt)*])? $scene:literal => $test:ident,)*) => {
        const SCENES: &[&str] = &[$($scene),*];
        $(#[cfg(target_os = "linux")]
        $(#[$($mark)*])?
        #[apply(concurrent_test!)]
        fn $test() {
            site::play($scene);
        })*
    };
}

scenes! {
    #[apply(long_tier!)]
    "all-on" => the_runbooks_work_with_every_feature_on_after_an_upgrade,
    "backups" => snapshots_verify_and_archives_restore,
    "data" => import_export_feeds_and_migration_work,
    "deploy" => a_cluster_is_started_and_changed_while_it_serves,
    "encryption" => a_directory_is_encrypted,
    "hand-made" => a_cluster_without_init_or_a_service_is_recovered_on_its_newest_survivor,
    "production" => a_secure_cluster_in_three_sites_is_set_up_maintained_and_recovered,
    "recovery" => a_survivor_or_a_snapshot_becomes_a_cluster,
    "runbooks" => the_runbooks_diagnose_and_repair_failures,
    "security" => certificates_users_and_the_audit_log_are_turned_on,
    #[apply(long_tier!)]
    "standby" => a_cluster_with_a_standby_is_set_up_maintained_and_recovered,
    "syncs" => a_mirror_replicates_switches_over_and_fails_over,
    "topology" => two_sites_fail_over_with_a_witness_before_and_after_a_restore,
    #[apply(long_tier!)]
    "two-sites" => two_sites_with_a_witness_are_set_up_maintained_and_recovered,
}

/// Blocks that no test runs: the page, words that identify the block, and what running it would need.
const EXEMPT: &[(&str, &str, &str)] = &[
    ("README", "cargo install", "cargo itself"),
    ("clients", "auth user set", "etcdctl, Go, Python and Java; scripts/etcd-clients runs it"),
    ("etcd", "put app/greeting", "etcdctl; scripts/etcd-clients runs it"),
    ("etcd", "make-mirror", "etcdctl and etcd; scripts/etcd-clients runs it"),
    ("etcd", "restore plan", "Kubernetes; scripts/etcd-clients does the same"),
    ("install", "apt-get install", "root; scripts/package-test runs it"),
    ("install", "put greeting", "root; scripts/package-test runs it"),
    ("install", "tls init", "scripts/package-test runs it"),
    ("install", "NODE=n1", "root; scripts/package-test runs it"),
    ("install", "ReadWritePaths", "root; scripts/package-test runs it"),
    ("install", "tar -xzf", "root; scripts/package-test runs it"),
    ("install", "docker load", "Docker; scripts/package-test does the same"),
    ("install", "migrate --check", "Kubernetes; scripts/kubeadm-test runs it"),
    ("install", "while pgrep -x kube-apiserver", "Kubernetes; scripts/kubeadm-test runs it"),
    ("install", "while pgrep -x etcd", "Kubernetes; scripts/kubeadm-test runs it"),
    ("install", "image: $IMAGE", "Kubernetes; scripts/kubeadm-test runs it"),
    ("install", "systemctl stop etcd", "root; scripts/package-test runs it"),
    ("install", "etcd.service.d", "root; scripts/package-test runs it"),
    ("install", "systemctl start etcd", "root; scripts/package-test runs it"),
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

#[apply(concurrent_test!)]
fn every_command_block_in_the_manual_is_run_by_a_test_or_exempted_with_a_reason() {
    let scenes: String = SCENES.iter().copied().map(site::scene).collect();
    let run = scenes.lines().filter_map(site::printed).map(|(block, _)| block);
    let known: Vec<Block> = run.chain(EXEMPT.iter().map(|(page, words, _)| pages::find(page, words))).collect();
    let mut left = pages::commands();
    left.retain(|block| !known.contains(block) && !is_run_elsewhere(block));
    assert!(left.is_empty(), "no scene in tests/manual/scenes runs {left:#?}");
}

#[apply(concurrent_test!)]
fn a_path_or_host_outside_the_sandbox_is_detected() {
    for word in ["/var/lib/quorate", "file:/etc/key", "file:///srv", "s3://other", "n4.example:1", "10.3.0.1:7481"] {
        assert_eq!(site::foreign(&format!("true\nquorate --flag='{word}'")), Some(word));
    }
    assert_eq!(site::foreign("quorate ${DISK}/lib http://127.0.7.1:1/v1 read:app/  # not /etc"), None);
}

#[apply(concurrent_test!)]
fn every_block_of_settings_parses() {
    let folder = tempfile::tempdir().unwrap();
    let recipient = Identities::generate_into(&folder.path().join("key.txt")).unwrap().to_string();
    let blocks = pages::blocks(&["toml"]);
    assert!(blocks.len() >= 3, "the manual has too few toml blocks");
    for block in blocks {
        if let Err(error) = quorate::internals::harness::parse_settings(
            &block.text.replace("age1...", &recipient),
            Path::new(&block.page),
        ) {
            panic!("{error}: {block:#?}");
        }
    }
}
