//! Migrates from a running etcd: copies its keys, follows their changes, and completes the cluster at the cut-over.
//!
//! etcd is only read. Leases and users are read last, because changes to them create no events.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::io::{self, BufWriter, Write as _};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::time::Duration;

use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _, stream};
use prost::Message as _;

use super::directory::member_findings;
use super::users::EtcdAuth;
use super::{Metadata, Migrated, Migration};
use crate::clock;
use crate::encryption::DataFile;
use crate::etcd_proto::Client;
use crate::etcd_proto::etcdserverpb::{
    AuthRoleListRequest, AuthRoleListResponse, AuthUserListRequest, AuthUserListResponse, LeaseLeasesRequest,
    LeaseLeasesResponse, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse, MemberListRequest, MemberListResponse,
    SnapshotRequest, SnapshotResponse,
};
use crate::etcd_proto::mvccpb::Event;
use crate::migrate::Error;
use crate::migrate::etcd_snapshot::Database;
use crate::migrate::live::{Connection, RESPONSE_TIMEOUT, SourceError, Tracker, is_delete, retry_while_unavailable};

/// How often the lag is measured and reported.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// The cut-over waits until no client has written for this long.
const QUIET_PERIOD: Duration = Duration::from_millis(250);

/// The timeout of the final check for writes that etcd received after the cut-over.
const LAST_CHECK_TIMEOUT: Duration = Duration::from_secs(5);

/// The number of leases that are read concurrently.
const LEASES_AT_ONCE: usize = 64;

/// Temporary files are written in parts of this size.
const BUFFER_BYTES: usize = 1024 * 1024;

const WITHOUT_USERS: &str = "reading users needs the role root; use --without-users to migrate without them";

/// The progress of a migration.
pub(crate) enum MigrationEvent {
    /// The first copy has read this many keys and changes.
    Copying(u64),
    /// The copy has this revision, which was etcd's latest at the last measurement.
    CaughtUp(i64),
    /// The copy lags by this many revisions.
    Lagging(i64),
    /// All keys are read again, because the changes are not available.
    Comparing,
    /// etcd does not respond.
    Unreachable(SourceError),
    /// The cut-over has begun, or continues after clients have stopped.
    Finishing,
    /// The cut-over waits, because clients still write to etcd.
    StillWritten,
}

/// A migration from a running etcd. `R` receives its progress.
pub(crate) struct LiveMigration<R> {
    connection: Connection,
    tracker: Tracker,
    migration: Migration,
    spool: Spool,
    report: R,
    /// The number of client writes so far. Deletes of leased keys don't count, because a lease expiry causes them too.
    writes: u64,
}

fn count_writes(events: &[Event]) -> u64 {
    let is_expiry = |event: &Event| is_delete(event) && event.prev_kv.as_ref().is_some_and(|kv| kv.lease != 0);
    events.iter().filter(|event| !is_expiry(event)).count() as u64
}

fn disk_failed(error: std::io::Error) -> Error {
    Error::invalid(format!("can't use a temporary file in the data directory: {error}"))
}

impl<R: Fn(MigrationEvent)> LiveMigration<R> {
    /// Copies all keys.
    pub(crate) async fn copy(connection: Connection, migration: Migration, report: R) -> Result<Self, Error> {
        let spool = Spool::new(migration.builder.stage().join("changes"));
        let tracker = Tracker::open(connection.clone(), None).await?;
        let mut live = Self { connection, tracker, migration, spool, report, writes: 0 };
        // Fails before the copy if a permission is missing.
        live.has_users().await?;
        retry_while_unavailable(async || list_leases(&live.connection).await).await?;
        while live.tracker.revision().is_none() {
            live.step().await?;
            (live.report)(MigrationEvent::Copying(live.writes));
        }
        live.migration.builder.checkpoint()?;
        live.catch_up().await?;
        Ok(live)
    }

    async fn step(&mut self) -> Result<(), Error> {
        let events = retry_while_unavailable(async || self.tracker.next().await).await?;
        self.apply(&events)
    }

    fn apply(&mut self, events: &[Event]) -> Result<(), Error> {
        self.writes += count_writes(events);
        events.iter().try_for_each(|event| self.spool.push(event)).map_err(disk_failed)?;
        if self.tracker.revision().is_none() {
            return Ok(());
        }
        for event in self.spool.drain() {
            let event = event.map_err(disk_failed)?;
            let is_delete = is_delete(&event);
            self.migration.add(event.kv.unwrap_or_default(), is_delete)?;
        }
        self.migration.commit()
    }

    /// Applies all changes that etcd has now. Returns whether clients made any of them.
    async fn catch_up(&mut self) -> Result<bool, Error> {
        let newest = retry_while_unavailable(async || self.tracker.poll_newest().await).await?;
        let writes = self.writes;
        while self.tracker.revision().is_none_or(|revision| revision < newest) {
            self.step().await?;
        }
        Ok(self.writes > writes)
    }

    /// Applies every change until `stop` completes. Waits for an unavailable etcd without a time limit.
    pub(crate) async fn follow(&mut self, stop: impl Future) -> Result<(), Error> {
        let mut stop = pin!(stop);
        let mut interval = Duration::ZERO;
        loop {
            let started = clock::now();
            let mut measured = self.tracker.poll_newest().await;
            loop {
                // Check `stop` only between calls to the tracker, because those calls are not cancel safe.
                if stop.as_mut().now_or_never().is_some() {
                    return Ok(());
                }
                if measured.is_err() || started.elapsed() >= interval {
                    break;
                }
                match self.tracker.next().await {
                    Ok(events) => self.apply(&events)?,
                    Err(error) => measured = Err(error),
                }
            }
            interval = REPORT_INTERVAL;
            (self.report)(match (measured, self.tracker.revision()) {
                (Err(error @ SourceError::Unavailable(_)), _) => MigrationEvent::Unreachable(error),
                (Err(error), _) => return Err(error.into()),
                (Ok(_), None) => MigrationEvent::Comparing,
                (Ok(newest), Some(revision)) if revision < newest => MigrationEvent::Lagging(newest - revision),
                (Ok(_), Some(revision)) => MigrationEvent::CaughtUp(revision),
            });
        }
    }

    /// Creates the cluster. With `until_quiet`, first waits until no client writes to etcd. Also returns the number of
    /// writes that etcd got too late for the cluster, unless etcd no longer responds.
    pub(crate) async fn finish(mut self, until_quiet: bool) -> Result<(Migrated, Option<u64>), Error> {
        (self.report)(MigrationEvent::Finishing);
        let metadata = loop {
            if self.catch_up().await? && until_quiet {
                tokio::time::sleep(QUIET_PERIOD).await;
                if self.catch_up().await? {
                    (self.report)(MigrationEvent::StillWritten);
                    continue;
                }
            }
            if !retry_while_unavailable(async || self.tracker.check_count().await).await? {
                continue;
            }
            // Read the leases after the keys, so that every key's lease is listed unless it has expired.
            let pause = tokio::time::sleep(if until_quiet { QUIET_PERIOD } else { Duration::ZERO });
            let metadata = Metadata { leases: self.read_leases().await?, auth: self.read_auth().await? };
            pause.await;
            if !until_quiet || !self.catch_up().await? {
                break metadata;
            }
            (self.report)(MigrationEvent::StillWritten);
        };
        (self.report)(MigrationEvent::Finishing);
        let Self { connection, mut tracker, migration, .. } = self;
        let last = tracker.revision().unwrap_or_default();
        let is_check = migration.is_check;
        let mut migrated = migration.finish(last, metadata, connection.prefix().is_empty()).await?;
        if is_check {
            migrated.warnings.extend(check_members(&connection).await);
        }
        let late_writes = Cell::new(0);
        let check = async {
            let newest = retry_while_unavailable(async || tracker.poll_newest().await).await?;
            while tracker.revision().is_none_or(|revision| revision < newest) {
                let events = retry_while_unavailable(async || tracker.next().await).await?;
                late_writes.set(late_writes.get() + count_writes(&events));
            }
            Ok::<_, Error>(())
        };
        let is_checked = matches!(tokio::time::timeout(LAST_CHECK_TIMEOUT, Box::pin(check)).await, Ok(Ok(())));
        Ok((migrated, Some(late_writes.get()).filter(|writes| is_checked || *writes > 0)))
    }

    /// The granted TTL of each lease.
    async fn read_leases(&self) -> Result<BTreeMap<i64, i64>, Error> {
        let connection = &self.connection;
        let read = async |id| {
            let request = LeaseTimeToLiveRequest { id, keys: false };
            let call = async || connection.unary("/etcdserverpb.Lease/LeaseTimeToLive", request).await;
            let lease: LeaseTimeToLiveResponse = retry_while_unavailable(call).await?;
            Ok::<_, Error>((id, lease.granted_ttl))
        };
        let ids = retry_while_unavailable(async || list_leases(connection).await).await?;
        let mut leases: BTreeMap<i64, i64> =
            stream::iter(ids).map(&read).buffer_unordered(LEASES_AT_ONCE).try_collect().await?;
        // Drop the leases that have expired since they were listed.
        leases.retain(|_, ttl| *ttl > 0);
        Ok(leases)
    }

    /// Whether there are users or roles to migrate.
    async fn has_users(&self) -> Result<bool, Error> {
        let has_any = async || {
            let users: AuthUserListResponse =
                self.connection.unary("/etcdserverpb.Auth/UserList", AuthUserListRequest {}).await?;
            let roles: AuthRoleListResponse =
                self.connection.unary("/etcdserverpb.Auth/RoleList", AuthRoleListRequest {}).await?;
            Ok(!users.users.is_empty() || !roles.roles.is_empty())
        };
        Ok(self.migration.with_users
            && retry_while_unavailable(has_any).await.map_err(|error| error.with(WITHOUT_USERS))?)
    }

    /// Reads users and roles from a snapshot: no other method returns the password hashes.
    async fn read_auth(&self) -> Result<EtcdAuth, Error> {
        if !self.has_users().await? {
            return Ok(EtcdAuth::default());
        }
        let path = self.migration.builder.stage().join("etcd.db");
        let read = async {
            let (file, len) = retry_while_unavailable(async || download(&self.connection, &path).await).await?;
            EtcdAuth::read(&Database::open_file(&file, len)?)
        };
        read.await.map_err(|error| error.with("users are read from a snapshot; use --without-users to skip them"))
    }
}

/// A data directory can be checked only once etcd is down, so the check of a running etcd covers its members.
async fn check_members(connection: &Connection) -> Vec<String> {
    let listed: Result<MemberListResponse, _> =
        connection.unary("/etcdserverpb.Cluster/MemberList", MemberListRequest::default()).await;
    match listed {
        Ok(listed) => member_findings(listed.members),
        Err(error) => vec![format!("etcd's members were not checked for a migration in place: {error}")],
    }
}

async fn list_leases(connection: &Connection) -> Result<Vec<i64>, SourceError> {
    let listed: LeaseLeasesResponse =
        connection.unary("/etcdserverpb.Lease/LeaseLeases", LeaseLeasesRequest {}).await?;
    Ok(listed.leases.into_iter().map(|lease| lease.id).collect())
}

/// Saves a snapshot of etcd. Returns the file and its length.
async fn download(connection: &Connection, path: &Path) -> Result<(DataFile, u64), SourceError> {
    let failed = |error| SourceError::Refused(disk_failed(error).to_string());
    let start = async |client: Client| {
        let request = stream::iter([SnapshotRequest {}]);
        let mut parts = client.stream::<_, SnapshotResponse>("/etcdserverpb.Maintenance/Snapshot", request).await?;
        Ok((parts.message().await?, parts))
    };
    let (mut next, mut parts) = connection.call(RESPONSE_TIMEOUT, start).await?;
    let mut file = BufWriter::with_capacity(BUFFER_BYTES, DataFile::create(path).map_err(failed)?);
    let mut len = 0;
    while let Some(part) = next {
        file.write_all(&part.blob).map_err(failed)?;
        len += part.blob.len() as u64;
        next =
            connection.within(RESPONSE_TIMEOUT, parts.message()).await?.map_err(|status| connection.error(&status))?;
    }
    Ok((file.into_inner().map_err(|error| failed(error.into_error()))?, len))
}

/// Sorts changes by revision in a temporary file. etcd lists keys in key order, and a state is built in revision order.
///
/// Only the position of each change is kept in memory. No file is created while the changes fit in the buffer.
pub(super) struct Spool {
    path: PathBuf,
    file: Option<DataFile>,
    /// The length of the file. `buffer` has the bytes that follow.
    written: u64,
    buffer: Vec<u8>,
    /// The revision, offset and length of each change.
    index: Vec<(i64, u64, usize)>,
}

impl Spool {
    pub(super) fn new(path: PathBuf) -> Self {
        Self { path, file: None, written: 0, buffer: Vec::new(), index: Vec::new() }
    }

    pub(super) fn push(&mut self, event: &Event) -> io::Result<()> {
        let revision = event.kv.as_ref().map_or(0, |kv| kv.mod_revision);
        self.index.push((revision, self.written + self.buffer.len() as u64, event.encoded_len()));
        event.encode(&mut self.buffer)?;
        if self.buffer.len() >= BUFFER_BYTES {
            let file = self.file.take().map_or_else(|| DataFile::create(&self.path), Ok)?;
            self.file.insert(file).write_all_at(&self.buffer, self.written)?;
            self.written += self.buffer.len() as u64;
            self.buffer.clear();
        }
        Ok(())
    }

    /// Removes all changes, and returns them by revision. Changes of one revision keep their order.
    pub(super) fn drain(&mut self) -> impl Iterator<Item = io::Result<Event>> + use<> {
        let Self { file, written, buffer, mut index, .. } = std::mem::replace(self, Self::new(self.path.clone()));
        index.sort_unstable();
        if file.is_some() {
            // Unlink the open file, so that closing it frees the space. If that fails, it is removed with its folder.
            let _ = std::fs::remove_file(&self.path);
        }
        index.into_iter().map(move |(_, offset, len)| {
            let Some(file) = file.as_ref().filter(|_| offset < written) else {
                return Ok(Event::decode(&buffer[(offset - written) as usize..][..len])?);
            };
            let mut bytes = vec![0; len];
            file.read_exact_at(&mut bytes, offset)?;
            Ok(Event::decode(&bytes[..])?)
        })
    }
}
