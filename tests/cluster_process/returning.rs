//! A member whose data is corrupt or missing rejoins with a new id if the others have a quorum. Otherwise its data is
//! left untouched.

use std::fs;
use std::path::Path;
use std::time::Duration;

use quorate::wire::{MemberInfo, MemberRole};
use tokio::time::{Instant, sleep};

use crate::cluster_process::crashes::WRITERS;
use crate::cluster_process::load::{Load, Outcomes};
use crate::cluster_process::membership::{admin_request, await_members, cluster_of, votes};
use crate::cluster_process::process::{Cluster, Member, PATIENCE, Settings, files, http};
use crate::cluster_process::rebuilding::{chunk, flip};
use crate::scale::short_or_long;

/// The number of attempts to kill a node before its rejoin completes, which depends on timing.
const TRIES: usize = 5;

type Corruption = (&'static str, fn(&Path));

/// Corruption that a node can't repair locally.
const CORRUPTIONS: [Corruption; 6] = [
    ("changed bytes in the log", |dir| flip(&chunk(dir))),
    ("no log", |dir| fs::remove_dir_all(dir.join("log")).unwrap()),
    ("changed bytes in the identity", |dir| flip(&dir.join("identity"))),
    ("no identity", |dir| fs::remove_file(dir.join("identity")).unwrap()),
    ("only the members file", |dir| {
        let members = fs::read(dir.join("members")).unwrap();
        fs::remove_dir_all(dir).unwrap();
        fs::create_dir(dir).unwrap();
        fs::write(dir.join("members"), members).unwrap();
    }),
    ("an empty disk", |dir| fs::remove_dir_all(dir).unwrap()),
];

/// Waits until the node is a voter with a new id, in a cluster of three. Returns its member entry.
pub(crate) async fn returned(cluster: &Cluster, at: usize, old: u64) -> MemberInfo {
    let (other, name) = (&cluster.nodes[(at + 1) % 3], cluster.nodes[at].name.clone());
    let is_back = |members: &[MemberInfo]| {
        members.len() == 3 && votes(members, &name) == Some(true) && members.iter().all(|member| member.id != old)
    };
    let members = await_members(other, "the node to vote under another id", is_back).await;
    members.into_iter().find(|member| member.name == name).unwrap()
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_member_that_lost_its_data_rejoins_and_replaces_its_old_id() {
    let mut cluster = Cluster::start(&Settings::default()).await;
    let mut outcomes = Outcomes::default();
    let list = cluster.nodes[0].initial_cluster.clone();
    for (number, (case, corrupt)) in CORRUPTIONS.iter().enumerate() {
        let mut load = Load::start(&cluster.endpoints(), WRITERS);
        load.acknowledged(50).await;
        // Alternate between the leader and a follower.
        let leader = cluster.leader().await;
        let at = if number % 2 == 0 { leader } else { (leader + 1) % 3 };
        let old = cluster.nodes[at].status().await.unwrap().id;
        // A zone that the operator has set must survive the rejoin.
        let path = format!("/v1/cluster/members/{old}");
        admin_request(&cluster.nodes[at], "PATCH", &path, &format!(r#"{{"zone":"dc{number}"}}"#)).await;
        cluster.nodes[at].kill();
        corrupt(&cluster.nodes[at].dir);
        // Only an empty disk needs `--initial-cluster`. Otherwise the node finds its peers in its directory.
        cluster.nodes[at].initial_cluster = list.clone().filter(|_| number == CORRUPTIONS.len() - 1);
        cluster.nodes[at].start();
        let new = returned(&cluster, at, old).await;
        println!("{case}: member {old} came back as {}", new.id);
        cluster.ready().await;
        load.acknowledged(50).await;
        outcomes.merge(load.stop().await);
        cluster.converged().await;
        outcomes.check(&cluster).await;
        assert_eq!(new.zone, format!("dc{number}"), "{case}");
        assert_eq!(cluster.nodes[at].status().await.unwrap().id, new.id, "{case}");
    }
    // The new identities survive a restart.
    for node in &mut cluster.nodes {
        node.kill();
    }
    cluster.start_all().await;
    cluster.converged().await;
    outcomes.check(&cluster).await;
}

/// The number of quarantined directories that a node reports.
async fn damaged_folders(node: &Member) -> usize {
    let text = http().get(node.url("/metrics")).send().await.unwrap().text().await.unwrap();
    let line = text.lines().find_map(|line| line.strip_prefix("quorate_node_damaged_folders ")).unwrap();
    line.parse().unwrap()
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn without_a_quorum_a_corrupt_member_keeps_its_data_and_reports_why() {
    let mut cluster = Cluster::start(&Settings::default()).await;
    let mut load = Load::start(&cluster.endpoints(), WRITERS);
    load.acknowledged(100).await;
    let outcomes = load.stop().await;
    let at = cluster.follower().await;
    let old = cluster.nodes[at].status().await.unwrap().id;
    cluster.nodes.iter_mut().for_each(Member::kill);
    flip(&chunk(&cluster.nodes[at].dir));
    // Skip the audit log, which records each start.
    let contents = |dir: &Path| {
        let data = files(dir).into_iter().filter(|file| !file.starts_with(dir.join("audit")));
        data.map(|file| (file.clone(), fs::read(file).unwrap())).collect::<Vec<_>>()
    };
    let before = contents(&cluster.nodes[at].dir);
    // Start only one other member. A rejoin needs a quorum of two.
    cluster.nodes[(at + 1) % 3].start();
    let (code, logs) = cluster.nodes[at].refusal().await;
    assert_eq!((code, logs.lines().count()), (Some(4), 1), "{logs}");
    assert!(logs.starts_with("quorate: the log is corrupt at byte"), "{logs}");
    assert!(logs.contains("could not join the cluster"), "{logs}");
    assert!(before == contents(&cluster.nodes[at].dir), "the data directory was changed");

    cluster.nodes[(at + 2) % 3].start();
    cluster.nodes[at].start();
    cluster.ready().await;
    returned(&cluster, at, old).await;
    cluster.converged().await;
    outcomes.check(&cluster).await;
    // The corrupt data stays quarantined until an operator deletes it.
    let quarantined = cluster.nodes[at].dir.join("damaged-1");
    assert!(quarantined.join("log").exists() && quarantined.join("identity").exists());
    assert_eq!(damaged_folders(&cluster.nodes[at]).await, 1);
    fs::remove_dir_all(quarantined).unwrap();
    assert_eq!(damaged_folders(&cluster.nodes[at]).await, 0);
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_rejoin_that_is_killed_repeatedly_still_finishes() {
    let mut cluster = Cluster::start(&Settings::default()).await;
    let mut load = Load::start(&cluster.endpoints(), WRITERS);
    load.acknowledged(100).await;
    for at in 0..short_or_long(1, 2) {
        let old = cluster.nodes[at].status().await.unwrap().id;
        cluster.nodes[at].kill();
        flip(&chunk(&cluster.nodes[at].dir));
        for _ in 0..8 {
            cluster.nodes[at].start();
            // Kill at a random moment.
            sleep(Duration::from_millis(rand::random_range(20..2_000))).await;
            cluster.nodes[at].kill();
        }
        cluster.nodes[at].start();
        cluster.nodes[at].ready().await;
        returned(&cluster, at, old).await;
        load.acknowledged(50).await;
    }
    let outcomes = load.stop().await;
    cluster.converged().await;
    outcomes.check(&cluster).await;
}

/// Starts a node with an empty directory, kills it once it has a new id, and puts its old directory back. Returns
/// whether the old id is still a voter, which depends on timing.
async fn interrupt_rejoin(cluster: &mut Cluster, at: usize) -> bool {
    let old = cluster.nodes[at].status().await.unwrap().id;
    let kept = cluster.nodes[at].dir.with_file_name("kept");
    cluster.nodes[at].kill();
    fs::rename(&cluster.nodes[at].dir, &kept).unwrap();
    cluster.nodes[at].start();
    let deadline = Instant::now() + PATIENCE;
    while !cluster.nodes[at].dir.join("identity").exists() {
        assert!(Instant::now() < deadline, "it gets no identity: {}", cluster.nodes[at].logs());
        sleep(Duration::from_millis(1)).await;
    }
    cluster.nodes[at].kill();
    fs::remove_dir_all(&cluster.nodes[at].dir).unwrap();
    fs::rename(&kept, &cluster.nodes[at].dir).unwrap();
    let members = cluster_of(&cluster.nodes[(at + 1) % 3]).await.members;
    members.iter().any(|member| member.id == old && member.role == MemberRole::Voter)
}

/// The node resumes as the old member, and its unfinished replacement is removed.
#[apply(concurrent_test!)]
async fn a_node_that_gets_its_old_disk_back_before_its_rejoin_completes_keeps_its_old_member_id() {
    for _ in 0..TRIES {
        let mut cluster = Cluster::start(&Settings::default()).await;
        let at = cluster.follower().await;
        let (name, old) = (cluster.nodes[at].name.clone(), cluster.nodes[at].status().await.unwrap().id);
        if !interrupt_rejoin(&mut cluster, at).await {
            continue;
        }
        cluster.nodes[at].start();
        cluster.ready().await;
        let is_old = |members: &[MemberInfo]| {
            members.len() == 3 && members.iter().any(|member| member.name == name && member.id == old)
        };
        await_members(&cluster.nodes[(at + 1) % 3], "the old member alone", is_old).await;
        cluster.converged().await;
        return;
    }
    panic!("each time the new member voted before it could be ended");
}
