//! Runs the commands of "All disks are gone" in docs/operate/recovery.md, after such a disaster.
//!
//! Three nodes archive to a folder and lose their data. The section's blocks are read from the page, and run in order
//! with local hosts and paths. A majority of the old cluster then comes back, and keeps writing and archiving.
//! `scripts/backup-stores` covers object stores.

use std::fs;
use std::process::{Child, Command, Stdio};

use quorate::internals::backup::format::layout::cluster_name;
use quorate::internals::backup::format::seal::Identities;
use quorate::internals::clock;
use quorate::internals::rfc3339;
use quorate::types::{ClusterId, WallTime};
use quorate::wire::{NodeRole, StatusReply};
use serde_json::Value;
use tokio::time::{Instant, sleep};

use crate::cluster_process::archive::Archived;
use crate::cluster_process::crashes::WRITERS;
use crate::cluster_process::load::Load;
use crate::cluster_process::peers::await_file;
use crate::cluster_process::process::{Member, PATIENCE, POLL, http};
use crate::cluster_process::second_cluster::{assert_holds_back, run};

const DOCUMENT: &str = include_str!("../../docs/operate/recovery.md");
const SECTION: &str = "## All disks are gone, and there is an off-site archive";

/// The shell blocks of the section, without comments and line continuations.
fn blocks() -> Vec<String> {
    let section = DOCUMENT.split_once(SECTION).expect("the document has the section").1;
    let section = section.split_once("\n## ").expect("another section follows").0;
    let (mut blocks, mut open) = (Vec::new(), None::<String>);
    for line in section.lines().map(str::trim) {
        match (line, &mut open) {
            ("```sh", None) => open = Some(String::new()),
            ("```", Some(_)) => blocks.extend(open.take()),
            (line, Some(block)) => {
                *block += line.split_once(" #").map_or(line, |(command, _)| command).trim_end();
                match block.strip_suffix('\\') {
                    Some(continued) => *block = continued.to_owned(),
                    None => block.push('\n'),
                }
            }
            _ => {}
        }
    }
    blocks
}

/// A server process that is killed on drop.
struct Server(Child);

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Local replacements for the page's hosts and paths.
struct Site {
    names: Vec<(&'static str, String)>,
    endpoint: String,
}

impl Site {
    fn filled_in(&self, block: &str) -> String {
        self.names.iter().fold(block.to_owned(), |block, (name, here)| block.replace(name, here))
    }

    fn shell(&self, script: &str) -> Command {
        let mut command = Command::new("sh");
        command.args(["-exc", script]).env("QUORATE_ENDPOINT", &self.endpoint).stdin(Stdio::null());
        command
    }

    /// Runs a block and returns its standard output.
    fn run(&self, block: &str) -> String {
        let script = self.filled_in(block);
        let output = self.shell(&script).output().unwrap();
        let errors = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{script}: {errors}");
        String::from_utf8(output.stdout).unwrap()
    }

    /// Starts a block that runs a server.
    fn serve(&self, block: &str) -> Server {
        let script = format!("exec {}", self.filled_in(block).trim());
        // The server's log is shown if the test fails.
        Server(self.shell(&script).env("RUST_LOG", "quorate=warn,openraft=off").stdout(Stdio::null()).spawn().unwrap())
    }
}

/// The replacements for commands that run on `node`. `first` is the restored node.
fn site(archived: &Archived, key: &str, node: &Member, first: &Member, times: &str) -> Site {
    let config = archived.cluster.dir.path().join("quorate.toml").display().to_string();
    let own = |node: &Member| (node.peer_addr.clone(), format!("http://{}", node.client_addr));
    let ((first_peer, first_url), (second_peer, second_url)) = (own(first), own(node));
    let names = vec![
        ("s3://bucket/prefix", archived.url()),
        ("key.txt", key.to_owned()),
        ("/var/lib/quorate", node.dir.display().to_string()),
        ("/etc/quorate.toml", config),
        ("http://n1.example:7480", first_url.clone()),
        ("n1.example:7481", first_peer),
        ("http://n2.example:7480", second_url),
        ("n2.example:7481", second_peer),
        ("0.0.0.0:7480", node.client_addr.clone()),
        ("0.0.0.0:7481", node.peer_addr.clone()),
        ("--name n2", format!("--name {}", node.name)),
        ("2026-11-20T09:30:00Z", times.to_owned()),
        // Last, because `/var/lib/quorate` ends with the same word.
        ("quorate ", format!("{} ", env!("CARGO_BIN_EXE_quorate"))),
    ];
    Site { names, endpoint: first_url }
}

/// Waits until a node's status meets a condition.
async fn until(node: &Member, what: &str, holds: impl Fn(&StatusReply) -> bool) -> StatusReply {
    let deadline = Instant::now() + PATIENCE;
    loop {
        let status = node.status().await;
        if let Some(status) = status.as_ref().filter(|status| holds(status)) {
            return status.clone();
        }
        assert!(Instant::now() < deadline, "{}: not within {PATIENCE:?}: {what}: {status:?}", node.name);
        sleep(POLL).await;
    }
}

/// Runs `quorate backup`, and returns its JSON output.
fn backup(arguments: &[&str]) -> Value {
    let mut command = Command::new(env!("CARGO_BIN_EXE_quorate"));
    let output = command.arg("backup").args(arguments).args(["--output", "json"]).output().unwrap();
    assert!(output.status.success(), "{arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
    serde_json::from_slice(&output.stdout).unwrap()
}

#[apply(concurrent_test!)]
async fn the_documented_commands_restore_a_cluster_from_its_archive() {
    let key = tempfile::tempdir().unwrap();
    let key = key.path().join("key.txt");
    let public = Identities::generate_into(&key).unwrap();
    let key = key.to_str().unwrap();
    let mut archived = Archived::start(&format!("recipients = ['{public}']\nflush_interval = '200ms'"), &[]).await;
    let mut load = Load::start(&archived.cluster.endpoints(), WRITERS);
    load.acknowledged(200).await;
    // Wait for the first full snapshot, so that later writes can be restored.
    let begun =
        until(&archived.cluster.nodes[0], "something is applied", |status| status.applied_index.is_some()).await;
    archived.archived(begun.applied_index.unwrap()).await;
    for name in ["users/1", "some/prefix/1"] {
        let put =
            http().put(archived.cluster.nodes[0].url(&format!("/v1/kv/{name}"))).body("kept").send().await.unwrap();
        assert!(put.status().is_success(), "{put:?}");
    }
    load.acknowledged(100).await;
    let middle = rfc3339(WallTime::new(clock::wall().get()));
    load.acknowledged(100).await;
    let mistake = http().put(archived.cluster.nodes[0].url("/v1/kv/users/1")).body("spoilt").send().await.unwrap();
    assert!(mistake.status().is_success(), "{mistake:?}");
    let kept = load.stop().await;
    let before = archived.cluster.converged().await;
    archived.archived(before.applied_index.unwrap()).await;
    let old = ClusterId::new(before.cluster_id);

    // All nodes lose their data. Two directories are kept, to come back later.
    let list = archived.cluster.nodes[0].initial_cluster.clone();
    for node in &mut archived.cluster.nodes {
        node.kill();
        node.initial_cluster = None;
    }
    let (first, second, third) =
        (&archived.cluster.nodes[0], archived.cluster.later("n2", &[]), archived.cluster.later("n3", &[]));
    let lost: Vec<Member> =
        archived.cluster.nodes[1..].iter().map(|node| node.beside(&format!("{}-lost", node.name))).collect();
    // All nodes share one configuration file, which lists the initial members.
    let config = archived.cluster.dir.path().join("quorate.toml");
    let shared = format!("initial_cluster = '{}'\n{}", list.as_ref().unwrap(), fs::read_to_string(&config).unwrap());
    fs::write(&config, shared).unwrap();
    fs::remove_dir_all(&first.dir).unwrap();
    for (node, aside) in archived.cluster.nodes[1..].iter().zip(&lost) {
        fs::rename(&node.dir, &aside.dir).unwrap();
    }

    let here = site(&archived, key, first, first, &middle);
    let there = [site(&archived, key, &second, first, &middle), site(&archived, key, &third, first, &middle)];
    let blocks = blocks();
    let [look, restore, start, read, join, watch, part] = &blocks[..] else { panic!("unexpected blocks: {blocks:#?}") };
    let output = here.run(&look.replace("00a1f3…", &cluster_name(old)));
    assert!(output.contains(&cluster_name(old)) && output.contains("Reached: the end of the archive"), "{output}");
    assert!(output.contains(&format!("Reached: the last write before {middle}")), "{output}");
    let output = here.run(&restore.replace("--data-dir", "--yes --data-dir"));
    assert!(output.contains(&before.state_hash) && output.contains("is the only member of a new cluster"), "{output}");
    let mut servers = vec![here.serve(start)];
    until(first, "it serves", |status| status.ready).await;
    let output = here.run(read);
    assert!(output.contains("some/prefix/1"), "{output}");
    kept.check_on(first).await;
    servers.extend(there.iter().map(|site| site.serve(join)));
    for node in [&second, &third] {
        until(node, "it votes", |status| status.ready && status.role == NodeRole::Follower).await;
    }
    let leader = until(first, "it leads", |status| status.role == NodeRole::Leader).await;
    let new = ClusterId::new(leader.cluster_id);
    assert_ne!(new, old);

    // A majority of the old cluster comes back with its data, and the operator lets it go on.
    let mut lost = lost;
    for node in &mut lost {
        node.initial_cluster.clone_from(&list);
        node.start();
    }
    for node in &lost {
        assert_holds_back(node, "quorate node resume").await;
    }
    await_file(&lost[0], "successor.json", true).await;
    run(&lost[0], &format!("node resume --data-dir {}", lost[0].dir.display()));
    let mut old_load = Load::start(&lost.iter().map(|node| node.url("")).collect::<Vec<_>>(), WRITERS);
    old_load.acknowledged(100).await;
    let mut new_load = Load::start(&[first, &second, &third].map(|node| node.url("")), WRITERS);
    new_load.acknowledged(100).await;
    let (old_writes, new_writes) = (old_load.stop().await, new_load.stop().await);
    assert!(new_writes.refused.is_empty() && new_writes.unknown.is_empty(), "{new_writes:?}");
    let still = first.status().await.unwrap();
    assert_eq!((still.role, still.term), (NodeRole::Leader, leader.term), "the old cluster caused an election");
    for node in [first, &second, &third] {
        new_writes.check_on(node).await;
        kept.check_on(node).await;
    }

    // Each cluster archives separately, and each archive reaches its last acknowledged write.
    let output = here.run(watch);
    assert!(
        output.contains("main") && output.contains(&cluster_name(old)) && output.contains(&cluster_name(new)),
        "{output}"
    );
    for (cluster, node, writes) in [(old, &lost[0], &old_writes), (new, first, &new_writes)] {
        let deadline = Instant::now() + PATIENCE;
        let newest = *writes.acknowledged.values().max().unwrap();
        loop {
            let checked = backup(&[
                "verify",
                &archived.url(),
                "--cluster",
                &cluster_name(cluster),
                "--level",
                "4",
                "--identity",
                key,
            ]);
            assert_eq!(checked["passed"], true, "{checked}");
            if checked["revision"].as_u64() >= Some(newest) {
                break;
            }
            assert!(Instant::now() < deadline, "what {} wrote is not archived: {checked}", node.name);
            sleep(POLL).await;
        }
    }
    for node in &mut lost {
        node.kill();
    }

    // Restore one prefix to before the mistake. The repository now holds two clusters, so `--cluster` is needed.
    let spoilt = http().get(first.url("/v1/kv/users/1")).send().await.unwrap();
    assert_eq!(spoilt.text().await.unwrap(), "spoilt");
    here.run(&part.replace("--prefix", &format!("--cluster {} --yes --prefix", cluster_name(old))));
    let back = http().get(first.url("/v1/kv/users/1")).send().await.unwrap();
    assert_eq!(back.text().await.unwrap(), "kept");
    drop(servers);
}
