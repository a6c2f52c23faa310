//! Migrates the data directory of a stopped etcd member into a folder inside it, so that `--data-dir` stays the same.
//!
//! ```text
//! member/          etcd's files, which are only read
//! member.retired/  the same, once the files `member` and `proxy` keep etcd from starting
//! quorate.tmp/     while the migration runs
//! quorate/         the node's data directory, with an `EtcdOrigin`
//! quorate.done     an empty file, which shows that there was a node even if its directory is lost
//! ```

use std::collections::BTreeMap;
use std::fs::{self, File, TryLockError};
use std::io;
use std::os::unix::fs::{MetadataExt as _, lchown};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use serde::Deserialize;

use super::restored::{DatabaseContent, extract};
use super::wal::Wal;
use super::{Migrated, Migration, snapshot, valid_revision};
use crate::clock;
use crate::etcd_proto::etcdserverpb;
use crate::migrate::Error;
use crate::migrate::etcd_snapshot::Database;
use crate::migrate::formats::excerpt;
use crate::node::{ClusterBuilder, EtcdMember, EtcdOrigin, RestoreDirectory, guard_against_etcd, is_directory_in_use};
use crate::types::{ClusterId, HostPort, Member, Name, NodeId};

const LOCAL_HOSTS: [&str; 4] = ["//127.", "//localhost:", "//[::1]", "//0.0.0.0:"];

/// The paths in etcd's `--data-dir`.
#[derive(Clone, Copy)]
pub(crate) struct EtcdDirectory<'a>(pub(crate) &'a Path);

/// A record of etcd's bucket `members`, or an update of some of its fields.
#[derive(Deserialize)]
struct StoredMember {
    #[serde(default)]
    id: u64,
    #[serde(default)]
    name: String,
    #[serde(rename = "peerURLs")]
    peer_urls: Option<Vec<String>>,
    #[serde(rename = "clientURLs")]
    client_urls: Option<Vec<String>>,
}

/// The directory of a stopped member. etcd can't start on it until this is dropped.
pub(crate) struct StoppedMember<'a> {
    directory: EtcdDirectory<'a>,
    file: File,
    pub(crate) origin: EtcdOrigin,
    is_restored: bool,
    warnings: Vec<String>,
}

fn failed(action: &str, path: &Path, error: &io::Error) -> Error {
    Error::invalid(format!("can't {action} {}: {error}", path.display()))
}

fn applied_index(database: &Database<'_>) -> Result<u64, Error> {
    let mut index = 0;
    database.visit("meta", |name, value| {
        if name == "consistent_index" {
            index = value.first_chunk().copied().map_or(0, u64::from_be_bytes);
        }
        Ok(())
    })?;
    Ok(index)
}

impl EtcdDirectory<'_> {
    /// What to do with a member that has lost its migrated data.
    pub(crate) const REJOIN: &'static str = "If the cluster has other members, empty the directory, list all members in \
        --initial-cluster, and set --initial-cluster-state existing; a node that is no longer a member first needs \
        'etcdctl member add'. Without other members, see 'quorate restore --help'";

    /// etcd's data directory, if it is one level above or below this folder. Debian's is `/var/lib/etcd/default`.
    pub(crate) fn near(folder: &Path) -> Option<PathBuf> {
        let children = fs::read_dir(folder).ok()?.flatten().map(|entry| entry.path());
        let mut candidates = folder.parent().map(Path::to_owned).into_iter().chain(children);
        candidates.find(|dir| EtcdDirectory(dir).has_etcd_data())
    }

    pub(crate) fn etcd_files(self) -> PathBuf {
        self.0.join("member")
    }

    pub(crate) fn migrated(self) -> PathBuf {
        self.0.join("quorate")
    }

    pub(crate) fn marker(self) -> PathBuf {
        self.0.join("quorate.done")
    }

    pub(crate) fn retired(self) -> PathBuf {
        self.0.join("member.retired")
    }

    fn unfinished(self) -> PathBuf {
        self.0.join("quorate.tmp")
    }

    fn database_path(self) -> PathBuf {
        self.0.join("member/snap/db")
    }

    /// Whether etcd has data here. A folder that this user can't read counts as data.
    pub(crate) fn has_etcd_data(self) -> bool {
        let may_exist = |name| self.etcd_files().join(name).try_exists().unwrap_or(true);
        self.etcd_files().is_dir() && ["snap/db", "wal"].into_iter().any(may_exist)
    }

    fn wal_dir(self, flag: Option<&Path>) -> PathBuf {
        flag.map_or_else(|| self.etcd_files().join("wal"), Path::to_owned)
    }

    /// Whether `etcdutl snapshot restore` wrote etcd's files, and etcd has not elected a leader since.
    pub(crate) fn is_freshly_restored(self, wal_dir: Option<&Path>) -> bool {
        // Look for its snapshot of term 1 first, because any other log can be long.
        let mut files = fs::read_dir(self.etcd_files().join("snap")).into_iter().flatten().flatten();
        files.any(|file| file.file_name().to_string_lossy().starts_with("0000000000000001-"))
            && Wal::read(&self.wal_dir(wal_dir), 0).is_ok_and(|wal| wal.is_freshly_restored())
    }

    /// The record of the migration, if one was completed.
    pub(crate) fn origin(self) -> Result<Option<EtcdOrigin>, Error> {
        EtcdOrigin::read(&self.migrated()).map_err(|error| Error::invalid(error.to_string()))
    }

    /// Whether etcd has run here after this migration. Fails if it still runs.
    pub(crate) fn has_changed_since(self, origin: &EtcdOrigin) -> Result<bool, Error> {
        let file = self.lock(File::try_lock_shared)?;
        let database = self.database(&file)?;
        Ok((database.transaction(), applied_index(&database)?) != (origin.transaction, origin.applied))
    }

    /// Keeps etcd from starting until the file is dropped; `None` if it has no data here. Fails if it runs.
    pub(crate) fn keep_stopped(self) -> Result<Option<File>, Error> {
        self.has_etcd_data().then(|| self.lock(File::try_lock_shared)).transpose()
    }

    /// Renames etcd's folder, and guards the directory. It can be repeated after a crash.
    pub(crate) fn retire(self) -> Result<(), Error> {
        let folder = self.etcd_files();
        let retired = self.retired();
        if folder.is_dir() && retired.exists() {
            return Err(Error::invalid(format!(
                "{} is left from an earlier migration; move it away",
                retired.display()
            )));
        }
        let retire = || {
            // The guard comes first too, because etcd would serve an empty store without its folder.
            guard_against_etcd(self.0)?;
            if folder.is_dir() {
                fs::rename(&folder, &retired)?;
            }
            guard_against_etcd(self.0)
        };
        retire().map_err(|error| failed("retire", &folder, &error))
    }

    /// Opens the database for reading, and takes the lock that a running etcd holds.
    fn lock(self, lock: fn(&File) -> Result<(), TryLockError>) -> Result<File, Error> {
        let path = self.database_path();
        let file = File::open(&path).map_err(|error| failed("read", &path, &error))?;
        match lock(&file) {
            Ok(()) => Ok(file),
            Err(TryLockError::Error(error)) => Err(failed("lock", &path, &error)),
            Err(TryLockError::WouldBlock) => Err(Error::invalid(format!(
                "{} is in use by etcd or by a migration; stop etcd first. To check a running etcd, use 'quorate \
                 migrate --check --from URL'",
                path.display()
            ))),
        }
    }

    fn database(self, file: &File) -> Result<Database<'_>, Error> {
        let path = self.database_path();
        let len = file.metadata().map_err(|error| failed("read", &path, &error))?.len();
        Database::open_file(file, len).map_err(|error| error.with(&format!("the file is {}", path.display())))
    }
}

impl<'a> StoppedMember<'a> {
    /// Reads the member's position in etcd's log, and its cluster's members.
    pub(crate) fn open(directory: EtcdDirectory<'a>, wal_dir: Option<&Path>) -> Result<Self, Error> {
        let file = directory.lock(File::try_lock)?;
        let mut warnings = Vec::new();
        let is_restored = directory.is_freshly_restored(wal_dir);
        let wal_dir = directory.wal_dir(wal_dir);
        if !wal_dir.is_dir() {
            return Err(Error::invalid(format!("{} is not a folder; give etcd's --wal-dir", wal_dir.display())));
        }
        let origin = read_origin(directory, &directory.database(&file)?, &wal_dir, &mut warnings)?;
        // With several voters, another one may have applied these writes. The first start finds that out.
        if origin.unapplied_write > 0 && origin.others().all(|other| !other.votes) {
            return Err(Error::Conflict(format!(
                "etcd's database is at index {}, and writes up to index {} are only in its write-ahead log; {}",
                origin.applied,
                origin.unapplied_write,
                EtcdOrigin::REPAIR
            )));
        }
        Ok(Self { directory, file, origin, is_restored, warnings })
    }

    /// Returns whether there is an earlier copy that has never served. Fails if a new one could lose writes.
    pub(crate) fn check_earlier_migration(&self) -> Result<bool, Error> {
        let migrated = self.directory.migrated();
        let marker = self.directory.marker();
        let has_copy = fs::read_dir(&migrated).is_ok_and(|mut entries| entries.next().is_some());
        if has_copy
            && (is_directory_in_use(&migrated) || self.directory.origin()?.is_none_or(|old| old.choice.is_some()))
        {
            return Err(Error::invalid(format!(
                "{} belongs to a node that has started, and may hold writes that etcd lacks; to migrate again \
                 without them, stop the node, and move that folder away",
                migrated.display()
            )));
        }
        // No other member could report at the first start that the cluster has moved on.
        if !has_copy && marker.exists() && self.origin.others().next().is_none() {
            return Err(Error::invalid(format!(
                "this directory was migrated before, and another migration would start a second cluster with etcd's old \
                 data. {}. To start again from etcd's data, delete {}",
                EtcdDirectory::REJOIN,
                marker.display()
            )));
        }
        Ok(has_copy)
    }

    /// Removes an earlier migration that has never served. Returns the folder in which to build the new one.
    pub(crate) fn prepare(&self) -> Result<PathBuf, Error> {
        let migrated = self.directory.migrated();
        let unfinished = self.directory.unfinished();
        let remove = || fs::remove_dir_all(&unfinished).map_err(|error| failed("remove", &unfinished, &error));
        if unfinished.exists() {
            remove()?;
        }
        if self.check_earlier_migration()? {
            // A marker that stays only makes the next attempt ask the operator.
            let _ = fs::remove_file(self.directory.marker());
            fs::rename(&migrated, &unfinished).map_err(|error| failed("rename", &migrated, &error))?;
            remove()?;
        }
        Ok(unfinished)
    }

    /// Builds this member's copy, with all of etcd's members.
    pub(crate) async fn migrate(&mut self, mut migration: Migration) -> Result<Migrated, Error> {
        if self.is_restored && DatabaseContent::read(&self.directory.database(&self.file)?)?.embedded.is_some() {
            return Err(Error::invalid(format!(
                "{} was restored from a snapshot of Quorate, and needs no migration; start 'quorate etcd' with etcd's \
                 flags",
                self.directory.0.display()
            )));
        }
        self.origin.with_users = migration.with_users;
        // The first start proves that no later revision was served.
        migration.bump = Some(0);
        migration.builder.set_members(self.origin.me.id, &self.origin.members);
        let mut migrated =
            Box::pin(snapshot::read_database(&self.directory.database(&self.file)?, migration, b"")).await?;
        self.origin.copy = migrated.cluster.founder.cluster;
        self.origin.revision = migrated.cluster.made.as_ref().map_or(0, |made| made.revision.get());
        migrated.warnings.append(&mut self.warnings);
        Ok(migrated)
    }

    /// Builds and installs this member's copy of a restored snapshot, and retires etcd's files. Revisions continue
    /// above all that clients can have seen. Returns warnings.
    pub(crate) async fn adopt(mut self, target: RestoreDirectory) -> Result<Vec<String>, Error> {
        let database = self.directory.database(&self.file)?;
        let DatabaseContent { fingerprint, revision, embedded, warning } = DatabaseContent::read(&database)?;
        let last = valid_revision(revision)?;
        let me = self.origin.me.clone();
        let unseen = last.above_unseen(clock::wall());
        let cluster = if let Some(embedded) = embedded {
            let mut builder = ClusterBuilder::from_snapshot(target, |path| extract(&database, &embedded, path))?;
            builder.set_members(me.id, &self.origin.members);
            builder.finish_restore(unseen, me.member).await?
        } else {
            let mut builder = ClusterBuilder::new(target)?;
            builder.set_members(me.id, &self.origin.members);
            let migration = Migration::new(builder, me.member, true, Some(unseen.get() - last.get()));
            let mut migrated = Box::pin(snapshot::read_database(&database, migration, b"")).await?;
            self.warnings.append(&mut migrated.warnings);
            migrated.cluster
        };
        self.origin.record_adoption(cluster.founder.cluster, last.get(), fingerprint);
        self.install()?;
        self.directory.retire()?;
        Ok(self.warnings.drain(..).chain(warning).collect())
    }

    /// Moves the complete copy into place.
    pub(crate) fn install(&self) -> Result<(), Error> {
        let migrated = self.directory.migrated();
        let unfinished = self.directory.unfinished();
        self.origin.write(&unfinished).map_err(|error| Error::invalid(error.to_string()))?;
        let install = || {
            // root usually migrates, and the service runs as etcd's user.
            if rustix::process::geteuid().is_root() {
                set_owner(&unfinished, &self.file.metadata()?)?;
            }
            fs::rename(&unfinished, &migrated)?;
            if !self.directory.marker().exists() {
                File::create_new(self.directory.marker())?;
            }
            File::open(self.directory.0)?.sync_all()
        };
        install().map_err(|error| failed("create", &migrated, &error))
    }
}

fn set_owner(path: &Path, like: &fs::Metadata) -> io::Result<()> {
    if path.symlink_metadata()?.is_dir() {
        fs::read_dir(path)?.try_for_each(|entry| set_owner(&entry?.path(), like))?;
    }
    lchown(path, Some(like.uid()), Some(like.gid()))
}

fn read_origin(
    directory: EtcdDirectory<'_>,
    database: &Database<'_>,
    wal_dir: &Path,
    warnings: &mut Vec<String>,
) -> Result<EtcdOrigin, Error> {
    let applied = applied_index(database)?;
    let repair = EtcdOrigin::REPAIR;
    let mut stored: BTreeMap<u64, StoredMember> = BTreeMap::new();
    let mut add_member = |value: Bytes| {
        let member: StoredMember = serde_json::from_slice(&value)
            .map_err(|error| Error::Corrupt(format!("a member in etcd's database is corrupt: {error}")))?;
        stored.insert(member.id, member);
        Ok(())
    };
    database.visit("members", |_, value| add_member(value))?;
    let unreadable = |error: io::Error| {
        Error::Corrupt(format!("can't read etcd's write-ahead log in {}: {error}; {repair}", wal_dir.display()))
    };
    let wal = Wal::read(wal_dir, applied).map_err(unreadable)?;
    wal.restored_members().try_for_each(add_member)?;
    let roles = wal.members(&directory.etcd_files().join("snap"), |id| stored.contains_key(&id)).map_err(unreadable)?;
    stored.retain(|id, _| roles.contains_key(id));
    for (id, fields) in wal.member_updates(&directory.etcd_files().join("snap")).map_err(unreadable)? {
        let update: StoredMember = serde_json::from_value(fields).map_err(|error| unreadable(error.into()))?;
        // etcd logs, and then rejects, a move to the peer URLs of another member.
        let is_free = stored.values().all(|other| other.peer_urls != update.peer_urls);
        let Some(member) = stored.get_mut(&id) else { continue };
        if !update.name.is_empty() {
            member.name = update.name;
            member.client_urls = update.client_urls;
        } else if is_free && update.peer_urls.is_some() {
            member.peer_urls = update.peer_urls;
        }
    }
    let mut members = Vec::new();
    for ((etcd_id, votes), id) in roles.into_iter().zip((1..).map(NodeId::new)) {
        let Some(record) = stored.get(&etcd_id).filter(|record| !record.name.is_empty()) else {
            return Err(Error::Conflict(format!(
                "etcd's member {etcd_id:x} has never started; start etcd again, and start that member or remove it \
                 with 'etcdctl member remove {etcd_id:x}'"
            )));
        };
        let is_unique = stored.values().filter(|other| other.name == record.name).count() == 1;
        members.push(EtcdMember { etcd_id, id, member: record.to_member(is_unique, warnings)?, votes });
    }
    warnings.extend(mixed_peer_tls(stored.values()));
    let Some(me) = members.iter().find(|member| member.etcd_id == wal.ids.member).cloned() else {
        return Err(Error::Conflict(format!(
            "etcd's member {:x} was removed from its cluster, or has not caught up; migrate the current members",
            wal.ids.member
        )));
    };
    Ok(EtcdOrigin {
        etcd_cluster: wal.ids.cluster,
        me,
        members,
        transaction: database.transaction(),
        applied,
        unapplied_write: wal.unapplied_write(),
        revision: 0,
        with_users: true,
        copy: ClusterId::ZERO,
        choice: None,
    })
}

fn mixed_peer_tls<'a>(members: impl Iterator<Item = &'a StoredMember>) -> Option<String> {
    let urls = members.flat_map(|member| member.peer_urls.iter().flatten());
    let (tls, plaintext): (Vec<_>, Vec<_>) = urls.partition(|url| url.starts_with("https:"));
    Some(format!(
        "the peer URL {} uses TLS, and {} does not; members reach each other only if all use the same scheme",
        excerpt(tls.first()?),
        excerpt(plaintext.first()?)
    ))
}

/// What a migration in place would change or refuse, given the members of an etcd that still runs.
pub(super) fn member_findings(members: Vec<etcdserverpb::Member>) -> Vec<String> {
    let stored = |member: etcdserverpb::Member| StoredMember {
        id: member.id,
        name: member.name,
        peer_urls: Some(member.peer_ur_ls),
        client_urls: Some(member.client_ur_ls),
    };
    let members: Vec<_> = members.into_iter().map(stored).collect();
    let mut findings = Vec::from_iter(mixed_peer_tls(members.iter()));
    for member in &members {
        let is_unique = members.iter().filter(|other| other.name == member.name).count() == 1;
        if member.name.is_empty() {
            findings.push(format!(
                "the command fails, because the member {0:x} has never started; use 'etcdctl member remove {0:x}'",
                member.id
            ));
        } else if let Err(error) = member.to_member(is_unique, &mut findings) {
            findings.push(format!("the command fails, because {error}"));
        }
    }
    findings.iter().map(|finding| format!("in a migration in place, {finding}")).collect()
}

impl StoredMember {
    fn to_member(&self, has_unique_name: bool, warnings: &mut Vec<String>) -> Result<Member, Error> {
        let mut name = self.name.clone();
        if !has_unique_name || name.parse::<Name>().is_err() {
            name = format!("{:x}", self.id);
            warnings.push(format!(
                "the member name '{}' is invalid or not unique, and becomes {name}",
                excerpt(&self.name)
            ));
        }
        let [peer_url, client_url] = [&self.peer_urls, &self.client_urls].map(|urls| {
            // As in etcd mode, prefer a URL that other machines can reach.
            let is_local = |url: &&String| LOCAL_HOSTS.iter().any(|host| url.contains(host));
            let kept = urls.iter().flatten().filter(|url| url.starts_with("http")).min_by_key(is_local);
            let others = urls.iter().flatten().filter(|url| Some(*url) != kept);
            warnings.extend(others.map(|url| format!("the member {name} no longer advertises {}", excerpt(url))));
            kept.cloned().unwrap_or_default()
        });
        let Some(address) = peer_url.split_once("://").and_then(|(_, address)| address.parse::<HostPort>().ok()) else {
            return Err(Error::Conflict(format!(
                "etcd's member {name} has no peer URL with a host and a port; set an http or https one with 'etcdctl \
                 member update', or when you restore the snapshot"
            )));
        };
        Ok(Member { name, peer_addr: address.to_string(), client_url, ..Member::default() })
    }
}
