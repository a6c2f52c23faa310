//! `backup drill`: a test restore of a random point in an archive.
//!
//! The restored data is started as a one-node cluster on loopback. The drill checks its state hash, its key count, a
//! sample of keys and one write. That cluster has its own id and no member's address, so it can't disturb the original.
//! The archive only gains a report, and the temporary directory is always removed.

use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use rand::RngExt as _;
use serde_json::json;

use super::check::CheckArgs;
use super::resources;
use crate::api::ApiConfig;
use crate::backup::catalogue::Catalogue;
use crate::backup::layout::cluster_name;
use crate::backup::plan::{self, Plan, RestorePoint, Window};
use crate::backup::rebuild::ReplaySummary;
use crate::backup::report::{ReportKind, StoredReport};
use crate::backup::repository::Repository;
use crate::backup::seal::Identities;
use crate::backup::segment::StateMark;
use crate::cli::Failure;
use crate::cli::failure::Exit;
use crate::cli::recovery::archive::{self, fetch, restore_failure};
use crate::cli::recovery::restore::PointArgs;
use crate::cli::support::connect::Global;
use crate::cli::support::fields::{self, Field};
use crate::client::{self, Client, ListOptions, ReadOptions, WriteOptions};
use crate::clock::{self, Instant};
use crate::node::{
    ArchiveConfig, BuildMemory, DrillSettings, MemberPolicy, NodeConfig, NodeStatus, Origin, Restorable,
    RestoreDirectory, RestoredCluster,
};
use crate::raft::{Engines, LogConfig, RaftConfig, Recovered, RevisionBump, Timers};
use crate::server::{MemberConfig, Server};
use crate::service::NewToken;
use crate::state::{ADMIN_ROLE, StateConfig, UserChange};
use crate::types::{Key, KeyRange, LogIndex, Member};
use crate::wire::Code;

/// The most keys that are read individually.
const SAMPLE_MAX: u32 = 1_000;

/// How long the restored node may take to load its snapshot and become ready.
const SERVE_TIMEOUT: Duration = Duration::from_mins(30);

/// The pause between readiness checks.
const SERVE_PAUSE: Duration = Duration::from_millis(20);

/// The timeout of one readiness check or request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// The author that the report records.
const AUTHOR: &str = "quorate backup drill";

/// The name of the only node in the drill's cluster.
const NAME: &str = "drill";

/// Test a restore: restore a random point in a temporary directory, start it and read from it
///
/// The drill runs every step of a real recovery: download, decrypt, load, replay, compare the state hash, serve. It
/// prints the time of each step. It also stores a report in the repository, from which the nodes learn when the last
/// drill ran.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example, weekly, on a machine that is not a member:\n  \
 quorate backup drill s3://bucket/prefix --identity key.txt --every 7d")]
pub(in crate::cli) struct Drill {
    #[command(flatten)]
    check: CheckArgs,
    #[command(flatten)]
    point: PointArgs,
    /// The node that started this drill and sends further options on standard input; the drill yields disk, memory and
    /// CPU to it
    #[arg(long, value_name = "NAME", hide = true)]
    by_node: Option<String>,
}

/// The output fields of a drill, and the state that it restored.
struct DrillResult {
    fields: Vec<Field>,
    reached: ReplaySummary,
}

impl Drill {
    pub(super) async fn run(mut self, global: &Global) -> Result<(), Failure> {
        if self.by_node.is_some() {
            let settings = DrillSettings::read(std::io::stdin().lock()).map_err(Failure::usage)?;
            resources::yield_to_node(settings.parent)?;
            self.check.apply_node_options(settings);
        }
        self.check.run(async || self.once(global).await).await
    }

    async fn once(&self, global: &Global) -> Result<(), Failure> {
        let (repository, cluster) = self.check.open(global).await?;
        let begun_at = clock::wall();
        let begun = clock::now();
        let author = self.by_node.as_deref().unwrap_or(AUTHOR);
        let report = |passed, manifest| StoredReport {
            manifest,
            ..StoredReport::new(ReportKind::Drill, author, passed, begun_at, clock::wall())
        };
        let failed = async |error: Failure, doing: &str, manifest| {
            // Only corruption is stored as a failed drill. Other failures concern this machine or the store.
            if matches!(error, Failure::Line(Exit::Integrity, _)) {
                let report = StoredReport { findings: vec![format!("{doing}: {error}")], ..report(false, manifest) };
                self.check.store_report(&repository, cluster, &report).await;
            }
            Err(error)
        };
        let catalogue = match archive::read(&repository, cluster).await {
            Ok(catalogue) => catalogue,
            Err(error) => return failed(error, "reading the manifests", None).await,
        };
        let folder = self.check.scratch()?;
        // Half of the free space is left, because a node needs its reserve meanwhile.
        let fits = |plan: &Plan| {
            resources::check(folder.path(), plan.plain_bytes().saturating_mul(2), self.by_node.is_some()).is_ok()
        };
        let plan = match self.point.target() {
            RestorePoint::Latest => plan::plan_within(&catalogue, random_point(&catalogue), fits),
            given => plan::plan(&catalogue, given),
        };
        let plan = plan.map_err(|error| archive::plan_failure(&error))?;
        let identities = self.check.keys.for_plan(&plan)?;
        let manifest = catalogue.head().map(|head| head.seq);
        let DrillResult { mut fields, reached } = match self.drill(&repository, &plan, &identities, folder.path()).await
        {
            Ok(drilled) => drilled,
            Err(error) => return failed(error, &format!("restoring {}", plan.target), manifest).await,
        };
        let figures = fields.iter().filter_map(|(name, value)| Some(((*name).to_owned(), value.as_u64()?)));
        let passed = StoredReport {
            reached: Some(reached.position.into()),
            state: Some(StateMark { revision: reached.revision, hash: reached.hash }.into()),
            figures: figures.chain([("plain_bytes".to_owned(), plan.plain_bytes())]).collect(),
            ..report(true, manifest)
        };
        self.check.store_report(&repository, cluster, &passed).await;
        fields.push(("total_ms", json!(begun.elapsed().as_millis())));
        fields::print(global, fields)
    }

    async fn drill(
        &self,
        repository: &Repository,
        plan: &Plan,
        identities: &Identities,
        folder: &Path,
    ) -> Result<DrillResult, Failure> {
        let by_node = self.by_node.is_some();
        resources::check(folder, plan.plain_bytes(), by_node)?;
        let memory = if by_node { BuildMemory::SPARING } else { BuildMemory::AMPLE };
        let data_dir = folder.join("data");
        let Restorable::Empty(emptied) = RestoreDirectory::open(&data_dir).map_err(Failure::of_recovery)? else {
            return Err(Failure::usage("the temporary directory is in use"));
        };
        let begun = clock::now();
        let staged = fetch(repository, plan, identities, &emptied.stage()).await?;
        let fetched_at = clock::now();
        let member = Member { name: NAME.to_owned(), peer_addr: "127.0.0.1:1".to_owned(), ..Member::default() };
        let raise = RevisionBump::To(plan.new_revision(clock::wall()));
        let restored = emptied.restore_within(memory, staged, plan.target, member.clone(), raise, |_| {}).await;
        let restored = restored.map_err(restore_failure)?;
        let built_at = clock::now();
        let hash = restored.made.state_hash(&data_dir);
        let hash =
            hash.map_err(|error| Failure::unavailable(format!("the restored snapshot can't be read: {error}")))?;
        let server = Server::bind(config(data_dir, member, by_node)).await;
        let server =
            server.map_err(|error| Failure::unavailable(format!("the restored cluster can't be started: {error}")))?;
        let checked = start_and_check(&server, &restored, hash).await;
        server.stop().await;
        let (served_at, read_keys) = checked?;
        let reached = restored.reached;
        let fields = vec![
            ("cluster", json!(cluster_name(plan.cluster))),
            ("target", json!(plan.target.to_string())),
            ("full", json!(plan.full.name)),
            ("log_objects", json!(plan.segments.len())),
            ("bytes", json!(plan.bytes())),
            ("index", json!(reached.position.index.get())),
            ("revision", json!(reached.revision.get())),
            ("state_hash", json!(format!("{:032x}", reached.hash))),
            ("states_compared", json!(reached.compared)),
            ("keys", json!(restored.made.keys)),
            ("keys_read", json!(read_keys)),
            ("fetch_ms", json!((fetched_at - begun).as_millis())),
            ("build_ms", json!((built_at - fetched_at).as_millis())),
            ("serve_ms", json!((served_at - built_at).as_millis())),
            ("read_ms", json!(served_at.elapsed().as_millis())),
        ];
        Ok(DrillResult { fields, reached })
    }
}

/// A random restorable point. Every restorable entry is equally likely.
fn random_point(catalogue: &Catalogue) -> RestorePoint {
    let windows = plan::windows(catalogue);
    // Indexes in manifests are untrusted, so the sum saturates.
    let size = |window: &Window| window.to.index.get().saturating_sub(window.from.index.get()).saturating_add(1);
    let mut drawn = match windows.iter().map(size).fold(0, u64::saturating_add) {
        // Nothing is restorable. The restore planner reports the reason later.
        0 => 0,
        all => rand::rng().random_range(0..all),
    };
    for window in &windows {
        if drawn < size(window) {
            return RestorePoint::Index(LogIndex::new(window.from.index.get() + drawn));
        }
        drawn -= size(window);
    }
    RestorePoint::Latest
}

/// The configuration of a member on free loopback ports. `low_memory` shrinks the caches, for a drill that runs next to
/// a node.
fn config(data_dir: PathBuf, member: Member, low_memory: bool) -> MemberConfig {
    const MIB: usize = 1024 * 1024;
    let (engine_cache_bytes, state, log) = match low_memory {
        true => {
            (32 * MIB, StateConfig::new(32 * MIB, 8 * MIB), LogConfig { cache_bytes: 8 << 20, ..LogConfig::default() })
        }
        false => (128 * MIB, StateConfig::default(), LogConfig::default()),
    };
    let raft = RaftConfig {
        data_dir: data_dir.clone(),
        timers: Timers::default(),
        log,
        state,
        engine_cache_bytes,
        snapshot_log_bytes: u64::MAX,
        catchup_bytes_per_second: u64::MAX,
        engines: Engines::Sled,
    };
    let origin = Origin::Directory;
    let policy = MemberPolicy::default();
    let archive = ArchiveConfig::default();
    let node = NodeConfig { data_dir, member, origin, rejoins: false, policy, archive, raft };
    let api = ApiConfig { local_hosts_only: true, ..ApiConfig::default() };
    MemberConfig { api, ..MemberConfig::of_node(node, "127.0.0.1:0".to_owned(), "127.0.0.1:0".to_owned()) }
}

/// Creates a temporary administrator in the restored cluster, and returns its token. Existing users' credentials are
/// stored only as hashes.
async fn create_admin_token(server: &Server) -> Result<String, String> {
    let new = NewToken::new(NAME, None, None, String::new()).map_err(|error| error.to_string())?;
    let roles = Some(vec![ADMIN_ROLE.to_owned()]);
    let user = UserChange::SetUser { name: NAME.to_owned(), roles, password: None };
    for change in [user, UserChange::AddToken { id: new.id, token: new.token }] {
        let changed = server.node().change_users(change, clock::now() + REQUEST_TIMEOUT).await;
        changed.map_err(|error| format!("rejects a temporary user: {error}"))?;
    }
    Ok(new.text)
}

/// The failure for a restored cluster that serves different data than was restored.
fn mismatch(what: &str) -> Failure {
    Failure::integrity(format!("the restored cluster {what}"))
}

/// Starts the restored node and checks its state. Returns the time at which it became ready, and how many keys were
/// read.
async fn start_and_check(server: &Server, restored: &RestoredCluster, hash: u128) -> Result<(Instant, usize), Failure> {
    // The state was already verified, so a failure here points to this machine's ports, disk or speed.
    let local_failure = |what: String| {
        Failure::unavailable(format!("the restored cluster {what}; the cause may be this machine, not the archive"))
    };
    server.start().await.map_err(|error| local_failure(format!("can't be started: {error}")))?;
    check_hash(&server.node().status(), &restored.made, hash)?;
    let deadline = clock::now() + SERVE_TIMEOUT;
    while let Err(why) = server.node().ready(clock::now() + REQUEST_TIMEOUT).await {
        if clock::now() > deadline {
            return Err(local_failure(format!("is not ready: {why}")));
        }
        tokio::time::sleep(SERVE_PAUSE).await;
    }
    let served_at = clock::now();
    let mut builder =
        Client::builder().endpoints([format!("http://{}", server.client_addr())]).timeout(REQUEST_TIMEOUT);
    if server.node().is_auth_enabled_locally() {
        builder = builder.token(create_admin_token(server).await.map_err(local_failure)?);
    }
    let client = builder.build()?;
    let read_keys = check_reads(&client, &restored.made).await?;
    check_write(&client, &restored.made).await?;
    Ok((served_at, read_keys))
}

/// Compares the started node's state hash with that of the rebuilt state, which was checked against the archive.
///
/// Called right after the start, before the node expires leases, counts quotas or raises the format level: each changes
/// the hash.
fn check_hash(status: &NodeStatus, made: &Recovered, hash: u128) -> Result<(), Failure> {
    // The first leader appends one blank entry.
    let is_unchanged = status.applied_index <= Some(made.position.index.next());
    let expected = format!("{hash:032x}");
    if is_unchanged && status.state_hash != expected {
        return Err(mismatch(&format!("has the state hash {}, not {expected}", status.state_hash)));
    }
    Ok(())
}

/// Counts the keys and reads a sample one by one. Returns the size of the sample.
async fn check_reads(client: &Client, made: &Recovered) -> Result<usize, Failure> {
    // Read at the restored revision, because expiring leases may have deleted keys since the node started.
    let read = || ReadOptions { revision: Some(made.revision), ..ReadOptions::default() };
    let options = ListOptions { read: read(), page_records: Some(SAMPLE_MAX), ..ListOptions::default() };
    let page = client.list_page(&KeyRange::all(), None, options).await?.value;
    if page.count != made.keys {
        return Err(mismatch(&format!("lists {} keys, not {}", page.count, made.keys)));
    }
    for record in &page.items {
        let key = Key::new(record.key.clone()).map_err(|error| mismatch(&format!("lists an invalid key: {error}")))?;
        let found = match client.get(&key, read()).await {
            // No URL can name the keys `.` and `..`.
            Err(client::Error::Usage(_)) => continue,
            found => found?.value,
        };
        if found.is_none_or(|found| (found.value, found.mod_revision) != (record.value.clone(), record.mod_revision)) {
            return Err(mismatch(&format!("returns different values for {key} in a get and in a listing")));
        }
    }
    Ok(page.items.len())
}

/// Writes a key, which must get a new revision.
async fn check_write(client: &Client, made: &Recovered) -> Result<(), Failure> {
    let probe = Key::new("quorate-drill").expect("it is a valid key");
    match client.put(&probe, Bytes::from_static(b"drill"), WriteOptions::default()).await {
        Ok(written) if written.value.mod_revision <= made.revision.get() => {
            Err(mismatch(&format!("reuses revision {}", written.value.mod_revision)))
        }
        Ok(_) => Ok(()),
        // A mirror owns the key, or its quota is full. The original cluster would have rejected this write too.
        Err(error) if matches!(error.code(), Some(Code::Conflict | Code::QuotaExceeded)) => Ok(()),
        Err(error) => Err(error.into()),
    }
}
