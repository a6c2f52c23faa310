//! What an operator does on a member's machine: recovering access, SIGHUP, file modes, encrypted snapshots, and drills.
//!
//! Each test runs the commands of the program against processes of its own.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::{Command, Stdio};

use quorate::internals::tls::{CertificateAuthority, ClientTls};
use tokio::time::{Instant, sleep};

use crate::cluster_process::encryption::source;
use crate::cluster_process::process::{Cluster, Member, PATIENCE, POLL, Settings, address, files, http};
use crate::cluster_process::recovering::await_log;

/// Runs the program with the words of `line`, under a permissive umask. Returns its output, or its exit code and error.
pub(crate) fn quorate(node: &Member, token: &str, line: &str) -> Result<String, (i32, String)> {
    let mut command = Command::new("sh");
    command.args(["-c", "umask 022; exec \"$0\" \"$@\"", env!("CARGO_BIN_EXE_quorate")]).args(line.split(' '));
    command.env("QUORATE_ENDPOINT", node.url("")).env("QUORATE_TOKEN", token);
    let output = command.current_dir(node.dir.parent().unwrap()).stdin(Stdio::null()).output().unwrap();
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
    match output.status.code().unwrap() {
        0 => Ok(text(&output.stdout)),
        code => Err((code, text(&output.stderr))),
    }
}

#[track_caller]
fn assert_fails(result: Result<String, (i32, String)>, code: i32, words: &str) {
    let error = result.unwrap_err();
    assert!(error.0 == code && error.1.contains(words), "{error:?}");
}

/// Repeats a command until it succeeds.
async fn eventually(node: &Member, line: &str) {
    let deadline = Instant::now() + PATIENCE;
    loop {
        let result = quorate(node, "", line);
        if result.is_ok() {
            return;
        }
        assert!(Instant::now() < deadline, "{line}: {result:?}");
        sleep(POLL).await;
    }
}

/// A cluster of one node, not started.
async fn alone(flags: &[&str]) -> Cluster {
    let addresses = [address()];
    let settings = Settings { prelude: Some("umask 022".into()), ..Settings::flags(flags) };
    Cluster::prepare_behind(&settings, &addresses, &addresses).await
}

fn mode(path: &Path) -> u32 {
    path.metadata().unwrap().permissions().mode() & 0o777
}

#[apply(concurrent_test!)]
async fn a_lost_admin_token_is_replaced_through_a_data_directory_and_its_key() {
    let mut cluster = Cluster::start(&Settings::flags(&["--encryption-key-from", &source(1)])).await;
    for byte in [1, 2] {
        fs::write(cluster.dir.path().join(format!("key{byte}")), hex::encode([byte; 32])).unwrap();
    }
    let follower = cluster.follower().await;
    let node = &cluster.nodes[follower];
    let keyless = format!("auth recover --data-dir {}", node.name);
    let recover = format!("{keyless} --encryption-key-from key1");
    assert_fails(quorate(node, "", &recover), 1, "authentication is disabled");
    let lost = quorate(node, "", "auth enable").unwrap();
    quorate(node, &lost, "auth user set ada").unwrap();

    assert_fails(quorate(node, "", &keyless), 2, "is encrypted");
    assert_fails(quorate(node, "", &format!("{keyless} --encryption-key-from key2")), 2, "needs the key");
    assert_fails(quorate(node, "", &format!("{recover} --user ada")), 1, "is no administrator");
    for user in ["root", "rescue"] {
        let token = quorate(node, "", &format!("{recover} --user {user}")).unwrap();
        for other in &cluster.nodes {
            let users = quorate(other, &token, "auth user list").unwrap();
            assert!(users.contains(user) && users.contains("ada"), "{users}");
        }
        let (id, secret) = token.strip_prefix("quorate_").unwrap().split_once('_').unwrap();
        let audit = quorate(node, "", &format!("audit search {} --output json", node.name)).unwrap();
        let records: Vec<&str> =
            audit.lines().filter(|line| line.contains("auth recover") && line.contains(id)).collect();
        assert!(records.len() == 2 && records[1].contains("\"status\":201"), "{audit}");
        assert!(!audit.contains(secret) && !node.logs().contains(secret));
    }
    assert!(files(&node.dir).iter().all(|file| !file.to_string_lossy().contains("admin-recovery")));

    cluster.nodes[follower].kill();
    assert_fails(quorate(&cluster.nodes[follower], "", &recover), 2, "no node is running");
}

#[apply(concurrent_test!)]
async fn sighup_reloads_certificates_and_terminates_no_node_even_during_startup() {
    // The node runs this key command as a child during startup, so the SIGHUP to `$PPID` arrives during startup.
    let key =
        format!("command:[ -e \"$SENT\" ] || {{ touch \"$SENT\"; kill -HUP $PPID; }}; echo {}", hex::encode([1; 32]));
    let mut cluster = alone(&["--encryption-key-from", &key]).await;
    let (dir, authority) =
        (cluster.dir.path().to_owned(), CertificateAuthority::new("test".parse().unwrap(), 100).unwrap());
    let issue = |days| {
        let issued = authority.member("n1".parse().unwrap(), &[], days).unwrap();
        fs::write(dir.join("n1.pem"), (issued.certificate + &issued.key).replace('\n', " ")).unwrap();
    };
    issue(3);
    fs::write(dir.join("ca.crt"), authority.files().certificate).unwrap();
    let node = &mut cluster.nodes[0];
    for (flag, file) in [("--tls-cert", "n1.pem"), ("--tls-key", "n1.pem"), ("--tls-ca", "ca.crt")] {
        node.settings.flags.extend([flag.to_owned(), dir.join(file).display().to_string()]);
    }
    node.settings.env.push(("SENT".into(), dir.join("sent").display().to_string()));
    node.settings.tls = Some(ClientTls::new(Some(&dir.join("ca.crt")), None).unwrap());
    node.start();
    node.ready().await;
    await_log(node, "SIGHUP received").await;
    await_log(node, "certificate_expiring").await;

    // Only a reload triggered by SIGHUP logs the error that is awaited below.
    fs::write(dir.join("n1.pem"), "").unwrap();
    node.signal("HUP");
    await_log(node, "the certificates can't be reloaded").await;
    node.ready().await;
    issue(200);
    node.signal("HUP");
    await_log(node, "certificates reloaded").await;
    await_log(node, "alarm cleared").await;

    let metrics = node.http().get(node.url("/metrics")).send().await.unwrap().text().await.unwrap();
    let expires = metrics.lines().find_map(|line| line.strip_prefix("quorate_certificate_expires_timestamp_seconds "));
    let days =
        (expires.unwrap().parse::<u64>().unwrap() - quorate::internals::clock::wall().get() / 1_000) / (24 * 60 * 60);
    assert!((99..=101).contains(&days), "the root expires first, not in {days} days");
    assert!(node.terminate().await.success());
}

#[apply(concurrent_test!)]
async fn sighup_does_not_terminate_a_development_cluster() {
    let mut cluster = alone(&[]).await;
    let first = crate::ports::reserve(2);
    let node = &mut cluster.nodes[0];
    node.client_addr = format!("127.0.0.1:{first}");
    node.settings.prelude = Some(format!("exec \"$0\" dev --nodes 1 --port {first} --data-dir {}", node.dir.display()));
    node.start();
    node.ready().await;
    node.signal("HUP");
    await_log(node, "SIGHUP received").await;
    assert_eq!(http().get(node.url("/readyz")).send().await.unwrap().status(), 200);
    assert!(node.terminate().await.success());
}

#[apply(concurrent_test!)]
async fn files_with_data_are_private_whatever_the_umask() {
    let mut cluster = alone(&[]).await;
    let (dir, node) = (cluster.dir.path(), &mut cluster.nodes[0]);
    node.start();
    node.ready().await;
    fs::write(dir.join("saved.part"), "").unwrap();
    fs::set_permissions(dir.join("saved.part"), Permissions::from_mode(0o644)).unwrap();
    let restore = "restore --from saved --data-dir restored --name n1 --peer-addr 127.0.0.1:1 --yes";
    for line in ["put a b", "snapshot save saved", "export exported.jsonl"] {
        quorate(node, "", line).unwrap();
    }
    assert!(quorate(node, "", restore).unwrap().contains("will NOT be encrypted"));
    node.terminate().await;
    for file in
        [files(&node.dir), files(&dir.join("restored")), vec![dir.join("saved"), dir.join("exported.jsonl")]].concat()
    {
        assert_eq!(mode(&file), 0o600, "{}", file.display());
    }

    // Older versions created this directory world-readable.
    fs::set_permissions(node.dir.join("log"), Permissions::from_mode(0o755)).unwrap();
    node.start();
    node.ready().await;
    assert_eq!(mode(&node.dir.join("log")), 0o700);
}

#[apply(concurrent_test!)]
async fn an_encrypted_snapshot_is_verified_and_restored_with_the_key_of_the_configuration() {
    let mut cluster = alone(&["--encryption-key-from", &source(1)]).await;
    let (dir, node) = (cluster.dir.path(), &mut cluster.nodes[0]);
    fs::write(dir.join("node.toml"), format!("encryption_key_from = '{}'", source(1))).unwrap();
    node.start();
    node.ready().await;
    for line in ["put kept value", "snapshot save n1/plain"] {
        quorate(node, "", line).unwrap();
    }
    let own = crate::cluster_process::rebuilding::snapshot_files(&node.dir).pop().unwrap();
    for command in ["verify", "inspect"] {
        let line = format!("snapshot {command} {}", own.display());
        assert_fails(quorate(node, "", &line), 2, "is encrypted; give the key");
        quorate(node, "", &format!("{line} --config node.toml")).unwrap();
    }
    quorate(node, "", "snapshot verify n1/plain --config node.toml").unwrap();
    node.kill();

    fs::create_dir(dir.join("copy")).unwrap();
    fs::copy(&own, dir.join("copy/last")).unwrap();
    let recover = format!(
        "recover --from copy/last --data-dir new --as-new-cluster --yes --name n1 --peer-addr {}",
        node.peer_addr
    );
    assert_fails(quorate(node, "", &format!("{recover} --config node.toml")), 2, "needs the file 'keyring'");
    fs::copy(node.dir.join("keyring"), dir.join("copy/keyring")).unwrap();
    assert_fails(quorate(node, "", &recover), 2, "is encrypted; give the key");
    assert!(quorate(node, "", &format!("{recover} --config node.toml")).unwrap().contains("will be encrypted"));
    let mut recovered = node.beside("new");
    recovered.start();
    recovered.ready().await;
    assert_eq!(quorate(&recovered, "", "get kept").unwrap(), "value");

    let mut bytes = fs::read(&own).unwrap();
    *bytes.last_mut().unwrap() ^= 1;
    fs::write(dir.join("copy/last"), bytes).unwrap();
    assert_eq!(quorate(node, "", "snapshot verify copy/last --config node.toml").unwrap_err().0, 4);
}

#[apply(concurrent_test!)]
async fn a_restore_drill_passes_with_a_change_feed_users_leases_and_a_full_quota() {
    let mut cluster = alone(&[]).await;
    let (archive, node) = (cluster.dir.path().join("archive"), &mut cluster.nodes[0]);
    fs::create_dir(&archive).unwrap();
    node.start();
    node.ready().await;
    let token = quorate(node, "", "auth enable").unwrap();
    // The feed has nothing to deliver, and its target is the node itself.
    let feed = format!("sync add hook --to {} --data nothing/ --changes-only", node.url("/hook"));
    for line in [&feed, "put kept value", "put leased value --ttl 1h", "quota set 25"] {
        quorate(node, &token, line).unwrap();
    }
    assert_fails(quorate(node, &token, "put quorate-drill drill"), 1, "quota");
    // Add the backup target last, so that every restore point contains all of the above.
    quorate(node, &token, &format!("backup add main file://{}", archive.display())).unwrap();
    eventually(node, &format!("restore plan --from {}", archive.display())).await;
    let drilled = quorate(node, "", &format!("backup drill {} --output json", archive.display())).unwrap();
    assert!(drilled.contains("\"keys_read\":2"), "{drilled}");
    assert!(files(&archive).iter().all(|file| mode(file) == 0o600));
}
