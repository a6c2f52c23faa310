//! `recover`, `restore` and `node recover` lose no writes, make no second cluster, and keep the newest access.

use std::fs;
use std::path::PathBuf;

use quorate::internals::clock;
use quorate::internals::rfc3339;
use serde_json::{Value, json};
use tokio_util::task::AbortOnDropHandle;

use crate::cluster_process::admission::{await_voters, run, start_refused};
use crate::cluster_process::alarms::reaches;
use crate::cluster_process::newest_data::with_warnings;
use crate::cluster_process::operator::quorate;
use crate::cluster_process::process::{Cluster, Member, Settings, address, files, http};
use crate::cluster_process::setup::alone;
use crate::cluster_process::witness::{until, with_witness};

const RECOVER: &str = "recover --as-new-cluster --yes --data-dir";

#[track_caller]
fn assert_refused(node: &Member, line: &str, words: [&str; 2]) {
    let (code, error) = quorate(node, "", line).unwrap_err();
    assert!(code == 1 && words.iter().all(|word| error.contains(word)), "{line}: {code} {error}");
}

/// Declares a backup target, and waits until it can be restored.
async fn archive(cluster: &Cluster, token: &str, settings: &str) -> PathBuf {
    let folder = cluster.dir.path().join("share");
    fs::create_dir(&folder).unwrap();
    run(&cluster.nodes[0], token, format!("backup add main {} {settings}", folder.display()).trim()).await;
    run(&cluster.nodes[0], token, "put early yes --offsite").await;
    folder
}

fn restore(from: &str, node: &Member, dir: &str) -> String {
    let from = node.dir.with_file_name(from).display().to_string();
    format!("restore --yes --from {from} --name {} --peer-addr {} --data-dir {dir}", node.name, node.peer_addr)
}

/// Writes the node's configuration file, and returns the command that recovers it.
fn node_recover(node: &Member) -> String {
    let Member { name, dir, peer_addr, client_addr, .. } = node;
    let place = format!("name = '{name}'\ndata_dir = '{}'\n", dir.display());
    let addresses = format!("peer_addr = '{peer_addr}'\nclient_addr = '{client_addr}'\n");
    fs::write(dir.with_extension("toml"), place + &addresses).unwrap();
    format!("node recover --yes --config {name}.toml")
}

async fn start(node: &mut Member) {
    node.start();
    node.ready().await;
}

#[apply(concurrent_test!)]
async fn no_command_replaces_a_serving_majority_or_drops_the_write_of_a_running_member() {
    let mut cluster = Cluster::start(&Settings::default()).await;
    archive(&cluster, "", "flush_interval=1m").await;
    run(&cluster.nodes[0], "", "snapshot save saved").await;
    cluster.converged().await;
    cluster.nodes[2].kill();
    run(&cluster.nodes[0], "", "put late yes").await;
    run(&cluster.nodes[1], "", "get late").await;

    let stopped = &cluster.nodes[2];
    let lines = [format!("{RECOVER} n3"), restore("share", stopped, "new"), restore("saved", stopped, "new")];
    let before = files(&stopped.dir);
    for line in lines.iter().chain([&node_recover(stopped)]) {
        assert_refused(stopped, line, ["has not lost its quorum: n1, n2", "give --ignore-members"]);
    }
    let new = cluster.dir.path().join("new");
    assert_eq!((files(&stopped.dir), files(&new)), (before, vec![new.join("LOCK")]));

    // A copy has the address of a running member, that of no member, or says what it is.
    let copies = [
        restore("share", &cluster.nodes[0], "first"),
        restore("saved", &cluster.later("n4", &[]), "second"),
        restore("share", stopped, "third --rehearse"),
    ];
    for line in copies {
        assert_eq!(with_warnings(&cluster, &line).0["replaces_old_cluster"], false, "{line}");
    }

    cluster.nodes[0].kill();
    let stopped = &cluster.nodes[2];
    until(&cluster.nodes[1], "status", "no: ").await;
    assert_refused(stopped, &lines[0], ["is a majority of cluster", "give --ignore-members"]);
    assert_refused(stopped, &lines[2], ["n2 has newer data", "give --ignore-members"]);
    cluster.nodes[1].signal("STOP");
    assert_refused(&cluster.nodes[2], &lines[0], ["does not respond as a member", "give --ignore-members"]);

    cluster.nodes[1].kill();
    assert_eq!(with_warnings(&cluster, &format!("{RECOVER} n2")).0["replaces_old_cluster"], true);
    start(&mut cluster.nodes[1]).await;
    assert_eq!(quorate(&cluster.nodes[1], "", "get late").unwrap(), "yes");
    assert_refused(&cluster.nodes[2], &lines[0], ["n2 already runs the recovered cluster", "give --ignore-members"]);
    assert_eq!(with_warnings(&cluster, &format!("{} --ignore-members", lines[0])).0["replaces_old_cluster"], false);
}

#[apply(concurrent_test!)]
async fn an_unmounted_archive_is_not_an_empty_one() {
    let mut cluster = Cluster::start(&Settings::default()).await;
    let share = archive(&cluster, "", "").await;
    cluster.converged().await;
    cluster.nodes[2].kill();
    run(&cluster.nodes[0], "", "put offsite yes --offsite").await;
    cluster.nodes[..2].iter_mut().for_each(Member::kill);
    let disk = share.with_extension("disk");
    fs::rename(&share, &disk).unwrap();
    fs::create_dir(&share).unwrap();

    let survivor = &cluster.nodes[2];
    let before = files(&survivor.dir);
    for line in [format!("{RECOVER} n3"), node_recover(survivor)] {
        assert_refused(survivor, &line, ["is mounted", "give --ignore-archive main"]);
        assert_eq!(files(&survivor.dir), before);
    }
    quorate(survivor, "", &format!("{RECOVER} n1 --ignore-archive main")).unwrap();

    fs::rename(&disk, &share).unwrap();
    assert_eq!(with_warnings(&cluster, &node_recover(survivor)).0["replaces_old_cluster"], true);
    start(&mut cluster.nodes[2]).await;
    assert_eq!(quorate(&cluster.nodes[2], "", "get offsite").unwrap(), "yes");
}

#[apply(concurrent_test!)]
async fn a_restore_fences_the_witness_and_does_not_run_without_a_choice() {
    let mut cluster = with_witness().await;
    archive(&cluster, "", "").await;
    cluster.nodes[1].kill();
    reaches(&cluster.nodes[0], "quorate_witness_engaged", 1.0).await;
    cluster.nodes[0].kill();
    let line = restore("share", &cluster.nodes[1], "new");
    let (code, error) = quorate(&cluster.nodes[1], "", &line).unwrap_err();
    assert!(code == 2 && error.contains("add --fence-witness"), "{error}");
    assert_eq!(with_warnings(&cluster, &format!("{line} --fence-witness")).0["witness_fenced"], true);
    cluster.nodes[0].start();
    until(&cluster.nodes[0], "doctor", "the witness was fenced").await;
}

/// A single node with authentication and an archive, at a point after which the administrator eve is to be removed.
struct Administered {
    cluster: Cluster,
    root: String,
    eve: String,
    time: String,
    revision: u64,
}

impl Administered {
    async fn start() -> Self {
        let addresses = [address()];
        let mut cluster = Cluster::prepare_behind(&Settings::default(), &addresses, &addresses).await;
        cluster.start_all().await;
        let node = &cluster.nodes[0];
        let root = quorate(node, "", "--timeout 60s auth enable").unwrap();
        run(node, &root, "auth user set eve --role admin").await;
        let eve = quorate(node, &root, "auth token create --user eve").unwrap();
        archive(&cluster, &root, "flush_interval=1m").await;
        run(node, &root, "snapshot save saved").await;
        let written = quorate(node, &root, "--timeout 60s put kept yes --offsite --output json").unwrap();
        let revision = serde_json::from_str::<Value>(&written).unwrap()["mod_revision"].as_u64().unwrap();
        let time = rfc3339(clock::wall());
        run(node, &root, "put mistake yes --offsite").await;
        Self { cluster, root, eve, time, revision }
    }

    /// Starts the new cluster in `dir`, and returns whether eve's token works there.
    async fn admits_eve(&self, dir: &str) -> bool {
        let mut node = self.cluster.nodes[0].beside(dir);
        start(&mut node).await;
        assert_eq!(quorate(&node, &self.root, "get early").unwrap(), "yes");
        assert_eq!(quorate(&node, &self.root, "get mistake").unwrap_err().0, 1);
        quorate(&node, &self.eve, "get early").is_ok()
    }
}

#[apply(concurrent_test!)]
async fn an_administrator_stays_removed_after_a_return_to_an_earlier_point() {
    let mut site = Administered::start().await;
    let node = &site.cluster.nodes[0];
    run(node, &site.root, "auth user remove eve").await;
    run(node, &site.root, "put later yes --offsite").await;
    // Only the node's log has this change.
    run(node, &site.root, "auth user set ada").await;
    let share = node.dir.with_file_name("share").display().to_string();
    let plan = quorate(node, "", &format!("restore plan --from {share} --to-revision {}", site.revision)).unwrap();
    assert!(plan.contains("the user eve was removed") && plan.contains("--rewind-access"), "{plan}");
    site.cluster.nodes[0].kill();

    let node = &site.cluster.nodes[0];
    let to_revision = format!("--to-revision {}", site.revision);
    for (from, dir, flags, admits) in [
        ("share", "point", to_revision.clone(), false),
        ("share", "rewound", format!("{to_revision} --rewind-access"), true),
        ("saved", "file", String::new(), false),
    ] {
        let (done, _) = with_warnings(&site.cluster, format!("{} {flags}", restore(from, node, dir)).trim());
        assert!(done["access_changes"].to_string().contains("the user eve was removed"), "{done}");
        assert_eq!(site.admits_eve(dir).await, admits, "{dir}");
    }

    let line = format!("{} --to-time {}", node_recover(node), site.time);
    let (done, plan) = with_warnings(&site.cluster, &line);
    assert!(plan.contains("the user eve was removed") && plan.contains("the user ada was added"), "{plan}");
    assert_eq!(done["access_unread"], json!([]));
    assert!(!site.admits_eve("n1").await);
    with_warnings(&site.cluster, &format!("{line} --rewind-access"));
    assert!(site.admits_eve("n1").await);
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn access_comes_from_the_log_before_a_corrupt_object_and_the_restore_says_so() {
    let mut site = Administered::start().await;
    let node = &site.cluster.nodes[0];
    let share = site.cluster.dir.path().join("share");
    run(node, &site.root, "auth user remove eve").await;
    run(node, &site.root, "put later yes --offsite").await;
    let intact = files(&share);
    run(node, &site.root, "put last yes --offsite").await;
    site.cluster.nodes[0].kill();
    let is_lost = |path: &PathBuf| !intact.contains(path) && path.parent().unwrap().ends_with("log");
    files(&share).into_iter().filter(is_lost).for_each(|path| fs::write(path, "corrupt").unwrap());

    let line = format!("{} --to-revision {}", restore("share", &site.cluster.nodes[0], "new"), site.revision);
    let (_, warnings) = with_warnings(&site.cluster, &line);
    assert!(warnings.contains("later changes of access may be lost") && warnings.contains("corrupt"), "{warnings}");
    assert!(!site.admits_eve("new").await);
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn access_comes_from_the_cluster_that_has_replaced_the_restored_one() {
    let mut site = Administered::start().await;
    site.cluster.nodes[0].kill();
    let line = format!("{} --to-revision {}", restore("share", &site.cluster.nodes[0], "second"), site.revision);
    let old = with_warnings(&site.cluster, &line).0["cluster_id"].clone();
    let mut second = site.cluster.nodes[0].beside("second");
    start(&mut second).await;
    for command in ["auth user remove eve", "backup set main", "backup run main --wait", "put later yes --offsite"] {
        run(&second, &site.root, command).await;
    }
    second.kill();
    with_warnings(&site.cluster, &format!("{} --cluster {old}", line.replace("second", "third")));
    assert!(!site.admits_eve("third").await);
}

#[apply(concurrent_test!)]
async fn a_rehearsal_in_the_same_repository_supplies_no_access_and_a_changed_target_stays_changed() {
    let mut site = Administered::start().await;
    let elsewhere = site.cluster.later("n1", &[]);
    let mut rehearsal = elsewhere.beside("rehearsal");
    with_warnings(&site.cluster, &format!("{} --rehearse", restore("share", &rehearsal, "rehearsal")));
    for command in ["auth user remove eve", "backup set main flush_interval=2m", "put later yes --offsite"] {
        run(&site.cluster.nodes[0], &site.root, command).await;
    }
    // It begins after the last write of the cluster, as a successor would.
    rehearsal.settings = Settings::default();
    start(&mut rehearsal).await;
    run(&rehearsal, &site.root, "backup set main").await;
    run(&rehearsal, &site.root, "put last yes --offsite").await;
    rehearsal.kill();
    site.cluster.nodes[0].kill();

    let (report, warnings) = with_warnings(&site.cluster, "recover --data-dir n1");
    assert!(warnings.contains("began as a rehearsal or another copy"), "{report} {warnings}");
    let line = format!("{} --to-time {}", node_recover(&site.cluster.nodes[0]), site.time);
    let (done, _) = with_warnings(&site.cluster, &line);
    assert!(done["access_changes"].to_string().contains("the backup target main was changed"), "{done}");
    assert!(!site.admits_eve("n1").await);
    start(&mut site.cluster.nodes[0]).await;
    let target = quorate(&site.cluster.nodes[0], &site.root, "--timeout 60s backup set main --output json").unwrap();
    assert!(target.contains("\"2m\""), "{target}");
}

#[apply(concurrent_test!)]
async fn a_copy_in_the_same_repository_stops_a_recovery_only_if_it_was_written_last() {
    let mut cluster = Cluster::start(&Settings::default()).await;
    archive(&cluster, "", "").await;
    let elsewhere = cluster.later("n1", &[]);
    let mut copy = elsewhere.beside("copy");
    with_warnings(&cluster, &restore("share", &copy, "copy"));
    copy.settings = Settings::default();
    start(&mut copy).await;
    for command in ["backup set main", "put moved yes --offsite"] {
        run(&copy, "", command).await;
    }
    copy.kill();
    cluster.nodes.iter_mut().for_each(Member::kill);
    let line = format!("{RECOVER} n1");
    assert_refused(&cluster.nodes[0], &line, ["began as a rehearsal or another copy", "give --cluster"]);

    cluster.start_all().await;
    run(&cluster.nodes[0], "", "put stayed yes --offsite").await;
    cluster.nodes.iter_mut().for_each(Member::kill);
    let (report, warnings) = with_warnings(&cluster, &line);
    assert!(warnings.contains("has a higher revision, but is ignored"), "{report} {warnings}");
}

#[apply(concurrent_test!)]
async fn a_prefix_is_replaced_although_a_client_keeps_writing_one_of_its_keys() {
    let mut cluster = alone(&[]).await;
    cluster.start_all().await;
    let node = &cluster.nodes[0];
    run(node, "", "put app/busy 0").await;
    let share = archive(&cluster, "", "").await;
    let point = format!("--from {} --to-revision 2", share.display());
    let url = node.url("/v1/kv/app/busy");
    let writing = AbortOnDropHandle::new(tokio::spawn(async move {
        loop {
            http().put(&url).body("later").send().await.unwrap();
        }
    }));
    until(node, "get app/busy", "later").await;
    for _ in 0..3 {
        run(node, "", &format!("restore --yes {point} --prefix app/ --replace --into {}", node.url(""))).await;
    }
    assert!(!writing.is_finished());
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_member_that_was_removed_later_stays_barred_and_authentication_stays_enabled() {
    let mut cluster = Cluster::start(&Settings::default()).await;
    archive(&cluster, "", "").await;
    let node = &cluster.nodes[0];
    run(node, "", "get early").await;
    let revision = node.status().await.unwrap().revision;
    run(node, "", "member remove n3").await;
    await_voters(node, "", &["n1", "n2"]).await;
    let root = quorate(node, "", "--timeout 60s auth enable").unwrap();
    run(node, &root, "put later yes --offsite").await;
    for node in &mut cluster.nodes {
        node.kill();
        fs::remove_dir_all(&node.dir).unwrap();
    }

    let line = format!("{} --to-revision {revision}", restore("share", &cluster.nodes[0], "n1"));
    let changes = with_warnings(&cluster, &line).0["access_changes"].to_string();
    assert!(changes.contains("authentication was enabled") && changes.contains("member n3 was removed"), "{changes}");
    start(&mut cluster.nodes[0]).await;
    quorate(&cluster.nodes[0], "", "get early").unwrap_err();
    start_refused(&mut cluster.nodes[2], "an operator has removed this name").await;
}
