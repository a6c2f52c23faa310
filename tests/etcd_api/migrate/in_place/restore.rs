//! Snapshots in etcd's format, etcd's restore procedure, and `--force-new-cluster`. A model replaces `etcdutl`;
//! `scripts/etcd-clients round-trip` uses the real one.

use std::io::Write as _;
use std::path::Path;

use flate2::write::GzEncoder;
use quorate::internals::state::snapshot;
use serde_json::Value;

use super::*;
use crate::etcd_api::auth::{root_and_ada, signed_in};
use crate::etcd_api::migrate::source::{PAGE_BYTES, leaf};
use crate::etcd_api::migrate::{LEASE, Target, lease, list, populated};

async fn save(client: &Client) -> Vec<u8> {
    let responses = crate::etcd_api::maintenance::snapshot(client).await.unwrap();
    let file: Vec<u8> = responses.iter().map(|response| &response.blob[..]).collect::<Vec<_>>().concat();
    assert_eq!(responses[0].remaining_bytes as usize + responses[0].blob.len() + 32, file.len());
    file
}

fn find(bytes: &[u8], part: &[u8]) -> usize {
    bytes.windows(part.len()).position(|window| window == part).unwrap()
}

/// The offset of the page whose number is stored at `at`.
fn page_at(file: &[u8], at: usize) -> usize {
    usize::from_le_bytes(file[at..at + 8].try_into().unwrap()) * PAGE_BYTES
}

/// The file without its SHA-256, after a commit has rewritten its first page.
fn after_a_commit(file: &[u8]) -> Vec<u8> {
    let mut database = file[..file.len() - 32].to_vec();
    database[80..PAGE_BYTES].fill(0);
    database
}

/// The pages that etcd would read.
fn etcds_part(file: &[u8]) -> Vec<u8> {
    after_a_commit(file)[..page_at(file, 56)].to_vec()
}

fn gzip(file: &[u8]) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), flate2::Compression::fast());
    encoder.write_all(file).unwrap();
    encoder.finish().unwrap()
}

fn listed(all: &[Machine]) -> Vec<Value> {
    all.iter().map(|one| json!({"id": one.id, "name": format!("m{}", one.id), "peerURLs": [one.urls()[1]]})).collect()
}

impl Machine {
    fn wipe(&self) {
        fs::remove_dir_all(&self.dir).unwrap();
        fs::create_dir(&self.dir).unwrap();
    }

    /// Writes what `etcdutl snapshot restore` does. A `term` above 1 means that etcd has run there.
    fn restore(&self, file: &[u8], members: &[Value], term: u64) {
        let (mut database, root, count) = (after_a_commit(file), page_at(file, 32), members.len() as u64);
        let page = page_at(file, root + find(&file[root..], b"meta") + "meta".len());
        let meta = vec![("consistent_index".into(), count.to_be_bytes().into())];
        database[page..page + PAGE_BYTES].copy_from_slice(&leaf(page / PAGE_BYTES, 0, &meta));
        let mut records = vec![(4, vec![]), (1, [number(1, self.id), number(2, 77)].concat()), (5, vec![])];
        for (id, member) in (1..).zip(members) {
            let change = [number(3, id), nested(4, member.to_string().as_bytes())].concat();
            records.push((2, [number(1, 1), number(3, id), nested(4, &change)].concat()));
        }
        records.push((3, [number(1, term), number(3, count)].concat()));
        let voters: Vec<u8> = (1..=count).flat_map(|id| number(1, id)).collect();
        records.push((5, [number(1, count), number(2, 1), nested(3, &voters)].concat()));
        for folder in ["member/snap", "member/wal"] {
            fs::create_dir_all(self.path(folder)).unwrap();
        }
        fs::write(self.path("member/snap/db"), database).unwrap();
        fs::write(self.path(&format!("member/snap/{:016x}-{count:016x}.snap", 1)), []).unwrap();
        fs::write(self.path("member/wal/0-0.wal"), framed(records)).unwrap();
    }

    fn run(&self, command: &str) -> Running {
        Running::start(&command.split(' ').chain(["--endpoint", &self.urls()[0]]).collect::<Vec<_>>())
    }

    /// Whether the cluster has the quota of [`serving`], which etcd's database can't hold.
    fn has_quota(&self) -> bool {
        self.run("quota list").exits_with(0).0.to_string().contains("limited/")
    }

    async fn header(&self) -> pb::ResponseHeader {
        get(&self.ready().await, "k0").await.unwrap().header.unwrap()
    }
}

/// A cluster of one that was restored from etcd's snapshot, and has a quota.
async fn serving(store: &Store) -> (Running, [Machine; 1], Client) {
    let all = [Machine::new(1)];
    all[0].restore(&store.snapshot(), &listed(&all), 1);
    let node = all[0].start(&all, &[]);
    let client = all[0].ready().await;
    all[0].run("quota set limited/ 1MiB").exits_with(0);
    (node, all, client)
}

impl Target {
    fn restore(&self, file: &[u8]) -> Running {
        let (from, dir, peer) = (self.file("saved", file), self.data_dir(), self.1.local_addr().unwrap());
        let command = format!("restore --yes --from {from} --data-dir {} --name n1 --peer-addr {peer}", dir.display());
        Running::start(&command.split(' ').collect::<Vec<_>>())
    }
}

#[apply(concurrent_test!)]
async fn etcds_part_of_a_snapshot_has_the_keys_leases_users_and_passwords() {
    let (_node, _all, client) = serving(&populated()).await;
    let before = list(&client, 0).await.unwrap();
    assert_eq!(before.kvs, content(&mut populated()).1);
    let (root, _) = root_and_ada(&client).await;
    let (file, target) = (save(&root).await, Target::new());
    assert_fails(target.migrate(&target.file("saved.db", &file), &[]), 2, "use 'quorate restore'");
    let (result, _) = target.migrate(&target.file("etcd.db", &etcds_part(&file)), &[]).exits_with(0);
    assert_eq!([&result["leases"], &result["users"]], [3, 2]);
    let (_copy, client) = target.serve().await;
    assert!(list(&signed_in(&client, "ada").await, 0).await.is_err());
    let root = signed_in(&client, "root").await;
    assert_equal(&root, (before.header.unwrap().revision, before.kvs)).await;
    assert_eq!(lease(&root, LEASE).await, (3_600, vec!["leased/a".into()]));
}

#[apply(concurrent_test!)]
async fn a_snapshot_in_etcds_format_has_its_storage_version() {
    let (_node, _all, client) = serving(&populated()).await;
    assert_eq!(crate::etcd_api::maintenance::snapshot(&client).await.unwrap()[0].version, "3.6.0");
    find(&etcds_part(&save(&client).await), b"storageVersion3.6.0");
}

#[apply(concurrent_test!)]
async fn readers_accept_a_snapshot_in_etcds_format_only_if_all_of_it_is_intact() {
    let (_node, [machine], client) = serving(&store_after(3)).await;
    let (file, path) = (save(&client).await, machine.path("saved.db"));
    let verify = |bytes: &[u8]| {
        fs::write(&path, bytes).unwrap();
        [snapshot::verify(Path::new(&path)), snapshot::verify_stream(bytes)]
    };
    let [of_file, of_stream] = verify(&file).map(Result::unwrap);
    assert!(of_file == of_stream && of_file.keys == 3 && !of_file.meta.applied().quotas.is_empty());
    let embedded = page_at(&file, 56);
    for at in [0, 16, 80, 88, 90, 95, find(&file, b"k1"), embedded - 1, embedded + 30, file.len() - 32] {
        let mut flipped = file.clone();
        flipped[at] ^= 1;
        for result in [verify(&flipped), verify(&file[..at])].into_iter().flatten() {
            assert!(result.unwrap_err().is_damage(), "{at}");
        }
    }
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn restore_takes_snapshots_of_etcd_and_gzipped_files() {
    let (_node, _all, client) = serving(&store_after(3)).await;
    let (ours, etcds) = (save(&client).await, store_after(3).snapshot());
    let ours = [gzip(&ours), after_a_commit(&ours), ours].map(|file| (file, true));
    for (file, has_time) in ours.into_iter().chain([(gzip(&etcds), false), (etcds, false)]) {
        let target = Target::new();
        target.restore(&file[..file.len() - 520]).exits_with(4);
        assert_eq!(target.restore(&file).exits_with(0).0["snapshot_at"].is_string(), has_time);
        let (_node, client) = target.serve().await;
        let restored = list(&client, 0).await.unwrap();
        assert_eq!(restored.kvs, content(&mut store_after(3)).1);
        assert!(restored.header.unwrap().revision > 1_000_000_000);
    }
}

#[apply(concurrent_test!)]
async fn restored_members_form_one_cluster_once_all_have_the_same_snapshot() {
    let (node, _old, client) = serving(&store_after(3)).await;
    let file = save(&client).await;
    let lost = put(&client, "lost", "v").await.unwrap().header.unwrap();
    let (other, all) = (save(&client).await, [1, 2, 3].map(Machine::new));
    drop(node);
    for (machine, file) in all.iter().zip([&file, &file, &other]) {
        machine.restore(file, &listed(&all), 1);
    }
    assert_fails(all[0].migrate(), 2, "needs no migration");
    assert_fails(all[1].start(&all, &["--name=m1"]), 2, "restored for the member m2");
    let mut third = all[2].start(&all, &[]);
    third.wait_for("needs all members");
    let (mut first, _second) = (all[0].start(&all, &[]), all[1].start(&all, &[]));
    first.wait_for("restore the same file on all members");
    drop(third);
    all[2].wipe();
    all[2].restore(&file, &listed(&all), 1);
    let _third = all[2].start(&all, &[]);
    let header = all[2].header().await;
    assert!(header.cluster_id != lost.cluster_id && header.revision > lost.revision);
    for machine in &all {
        assert_equal(&machine.ready().await, (header.revision, content(&mut store_after(3)).1)).await;
        assert!(machine.header().await.cluster_id == header.cluster_id && machine.is_guarded());
    }
    assert!(all[0].has_quota());
    assert_eq!(members(&all[0].ready().await).await, [(1, false), (2, false), (3, false)]);
}

#[apply(concurrent_test!)]
async fn only_a_fresh_directory_is_adopted_and_changes_by_etcd_take_precedence() {
    let (node, all, client) = serving(&store_after(1)).await;
    put(&client, "k0", "before etcd").await.unwrap();
    let (mut file, [machine]) = (save(&client).await, &all);
    drop(node);
    let value = find(&file, b"before etcd");
    file[value..][..6].copy_from_slice(b"within");
    fs::remove_file(machine.path("member")).unwrap();
    fs::remove_dir_all(machine.path("member.retired")).unwrap();
    machine.restore(&file, &listed(&all), 1);
    assert_fails(machine.start(&all, &[]), 2, "also files of an earlier node");
    machine.wipe();
    machine.restore(&file, &listed(&all), 2);
    assert_fails(machine.start(&all, &[]), 2, "is a data directory of etcd");

    // Kubernetes' guide restores without a name and URLs.
    machine.restore(&file, &[json!({"id": 1, "name": "default", "peerURLs": ["http://localhost:2380"]})], 1);
    let mut node = machine.start(&all, &[]);
    node.wait_for("etcd has changed this database");
    assert_eq!(get(&machine.ready().await, "k0").await.unwrap().kvs[0].value, "within etcd");
    assert!(!machine.has_quota());
    assert!(!machine.run("member list").exits_with(0).0.to_string().contains("localhost"));
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_repeated_restore_waits_for_all_members_and_ignores_a_leftover_force_new_cluster() {
    let all = [1, 2].map(Machine::new);
    let restore = |machine: &Machine| {
        machine.wipe();
        machine.restore(&store_after(1).snapshot(), &listed(&all), 1);
        machine.start(&all, &["--force-new-cluster"])
    };
    let [first, second] = all.each_ref().map(restore);
    assert_eq!(all[0].header().await.cluster_id, all[1].header().await.cluster_id);
    eventually(async || put(&all[0].ready().await, "late", "v").await.is_ok()).await;
    drop(first);
    let mut first = restore(&all[0]);
    first.wait_for("restore that member again too");
    drop(second);
    let _second = restore(&all[1]);
    assert_eq!(get(&all[0].ready().await, "late").await.unwrap().count, 0);
}

#[apply(concurrent_test!)]
async fn force_new_cluster_acts_only_if_the_last_start_lacked_it() {
    const FORCE: &[&str] = &["--force-new-cluster"];
    let all = [1, 2].map(Machine::new);
    all.iter().for_each(|machine| machine.restore(&store_after(1).snapshot(), &listed(&all), 1));
    let nodes = all.each_ref().map(|machine| machine.start(&all, &[]));
    let old = all[0].header().await;
    drop(nodes);
    let first = all[0].start(&all, FORCE);
    let (new, client) = (all[0].header().await, all[0].ready().await);
    assert!(new.cluster_id != old.cluster_id && new.revision > old.revision);
    assert_eq!((members(&client).await.len(), get(&client, "k0").await.unwrap().count), (1, 1));

    let add = pb::MemberAddRequest { peer_ur_ls: vec![all[1].urls()[1].clone()], is_learner: false };
    let _: pb::MemberAddResponse = client.unary("/etcdserverpb.Cluster/MemberAdd", add).await.unwrap();
    all[1].wipe();
    let second = all[1].start(&all, FORCE);
    assert_eq!(all[1].header().await.cluster_id, new.cluster_id);
    drop((first, second));
    let mut nodes = all.each_ref().map(|machine| machine.start(&all, FORCE));
    for (node, machine) in nodes.iter_mut().zip(&all) {
        node.wait_for("ignoring --force-new-cluster");
        assert_eq!(machine.header().await.cluster_id, new.cluster_id);
    }
    drop(nodes);
    all[1].start(&all, &[]).wait_for("node started");
    let _second = all[1].start(&all, FORCE);
    assert_ne!(all[1].header().await.cluster_id, new.cluster_id);
}

#[apply(concurrent_test!)]
async fn force_new_cluster_refuses_as_a_recovery_does_and_has_its_options() {
    let all = [1, 2].map(Machine::new);
    all.iter().for_each(|machine| machine.restore(&store_after(1).snapshot(), &listed(&all), 1));
    let [first, _second] = all.each_ref().map(|machine| machine.start(&all, &[]));
    let old = all[0].header().await;
    let share = tempfile::tempdir().unwrap();
    fs::create_dir(share.path().join("mounted")).unwrap();
    all[0].run(&format!("backup add main file://{}/mounted", share.path().display())).exits_with(0);
    all[0].run("put archived v --offsite --timeout 50s").exits_with(0);
    all[1].header().await;
    drop(first);
    fs::rename(share.path().join("mounted"), share.path().join("unmounted")).unwrap();
    let mut flags = vec!["--force-new-cluster"];
    for option in [&["--ignore-members"][..], &["--ignore-archive", "main"]] {
        assert_fails(all[0].start(&all, &flags), 1, &format!("give {}", option.join(" ")));
        flags.extend(option);
    }
    let _first = all[0].start(&all, &flags);
    assert_ne!(all[0].header().await.cluster_id, old.cluster_id);
}

#[apply(concurrent_test!)]
async fn to_etcd_converts_a_cluster_a_file_and_a_point_of_an_archive_after_listing_the_differences() {
    let (_node, [machine], client) = serving(&store_after(1)).await;
    let folder = Target::new();
    let [archive, saved, out] =
        ["archive", "saved", "out"].map(|name| folder.0.path().join(name).display().to_string());
    fs::create_dir(&archive).unwrap();
    machine.run(&format!("backup add main file://{archive}")).exits_with(0);
    let put_offsite = |key: &str| machine.run(&format!("put {key} v --offsite --timeout 50s")).exits_with(0);
    put_offsite("first");
    let point = put(&client, "second", "v").await.unwrap().header.unwrap().revision;
    put_offsite("third");
    machine.run(&format!("snapshot save {saved}")).exits_with(0);
    put(&client, "fourth", "v").await.unwrap();

    let (checked, _) = machine.run(&format!("snapshot to-etcd {out} --check")).exits_with(0);
    let differences = ["etcd has no backup targets: main", "etcd has no quotas on prefixes: 'limited/'"];
    assert_eq!(checked["differences"], json!(differences));
    assert_fails(machine.run(&format!("snapshot to-etcd {out}")), 2, "give --yes");
    assert!(!Path::new(&out).exists());
    let sources = [format!(" --from {archive} --to-revision {point}"), format!(" --from {saved}"), String::new()];
    for (later, source) in (0..).zip(sources) {
        machine.run(&format!("snapshot to-etcd {out} --yes{source}")).exits_with(0);
        let (target, database) = (Target::new(), etcds_part(&fs::read(&out).unwrap()));
        let (result, _) = target.migrate(&target.file("etcd.db", &database), &[]).exits_with(0);
        assert_eq!([&result["revision"], &result["keys"]], [point + later, 3 + later]);
    }
}
