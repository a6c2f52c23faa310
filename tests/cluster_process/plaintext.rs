//! Copies of the data are never less protected by an omission: archives, their copies, restores and core dumps.

use std::fs;
use std::path::Path;

use quorate::internals::backup::format::seal::Identities;
use quorate::wire::{AlarmInfo, AlarmsReply};
use tokio::time::{Instant, sleep};

use crate::cluster_process::encryption::source;
use crate::cluster_process::operator::quorate;
use crate::cluster_process::process::{Cluster, Member, PATIENCE, POLL, Settings, files, http};
use crate::cluster_process::recovering::await_log;
use crate::cluster_process::setup::alone;

const KEY_FLAG: &str = "--encryption-key-from";

/// Creates the folder `store` and the file `key.txt` beside the nodes. Returns the folder and the public key.
fn prepare_store(cluster: &Cluster) -> (String, String) {
    let store = cluster.dir.path().join("store");
    fs::create_dir(&store).unwrap();
    (store.display().to_string(), Identities::generate_into(&cluster.dir.path().join("key.txt")).unwrap())
}

fn block(store: &str, more: &str) -> String {
    format!("[[backup]]\nname = 'main'\nurl = '{store}'\n{more}\n")
}

fn encrypted_block(store: &str, recipient: &str) -> String {
    block(store, &format!("recipients = ['{recipient}']"))
}

/// Starts or restarts a node with the configuration file `NAME.toml`.
fn start_with(node: &mut Member, config: &str) {
    if node.pid().is_some() {
        node.kill();
    }
    let file = node.dir.with_extension("toml");
    fs::write(&file, config).unwrap();
    node.settings = Settings::flags(&["--config", file.to_str().unwrap()]);
    node.start();
}

fn with_key(config: &str) -> String {
    format!("encryption_key_from = '{}'\n{config}", source(1))
}

/// The snapshots, log segments and audit records that can be read without a key.
fn plaintext_objects(store: &str) -> Vec<String> {
    let names = files(Path::new(store)).into_iter().map(|file| file.display().to_string());
    names.filter(|name| name.ends_with(".zst")).collect()
}

async fn write_offsite(node: &Member) {
    let deadline = Instant::now() + PATIENCE;
    while let Err(error) = quorate(node, "", "put a 1 --offsite") {
        assert!(Instant::now() < deadline, "{error:?}\n{}", node.logs());
        sleep(POLL).await;
    }
}

/// Waits for a `backup_plaintext` with these words. Returns the backup alarms of all members.
async fn await_alarm(node: &Member, words: &str) -> Vec<AlarmInfo> {
    let deadline = Instant::now() + PATIENCE;
    loop {
        let asked = http().get(node.url("/v1/alarms")).timeout(PATIENCE).send().await.unwrap();
        let mut alarms = asked.json::<AlarmsReply>().await.unwrap().alarms;
        alarms.retain(|alarm| alarm.name.starts_with("backup_"));
        if alarms.iter().any(|alarm| alarm.name == "backup_plaintext" && alarm.detail.contains(words)) {
            return alarms;
        }
        assert!(Instant::now() < deadline, "no alarm says '{words}': {alarms:?}");
        sleep(POLL).await;
    }
}

#[track_caller]
fn assert_refused(node: &Member, line: &str, finding: &str, option: &str) {
    let (code, message) = quorate(node, "", line).unwrap_err();
    assert!(code == 1 && message.contains(finding) && message.contains(option), "{line}: {code} {message}");
}

#[apply(concurrent_test!)]
async fn a_member_without_recipients_stays_out_of_the_archive_while_the_others_go_on() {
    let mut cluster = Cluster::prepare(&Settings::default()).await;
    let (store, recipient) = prepare_store(&cluster);
    let encrypted = encrypted_block(&store, &recipient);
    for (node, config) in cluster.nodes.iter_mut().zip([&block(&store, ""), &encrypted, &encrypted]) {
        start_with(node, config);
    }
    cluster.ready().await;
    write_offsite(&cluster.nodes[0]).await;
    await_alarm(&cluster.nodes[1], "this node does not write").await;
    let status = quorate(&cluster.nodes[0], "", "backup status --output json").unwrap();
    assert_eq!(serde_json::from_str::<serde_json::Value>(&status).unwrap()["backups"][0]["encrypted"], true);
    // In one of these rounds, the odd member is the only follower, which is the role that archives.
    for at in [1, 2] {
        cluster.nodes[at].kill();
        write_offsite(&cluster.nodes[0]).await;
        cluster.nodes[at].start();
        cluster.ready().await;
    }
    assert_eq!(plaintext_objects(&store), [""; 0]);

    start_with(&mut cluster.nodes[0], &block(&store, "plaintext = true"));
    await_alarm(&cluster.nodes[1], "n1 would add plaintext").await;
}

#[apply(concurrent_test!)]
async fn an_encrypted_archive_continues_in_plaintext_only_on_request_also_after_a_recovery() {
    let mut cluster = alone(&[]).await;
    let (store, recipient) = prepare_store(&cluster);
    let node = &mut cluster.nodes[0];
    start_with(node, &encrypted_block(&store, &recipient));
    write_offsite(node).await;
    start_with(node, &block(&store, ""));
    node.ready().await;
    let alarms = await_alarm(node, "the archive is encrypted").await;
    assert!(alarms.iter().all(|alarm| alarm.name != "backup_failing"), "{alarms:?}");
    quorate(node, "", "put a 2 --offsite --timeout 1s").unwrap_err();
    node.kill();

    let mut restored = node.beside("restored");
    let line = format!("restore --from {store} --identity key.txt --data-dir restored --name n1 --yes --peer-addr");
    quorate(node, "", &format!("{line} {}", node.peer_addr)).unwrap();
    restored.start();
    restored.ready().await;
    await_alarm(&restored, "the archive is encrypted").await;
    assert_eq!(plaintext_objects(&store), [""; 0]);
    restored.kill();

    start_with(node, &block(&store, "plaintext = true"));
    write_offsite(node).await;
    assert_ne!(plaintext_objects(&store), [""; 0]);
}

#[apply(concurrent_test!)]
async fn an_encrypted_node_begins_a_plaintext_archive_only_on_request_and_continues_one_with_an_alarm() {
    let mut cluster = alone(&[]).await;
    let (store, _) = prepare_store(&cluster);
    let node = &mut cluster.nodes[0];
    let omitted = with_key(&block(&store, ""));
    start_with(node, &omitted);
    node.ready().await;
    await_log(node, "[[backup]] main has no recipients").await;
    await_alarm(node, "this node is encrypted, but the target has no recipients").await;
    assert_refused(node, "backup run main", "has no recipients", "plaintext=true");
    assert_eq!(plaintext_objects(&store), [""; 0]);

    start_with(node, &with_key(&block(&store, "plaintext = true")));
    write_offsite(node).await;
    start_with(node, &omitted);
    write_offsite(node).await;
    await_alarm(node, "continues the plaintext archive").await;

    node.kill();
    let mut restored = node.beside("restored");
    let line = format!("restore --from {store} --config n1.toml --data-dir restored --name n1 --yes --peer-addr");
    quorate(node, "", &format!("{line} {}", node.peer_addr)).unwrap();
    restored.start();
    write_offsite(&restored).await;
    await_alarm(&restored, "continues the plaintext archive").await;
}

#[apply(concurrent_test!)]
async fn an_encrypted_node_accepts_a_new_plaintext_target_only_on_request() {
    let mut cluster = alone(&[KEY_FLAG, &source(1)]).await;
    let (store, recipient) = prepare_store(&cluster);
    let other = cluster.dir.path().join("other");
    fs::create_dir(&other).unwrap();
    cluster.start_all().await;
    let node = &cluster.nodes[0];
    let add = format!("backup add main {store}");
    for line in [add.clone(), format!("{add} --force --dry-run"), format!("{add}/missing --force")] {
        assert_refused(node, &line, "this node is encrypted", "plaintext=true");
    }
    let (_, both) = quorate(node, "", &format!("{add} --plaintext --recipient {recipient}")).unwrap_err();
    assert!(both.contains("remove one of the two settings"), "{both}");
    quorate(node, "", &format!("{add} --plaintext")).unwrap();
    write_offsite(node).await;

    // Without the setting, the declaration is one of 0.4.0. Its archive exists, but another one is not begun.
    quorate(node, "", "backup set main plaintext=").unwrap();
    write_offsite(node).await;
    await_alarm(node, "continues the plaintext archive").await;
    assert_refused(node, &format!("backup set main url={}", other.display()), "is encrypted", "plaintext=true");
}

#[apply(concurrent_test!)]
async fn a_declared_target_loses_its_recipients_only_on_request() {
    let mut cluster = alone(&[]).await;
    let (store, recipient) = prepare_store(&cluster);
    cluster.start_all().await;
    let node = &cluster.nodes[0];
    quorate(node, "", &format!("backup add main {store} --recipient {recipient}")).unwrap();
    write_offsite(node).await;
    quorate(node, "", "backup remove main").unwrap();
    assert_refused(node, &format!("backup add main {store}"), "the archive is encrypted", "plaintext=true");
    quorate(node, "", &format!("backup add main {store} --recipient {recipient}")).unwrap();
    assert_refused(node, "backup set main recipients= --force", "remove all recipients", "plaintext=true");
    assert_eq!(plaintext_objects(&store), [""; 0]);

    quorate(node, "", "backup set main recipients= --plaintext").unwrap();
    write_offsite(node).await;
    assert_ne!(plaintext_objects(&store), [""; 0]);
    quorate(node, "", &format!("backup set main recipients={recipient}")).unwrap();
    assert_refused(node, "backup set main recipients=", "remove all recipients", "plaintext=true");
}

#[apply(concurrent_test!)]
async fn an_encrypted_copy_of_an_archive_gets_plaintext_only_on_request() {
    let mut cluster = alone(&[]).await;
    let (store, recipient) = prepare_store(&cluster);
    let copy = format!("{store}-copy");
    let node = &mut cluster.nodes[0];
    start_with(node, &block(&store, ""));
    write_offsite(node).await;
    let line = format!("backup copy {store} {copy}");
    quorate(node, "", &format!("{line} --recipient {recipient}")).unwrap();
    write_offsite(node).await;
    assert_refused(node, &line, "would be plaintext", "--plaintext");
    assert_eq!(plaintext_objects(&copy), [""; 0]);
    quorate(node, "", &format!("{line} --plaintext")).unwrap();
    assert_ne!(plaintext_objects(&copy), [""; 0]);
}

#[apply(concurrent_test!)]
async fn the_archive_of_an_encrypted_cluster_is_restored_without_a_key_only_on_request() {
    let mut cluster = alone(&[]).await;
    let (store, recipient) = prepare_store(&cluster);
    let node = &mut cluster.nodes[0];
    let target = encrypted_block(&store, &recipient);
    start_with(node, &with_key(&target));
    write_offsite(node).await;
    node.kill();
    quorate(node, "", &format!("backup copy {store} {store}-copy")).unwrap();

    let restored = node.dir.with_file_name("restored");
    let restore =
        format!("restore --identity key.txt --data-dir restored --name n1 --peer-addr {} --yes", node.peer_addr);
    for from in [store.clone(), format!("{store}-copy")] {
        assert_refused(node, &format!("{restore} --from {from}"), "was encrypted at rest", "--plaintext");
        assert!(!restored.exists());
    }
    quorate(node, "", &format!("{restore} --from {store} --plaintext")).unwrap();

    let recovered = node.dir.with_file_name("recovered");
    let addresses = format!("client_addr = '{}'\npeer_addr = '{}'", node.client_addr, node.peer_addr);
    let keyless = format!("name = 'n1'\ndata_dir = '{}'\n{addresses}\n{target}", recovered.display());
    fs::write(node.dir.with_file_name("keyless.toml"), keyless).unwrap();
    let recover = "node recover --config keyless.toml --identity key.txt --rehearse rehearsal --yes";
    assert_refused(node, recover, "was encrypted at rest", "--plaintext");
    quorate(node, "", &format!("{recover} --plaintext")).unwrap();
}

#[cfg(target_os = "linux")]
#[apply(concurrent_test!)]
async fn an_encrypted_node_writes_no_core_dump() {
    let mut cluster = alone(&[KEY_FLAG, &source(1)]).await;
    cluster.nodes[0].settings.prelude = Some(r#"ulimit -S -c "$(ulimit -H -c)""#.to_owned());
    cluster.start_all().await;
    let read = |name: &str| fs::read_to_string(format!("/proc/{}/{name}", cluster.nodes[0].pid().unwrap())).unwrap();
    let limits = read("limits");
    let core = limits.lines().find_map(|line| line.strip_prefix("Max core file size")).unwrap();
    assert_eq!((core.split_whitespace().next(), read("coredump_filter").trim()), (Some("0"), "00000000"));
}
