//! Two files that keep etcd from starting in a data directory, where it would serve old data or an empty store.
//!
//! etcd 3.4 to 3.6 exit if they find both `member` and `proxy`. As a file, `member` also fails all access to
//! `member/snap/db`.

use std::fs::{File, Permissions};
use std::io::{self, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{self, Path, PathBuf};

use crate::host::data_files::{ETCD_MEMBER, ETCD_PROXY};

const NAMES: [&str; 2] = [ETCD_PROXY.name, ETCD_MEMBER.name];

const TEXT: &str = "This directory belongs to Quorate. The files 'member' and 'proxy' keep etcd from starting here.\n\
                    If 'member.retired' exists, it has etcd's data, without the writes since the migration.\n\
                    To roll back to that data, stop Quorate, and run:\n\
                    rm -f member && mv member.retired member && rm proxy\n";

/// Durably creates the files. An entry that has one of their names stays as it is.
pub(crate) fn guard_against_etcd(dir: &Path) -> io::Result<()> {
    for name in NAMES {
        // root may run this in the service's directory, so it must not follow a link.
        let mut file = match File::create_new(dir.join(name)) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => continue,
            created => created?,
        };
        file.write_all(TEXT.as_bytes())?;
        file.set_permissions(Permissions::from_mode(0o644))?;
        file.sync_all()?;
        File::open(dir)?.sync_all()?;
    }
    Ok(())
}

fn is_guard(dir: &Path, name: &str) -> bool {
    NAMES.contains(&name) && dir.join(name).is_file()
}

/// Whether an entry has the name of a guard, but belongs to etcd.
pub(super) fn is_etcds(dir: &Path, name: &str) -> bool {
    NAMES.contains(&name) && !is_guard(dir, name)
}

/// etcd's data directory, if a node's data was migrated in place from it, and it lacks the guard. Blocks on the disk.
pub(crate) fn unretired_etcd_directory(data_dir: &Path) -> Option<PathBuf> {
    let parent =
        data_dir.parent().filter(|parent| data_dir.ends_with("quorate") && parent.join("quorate.done").exists());
    path::absolute(parent.filter(|parent| !is_guard(parent, ETCD_MEMBER.name))?).ok()
}
