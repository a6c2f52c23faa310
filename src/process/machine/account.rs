//! Finds the node's user, and lets a command that root has started continue as that user.

use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::Path;
use std::process::Command;

use crate::config::ResolvedConfig;
use crate::encryption::KeySource;
use crate::recovery::Error;

/// A user other than root.
pub(super) struct Account {
    pub(super) name: String,
    uid: u32,
    /// The primary group comes first.
    groups: Vec<u32>,
}

impl Account {
    /// The service's user, or else the owner of the node's files. `None` if that is root, or this process is not.
    pub(super) fn of_node(config: &ResolvedConfig, service_user: Option<&str>) -> Option<Self> {
        if !rustix::process::geteuid().is_root() {
            return None;
        }
        let (uid, gid) = service_user.and_then(ids_of_user).or_else(|| ids_of_owner(config))?;
        if uid == 0 {
            return None;
        }
        // A user that only a container knows has no entry here.
        let number = uid.to_string();
        let listed = id("-G", &number).unwrap_or_default();
        let mut groups: Vec<u32> = listed.split_whitespace().flat_map(str::parse).collect();
        if groups.is_empty() {
            groups.push(gid);
        }
        Some(Self { name: id("-un", &number).unwrap_or(number), uid, groups })
    }

    /// Gives the user a directory that does not exist yet, or the empty root of a new disk.
    pub(super) fn claim_directory(&self, dir: &Path) -> Result<(), Error> {
        let claim = || -> io::Result<()> {
            if dir.symlink_metadata().is_err() {
                DirBuilder::new().mode(0o700).create(dir)?;
            }
            let is_empty = fs::read_dir(dir)?.flatten().all(|entry| entry.file_name() == "lost+found");
            // A link could lead anywhere, and the user may have made it.
            let found = dir.symlink_metadata()?;
            if is_empty && found.is_dir() && found.uid() == 0 {
                std::os::unix::fs::lchown(dir, Some(self.uid), self.groups.first().copied())?;
            }
            Ok(())
        };
        claim().map_err(|error| Error::usage(format!("can't give {} to {}: {error}", dir.display(), self.name)))
    }

    /// Changes the credentials of this thread, and of the threads and processes that it starts from now on. Earlier
    /// threads stay root.
    #[cfg(target_os = "linux")]
    pub(super) fn assume(&self) -> Result<(), Error> {
        use rustix::thread::{Gid, Uid, set_thread_groups, set_thread_res_gid, set_thread_res_uid};

        let groups: Vec<Gid> = self.groups.iter().copied().map(Gid::from_raw).collect();
        let uid = Uid::from_raw(self.uid);
        let gid = groups[0];
        set_thread_groups(&groups)
            .and_then(|()| set_thread_res_gid(gid, gid, gid))
            .and_then(|()| set_thread_res_uid(uid, uid, uid))
            .map_err(|error| Error::usage(format!("can't act as the user {}: {error}", self.name)))
    }

    #[cfg(not(target_os = "linux"))]
    pub(super) fn assume(&self) -> Result<(), Error> {
        Err(Error::usage(format!("run this command as the user {}", self.name)))
    }
}

/// The user id and the group id of a user.
fn ids_of_user(user: &str) -> Option<(u32, u32)> {
    Some((id("-u", user)?.parse().ok()?, id("-g", user)?.parse().ok()?))
}

/// The user id and the group id of the node's data, or else of its directory or keys.
fn ids_of_owner(config: &ResolvedConfig) -> Option<(u32, u32)> {
    let key_file = match &config.encryption_key {
        Some(KeySource::File(path)) => Some(path),
        _ => None,
    };
    let others = [Some(&config.data_dir), key_file, config.tls.key.as_ref()];
    let of_others = || others.into_iter().flatten().flat_map(fs::metadata).find(|file| file.uid() != 0);
    // A link to a file of root must not make this process stay root.
    let owned = fs::symlink_metadata(config.data_dir.join("identity")).ok().or_else(of_others)?;
    Some((owned.uid(), owned.gid()))
}

/// The output of `id`, which also knows the users of a directory service.
fn id(flag: &str, user: &str) -> Option<String> {
    let output = Command::new("id").args([flag, user]).output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
}
