//! The names of the files of `init`, and their atomic replacement. Folders have mode 0700, and files have mode 0600.

use std::fmt::Display;
use std::fs::{self, DirBuilder, File, Permissions};
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use ring::rand::{SecureRandom as _, SystemRandom};
use tempfile::{NamedTempFile, TempDir};

use crate::cli::Failure;
use crate::codec::text;

pub(super) const OPERATOR: &str = "operator";

/// The files that only the operator's folder has.
pub(super) const CA_KEY: &str = "ca.key";
pub(super) const TOKEN: &str = "root.token";
pub(super) const BACKUP_KEY: &str = "backup.key";
pub(super) const COMMON: &str = "common.toml";
pub(super) const CONTEXTS: &str = "contexts.toml";

/// The files that every node gets from the operator's folder.
pub(super) const CA: &str = "ca.crt";
pub(super) const SETUP_SECRET: &str = "setup.secret";
pub(super) const CREDENTIALS: &str = "store.credentials";
pub(super) const WITNESS_CREDENTIALS: &str = "witness.credentials";
pub(super) const SYNC_FILES: &str = "sync-files";

/// The files of a node.
pub(super) const CONFIG: &str = "quorate.toml";
pub(super) const CERTIFICATE: &str = "node.crt";
pub(super) const KEY: &str = "node.key";
pub(super) const DATA_KEY: &str = "data.key";

/// The files in [`SYNC_FILES`] for a mirror between a primary and its standby, in either direction.
pub(super) const MIRROR_TOKEN: &str = "mirror.token";
pub(super) const MIRROR_CA: &str = "mirror-ca.crt";
/// A client certificate and its key. One file is replaced atomically.
pub(super) const MIRROR_IDENTITY: &str = "mirror.pem";

/// The user of that mirror.
pub(super) const MIRROR_USER: &str = "standby-mirror";

/// Where `install.sh` puts a file.
pub(super) fn installed(name: &str) -> String {
    format!("/etc/quorate/{name}")
}

/// The folders that this run has created. Dropping the list removes them.
#[derive(Default)]
pub(super) struct NewFolders(Vec<PathBuf>);

impl NewFolders {
    /// Fails if the path exists.
    pub(super) fn create(&mut self, path: &Path) -> Result<(), Failure> {
        DirBuilder::new().mode(0o700).create(path).map_err(|error| failure("create", path, &error))?;
        self.0.push(path.to_owned());
        Ok(())
    }

    /// Gives a complete folder its name.
    pub(super) fn rename(&mut self, staged: &Path, path: &Path) -> Result<(), Failure> {
        let renamed = fs::rename(staged, path).and_then(|()| File::open(path.join(".."))?.sync_all());
        renamed.map_err(|error| failure("create", path, &error))?;
        self.0.push(path.to_owned());
        Ok(())
    }

    pub(super) fn keep(mut self) {
        self.0.clear();
    }
}

impl Drop for NewFolders {
    fn drop(&mut self) {
        for path in self.0.iter().rev() {
            // The command reports the error that caused the removal.
            let _ = fs::remove_dir_all(path);
        }
    }
}

/// A hidden folder in `dir`, in which new folders are filled. An interrupted command then leaves no partial folder.
pub(super) fn staging(dir: &Path) -> Result<TempDir, Failure> {
    let made = tempfile::Builder::new().prefix(".init-").permissions(Permissions::from_mode(0o700)).tempdir_in(dir);
    made.map_err(|error| failure("write to", dir, &error))
}

pub(super) fn check_absent(folder: &Path) -> Result<(), Failure> {
    if folder.symlink_metadata().is_ok() {
        return Err(usage(format!("can't create {}: it exists; choose another name", folder.display())));
    }
    Ok(())
}

/// Waits for other commands on this directory. Dropping the file releases the lock.
pub(super) fn lock(dir: &Path) -> Option<File> {
    // NFS can't lock a directory. Each file is still replaced atomically there.
    File::open(dir).ok().filter(|file| file.lock().is_ok())
}

/// The names in a folder, sorted.
pub(super) fn list(folder: &Path) -> Result<Vec<String>, Failure> {
    let mut names = Vec::new();
    for entry in fs::read_dir(folder).map_err(|error| failure("read", folder, &error))? {
        names.extend(entry.map_err(|error| failure("read", folder, &error))?.file_name().into_string());
    }
    names.sort();
    Ok(names)
}

pub(super) fn absolute(path: &Path) -> Result<PathBuf, Failure> {
    fs::canonicalize(path).map_err(|error| failure("read", path, &error))
}

pub(super) fn random_secret() -> Result<String, Failure> {
    let mut bytes = [0_u8; 32];
    SystemRandom::new().fill(&mut bytes).map_err(|_| Failure::unavailable("the system gives no random numbers"))?;
    Ok(hex::encode(bytes) + "\n")
}

pub(super) fn read(path: &Path) -> Result<Vec<u8>, Failure> {
    fs::read(path).map_err(|error| failure("read", path, &error))
}

/// The text of a file in UTF-8, with a plain line end after each line.
pub(super) fn read_text(path: &Path) -> Result<String, Failure> {
    let bytes = read(path)?;
    let decoded = text::read(&bytes).map_err(|error| usage(format!("{}: {error}", path.display())))?;
    Ok(decoded.replace("\r\n", "\n").replace('\r', "\n").lines().flat_map(|line| [line, "\n"]).collect())
}

/// Whether the file exists with this content.
pub(super) fn has(path: &Path, content: &[u8]) -> bool {
    fs::read(path).is_ok_and(|present| present == content)
}

/// Creates or replaces a file atomically, and creates its folder.
pub(super) fn write(path: &Path, content: impl AsRef<[u8]>) -> Result<(), Failure> {
    replace(path, content.as_ref()).map_err(|error| failure("write", path, &error))
}

fn replace(path: &Path, content: &[u8]) -> io::Result<()> {
    if has(path, content) {
        return Ok(());
    }
    let folder = path.parent().unwrap_or(Path::new("."));
    DirBuilder::new().recursive(true).mode(0o700).create(folder)?;
    let mut file = NamedTempFile::new_in(folder)?;
    file.write_all(content)?;
    file.as_file().sync_all()?;
    file.persist(path)?;
    File::open(folder)?.sync_all()
}

/// Removes a file, if it exists.
pub(super) fn remove(path: &Path) -> Result<(), Failure> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(failure("remove", path, &error)),
        _ => Ok(()),
    }
}

fn failure(verb: &str, path: &Path, error: &io::Error) -> Failure {
    Failure::usage(format!("can't {verb} {}: {error}", path.display()))
}

pub(super) fn usage(error: impl Display) -> Failure {
    Failure::usage(error.to_string())
}
