//! Recoveries and saved snapshots use the newest data there is, and say so when they can't.

use std::fs;
use std::net::TcpListener;
use std::process::Command;

use quorate::internals::backup::format::seal::Identities;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use crate::cluster_process::archive::Archived;
use crate::cluster_process::encryption::source;
#[cfg(target_os = "linux")]
use crate::cluster_process::links::Links;
use crate::cluster_process::membership::{await_members, votes};
use crate::cluster_process::operator::quorate;
use crate::cluster_process::process::{Cluster, Member, PATIENCE, POLL, Settings, files, http};
use crate::cluster_process::recovering::recover;

const CONFIRMED: [&str; 2] = ["--as-new-cluster", "--yes"];

/// Repeats a command until it succeeds.
async fn run(node: &Member, line: &str) -> String {
    let deadline = Instant::now() + PATIENCE;
    loop {
        match quorate(node, "", line) {
            Ok(output) => return output,
            Err(error) => assert!(Instant::now() < deadline, "{line}: {error:?}"),
        }
        sleep(POLL).await;
    }
}

/// The JSON output and the warnings of a command that succeeds.
pub(crate) fn with_warnings(cluster: &Cluster, line: &str) -> (Value, String) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_quorate"));
    let output = command.args(line.split(' ')).args(["--output", "json"]).current_dir(&cluster.dir).output().unwrap();
    assert!(output.status.success(), "{line}: {output:?}");
    (serde_json::from_slice(&output.stdout).unwrap(), String::from_utf8(output.stderr).unwrap())
}

fn kill_all(cluster: &mut Cluster) {
    cluster.nodes.iter_mut().filter(|node| node.pid().is_some()).for_each(Member::kill);
}

async fn declare(cluster: &Cluster, name: &str, flags: &str) {
    let folder = cluster.dir.path().join(name);
    fs::create_dir(&folder).unwrap();
    run(&cluster.nodes[0], format!("backup add {name} {} {flags}", folder.display()).trim()).await;
    run(&cluster.nodes[0], "put early yes --offsite").await;
}

/// Starts a recovered node, and asserts which keys it has.
async fn assert_serves(node: &mut Member, kept: &[&str], dropped: &[&str]) {
    node.start();
    node.ready().await;
    for key in kept.iter().chain(dropped) {
        let status = http().get(node.url(&format!("/v1/kv/{key}"))).send().await.unwrap().status();
        assert_eq!(status, if kept.contains(key) { 200 } else { 404 }, "{key}");
    }
    node.kill();
}

#[apply(concurrent_test!)]
async fn a_lagging_survivor_continues_from_an_encrypted_archive_and_a_current_one_needs_no_key() {
    let mut cluster = Cluster::start(&Settings::default()).await;
    let public = Identities::generate_into(&cluster.dir.path().join("key")).unwrap();
    Identities::generate_into(&cluster.dir.path().join("wrong")).unwrap();
    run(&cluster.nodes[0], "level raise").await;
    declare(&cluster, "main", &format!("--recipient {public} flush_interval=1m")).await;
    // This moves the declaration from the survivor's log to its snapshot.
    run(&cluster.nodes[2], "snapshot save saved").await;
    cluster.nodes[2].kill();
    run(&cluster.nodes[0], "put offsite yes --offsite").await;
    run(&cluster.nodes[0], "put tail yes").await;
    kill_all(&mut cluster);

    let survivor = &cluster.nodes[2];
    let preview = recover(survivor, &[]).unwrap();
    assert_eq!((&preview["source_archive"], &preview["needs_identity"]), (&json!("main"), &json!(true)), "{preview}");
    let before = files(&survivor.dir);
    let line = "recover --data-dir n3 --as-new-cluster --yes";
    for (flags, words) in [("", "--identity"), (" --identity wrong", "private keys")] {
        let (code, error) = quorate(survivor, "", &format!("{line}{flags}")).unwrap_err();
        assert!(code == 2 && error.contains(words) && error.contains("--ignore-archive main"), "{error}");
        assert_eq!(files(&survivor.dir), before);
    }
    let (ignored, warnings) = with_warnings(&cluster, "recover --data-dir n3 --ignore-archive main");
    assert!(ignored["source"] == "node" && warnings.contains("are not recovered"), "{ignored} {warnings}");
    let (done, warnings) = with_warnings(&cluster, &format!("{line} --identity key"));
    assert_eq!((&done["source_last_log"], warnings.as_str()), (&preview["source_last_log"], ""));
    assert_serves(&mut cluster.nodes[2], &["early", "offsite"], &[]).await;

    assert_eq!(recover(&cluster.nodes[0], &CONFIRMED).unwrap()["archives"][0]["status"], "not_newer");
    assert_serves(&mut cluster.nodes[0], &["offsite", "tail"], &[]).await;

    // A snapshot file is continued only on request.
    let line = "recover --from saved --name n1 --peer-addr 127.0.0.1:1 --as-new-cluster --yes --data-dir";
    let (file, warnings) = with_warnings(&cluster, &format!("{line} file --bump-revision 0"));
    assert!(file["keys"] == 1 && warnings.contains("give --archive") && warnings.contains("go back"), "{warnings}");
    let flags = format!("--identity key --archive {}", cluster.dir.path().join("main").display());
    assert_eq!(with_warnings(&cluster, &format!("{line} continued {flags}")).0["keys"], done["keys"]);
}

#[cfg(target_os = "linux")]
#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_readable_archive_wins_over_a_conflicting_tail_and_reveals_an_earlier_recovery() {
    let (mut cluster, links) = Links::start(&Settings::default()).await;
    declare(&cluster, "main", "").await;
    // Repeats if the leader has stepped down before the writes arrive.
    let old = loop {
        let leader = cluster.leader().await;
        links.isolate(leader, 3);
        let node = &cluster.nodes[leader];
        for _ in 0..10 {
            http().put(node.url("/v1/kv/uncommitted")).header("quorate-timeout", "20ms").send().await.unwrap();
        }
        cluster.nodes[leader].kill();
        if recover(&cluster.nodes[leader], &[]).unwrap()["uncommitted_writes"] != 0 {
            break leader;
        }
        links.heal();
        cluster.nodes[leader].start();
        links.know(&cluster);
    };
    run(&cluster.nodes[(old + 1) % 3], "put offsite yes --offsite").await;
    kill_all(&mut cluster);

    let archived = files(&cluster.dir.path().join("main")).into_iter();
    let mut chain = archived.filter(|path| path.parent().is_some_and(|folder| folder.ends_with("chain")));
    let manifest = chain.rfind(|path| path.extension().is_some_and(|end| end == "json")).unwrap();
    let intact = fs::read(&manifest).unwrap();
    fs::write(&manifest, "corrupt").unwrap();
    let (code, error) = recover(&cluster.nodes[old], &CONFIRMED).unwrap_err();
    assert!(code == Some(2) && error.contains("--ignore-archive main"), "{error}");
    fs::write(&manifest, intact).unwrap();

    assert_eq!(recover(&cluster.nodes[old], &CONFIRMED).unwrap()["source"], "archive");
    assert_serves(&mut cluster.nodes[old], &["early", "offsite"], &["uncommitted"]).await;

    // A second survivor learns of the recovered cluster from the repository.
    cluster.nodes[old].start();
    run(&cluster.nodes[old], "backup set main").await;
    run(&cluster.nodes[old], "put later yes --offsite").await;
    let (_, warnings) = with_warnings(&cluster, &format!("recover --data-dir {}", cluster.nodes[(old + 1) % 3].name));
    assert!(warnings.contains("restore --cluster"), "{warnings}");
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn an_encrypted_survivor_takes_the_snapshot_of_a_configured_archive_whose_log_does_not_reach_it() {
    const SECRET: &str = "Zq7xW2pKv9Lm";
    let key = ["--encryption-key-from", &source(1)];
    let mut archived = Archived::start("data = ['full']\nplaintext = true", &key).await;
    archived.cluster.nodes[2].kill();
    let node = &archived.cluster.nodes[0];
    run(node, &format!("put {SECRET} {SECRET}")).await;
    run(node, &format!("get {SECRET}")).await;
    let index = node.status().await.unwrap().applied_index.unwrap();
    run(&archived.cluster.nodes[1], &format!("get {SECRET}")).await;
    run(node, "backup run main").await;
    archived.archived(index).await;
    kill_all(&mut archived.cluster);
    let survivor = &mut archived.cluster.nodes[2];
    assert_eq!(recover(survivor, &[key, CONFIRMED].concat()).unwrap()["source_archive"], "main");
    assert_eq!(Command::new("grep").args(["-rqF", SECRET]).arg(&survivor.dir).status().unwrap().code(), Some(1));
    assert_serves(survivor, &[SECRET], &[]).await;
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_recovery_finds_a_target_that_was_declared_later_and_refuses_to_pass_a_silent_bucket() {
    let mut cluster = Cluster::start(&Settings::default()).await;
    declare(&cluster, "first", "").await;
    cluster.converged().await;
    cluster.nodes[2].kill();
    declare(&cluster, "second", "--force").await;
    let node = &cluster.nodes[0];
    run(node, "get early").await;
    let revision = node.status().await.unwrap().revision;
    run(node, &format!("restore plan --from {} --to-revision {revision}", cluster.dir.path().join("first").display()))
        .await;
    run(node, "backup remove first --force").await;
    run(node, "put offsite yes --offsite").await;
    kill_all(&mut cluster);

    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let config = format!(
        "[[backup]]\nname = 'silent'\nurl = 's3://bucket'\n[backup.options]\naws_endpoint = 'http://{}'\n\
         aws_allow_http = 'true'\naws_region = 'test'\naws_access_key_id = 'test'\naws_secret_access_key = 'test'",
        silent.local_addr().unwrap()
    );
    fs::write(cluster.dir.path().join("config"), config).unwrap();
    let line = "recover --data-dir n3 --config config --as-new-cluster --yes";
    let (code, error) = quorate(&cluster.nodes[2], "", line).unwrap_err();
    assert!(code == 1 && error.contains("did not respond") && error.contains("--ignore-archive silent"), "{error}");
    let (done, warnings) = with_warnings(&cluster, &format!("{line} --ignore-archive silent"));
    assert!(warnings.contains("archive silent was not compared"), "{warnings}");
    assert_eq!((&done["archives"][0]["status"], &done["source_archive"]), (&json!("unreadable"), &json!("second")));
    assert_serves(&mut cluster.nodes[2], &["offsite"], &[]).await;
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_leftover_replaces_neither_blocks_a_join_after_a_recovery_nor_evicts_a_member() {
    let mut cluster = Cluster::start(&Settings::default()).await;
    kill_all(&mut cluster);
    recover(&cluster.nodes[0], &CONFIRMED).unwrap();
    cluster.nodes[0].start();
    for (name, replaces, members) in [("n4", "n3", 2), ("n5", "n1", 3)] {
        let mut node = cluster.later(name, &["--replaces", replaces]);
        node.start();
        node.ready().await;
        let all = await_members(&node, "it votes", |all| votes(all, name) == Some(true)).await;
        assert_eq!((all.len(), votes(&all, "n1")), (members, Some(true)));
        // Any leader must know, and not only the recovered node.
        crate::cluster_process::operator::quorate(&node, "", &format!("--timeout 60s leader transfer {name}")).unwrap();
        cluster.nodes.push(node);
    }
}

#[cfg(target_os = "linux")]
#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_saved_snapshot_is_current_if_any_endpoint_has_a_quorum_and_else_the_newest_on_request() {
    let (mut cluster, links) = Links::start(&Settings::default()).await;
    links.isolate(0, 3);
    run(&cluster.nodes[1], "put late yes").await;
    let line = format!("snapshot save saved --endpoint {}", cluster.endpoints().join(","));
    let (current, warnings) = with_warnings(&cluster, &line);
    assert!(
        current["revision"] != 0 && current["may_be_stale"] == false && warnings.is_empty(),
        "{current} {warnings}"
    );
    let strict = http().get(cluster.nodes[0].url("/v1/snapshot?require_current=true")).timeout(PATIENCE);
    assert_eq!(strict.send().await.unwrap().status(), 503);

    cluster.nodes[2].kill();
    let (stale, warnings) = with_warnings(&cluster, &format!("{line} --allow-stale"));
    assert_eq!((&stale["revision"], &stale["may_be_stale"]), (&current["revision"], &json!(true)));
    assert!(warnings.contains("may be stale"), "{warnings}");
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn an_equally_new_archive_replaces_one_whose_objects_are_corrupt() {
    let mut cluster = Cluster::start(&Settings::default()).await;
    declare(&cluster, "main", "").await;
    cluster.converged().await;
    cluster.nodes[2].kill();
    run(&cluster.nodes[0], "put offsite yes --offsite").await;
    kill_all(&mut cluster);
    let [main, copy] = ["main", "copy"].map(|name| cluster.dir.path().join(name));
    assert!(Command::new("cp").arg("-r").args([&main, &copy]).status().unwrap().success());

    let line = format!("recover --data-dir n3 --archive {}", copy.display());
    let (preview, _) = with_warnings(&cluster, &line);
    assert!(preview["warnings"].to_string().contains("no [[backup]] target"), "{preview}");
    let preferred = if preview["source_archive"] == "main" { &main } else { &copy };
    for object in files(preferred).iter().filter(|path| path.extension().is_some_and(|end| end == "zst")) {
        fs::write(object, vec![0_u8; fs::read(object).unwrap().len()]).unwrap();
    }
    let (done, warnings) = with_warnings(&cluster, &format!("{line} --as-new-cluster --yes"));
    assert!(warnings.contains("an equally new one"), "{warnings}");
    assert_ne!(done["source_archive"], preview["source_archive"]);
    assert_serves(&mut cluster.nodes[2], &["early", "offsite"], &[]).await;
}
