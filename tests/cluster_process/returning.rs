//! A member whose data is damaged or gone comes back by itself, as another one in its own place, if the others can do without it;
//! and where they can't, nothing of what it has is touched.

use std::fs;
use std::path::Path;
use std::time::Duration;

use quorate::api::model::{MemberInfo, MemberRole};
use tokio::time::{Instant, sleep};

use crate::crashes::WRITERS;
use crate::load::{Load, Told};
use crate::membership::{await_members, cluster_of, order, votes};
use crate::process::{Cluster, Member, PATIENCE, Settings, files, http};
use crate::rebuilding::{chunk, flip};

/// How often a moment is tried for that may have passed.
const TRIES: usize = 5;

type Damage = (&'static str, fn(&Path));

/// What no start could mend.
const DAMAGES: [Damage; 6] = [
    ("changed bytes in the log", |dir| flip(&chunk(dir))),
    ("no log", |dir| fs::remove_dir_all(dir.join("log")).unwrap()),
    ("changed bytes in the identity", |dir| flip(&dir.join("identity"))),
    ("no identity", |dir| fs::remove_file(dir.join("identity")).unwrap()),
    ("nothing but where the others are", |dir| {
        let members = fs::read(dir.join("members")).unwrap();
        fs::remove_dir_all(dir).unwrap();
        fs::create_dir(dir).unwrap();
        fs::write(dir.join("members"), members).unwrap();
    }),
    ("an empty disk", |dir| fs::remove_dir_all(dir).unwrap()),
];

/// Waits until a node votes under another id than the one it had, with three members in all; what the others know of it.
pub(crate) async fn returned(cluster: &Cluster, at: usize, old: u64) -> MemberInfo {
    let (other, name) = (&cluster.nodes[(at + 1) % 3], cluster.nodes[at].name.clone());
    let is_back = |members: &[MemberInfo]| {
        members.len() == 3 && votes(members, &name) == Some(true) && members.iter().all(|member| member.id != old)
    };
    let members = await_members(other, "the node to vote under another id", is_back).await;
    members.into_iter().find(|member| member.name == name).unwrap()
}

#[apply(concurrent_test!)]
async fn a_member_that_lost_what_it_had_comes_back_by_itself_in_its_own_place() {
    let mut cluster = Cluster::start(&Settings::default()).await;
    let mut told = Told::default();
    let list = cluster.nodes[0].initial_cluster.clone();
    for (number, (damage, spoil)) in DAMAGES.iter().enumerate() {
        let mut load = Load::start(&cluster.endpoints(), WRITERS);
        load.acknowledged(50).await;
        // The leader as well.
        let leader = cluster.leader().await;
        let at = if number % 2 == 0 { leader } else { (leader + 1) % 3 };
        let old = cluster.nodes[at].status().await.unwrap().id;
        // What an operator has set is to stay.
        let path = format!("/v1/cluster/members/{old}");
        order(&cluster.nodes[at], "PATCH", &path, &format!(r#"{{"zone":"dc{number}"}}"#)).await;
        cluster.nodes[at].kill();
        spoil(&cluster.nodes[at].dir);
        // Without flags it knows the others from its directory, as long as there is anything.
        cluster.nodes[at].initial_cluster = list.clone().filter(|_| number == DAMAGES.len() - 1);
        cluster.nodes[at].start();
        let new = returned(&cluster, at, old).await;
        println!("{damage}: member {old} came back as {}", new.id);
        cluster.ready().await;
        load.acknowledged(50).await;
        told.merge(load.stop().await);
        cluster.converged().await;
        told.check(&cluster).await;
        assert_eq!(new.zone, format!("dc{number}"), "{damage}");
        assert_eq!(cluster.nodes[at].status().await.unwrap().id, new.id, "{damage}");
    }
    // Started again, it is who it is now.
    for node in &mut cluster.nodes {
        node.kill();
    }
    cluster.start_all().await;
    cluster.converged().await;
    told.check(&cluster).await;
}

/// How many folders with damaged data a node tells of.
async fn damaged_folders(node: &Member) -> usize {
    let text = http().get(node.url("/metrics")).send().await.unwrap().text().await.unwrap();
    let line = text.lines().find_map(|line| line.strip_prefix("quorate_node_damaged_folders ")).unwrap();
    line.parse().unwrap()
}

#[apply(concurrent_test!)]
async fn without_a_quorum_a_damaged_member_keeps_what_it_has_and_says_why() {
    let mut cluster = Cluster::start(&Settings::default()).await;
    let mut load = Load::start(&cluster.endpoints(), WRITERS);
    load.acknowledged(100).await;
    let told = load.stop().await;
    let at = cluster.follower().await;
    let old = cluster.nodes[at].status().await.unwrap().id;
    cluster.nodes.iter_mut().for_each(Member::kill);
    flip(&chunk(&cluster.nodes[at].dir));
    // But the audit log, which tells of each start.
    let contents = |dir: &Path| {
        let data = files(dir).into_iter().filter(|file| !file.starts_with(dir.join("audit")));
        data.map(|file| (file.clone(), fs::read(file).unwrap())).collect::<Vec<_>>()
    };
    let before = contents(&cluster.nodes[at].dir);
    // One of the others is there, but two of three are needed.
    cluster.nodes[(at + 1) % 3].start();
    let (code, said) = cluster.nodes[at].refusal().await;
    assert_eq!((code, said.lines().count()), (Some(4), 1), "{said}");
    assert!(said.starts_with("quorate: the log is corrupt at byte"), "{said}");
    assert!(said.contains("could not join the cluster"), "{said}");
    assert!(before == contents(&cluster.nodes[at].dir), "what it had was touched");

    cluster.nodes[(at + 2) % 3].start();
    cluster.nodes[at].start();
    cluster.ready().await;
    returned(&cluster, at, old).await;
    cluster.converged().await;
    told.check(&cluster).await;
    // What it had lies aside, until somebody has looked at it.
    let aside = cluster.nodes[at].dir.join("damaged-1");
    assert!(aside.join("log").exists() && aside.join("identity").exists());
    assert_eq!(damaged_folders(&cluster.nodes[at]).await, 1);
    fs::remove_dir_all(aside).unwrap();
    assert_eq!(damaged_folders(&cluster.nodes[at]).await, 0);
}

/// Wherever a crash comes, the next start goes on.
#[apply(concurrent_test!)]
async fn a_member_that_is_killed_again_and_again_while_it_comes_back_does_so_in_the_end() {
    let mut cluster = Cluster::start(&Settings::default()).await;
    let mut load = Load::start(&cluster.endpoints(), WRITERS);
    load.acknowledged(100).await;
    for at in [0, 1] {
        let old = cluster.nodes[at].status().await.unwrap().id;
        cluster.nodes[at].kill();
        flip(&chunk(&cluster.nodes[at].dir));
        for _ in 0..8 {
            cluster.nodes[at].start();
            // Not a wait for something: the moment of the kill itself is what is drawn.
            sleep(Duration::from_millis(rand::random_range(20..2_000))).await;
            cluster.nodes[at].kill();
        }
        cluster.nodes[at].start();
        cluster.nodes[at].ready().await;
        returned(&cluster, at, old).await;
        load.acknowledged(50).await;
    }
    let told = load.stop().await;
    cluster.converged().await;
    told.check(&cluster).await;
}

/// Starts a node without its disk, and ends it once it has an id; whether it votes by then is for the machine to say.
async fn began_anew(cluster: &mut Cluster, at: usize) -> bool {
    let old = cluster.nodes[at].status().await.unwrap().id;
    let kept = cluster.nodes[at].dir.with_file_name("kept");
    cluster.nodes[at].kill();
    fs::rename(&cluster.nodes[at].dir, &kept).unwrap();
    cluster.nodes[at].start();
    let deadline = Instant::now() + PATIENCE;
    while !cluster.nodes[at].dir.join("identity").exists() {
        assert!(Instant::now() < deadline, "it gets no identity: {}", cluster.nodes[at].said());
        sleep(Duration::from_millis(1)).await;
    }
    cluster.nodes[at].kill();
    fs::remove_dir_all(&cluster.nodes[at].dir).unwrap();
    fs::rename(&kept, &cluster.nodes[at].dir).unwrap();
    let members = cluster_of(&cluster.nodes[(at + 1) % 3]).await.members;
    members.iter().any(|member| member.id == old && member.role == MemberRole::Voter)
}

/// Whoever has the old data after all, and starts with it, is the old member again, and nobody else is left in its place.
#[apply(concurrent_test!)]
async fn a_disk_that_turns_up_again_before_the_new_member_votes_is_the_old_member() {
    for _ in 0..TRIES {
        let mut cluster = Cluster::start(&Settings::default()).await;
        let at = cluster.follower().await;
        let (name, old) = (cluster.nodes[at].name.clone(), cluster.nodes[at].status().await.unwrap().id);
        if !began_anew(&mut cluster, at).await {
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
