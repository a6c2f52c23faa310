//! Starts the data that a drill has restored as a one-node cluster on loopback, and checks what it serves.
//!
//! It checks the state hash, the key count, a sample of keys and one write. That cluster has its own id and no member's
//! address, so it can't disturb the original.

use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;

use crate::client::{self, Client, ListOptions, ReadOptions, WriteOptions};
use crate::clock::{self, Instant};
use crate::node::{ArchiveConfig, MemberPolicy, NodeConfig, NodeStatus, Origin, RestoredCluster};
use crate::raft::{Engines, LogConfig, RaftConfig, Recovered, Timers};
use crate::recovery::error::Error;
use crate::server::{MemberConfig, Server};
use crate::service::NewToken;
use crate::state::{ADMIN_ROLE, StateConfig, UserChange};
use crate::types::{Key, KeyRange, Member};
use crate::wire::Code;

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
pub(super) fn member() -> Member {
    Member { name: NAME.to_owned(), peer_addr: "127.0.0.1:1".to_owned(), ..Member::default() }
}

/// Starts, checks and stops the node. Returns the time at which it became ready, and how many keys were read.
pub(super) async fn run(
    data_dir: PathBuf,
    restored: &RestoredCluster,
    low_memory: bool,
) -> Result<(Instant, usize), Error> {
    let hash = restored.made.state_hash(&data_dir);
    let hash = hash.map_err(|error| Error::unavailable(format!("the restored snapshot can't be read: {error}")))?;
    let server = Server::bind(config(data_dir, member(), low_memory)).await;
    let server =
        server.map_err(|error| Error::unavailable(format!("the restored cluster can't be started: {error}")))?;
    let checked = start_and_check(&server, restored, hash).await;
    server.stop().await;
    checked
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
