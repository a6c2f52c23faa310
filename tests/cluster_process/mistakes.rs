//! A node detects the mistakes that the manual warns of, and names the way out.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use quorate::wire::PutReply;
use tokio::time::{Instant, sleep};

use crate::cluster_process::alarms::{await_alarm_output, await_no_alarms};
use crate::cluster_process::process::{Member, PATIENCE, POLL, files, http};
use crate::cluster_process::setup::alone;
use crate::cluster_process::verification::{quorate, until};

/// Runs a shell script in `dir`, and returns all its output. The script must succeed.
fn shell(dir: &Path, script: &str) -> String {
    let mut command = Command::new("sh");
    let output =
        command.args(["-ec", script]).env("Q", env!("CARGO_BIN_EXE_quorate")).current_dir(dir).output().unwrap();
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    assert!(output.status.success(), "{script}: {text}");
    text
}

async fn put(node: &Member, key: &str, timeout: &str) -> u16 {
    let request = http().put(node.url(&format!("/v1/kv/{key}"))).header("quorate-timeout", timeout);
    request.timeout(PATIENCE).send().await.unwrap().status().as_u16()
}

#[apply(concurrent_test!)]
async fn a_node_on_an_older_copy_of_its_data_leaves_the_archive_alone_and_acknowledges_nothing_as_off_site() {
    let mut cluster = alone(&[]).await;
    cluster.start_all().await;
    let dir = cluster.dir.path().to_owned();
    shell(
        &dir,
        &format!("mkdir archive; \"$Q\" backup add main \"$PWD/archive\" --endpoint {}", cluster.nodes[0].url("")),
    );
    assert_eq!(put(&cluster.nodes[0], "first?durability=offsite", "60s").await, 201);
    cluster.nodes[0].terminate().await;
    shell(&dir, "cp -a n1 copy");
    cluster.start_all().await;
    for key in ["a", "b", "c?durability=offsite"] {
        assert_eq!(put(&cluster.nodes[0], key, "60s").await, 201);
    }
    cluster.nodes[0].terminate().await;
    shell(&dir, "rm -r n1; mv copy n1");
    let manifests =
        || files(&dir.join("archive")).iter().filter(|file| file.to_string_lossy().contains("/chain/")).count();
    let before = manifests();

    cluster.start_all().await;
    await_alarm_output(&cluster.nodes[0], &["backup_broken", "which the cluster lacks", "quorate restore"]).await;
    assert_eq!(put(&cluster.nodes[0], "d?durability=offsite", "1s").await, 504);

    // The new log overtakes the archive, in the same term.
    for number in 0..10 {
        assert_eq!(put(&cluster.nodes[0], &format!("e{number}"), "60s").await, 201);
    }
    cluster.nodes[0].kill();
    cluster.start_all().await;
    await_alarm_output(&cluster.nodes[0], &["backup_broken", "which the cluster lacks"]).await;

    // A member that has not recorded the rollback finds it in its log.
    cluster.nodes[0].kill();
    shell(&dir, "rm n1/main.rolled-back");
    cluster.start_all().await;
    await_alarm_output(&cluster.nodes[0], &["backup_broken", "differs from the cluster's"]).await;
    assert_eq!(manifests(), before);
}

#[apply(concurrent_test!)]
async fn a_node_on_an_older_copy_repeats_no_revision_and_its_mirror_keeps_the_lost_keys() {
    let (mut cluster, mut standby) = (alone(&[]).await, alone(&[]).await);
    cluster.start_all().await;
    standby.start_all().await;
    let (dir, url) = (cluster.dir.path().to_owned(), cluster.nodes[0].url(""));
    let write = async |key: &str| {
        let reply = http().put(format!("{url}/v1/kv/{key}")).timeout(PATIENCE).send().await.unwrap();
        reply.json::<PutReply>().await.unwrap().mod_revision
    };
    shell(&dir, &format!("mkdir archive; \"$Q\" backup add main \"$PWD/archive\" --endpoint {url}"));
    write("k/first?durability=offsite").await;
    cluster.nodes[0].terminate().await;
    shell(&dir, "cp -a n1 copy");
    cluster.start_all().await;
    write("k/lost").await;
    let mut issued = write("k/last?durability=offsite").await;
    let on_standby = async |line: &str| quorate(&standby.nodes[0], "", line).await;
    assert_eq!(on_standby(&format!("sync add dr --from {url} --data k/")).await.0, 0);
    until("the copy", async || (on_standby("get k/lost").await.0 == 0).then_some(())).await;

    for _ in ["once", "again"] {
        cluster.nodes[0].terminate().await;
        shell(&dir, "rm -r n1; cp -a copy n1");
        let began = Instant::now();
        cluster.start_all().await;
        let first = write("other").await;
        assert!(first > issued || began.elapsed() >= Duration::from_secs(3), "{first} after {issued}");
        await_alarm_output(&cluster.nodes[0], &["backup_broken", "rolled back"]).await;
        let next = write("other").await;
        assert!(next > issued, "{next} after {issued}");
        issued = next;
    }
    until("the mirror stops", async || on_standby("sync list").await.1.find("the source was rolled back")).await;
    assert_eq!(on_standby("get k/lost").await.0, 0);

    // Like another member, the node has no record that the skip is done.
    cluster.nodes[0].terminate().await;
    fs::remove_file(dir.join("n1/main.rolled-back")).unwrap();
    cluster.start_all().await;
    await_alarm_output(&cluster.nodes[0], &["backup_broken", "later revisions skip"]).await;
    assert_eq!(write("other").await, issued + 1);
}

#[apply(concurrent_test!)]
async fn neither_an_unreadable_finding_nor_a_clone_makes_a_node_skip_revisions() {
    let mut cluster = alone(&[]).await;
    cluster.start_all().await;
    let (dir, url) = (cluster.dir.path().to_owned(), cluster.nodes[0].url(""));
    shell(&dir, &format!("mkdir archive; \"$Q\" backup add main \"$PWD/archive\" --endpoint {url}"));
    assert_eq!(put(&cluster.nodes[0], "a?durability=offsite", "60s").await, 201);
    cluster.nodes[0].terminate().await;
    shell(&dir, "mkdir n1/main.rolled-back");
    cluster.start_all().await;
    await_alarm_output(&cluster.nodes[0], &["backup_broken", "can't be read"]).await;
    cluster.nodes[0].terminate().await;
    shell(&dir, "rmdir n1/main.rolled-back");

    // The node has checked the archive, and is frozen while its clone writes there.
    cluster.start_all().await;
    assert_eq!(put(&cluster.nodes[0], "b?durability=offsite", "60s").await, 201);
    cluster.nodes[0].signal("STOP");
    shell(&dir, "cp -a n1 clone");
    let mut clone = cluster.later("n1", &[]).beside("clone");
    clone.settings = Default::default();
    clone.start();
    clone.ready().await;
    for number in 0..10 {
        assert_eq!(put(&clone, &format!("c{number}?durability=offsite"), "60s").await, 201);
    }
    clone.kill();
    cluster.nodes[0].signal("CONT");
    let node = &cluster.nodes[0];
    assert_eq!(put(node, "e", "60s").await, 201);
    await_alarm_output(node, &["backup_broken", "or a clone of a member"]).await;
    assert_eq!(put(node, "f", "60s").await, 201);
    assert_eq!(node.status().await.unwrap().revision, 4);
}

#[apply(concurrent_test!)]
async fn a_sole_voter_without_its_log_files_rejects_writes_and_can_still_be_saved() {
    let mut cluster = alone(&[]).await;
    cluster.start_all().await;
    let node = &cluster.nodes[0];
    assert_eq!(put(node, "a", "60s").await, 201);
    shell(cluster.dir.path(), "mv n1/log moved");
    await_alarm_output(node, &["log_missing", "snapshot save"]).await;
    assert_eq!(put(node, "b", "60s").await, 503);
    shell(
        cluster.dir.path(),
        &format!("\"$Q\" snapshot save saved --allow-stale --endpoint {}; mv moved n1/log", node.url("")),
    );
    await_no_alarms(node).await;
    assert_eq!(put(node, "b", "60s").await, 201);

    shell(cluster.dir.path(), "mv n1/snapshots moved");
    assert_eq!(http().get(node.url("/v1/snapshot")).timeout(PATIENCE).send().await.unwrap().status(), 503);
    assert_eq!(put(node, "c", "60s").await, 201, "the request for a snapshot has ended the node");
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_lost_encryption_key_raises_an_alarm_until_it_is_back() {
    let key = tempfile::NamedTempFile::new().unwrap();
    fs::write(&key, "5e".repeat(32)).unwrap();
    let mut cluster = alone(&["--encryption-key-from", key.path().to_str().unwrap()]).await;
    cluster.start_all().await;
    let node = &cluster.nodes[0];
    fs::write(&key, "6f".repeat(32)).unwrap();
    await_alarm_output(node, &["encryption_key_unavailable"]).await;
    assert!(
        shell(cluster.dir.path(), &format!("\"$Q\" doctor --endpoint {}", node.url(""))).contains("do not restart")
    );
    fs::write(&key, "5e".repeat(32)).unwrap();
    await_no_alarms(node).await;
}

#[apply(concurrent_test!)]
async fn a_jwt_claim_that_users_can_edit_causes_a_warning() {
    let dir = tempfile::tempdir().unwrap();
    let node = "name = 'n1'\ndata_dir = 'data'\njwt_keys = 'keys'\njwt_issuer = 'i'\njwt_audience = 'a'";
    for (claim, warns) in [("email", true), ("oid", false)] {
        fs::write(dir.path().join("node.toml"), format!("{node}\njwt_claim = '{claim}'")).unwrap();
        let output = shell(dir.path(), "\"$Q\" config check node.toml --settings-only");
        assert_eq!(output.contains("warning: --jwt-claim"), warns, "{output}");
    }
}

#[apply(concurrent_test!)]
async fn a_client_certificate_that_can_sign_others_is_logged_once() {
    let mut cluster = alone(&[]).await;
    let dir = cluster.dir.path().join("tls");
    shell(cluster.dir.path(), "\"$Q\" tls init --node n1=127.0.0.1");
    let node = &mut cluster.nodes[0];
    for (flag, file) in [("cert", "n1.crt"), ("key", "n1.key"), ("ca", "ca.crt"), ("client-ca", "ca.crt")] {
        node.settings.flags.push(format!("--tls-{flag}={}", dir.join(file).display()));
    }
    node.start();
    let url = node.url("/healthz").replace("http:", "https:");
    for (is_ca, warnings) in [("FALSE", 0), ("TRUE", 1), ("TRUE", 1)] {
        let issue = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout ada.key -out ada.crt";
        shell(&dir, &format!("{issue} -subj /CN=ada -CA ca.crt -CAkey ca.key -addext basicConstraints=CA:{is_ca}"));
        let request = format!("curl -sk --noproxy '*' --cert ada.crt --key ada.key -w '%{{http_code}}' {url} || true");
        let deadline = Instant::now() + PATIENCE;
        while !shell(&dir, &request).ends_with("200") {
            assert!(Instant::now() < deadline, "{}", node.logs());
            sleep(POLL).await;
        }
        assert_eq!(node.logs().matches("has CA:TRUE").count(), warnings, "{}", node.logs());
    }
}
