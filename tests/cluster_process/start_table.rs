//! The outcome of a start, for each combination of data directory, settings and peers. Released behaviour.

use std::fs;
use std::net::TcpListener;
use std::path::Path;
use std::process::Command;

use tokio::time::{Instant, sleep};

use self::Data::{CorruptIdentity, Empty, Intact, NoLog, OnlyMembers, OtherName, UnfinishedRestore, UnfinishedSwap};
use self::Flags::{Alone, Bare, EtcdAlone, EtcdExisting, EtcdExistingAlone, EtcdPassword, EtcdStale, Join, Listed};
use self::Outcome::{Asks, Bootstraps, Exits, Rejoins, Resumes};
use crate::cluster_process::process::{Cluster, Member, PATIENCE, POLL, Settings};
use crate::cluster_process::returning::returned;
use crate::cluster_process::setup::alone;

/// What is left of a member's data directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Data {
    Empty,
    Intact,
    /// Intact, but the node is started with another name.
    OtherName,
    CorruptIdentity,
    NoLog,
    OnlyMembers,
    UnfinishedSwap,
    UnfinishedRestore,
}

/// The settings that say where the other members are.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Flags {
    Bare,
    /// `--initial-cluster` lists only this node.
    Alone,
    /// `--initial-cluster` lists all members.
    Listed,
    Join,
    EtcdAlone,
    /// `--initial-cluster-state existing`, without a list.
    EtcdExistingAlone,
    EtcdExisting,
    /// The list lacks this node.
    EtcdStale,
    /// A complete list, and `ETCD_ROOT_PASSWORD`.
    EtcdPassword,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Outcome {
    /// The node serves under its old id.
    Resumes,
    /// It serves a new cluster.
    Bootstraps,
    /// It serves its cluster under a new id.
    Rejoins,
    /// It calls the other member, and reports this reason for not being ready.
    Asks(&'static str),
    /// It exits with this code, and an error that contains this text.
    Exits(i32, &'static str),
}

/// The directory, the flags, and the value of `--rejoin`.
type Case = (Data, Flags, bool);

const NO_IDENTITY: Outcome = Exits(2, "has no identity; give --initial-cluster");

/// The outcome for the directory of a cluster of one, while the other address in the flags does not respond.
fn outcome_without_peers((data, flags, rejoins): Case) -> Outcome {
    match (data, flags) {
        (Intact, _) => Resumes,
        (OtherName, Bare | Alone | Listed | Join) => Exits(2, "belongs to node n1, not n9"),
        (OtherName, _) => Resumes,
        (UnfinishedSwap, _) => Exits(2, "holds a recovery or restore that was not finished"),
        (CorruptIdentity | NoLog, _) if !rejoins => Exits(4, "because of --rejoin=false"),
        (CorruptIdentity | NoLog, Bare | Alone | EtcdAlone | EtcdExistingAlone) => Exits(4, "knows no other member"),
        (CorruptIdentity | NoLog, _) => Asks("it is rejoining the cluster"),
        (_, EtcdExistingAlone) => Exits(2, "has no data, and no other member is known"),
        (_, EtcdStale) => Exits(2, "--name n1 is not in --initial-cluster"),
        (UnfinishedRestore, _) => Exits(2, "holds a restore that was not finished"),
        (OnlyMembers, Bare | EtcdPassword) if rejoins => Exits(2, "already exists, but n1 has no data"),
        (OnlyMembers, Bare | EtcdPassword) | (Empty, Bare) => NO_IDENTITY,
        (Empty, EtcdPassword) if !rejoins => Exits(2, "so this node bootstraps no cluster"),
        (Empty | OnlyMembers, Alone | EtcdAlone) => Bootstraps,
        (Empty | OnlyMembers, Listed | Join | EtcdExisting | EtcdPassword) => Asks("not bootstrapped yet"),
    }
}

/// The outcomes for a member of three, while the other two serve.
const BESIDE_A_QUORUM: [(Case, Outcome); 13] = [
    ((Intact, Bare, true), Resumes),
    ((Intact, Alone, true), Resumes),
    ((Empty, Bare, true), NO_IDENTITY),
    ((Empty, Listed, false), Exits(2, "because of --rejoin=false")),
    ((Empty, Listed, true), Rejoins),
    ((Empty, Join, false), Rejoins),
    ((OnlyMembers, Alone, false), Exits(2, "because of --rejoin=false")),
    ((OnlyMembers, Alone, true), Rejoins),
    ((OnlyMembers, Bare, true), Rejoins),
    ((CorruptIdentity, Bare, true), Rejoins),
    ((NoLog, Alone, true), Rejoins),
    ((Empty, EtcdExisting, true), Rejoins),
    ((Empty, EtcdPassword, true), Rejoins),
];

fn prepare_directory(data: Data, original: &Path, dir: &Path) {
    if matches!(data, Empty | OnlyMembers | UnfinishedRestore) {
        fs::create_dir(dir).unwrap();
    } else {
        assert!(Command::new("cp").arg("-a").args([original, dir]).status().unwrap().success());
    }
    match data {
        Empty | Intact | OtherName => {}
        CorruptIdentity => fs::write(dir.join("identity"), "QIDN?").unwrap(),
        NoLog => fs::remove_dir_all(dir.join("log")).unwrap(),
        OnlyMembers => fs::write(dir.join("members"), fs::read(original.join("members")).unwrap()).unwrap(),
        UnfinishedSwap => fs::create_dir(dir.join("recovery-1")).unwrap(),
        UnfinishedRestore => fs::create_dir(dir.join("restore-stage")).unwrap(),
    }
}

/// Starts a node on a changed copy of the directory of `original`. `others` has names and peer addresses.
fn start(original: &Member, (data, flags, rejoins): Case, others: &[(&str, &str)]) -> Member {
    let mut node = original.beside(&format!("{data:?}-{flags:?}-{rejoins}"));
    prepare_directory(data, &original.dir, &node.dir);
    if data == OtherName {
        node.name = "n9".to_owned();
    }
    let list = |members: &[(&str, &str)], scheme: &str| {
        members.iter().map(|(name, address)| format!("{name}={scheme}{address}")).collect::<Vec<_>>().join(",")
    };
    let own = [(node.name.as_str(), node.peer_addr.as_str())];
    let all = [&own[..], others].concat();
    let etcd = |more: String| {
        Some(format!(
            "exec \"$0\" etcd --name {} --data-dir '{}' --listen-client-urls http://{} --listen-peer-urls http://{} {more}",
            node.name,
            node.dir.display(),
            node.client_addr,
            node.peer_addr
        ))
    };
    let mut settings = Settings::default();
    settings.env.push(("QUORATE_REJOIN".into(), rejoins.to_string()));
    settings.env.push(("QUORATE_BOOTSTRAP_DELAY".into(), "0s".into()));
    match flags {
        Bare => {}
        Alone => settings.flags = vec!["--initial-cluster".into(), list(&own, "")],
        Listed => settings.flags = vec!["--initial-cluster".into(), list(&all, "")],
        Join => settings.flags = vec!["--join".into(), others[0].1.into()],
        EtcdAlone => settings.prelude = etcd(String::new()),
        EtcdExistingAlone => settings.prelude = etcd("--initial-cluster-state existing".into()),
        EtcdExisting => {
            settings.prelude =
                etcd(format!("--initial-cluster-state existing --initial-cluster {}", list(&all, "http://")));
        }
        EtcdStale => settings.prelude = etcd(format!("--initial-cluster {}", list(others, "http://"))),
        EtcdPassword => {
            settings.prelude = etcd(format!("--initial-cluster {}", list(&all, "http://")));
            settings.env.push(("ETCD_ROOT_PASSWORD".into(), "hunter2".into()));
        }
    }
    node.initial_cluster = None;
    node.settings = settings;
    node.start();
    node
}

/// Stops a member once it has written all its files. Returns the ids of its cluster and of itself.
async fn stop(node: &mut Member) -> (u64, u64) {
    let deadline = Instant::now() + PATIENCE;
    while !["members", "whereabouts"].iter().all(|name| node.dir.join(name).exists()) {
        assert!(Instant::now() < deadline, "{}", node.logs());
        sleep(POLL).await;
    }
    let status = node.status().await.unwrap();
    assert!(node.terminate().await.success());
    (status.cluster_id, status.id)
}

/// Checks the outcome of a start. `before` has the ids of the directory's cluster and member.
async fn check(node: &mut Member, case: Case, expected: Outcome, before: (u64, u64)) {
    match expected {
        Exits(code, text) => {
            assert_eq!(node.ended().await.code(), Some(code), "{case:?}");
            assert!(node.logs().contains(text), "{case:?}: {}", node.logs());
        }
        Asks(text) => {
            let deadline = Instant::now() + PATIENCE;
            while !node.status().await.and_then(|status| status.not_ready_reason).is_some_and(|why| why.contains(text))
            {
                assert!(node.is_running() && Instant::now() < deadline, "{case:?}: {}", node.logs());
                sleep(POLL).await;
            }
        }
        Resumes | Bootstraps | Rejoins => {
            node.ready().await;
            let status = node.status().await.unwrap();
            let found = match (status.cluster_id == before.0, status.id == before.1) {
                (true, true) => Resumes,
                (true, false) => Rejoins,
                (false, _) => Bootstraps,
            };
            assert_eq!(found, expected, "{case:?}");
        }
    }
}

async fn check_without_peers(cases: Vec<Case>) {
    let mut cluster = alone(&[]).await;
    cluster.start_all().await;
    let before = stop(&mut cluster.nodes[0]).await;
    for case in cases {
        let silent = TcpListener::bind("127.0.0.1:0").unwrap();
        silent.set_nonblocking(true).unwrap();
        let mut node = start(&cluster.nodes[0], case, &[("n2", &silent.local_addr().unwrap().to_string())]);
        let expected = outcome_without_peers(case);
        let deadline = Instant::now() + PATIENCE;
        while matches!(expected, Asks(_)) && silent.accept().is_err() {
            assert!(node.is_running() && Instant::now() < deadline, "{case:?}: {}", node.logs());
            sleep(POLL).await;
        }
        check(&mut node, case, expected, before).await;
    }
}

#[apply(concurrent_test!)]
async fn each_kind_of_start_has_its_released_outcome() {
    let cases = vec![
        (Empty, Bare, true),
        (Empty, Alone, true),
        (Empty, Listed, true),
        (Empty, Join, true),
        (Empty, EtcdExistingAlone, true),
        (Intact, EtcdStale, true),
        (OtherName, Bare, true),
        (OtherName, EtcdAlone, true),
        (CorruptIdentity, Listed, true),
        (NoLog, Listed, false),
        (OnlyMembers, EtcdPassword, true),
        (UnfinishedSwap, Alone, true),
    ];
    check_without_peers(cases).await;
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn every_directory_has_its_released_outcome_with_all_settings() {
    let mut cases = Vec::new();
    for flags in [Bare, Alone, Listed, Join, EtcdAlone, EtcdExistingAlone, EtcdExisting, EtcdStale, EtcdPassword] {
        cases.extend([Intact, OtherName, UnfinishedSwap, UnfinishedRestore].map(|data| (data, flags, true)));
        for data in [Empty, CorruptIdentity, NoLog, OnlyMembers] {
            cases.extend([(data, flags, true), (data, flags, false)]);
        }
    }
    check_without_peers(cases).await;
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_start_beside_a_quorum_has_its_released_outcome() {
    let mut cluster = Cluster::start(&Settings::default()).await;
    let addresses = [0, 1].map(|at| cluster.nodes[at].peer_addr.clone());
    let mut before = stop(&mut cluster.nodes[2]).await;
    for (case, expected) in BESIDE_A_QUORUM {
        let mut node = start(&cluster.nodes[2], case, &[("n1", &addresses[0]), ("n2", &addresses[1])]);
        check(&mut node, case, expected, before).await;
        if matches!(expected, Exits(..)) {
            continue;
        }
        cluster.nodes[2] = node;
        if expected == Rejoins {
            returned(&cluster, 2, before.1).await;
        }
        before = stop(&mut cluster.nodes[2]).await;
    }
}
