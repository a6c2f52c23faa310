//! Migrating the data directories of a stopped etcd, and starting its members with their old flags.

mod restore;

use std::fs;
use std::net::SocketAddr;

use quorate::internals::etcd_proto::Client;
use quorate::internals::etcd_proto::etcdserverpb as pb;
use serde_json::json;
use tempfile::TempDir;
use tokio::net::TcpSocket;

use super::source::{Source, Store};
use super::{Running, assert_equal, content};
use crate::etcd_api::client::{connect, get, put};
use crate::etcd_api::cluster::eventually;

/// etcd's log adds the members, and has puts after this index.
const FIRST_PUT: u64 = 10;

/// A machine with the data directory of the member `m<id>`.
struct Machine {
    id: u64,
    dir: TempDir,
    /// The client and the peer port. A bound socket that does not listen keeps other tests from getting its port.
    ports: [TcpSocket; 2],
}

fn number(field: u32, value: u64) -> Vec<u8> {
    let mut bytes = Vec::new();
    prost::encoding::uint64::encode(field, &value, &mut bytes);
    bytes
}

fn nested(field: u8, content: &[u8]) -> Vec<u8> {
    [&[field << 3 | 2, content.len() as u8][..], content].concat()
}

/// The WAL of a cluster that grew as under kubeadm: each member was a learner first.
fn wal(me: u64, members: u64, puts: u64) -> Vec<u8> {
    let entry = |kind, index, data: &[u8]| (2, [number(1, kind), number(3, index), nested(4, data)].concat());
    let change = |index, kind, id| entry(1, index, &[number(2, kind), number(3, id)].concat());
    let mut records = vec![(4, vec![]), (1, [number(1, me), number(2, 77)].concat()), (5, vec![])];
    records.extend((1..=members).flat_map(|id| [change(2 * id - 1, 3, id), change(2 * id, 0, id)]));
    records.extend((1..=members).map(|id| {
        let (path, value) = (format!("/0/members/{id}/attributes"), json!({"name": format!("m{id}")}).to_string());
        entry(
            0,
            2 * members + id,
            &[nested(2, b"PUT"), nested(3, path.as_bytes()), nested(4, value.as_bytes())].concat(),
        )
    }));
    records.extend((1..=puts).map(|put| entry(0, FIRST_PUT + put, &nested(4, &[]))));
    framed(records)
}

/// A WAL file with these types and contents of records.
fn framed(records: Vec<(u64, Vec<u8>)>) -> Vec<u8> {
    let (mut file, mut crc) = (Vec::new(), 0);
    for (kind, data) in records {
        crc = crc32c::crc32c_append(crc, &data);
        let record = [number(1, kind), number(2, crc.into()), nested(3, &data)].concat();
        let padding = record.len().wrapping_neg() % 8;
        file.extend((record.len() | (0x80 | padding) << 56).to_le_bytes());
        file.extend([record, vec![0; padding]].concat());
    }
    [file, vec![0; 64]].concat()
}

fn store_after(puts: u64) -> Store {
    let mut store = Store::at(1);
    (0..puts).for_each(|put| store.put(&format!("k{put}"), "v"));
    store
}

impl Machine {
    fn new(id: u64) -> Self {
        let reserve = |()| {
            let socket = TcpSocket::new_v4().unwrap();
            socket.set_reuseaddr(true).unwrap();
            socket.bind(SocketAddr::from(([127, 0, 0, 1], 0))).unwrap();
            socket
        };
        Self { id, dir: tempfile::tempdir().unwrap(), ports: [(); 2].map(reserve) }
    }

    fn urls(&self) -> [String; 2] {
        self.ports.each_ref().map(|socket| format!("http://{}", socket.local_addr().unwrap()))
    }

    fn path(&self, name: &str) -> String {
        self.dir.path().join(name).display().to_string()
    }

    /// Writes the files of an etcd that has logged and applied this many puts.
    fn stop_etcd(&self, all: &[Self], logged: u64, applied: u64) {
        let stored = |machine: &Self| {
            let ([_, peer], id) = (machine.urls(), machine.id);
            // Before 3.5.20, neither a name nor a promotion reaches the database.
            let member = json!({"id": id, "peerURLs": [peer], "isLearner": true});
            (id.to_string().into_bytes(), member.to_string().into_bytes())
        };
        for folder in ["member/snap", "member/wal"] {
            fs::create_dir_all(self.path(folder)).unwrap();
        }
        let database = store_after(applied).database(FIRST_PUT + applied, all.iter().map(stored).collect());
        fs::write(self.path("member/snap/db"), database).unwrap();
        fs::write(self.path("member/wal/0-0.wal"), wal(self.id, all.len() as u64, logged)).unwrap();
    }

    fn migrate(&self) -> Running {
        Running::start(&["migrate", "--from", &self.path("")])
    }

    fn retire(&self) -> Running {
        Running::start(&["migrate", "--retire-etcd", "--from", &self.path("")])
    }

    fn is_guarded(&self) -> bool {
        ["member", "proxy"].iter().all(|name| self.dir.path().join(name).is_file())
    }

    fn is_retirement_suggested(&self) -> bool {
        let (diagnosis, _) = Running::start(&["doctor", "--endpoint", &self.urls()[0]]).exits_with(0);
        diagnosis["warnings"].to_string().contains(&format!("--retire-etcd --from {}\"", self.dir.path().display()))
    }

    /// Starts the node with kubeadm's flags, which list only the members that were added before it.
    fn start(&self, all: &[Self], more: &[&str]) -> Running {
        let listed: Vec<_> =
            all[..self.id as usize].iter().map(|one| format!("m{}={}", one.id, one.urls()[1])).collect();
        let ([client, peer], state) = (self.urls(), if self.id == 1 { "new" } else { "existing" });
        let flags = format!(
            "etcd --name=m{} --listen-client-urls={client} --advertise-client-urls={client} --listen-peer-urls={peer} \
             --initial-advertise-peer-urls={peer} --initial-cluster={} --initial-cluster-state={state} --data-dir",
            self.id,
            listed.join(",")
        );
        let dir = self.path("");
        Running::spawn(&flags.split(' ').chain([dir.as_str()]).chain(more.iter().copied()).collect::<Vec<_>>())
    }

    async fn ready(&self) -> Client {
        let client = connect(&self.urls()[0]);
        eventually(async || get(&client, "k0").await.is_ok()).await;
        client
    }
}

/// The id of each member, and whether it is a learner.
async fn members(client: &Client) -> Vec<(u64, bool)> {
    let listed = client.unary("/etcdserverpb.Cluster/MemberList", pb::MemberListRequest { linearizable: true }).await;
    let listed: pb::MemberListResponse = listed.unwrap();
    listed.members.iter().map(|member| (member.id, member.is_learner)).collect()
}

#[track_caller]
fn assert_fails(command: Running, code: i32, reason: &str) {
    let (_, errors) = command.exits_with(code);
    assert!(errors.contains(reason), "{errors}");
}

#[apply(concurrent_test!)]
async fn members_continue_from_the_newest_copy_and_a_repeated_migration_starts_no_second_cluster() {
    let all = [1, 2, 3].map(Machine::new);
    for (machine, (logged, applied)) in all.iter().zip([(6, 5), (5, 4), (2, 2)]) {
        machine.stop_etcd(&all, logged, applied);
        machine.migrate().exits_with(0);
    }
    let (mut second, _third) = (all[1].start(&all, &[]), all[2].start(&all, &[]));
    second.wait_for("needs all members");
    let first = all[0].start(&all, &[]);
    for machine in &all {
        assert_equal(&machine.ready().await, content(&mut store_after(5))).await;
    }
    let client = all[2].ready().await;
    assert_eq!(members(&client).await, [(1, false), (2, false), (3, false)]);
    assert_eq!(put(&client, "later", "v").await.unwrap().header.unwrap().revision, 7);

    drop(first);
    assert_fails(all[0].migrate(), 2, "may hold writes that etcd lacks");
    fs::remove_dir_all(all[0].path("quorate")).unwrap();
    all[0].migrate().exits_with(0);
    let _first = all[0].start(&all, &[]);
    let read = get(&all[0].ready().await, "later").await.unwrap();
    assert!(read.count == 1 && read.header.unwrap().member_id > 3);
}

#[apply(concurrent_test!)]
async fn no_node_serves_while_etcd_may_have_writes_that_it_lacks() {
    let all = [Machine::new(1)];
    let [machine] = &all;
    machine.stop_etcd(&all, 3, 2);
    let command = format!("quorate migrate --from {}", machine.dir.path().display());
    assert_fails(machine.start(&all, &[]), 2, &command);
    assert_fails(Running::start(&["serve", "--name", "m1", "--data-dir", &machine.path("")]), 2, &command);
    assert_fails(machine.migrate(), 1, "only in its write-ahead log");

    let mut corrupt = wal(1, 1, 2);
    let cluster_id = corrupt.iter().position(|byte| *byte == 77).unwrap();
    corrupt[cluster_id] ^= 1;
    fs::write(machine.path("member/wal/0-0.wal"), corrupt).unwrap();
    assert_fails(machine.migrate(), 4, "checksum");

    machine.stop_etcd(&all, 3, 3);
    let etcd = fs::File::open(machine.path("member/snap/db")).unwrap();
    etcd.lock().unwrap();
    assert_fails(machine.migrate(), 2, "stop etcd first");
    etcd.unlock().unwrap();
    Running::start(&["migrate", "--check", "--from", &machine.path("")]).exits_with(0);
    assert_eq!(fs::read_dir(&machine.dir).unwrap().count(), 1);

    machine.migrate().exits_with(0);
    machine.stop_etcd(&all, 4, 4);
    assert_fails(machine.start(&all, &[]), 2, "etcd has run");
    machine.migrate().exits_with(0);
    machine.start(&all, &[]).wait_for("node started");
    machine.stop_etcd(&all, 5, 5);
    assert_fails(machine.start(&all, &[]), 2, "may each have writes that the other lacks");
    fs::rename(machine.path("quorate"), machine.path("lost")).unwrap();
    assert_fails(machine.migrate(), 2, "would start a second cluster");
    assert_fails(Running::start(&["migrate", "--check", "--from", &machine.path("")]), 1, "would fail");
    assert_fails(machine.start(&all, &[]), 2, "is missing. If the cluster has other members");
    assert_fails(Running::start(&["migrate", "--from", &machine.path("member")]), 2, "give etcd's --data-dir");
    fs::rename(machine.path("lost"), machine.path("quorate")).unwrap();
    fs::remove_dir_all(machine.path("member")).unwrap();
    let _node = machine.start(&all, &[]);
    assert_equal(&machine.ready().await, content(&mut store_after(4))).await;
}

#[apply(concurrent_test!)]
async fn a_node_in_etcd_mode_joins_only_after_member_add_and_keeps_that_id_and_role() {
    let all = [1, 2].map(Machine::new);
    let _first = all[0].start(&all, &[]);
    let client = all[0].ready().await;
    assert_fails(all[1].start(&all, &[]), 2, "etcdctl member add");
    let request = pb::MemberAddRequest { peer_ur_ls: vec![all[1].urls()[1].clone()], is_learner: true };
    let added: pb::MemberAddResponse = client.unary("/etcdserverpb.Cluster/MemberAdd", request).await.unwrap();
    let mut second = all[1].start(&all, &[]);
    second.wait_for("node started");
    assert_eq!(members(&client).await, [(1, false), (added.member.unwrap().id, true)]);
}

#[apply(concurrent_test!)]
async fn an_untrusted_source_is_refused_with_the_options_that_help() {
    let all = [Machine::new(1)];
    let url = all[0].urls()[0].replace("http", "https");
    let mut source = all[0].start(&all, &["--auto-tls", "--listen-client-urls", &url, "--advertise-client-urls", &url]);
    source.wait_for("node started");
    let check = ["migrate", "--check", "--from", &url, "--source-insecure-skip-tls-verify"];
    assert_fails(Running::start(&check[..4]), 2, "--source-cacert");
    Running::start(&check).exits_with(0);

    // The peer port is plaintext, although the client port is not.
    quorate::internals::tls::install();
    let http = reqwest::Client::builder().danger_accept_invalid_certs(true).no_proxy().build().unwrap();
    let listed = http.post(format!("{url}/v3/cluster/member/list")).body("{}").send().await.unwrap();
    assert_eq!(listed.json::<serde_json::Value>().await.unwrap()["members"][0]["peerURLs"][0], all[0].urls()[1]);
}

#[apply(concurrent_test!)]
async fn a_first_member_that_lost_its_data_and_lists_only_itself_bootstraps_no_second_cluster() {
    let all = [1, 2, 3].map(Machine::new);
    let listed = all.each_ref().map(|one| format!("m{}={}", one.id, one.urls()[1])).join(",");
    let flags = ["--initial-cluster", &listed, "--initial-cluster-state=new"];
    let [first, _second, _third] = all.each_ref().map(|machine| machine.start(&all, &flags));
    put(&all[0].ready().await, "kept", "v").await.unwrap();
    eventually(async || fs::exists(all[0].path("members")).unwrap()).await;
    drop(first);
    let saved = fs::read(all[0].path("members")).unwrap();
    fs::remove_dir_all(all[0].path("")).unwrap();
    all[1].ready().await;
    assert_fails(all[0].start(&all, &[]), 2, "not bootstrapping a second cluster");

    // With the saved addresses of the others, it rejoins by itself.
    fs::write(all[0].path("members"), saved).unwrap();
    let _first = all[0].start(&all, &[]);
    assert_eq!(get(&all[0].ready().await, "kept").await.unwrap().count, 1);
}

#[apply(concurrent_test!)]
async fn a_migrated_member_publishes_the_client_url_of_its_flags() {
    let all = [Machine::new(1)];
    all[0].stop_etcd(&all, 1, 1);
    all[0].migrate().exits_with(0);
    let _node = all[0].start(&all, &[]);
    let client = all[0].ready().await;
    eventually(async || {
        let listed = client.unary("/etcdserverpb.Cluster/MemberList", pb::MemberListRequest::default()).await;
        listed.is_ok_and(|listed: pb::MemberListResponse| listed.members[0].client_ur_ls == all[0].urls()[..1])
    })
    .await;
}

#[apply(concurrent_test!)]
async fn the_check_of_a_running_etcd_names_the_members_that_would_stop_a_migration_in_place() {
    let member = |id, name: &str, url: &str| pb::Member {
        id,
        name: name.into(),
        peer_ur_ls: vec![url.into()],
        ..Default::default()
    };
    let mut store = store_after(1);
    store.members = vec![member(1, "m1", "https://a:1"), member(0xab, "", "http://b:1")];
    let source = Source::start(store).await;
    let (result, _) = Running::start(&["migrate", "--check", "--from", &source.url]).exits_with(0);
    let differences = result["differences"].to_string();
    assert!(differences.contains("member remove ab") && differences.contains("the same scheme"), "{differences}");
}

#[apply(concurrent_test!)]
async fn recover_takes_etcds_data_directory_and_the_survivor_starts_with_its_old_flags() {
    let all = [1, 2].map(Machine::new);
    all[0].stop_etcd(&all, 2, 2);
    all[0].migrate().exits_with(0);
    let mut recover = Running::spawn(&["recover", "--data-dir", &all[0].path(""), "--as-new-cluster", "--yes"]);
    let steps =
        tokio::task::block_in_place(|| std::io::read_to_string(recover.child.stdout.as_mut().unwrap())).unwrap();
    recover.exits_with(0);
    assert!(steps.contains("etcdctl member add") && !steps.contains("systemctl"), "{steps}");
    let _node = all[0].start(&all, &[]);
    assert_eq!(get(&all[0].ready().await, "k1").await.unwrap().count, 1);
}

#[apply(concurrent_test!)]
async fn etcd_is_retired_beside_a_running_node_and_keeps_its_data_but_never_after_it_has_run_again() {
    let all = [Machine::new(1)];
    let [machine] = &all;
    machine.stop_etcd(&all, 2, 2);
    let database = fs::read(machine.path("member/snap/db")).unwrap();
    machine.migrate().exits_with(0);
    let node = machine.start(&all, &[]);
    put(&machine.ready().await, "later", "v").await.unwrap();
    assert!(machine.is_retirement_suggested());

    let etcd = fs::File::open(machine.path("member/snap/db")).unwrap();
    etcd.lock().unwrap();
    assert_fails(machine.retire(), 2, "stop etcd first");
    etcd.unlock().unwrap();
    machine.stop_etcd(&all, 3, 3);
    assert_fails(machine.retire(), 2, "may each have writes that the other lacks");
    assert!(!fs::exists(machine.path("proxy")).unwrap(), "a rollback still works");

    fs::write(machine.path("member/snap/db"), &database).unwrap();
    machine.retire().exits_with(0);
    // As after a crash before the last step.
    fs::remove_file(machine.path("member")).unwrap();
    for _ in 0..2 {
        machine.retire().exits_with(0);
        assert!(machine.is_guarded() && fs::read(machine.path("member.retired/snap/db")).unwrap() == database);
    }
    assert!(!machine.is_retirement_suggested());
    assert_fails(machine.migrate(), 2, "is already migrated");
    drop(node);
    let _node = machine.start(&all, &[]);
    assert_eq!(get(&machine.ready().await, "later").await.unwrap().count, 1);
}

#[apply(concurrent_test!)]
async fn one_command_migrates_and_retires_etcd_unless_the_migration_fails() {
    let all = [Machine::new(1)];
    let [machine] = &all;
    assert_fails(machine.retire(), 2, "--retire-etcd needs a data directory of etcd");
    machine.stop_etcd(&all, 3, 2);
    assert_fails(machine.retire(), 1, "only in its write-ahead log");
    assert_eq!(fs::read_dir(&machine.dir).unwrap().count(), 1);
    machine.stop_etcd(&all, 3, 3);
    machine.retire().exits_with(0);
    assert!(machine.is_guarded());
    let _node = machine.start(&all, &[]);
    assert_equal(&machine.ready().await, content(&mut store_after(3))).await;
}

#[apply(concurrent_test!)]
async fn a_directory_that_etcd_mode_creates_is_guarded_from_the_start() {
    let all = [Machine::new(1)];
    let mut node = all[0].start(&all, &["--quorate-set", "bootstrap_delay=0s"]);
    node.wait_for("ready to serve client requests");
    assert!(all[0].is_guarded() && !all[0].is_retirement_suggested());
    all[0].retire().exits_with(0);
}

#[apply(concurrent_test!)]
async fn retiring_never_migrates_again_and_retired_data_alone_starts_no_empty_store() {
    let all = [Machine::new(1)];
    let [machine] = &all;
    machine.stop_etcd(&all, 2, 2);
    machine.migrate().exits_with(0);
    let origin = fs::read(machine.path("quorate/etcd-origin")).unwrap();
    machine.retire().exits_with(0);
    assert_eq!(fs::read(machine.path("quorate/etcd-origin")).unwrap(), origin);
    fs::remove_dir_all(machine.path("quorate")).unwrap();
    fs::remove_file(machine.path("quorate.done")).unwrap();
    assert_fails(machine.start(&all, &[]), 2, "only the retired data of etcd");
}
