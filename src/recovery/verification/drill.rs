//! `quorate backup drill`: a test restore of a random point in an archive.
//!
//! The temporary directory is always removed.

use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use rand::RngExt as _;

use super::ArchiveCheck;
use crate::backup::format::catalogue::Catalogue;
use crate::backup::format::report::{ReportKind, StoredReport};
use crate::backup::format::segment::StateMark;
use crate::backup::restore::plan::{self, Plan, RestorePoint, Window};
use crate::backup::restore::rebuild::ReplaySummary;
use crate::client::{self, Client, ListOptions, ReadOptions, WriteOptions};
use crate::clock::{self, Instant};
use crate::node::{
    ArchiveConfig, BuildMemory, MemberPolicy, NodeConfig, NodeStatus, Origin, Restorable, RestoreDirectory,
    RestoredCluster,
};
use crate::raft::{Engines, LogConfig, RaftConfig, Recovered, Timers};
use crate::recovery::catalogues;
use crate::recovery::error::{Error, ErrorKind};
use crate::recovery::files::scratch::scratch;
use crate::recovery::replay::{ArchiveSource, identities_for};
use crate::recovery::restore::revision_bump;
use crate::server::{MemberConfig, Server};
use crate::service::NewToken;
use crate::state::{ADMIN_ROLE, StateConfig, UserChange};
use crate::types::units::format_size;
use crate::types::{Key, KeyRange, LogIndex, Member};
use crate::wire::Code;

/// The author that the report records.
const AUTHOR: &str = "quorate backup drill";

/// What a drill has restored, and how long each step took.
pub(crate) struct DrillResult {
    pub(crate) plan: Plan,
    pub(crate) reached: ReplaySummary,
    keys: u64,
    keys_read: usize,
    fetch_time: Duration,
    build_time: Duration,
    serve_time: Duration,
    read_time: Duration,
}

impl DrillResult {
    /// The size and the point of the restore, by their names in the stored report.
    pub(crate) fn extent(&self) -> [(&'static str, u64); 4] {
        [
            ("log_objects", self.plan.segments.len() as u64),
            ("bytes", self.plan.bytes()),
            ("index", self.reached.position.index.get()),
            ("revision", self.reached.revision.get()),
        ]
    }

    /// What was checked, and the time of each step, by their names in the stored report.
    pub(crate) fn metrics(&self) -> [(&'static str, u64); 7] {
        let millis = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        [
            ("states_compared", self.reached.compared),
            ("keys", self.keys),
            ("keys_read", self.keys_read as u64),
            ("fetch_ms", millis(self.fetch_time)),
            ("build_ms", millis(self.build_time)),
            ("serve_ms", millis(self.serve_time)),
            ("read_ms", millis(self.read_time)),
        ]
    }
}

impl ArchiveCheck<'_> {
    /// Restores `point`, or a random one instead of the latest, and stores the report. `by_node` is the node that has
    /// started the drill, to which it leaves disk space and memory.
    pub(crate) async fn drill(&self, point: RestorePoint, by_node: Option<&str>) -> Result<DrillResult, Error> {
        let begun_at = clock::wall();
        let report = |passed, manifest| StoredReport {
            manifest,
            ..StoredReport::new(ReportKind::Drill, by_node.unwrap_or(AUTHOR), passed, begun_at, clock::wall())
        };
        let failed = async |error: Error, doing: &str, manifest| {
            // Only corruption is stored as a failed drill. Other failures concern this machine or the store.
            if error.kind == ErrorKind::Corrupt {
                let findings = vec![format!("{doing}: {}", error.masked())];
                self.store_report(&StoredReport { findings, ..report(false, manifest) }).await;
            }
            Err(error)
        };
        let catalogue = match catalogues::read(&self.repository, self.cluster).await {
            Ok(catalogue) => catalogue,
            Err(error) => return failed(error, "reading the manifests", None).await,
        };
        let folder = scratch(self.scratch)?;
        // Half of the free space is left, because a node needs its reserve meanwhile.
        let fits = |plan: &Plan| {
            check_disk_space(folder.path(), plan.plain_bytes().saturating_mul(2), by_node.is_some()).is_ok()
        };
        let plan = match point {
            RestorePoint::Latest => plan::plan_within(&catalogue, random_point(&catalogue), fits)?,
            given => plan::plan(&catalogue, given)?,
        };
        let identities = identities_for(&plan, self.identity_files)?;
        let source = ArchiveSource {
            repository: &self.repository,
            catalogue: &catalogue,
            identities: &identities,
            observer: self.observer,
        };
        let manifest = catalogue.head().map(|head| head.seq);
        let doing = format!("restoring {}", plan.target);
        let result = match Box::pin(restore_and_serve(source, plan, folder.path(), by_node.is_some())).await {
            Ok(result) => result,
            Err(error) => return failed(error, &doing, manifest).await,
        };
        let DrillResult { plan, reached, .. } = &result;
        let figures = result.extent().into_iter().chain(result.metrics()).chain([("plain_bytes", plan.plain_bytes())]);
        let passed = StoredReport {
            reached: Some(reached.position.into()),
            state: Some(StateMark { revision: reached.revision, hash: reached.hash }.into()),
            figures: figures.map(|(name, value)| (name.to_owned(), value)).collect(),
            ..report(true, manifest)
        };
        self.store_report(&passed).await;
        Ok(result)
    }
}

async fn restore_and_serve(
    source: ArchiveSource<'_>,
    plan: Plan,
    folder: &Path,
    by_node: bool,
) -> Result<DrillResult, Error> {
    check_disk_space(folder, plan.plain_bytes(), by_node)?;
    let memory = if by_node { BuildMemory::SPARING } else { BuildMemory::AMPLE };
    let data_dir = folder.join("data");
    let Restorable::Empty(emptied) = RestoreDirectory::open(&data_dir)? else {
        return Err(Error::usage("the temporary directory is in use"));
    };
    let begun = clock::now();
    let staged = source.download(&plan, &emptied.stage(), None).await?;
    let fetched_at = clock::now();
    let raise = revision_bump(&plan, None);
    let restored = emptied.restore(memory, staged, plan.target, trial_member(), raise).await?;
    let built_at = clock::now();
    let (served_at, keys_read) = run_trial_node(data_dir, &restored, by_node).await?;
    Ok(DrillResult {
        plan,
        keys: restored.made.keys,
        reached: restored.reached,
        keys_read,
        fetch_time: fetched_at - begun,
        build_time: built_at - fetched_at,
        serve_time: served_at - built_at,
        read_time: served_at.elapsed(),
    })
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

/// A drill needs this multiple of the unpacked size: for the download, the rebuilt state, and its snapshot.
const COPIES: u64 = 3;

/// The disk space for logs and for an empty node, in bytes.
const OVERHEAD_BYTES: u64 = 64 * 1024 * 1024;

/// A drill started by a node leaves at least `disk size / DISK_RESERVE_DIVISOR` free.
const DISK_RESERVE_DIVISOR: u64 = 10;

/// Fails if there is not enough free disk space for a drill whose objects unpack to `plain_bytes`.
///
/// A drill that a node started leaves a tenth of the disk free. Concurrent writers to the disk are not considered.
pub(super) fn check_disk_space(folder: &Path, plain_bytes: u64, by_node: bool) -> Result<(), Error> {
    let disk = rustix::fs::statvfs(folder).map_err(|error| {
        Error::usage(format!("can't determine the free disk space of {}: {error}", folder.display()))
    })?;
    let bytes = |blocks: u64| blocks.saturating_mul(disk.f_frsize);
    let reserve = if by_node { bytes(disk.f_blocks) / DISK_RESERVE_DIVISOR } else { 0 };
    match check_space(plain_bytes, bytes(disk.f_bavail), reserve) {
        Ok(()) => Ok(()),
        Err(lacking) => Err(Error::unavailable(format!(
            "not enough disk space for a drill in {}: {} more is needed; free some space, or choose another directory with \
             --scratch",
            folder.display(),
            format_size(lacking)
        ))),
    }
}

/// Fails with the number of missing bytes if `available` is too small.
fn check_space(plain_bytes: u64, available: u64, reserve: u64) -> Result<(), u64> {
    let needed = plain_bytes.saturating_mul(COPIES).saturating_add(OVERHEAD_BYTES).saturating_add(reserve);
    match needed.saturating_sub(available) {
        0 => Ok(()),
        lacking => Err(lacking),
    }
}

/// The most keys that are read individually.
const SAMPLE_MAX: u32 = 1_000;

/// How long the restored node may take to load its snapshot and become ready.
const SERVE_TIMEOUT: Duration = Duration::from_mins(30);

/// The pause between readiness checks.
const SERVE_PAUSE: Duration = Duration::from_millis(20);

/// The timeout of one readiness check or request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// The name of the only node in the drill's cluster.
const NAME: &str = "drill";

/// The only member of the drill's cluster.
pub(super) fn trial_member() -> Member {
    Member { name: NAME.to_owned(), peer_addr: "127.0.0.1:1".to_owned(), ..Member::default() }
}

/// Starts, checks and stops the node. Returns the time at which it became ready, and how many keys were read.
///
/// It checks the state hash, the key count, a sample of keys and one write. That cluster has its own id and no member's
/// address, so it can't disturb the original.
pub(super) async fn run_trial_node(
    data_dir: PathBuf,
    restored: &RestoredCluster,
    low_memory: bool,
) -> Result<(Instant, usize), Error> {
    let hash = restored.made.state_hash(&data_dir);
    let hash = hash.map_err(|error| Error::unavailable(format!("the restored snapshot can't be read: {error}")))?;
    let server = Server::bind(trial_config(data_dir, trial_member(), low_memory)).await;
    let server =
        server.map_err(|error| Error::unavailable(format!("the restored cluster can't be started: {error}")))?;
    let checked = start_and_check(&server, restored, hash).await;
    server.stop().await;
    checked
}

/// The configuration of a member on free loopback ports. `low_memory` shrinks the caches, for a drill that runs next to
/// a node.
fn trial_config(data_dir: PathBuf, member: Member, low_memory: bool) -> MemberConfig {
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
    MemberConfig::of_node(node, "127.0.0.1:0".to_owned(), "127.0.0.1:0".to_owned())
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
fn mismatch(what: &str) -> Error {
    Error::corrupt(format!("the restored cluster {what}"))
}

/// Starts the restored node and checks its state. Returns the time at which it became ready, and how many keys were
/// read.
async fn start_and_check(server: &Server, restored: &RestoredCluster, hash: u128) -> Result<(Instant, usize), Error> {
    // The state was already verified, so a failure here points to this machine's ports, disk or speed.
    let local_failure = |what: String| {
        Error::unavailable(format!("the restored cluster {what}; the cause may be this machine, not the archive"))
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
fn check_hash(status: &NodeStatus, made: &Recovered, hash: u128) -> Result<(), Error> {
    // The first leader appends one blank entry.
    let is_unchanged = status.applied_index <= Some(made.position.index.next());
    let expected = format!("{hash:032x}");
    if is_unchanged && status.state_hash != expected {
        return Err(mismatch(&format!("has the state hash {}, not {expected}", status.state_hash)));
    }
    Ok(())
}

/// Counts the keys and reads a sample one by one. Returns the size of the sample.
async fn check_reads(client: &Client, made: &Recovered) -> Result<usize, Error> {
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
            // The finding goes into a plaintext report, so it names no key.
            let revision = record.mod_revision;
            return Err(mismatch(&format!(
                "returns a key of revision {revision} differently in a get and in a listing"
            )));
        }
    }
    Ok(page.items.len())
}

/// Writes a key, which must get a new revision.
async fn check_write(client: &Client, made: &Recovered) -> Result<(), Error> {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_drill_needs_disk_space_for_three_copies_of_the_data_plus_a_reserve() {
        const MIB: u64 = 1024 * 1024;
        assert_eq!(check_space(10 * MIB, 94 * MIB, 0), Ok(()));
        assert_eq!(check_space(10 * MIB, 93 * MIB, 0), Err(MIB));
        assert_eq!(check_space(10 * MIB, 94 * MIB, 6 * MIB), Err(6 * MIB));
        assert!(check_space(u64::MAX, u64::MAX - 1, 0).is_err());
    }
}
