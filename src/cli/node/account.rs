//! Finds the node's user, and lets a command that root has started continue as that user.

use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::Path;
use std::process::Command;

use crate::cli::Failure;
use crate::config::ResolvedConfig;
use crate::encryption::KeySource;

/// A user other than root.
pub(super) struct Account {
    pub(super) name: String,
    uid: u32,
    /// The primary group comes first.
    groups: Vec<u32>,
}

impl Account {
    /// The owner of the node's data, or else of its directory or keys. `None` if that is root, or this process is not.
    pub(super) fn of_node(config: &ResolvedConfig) -> Option<Self> {
        if !rustix::process::geteuid().is_root() {
            return None;
        }
        let key_file = match &config.encryption_key {
            Some(KeySource::File(path)) => Some(path),
            _ => None,
        };
        let others = [Some(&config.data_dir), key_file, config.tls.key.as_ref()];
        let of_others = || others.into_iter().flatten().flat_map(fs::metadata).find(|file| file.uid() != 0);
        let owned = fs::metadata(config.data_dir.join("identity")).ok().or_else(of_others)?;
        let uid = Some(owned.uid()).filter(|uid| *uid != 0)?;
        // A user that only a container knows has no entry here.
        let listed = |flag| id(flag, uid).unwrap_or_default();
        let mut groups: Vec<u32> = listed("-G").split_whitespace().flat_map(str::parse).collect();
        if groups.is_empty() {
            groups.push(owned.gid());
        }
        Some(Self { name: id("-un", uid).unwrap_or_else(|| uid.to_string()), uid, groups })
    }

    /// Gives the user a directory that does not exist yet, or the empty root of a new disk.
    pub(super) fn claim_directory(&self, dir: &Path) -> Result<(), Failure> {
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
        claim().map_err(|error| Failure::usage(format!("can't give {} to {}: {error}", dir.display(), self.name)))
    }

    /// Changes the credentials of this thread, and of the threads and processes that it starts from now on. Earlier
    /// threads stay root.
    #[cfg(target_os = "linux")]
    pub(super) fn assume(&self) -> Result<(), Failure> {
        use rustix::thread::{Gid, Uid, set_thread_groups, set_thread_res_gid, set_thread_res_uid};

        let groups: Vec<Gid> = self.groups.iter().copied().map(Gid::from_raw).collect();
        let (uid, gid) = (Uid::from_raw(self.uid), groups[0]);
        set_thread_groups(&groups)
            .and_then(|()| set_thread_res_gid(gid, gid, gid))
            .and_then(|()| set_thread_res_uid(uid, uid, uid))
            .map_err(|error| Failure::usage(format!("can't act as the user {}: {error}", self.name)))
    }

    #[cfg(not(target_os = "linux"))]
    pub(super) fn assume(&self) -> Result<(), Failure> {
        Err(Failure::usage(format!("run this command as the user {}", self.name)))
    }
}

/// The output of `id`, which also knows the users of a directory service.
fn id(flag: &str, uid: u32) -> Option<String> {
    let output = Command::new("id").args([flag, &uid.to_string()]).output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
}
