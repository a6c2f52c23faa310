//! Two members in two zones, with a shared directory as the witness.

use std::fs;
use std::io::ErrorKind;
use std::path::PathBuf;

use tokio::time::{Instant, sleep};

use crate::bundle::Bundle;
use crate::cluster_process::alarms::{await_alarm_output, reaches};
use crate::cluster_process::load::Load;
use crate::cluster_process::membership::{await_members, votes};
use crate::cluster_process::operator::quorate;
use crate::cluster_process::process::{Cluster, Member, PATIENCE, POLL, Settings, address, files};

/// Repeats a command until its output or its error has these words.
pub(crate) async fn until(node: &Member, line: &str, words: &str) {
    let deadline = Instant::now() + PATIENCE;
    loop {
        let output = quorate(node, "", line).unwrap_or_else(|(_, error)| error);
        if output.contains(words) {
            return;
        }
        assert!(Instant::now() < deadline, "{line}: {output}\n{}", node.logs());
        sleep(POLL * 4).await;
    }
}

pub(crate) async fn transfer(node: &Member, to: &str) {
    // An error names the target too.
    until(node, &format!("leader transfer {to}"), "the leader in term").await;
}

fn folder(cluster: &Cluster, name: &str) -> PathBuf {
    let path = cluster.dir.path().join(name);
    fs::create_dir_all(&path).unwrap();
    path
}

pub(crate) fn add(cluster: &Cluster, name: &str) -> String {
    format!("member add --witness {}", folder(cluster, name).display())
}

async fn two_sites() -> Cluster {
    let addresses = [address(), address()];
    let mut cluster = Cluster::prepare_behind(&Settings::default(), &addresses, &addresses).await;
    for (node, zone) in cluster.nodes.iter_mut().zip(["east", "west"]) {
        node.settings.flags.extend(["--zone".to_owned(), zone.to_owned()]);
    }
    cluster.start_all().await;
    until(&cluster.nodes[0], "doctor", "a bucket as the witness").await;
    cluster
}

pub(crate) async fn redundant(node: &Member) {
    until(node, "doctor", "on standby; east or west can fail").await;
}

pub(crate) async fn with_witness() -> Cluster {
    let cluster = two_sites().await;
    until(&cluster.nodes[0], &add(&cluster, "witness"), "is a voter").await;
    redundant(&cluster.nodes[0]).await;
    cluster
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn either_site_serves_alone_and_no_acknowledged_write_is_lost() {
    let mut cluster = with_witness().await;
    let mut load = Load::start(&cluster.endpoints(), 2);
    for (lost, left, zone) in [(0, 1, "west"), (1, 0, "east")] {
        let may_fail = format!("quorate_zone_may_fail{{zone=\"{zone}\"}}");
        load.acknowledged(20).await;
        cluster.nodes[lost].kill();
        let node = &cluster.nodes[left];
        until(node, "doctor", &format!("stored only on {}; no zone can fail", node.name)).await;
        reaches(node, "quorate_alarm{name=\"witness_engaged\",subject=\"witness\"}", 1.0).await;
        reaches(node, &may_fail, 0.0).await;
        load.acknowledged(20).await;
        cluster.nodes[lost].start();
        reaches(&cluster.nodes[left], &may_fail, 1.0).await;
        redundant(&cluster.nodes[left]).await;
    }
    load.stop().await.check(&cluster).await;
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_lost_site_is_replaced_while_the_other_serves_and_archives() {
    let mut cluster = with_witness().await;
    let archive = folder(&cluster, "archive").display().to_string();
    until(&cluster.nodes[0], &format!("backup add main {archive}"), "main").await;
    cluster.nodes[1].kill();
    reaches(&cluster.nodes[0], "quorate_witness_engaged", 1.0).await;
    until(&cluster.nodes[0], "put kept yes --offsite --output json", "\"mod_revision\"").await;
    cluster.nodes[1] = cluster.later("n3", &["--replaces", "n2"]);
    cluster.nodes[1].settings.flags[1] = "west".into();
    cluster.nodes[1].start();
    await_members(&cluster.nodes[0], "n3 votes", |all| all.len() == 2 && votes(all, "n3") == Some(true)).await;
    redundant(&cluster.nodes[1]).await;
    cluster.nodes[0].kill();
    until(&cluster.nodes[1], "get kept", "yes").await;
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_site_that_lacks_writes_stays_down_and_is_recovered_without_the_witness() {
    let mut cluster = with_witness().await;
    cluster.nodes[1].terminate().await;
    reaches(&cluster.nodes[0], "quorate_witness_engaged", 1.0).await;
    cluster.nodes[0].kill();
    let node = &mut cluster.nodes[1];
    node.start();
    until(node, "doctor", "can't be elected, because acknowledged writes may be stored only on n1").await;
    reaches(node, "quorate_raft_has_quorum", 0.0).await;
    node.terminate().await;
    fs::remove_dir_all(cluster.dir.path().join("witness")).unwrap();
    node.start();
    until(node, "doctor", "unknown, so the other site may have acknowledged writes alone").await;
    node.terminate().await;
    quorate(node, "", "recover --data-dir n2 --as-new-cluster --yes --keep-witness").unwrap();
    node.start();
    node.ready().await;
    assert!(!quorate(node, "", "member list --output json").unwrap().contains("witness"));
}

/// Copies the data directory of a running node, as a snapshot of its disk would.
pub(crate) fn snapshot_disk(node: &mut Member) -> PathBuf {
    let copy = node.dir.with_extension("copy");
    node.signal("STOP");
    assert!(std::process::Command::new("cp").arg("-a").args([&node.dir, &copy]).status().unwrap().success());
    node.signal("CONT");
    copy
}

/// Kills both members, and starts the first from the copy.
fn roll_back(cluster: &mut Cluster, copy: PathBuf) {
    cluster.nodes.iter_mut().for_each(Member::kill);
    fs::remove_dir_all(&cluster.nodes[0].dir).unwrap();
    fs::rename(copy, &cluster.nodes[0].dir).unwrap();
    cluster.nodes[0].start();
}

/// The witness's objects. The store first writes each under a temporary name, which a kill may leave behind.
fn records(cluster: &Cluster) -> Vec<PathBuf> {
    files(&folder(cluster, "witness")).into_iter().filter(|path| path.extension() == Some("json".as_ref())).collect()
}

/// Waits until the floor in the witness's record is an entry of the current term.
async fn floor_is_current(cluster: &Cluster) {
    let deadline = Instant::now() + PATIENCE;
    loop {
        let floor = format!("\"floor\":{{\"term\":{},", cluster.converged().await.term);
        let has_floor = |path: &PathBuf| fs::read_to_string(path).is_ok_and(|text| text.contains(&floor));
        if records(cluster).iter().any(has_floor) {
            return;
        }
        assert!(Instant::now() < deadline, "no record has {floor}");
        sleep(POLL).await;
    }
}

/// Waits until the floor in the witness's record is after this log index.
async fn floor_passes(cluster: &Cluster, index: Option<u64>) {
    let deadline = Instant::now() + PATIENCE;
    let floor = |path: &PathBuf| {
        let record = fs::read_to_string(path).ok()?;
        record.split_once("\"index\":")?.1.split([',', '}']).next()?.parse::<u64>().ok()
    };
    while records(cluster).iter().filter_map(floor).max() <= index {
        assert!(Instant::now() < deadline, "no floor is after {index:?}");
        sleep(POLL).await;
    }
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_member_that_was_rolled_back_past_an_election_waits_for_the_other_site() {
    let mut cluster = with_witness().await;
    transfer(&cluster.nodes[0], "n2").await;
    let copy = snapshot_disk(&mut cluster.nodes[0]);
    transfer(&cluster.nodes[0], "n1").await;
    until(&cluster.nodes[0], "put kept yes --output json", "\"mod_revision\"").await;
    floor_is_current(&cluster).await;
    roll_back(&mut cluster, copy);
    // The first alarm takes longer than an election with the witness would.
    await_alarm_output(&cluster.nodes[0], &["quorum_lost", "can't be elected with the witness"]).await;
    cluster.nodes[1].start();
    until(&cluster.nodes[0], "get kept", "yes").await;
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn two_sites_that_both_lack_the_writes_of_an_engagement_elect_no_leader() {
    let mut cluster = with_witness().await;
    transfer(&cluster.nodes[0], "n2").await;
    let copy = snapshot_disk(&mut cluster.nodes[0]);
    cluster.nodes[1].kill();
    until(&cluster.nodes[0], "put kept yes --output json", "\"mod_revision\"").await;
    let node = &mut cluster.nodes[0];
    node.kill();
    let newer = std::mem::replace(&mut node.dir, copy);
    node.start();
    await_alarm_output(node, &["they all lack acknowledged writes"]).await;
    cluster.nodes[1].start();
    await_alarm_output(&cluster.nodes[1], &["no_leader (cluster, reported by n2)"]).await;
    cluster.nodes[0].kill();
    cluster.nodes[0].dir = newer;
    cluster.nodes[0].start();
    until(&cluster.nodes[1], "get kept", "yes").await;
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_leader_that_was_elected_without_the_store_reports_the_entry_that_it_lacks() {
    let mut cluster = with_witness().await;
    transfer(&cluster.nodes[0], "n2").await;
    let copy = snapshot_disk(&mut cluster.nodes[0]);
    // This makes n2 win the election, so that n1 does not reuse the log ids that it has lost.
    until(&cluster.nodes[0], "put kept yes --output json", "\"mod_revision\"").await;
    cluster.nodes[1].kill();
    until(&cluster.nodes[0], "put lost yes --output json", "\"mod_revision\"").await;
    let lost = cluster.nodes[0].status().await.unwrap();
    let store = folder(&cluster, "witness");
    let aside = store.with_extension("aside");
    cluster.nodes[0].kill();
    fs::rename(&store, &aside).unwrap();
    cluster.nodes[0].dir = copy;
    cluster.nodes.iter_mut().for_each(|node| node.settings.flags.push("--snapshot-log-bytes=64KiB".into()));
    cluster.start_all().await;
    // A later term passes every comparison with the floor.
    let deadline = Instant::now() + PATIENCE;
    while cluster.nodes[1].status().await.unwrap().term <= lost.term {
        let transfer = format!("leader transfer {}", cluster.nodes[cluster.follower().await].name);
        let result = quorate(&cluster.nodes[0], "", &transfer);
        assert!(Instant::now() < deadline, "{result:?}");
    }
    // The log then no longer shows which entry it had at the floor's index.
    let leader = &cluster.nodes[cluster.leader().await];
    while leader.status().await.unwrap().purged_index <= lost.commit_index {
        until(leader, &format!("put filler {} --output json", "x".repeat(40_000)), "\"mod_revision\"").await;
        assert!(Instant::now() < deadline + PATIENCE, "the log is not purged");
    }
    fs::rename(&aside, &store).unwrap();
    await_alarm_output(&cluster.nodes[1], &["was elected without entry"]).await;
    cluster.nodes.iter_mut().for_each(Member::kill);
    cluster.start_all().await;
    await_alarm_output(&cluster.nodes[1], &["was elected without entry"]).await;
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn both_sites_serve_again_once_the_operator_accepts_the_loss_of_the_writes_to_a_copy() {
    let mut cluster = with_witness().await;
    until(&cluster.nodes[0], "put kept yes --output json", "\"mod_revision\"").await;
    let copy = snapshot_disk(&mut cluster.nodes[0]);
    let copied = cluster.nodes[0].status().await.unwrap().last_log_index;
    cluster.nodes[1].kill();
    until(&cluster.nodes[0], "put lost yes --output json", "\"mod_revision\"").await;
    floor_passes(&cluster, copied).await;
    let node = &mut cluster.nodes[0];
    node.kill();
    node.dir = copy;
    node.start();
    await_alarm_output(node, &["requires entry", "--ignore-witness-floor"]).await;
    let alarms = crate::cluster_process::alarms::alarms(node, &[]);
    let entry = alarms.split_once("requires entry ").unwrap().1.split([',', ' ']).next().unwrap();
    cluster.nodes[0].kill();
    for node in &mut cluster.nodes {
        node.settings.flags.push(format!("--ignore-witness-floor={entry}"));
    }
    cluster.start_all().await;
    redundant(&cluster.nodes[1]).await;
    until(&cluster.nodes[1], "get kept", "yes").await;
    crate::cluster_process::alarms::await_no_alarms(&cluster.nodes[1]).await;
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn an_intact_member_keeps_its_data_from_a_leader_whose_rollback_the_record_does_not_show() {
    let mut cluster = with_witness().await;
    transfer(&cluster.nodes[0], "n2").await;
    floor_is_current(&cluster).await;
    let copy = snapshot_disk(&mut cluster.nodes[0]);
    // The second write flushes the commit of the first.
    for line in ["put kept yes --output json", "put later yes --output json"] {
        until(&cluster.nodes[1], line, "\"mod_revision\"").await;
    }
    roll_back(&mut cluster, copy);
    cluster.nodes[0].ready().await;
    let intact = &mut cluster.nodes[1];
    intact.start();
    await_alarm_output(intact, &["n1 was elected although it lacks committed entry"]).await;
    assert!(quorate(intact, "", "get kept --timeout 1s").is_err(), "it must not serve its own history");
    intact.terminate().await;
    quorate(intact, "", "recover --data-dir n2 --as-new-cluster --yes --ignore-members --fence-witness").unwrap();
    intact.start();
    until(intact, "get kept", "yes").await;
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_witness_is_checked_replaced_after_its_loss_and_removed() {
    let cluster = two_sites().await;
    let (node, first, second) = (&cluster.nodes[0], add(&cluster, "first"), add(&cluster, "second"));
    until(node, &format!("{first} --dry-run"), "what would happen").await;
    until(node, &format!("{first}/unmounted"), "there is no such folder").await;
    until(node, &format!("{first} --credentials-file /credentials"), "backup_declare_allow").await;
    assert_eq!(files(&folder(&cluster, "first")), [] as [PathBuf; 0]);
    until(node, &format!("{first} --replaces typo"), "typo is not the witness").await;
    for end in ["", "", "/"] {
        until(node, &format!("{first}{end}"), "is a voter").await;
    }
    until(node, "member remove n2 --dry-run --output json", "can't restart without the witness's store").await;
    until(node, &second, "is the witness already").await;

    fs::rename(folder(&cluster, "first"), cluster.dir.path().join("moved")).unwrap();
    reaches(node, "quorate_alarm{name=\"witness_unreachable\",subject=\"witness\"}", 1.0).await;
    until(node, "doctor", "no zone can fail").await;
    until(node, &format!("{second} --replaces witness"), "is a voter").await;
    redundant(node).await;
    until(node, "member remove witness", "is removed").await;
    reaches(node, "quorate_witness_configured", 0.0).await;
    until(node, "member remove n2", "n2 (id 2) is").await;
    until(node, &second, "needs 2 or 4 voters").await;
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_removal_that_needs_the_witness_is_refused_just_after_its_store_has_failed() {
    let cluster = with_witness().await;
    let (node, store, moved) = (&cluster.nodes[0], folder(&cluster, "witness"), cluster.dir.path().join("moved"));
    transfer(node, "n1").await;
    for line in ["member remove n2 --dry-run", "member remove n2"] {
        redundant(node).await;
        fs::rename(&store, &moved).unwrap();
        quorate(node, "", line).unwrap_err();
        until(node, line, "only 1 of them can be reached (not the witness)").await;
        until(node, "put kept yes --output json", "\"mod_revision\"").await;
        // A write that was due or in progress at the move may have created the directory again.
        while let Err(error) = fs::rename(&moved, &store) {
            assert!(matches!(error.kind(), ErrorKind::DirectoryNotEmpty | ErrorKind::AlreadyExists), "{error}");
            fs::rename(&store, tempfile::tempdir_in(cluster.dir.path()).unwrap().keep()).unwrap();
        }
    }
    until(node, "member remove n2", "n2 (id 2) is").await;
    until(node, "put later yes --output json", "\"mod_revision\"").await;
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn the_diagnosis_in_a_support_bundle_describes_the_witness() {
    let cluster = with_witness().await;
    let path = cluster.dir.path().join("support.tar.gz");
    quorate(&cluster.nodes[0], "", &format!("doctor --bundle {}", path.display())).unwrap();
    let diagnosis = Bundle::unpack(&fs::read(path).unwrap()).json("diagnosis.json");
    assert!(diagnosis["witness"].as_str().is_some_and(|line| line.starts_with("witness (id ")), "{diagnosis}");
}
