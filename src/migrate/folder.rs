//! Reads a folder for import: each file's relative path is a key, and its bytes are the value.
//!
//! Symbolic links are followed only within the folder, so that an import never publishes a file from elsewhere.

use std::collections::BTreeSet;
use std::fs;
use std::io::{self, Read as _};
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use super::IMPORT_VALUE_BYTES_MAX;
use super::formats::{ItemError, Pair, Parsed, excerpt, first_few, warn_of_suspect_file_names};

/// Metadata files that tools leave in a folder. Other dotfiles are imported: `.dockerconfigjson` is a key of a
/// Kubernetes Secret.
const IGNORED: [&str; 7] = [".git", ".hg", ".svn", ".DS_Store", "Thumbs.db", "desktop.ini", "lost+found"];

pub(crate) fn read(folder: &Path) -> io::Result<Parsed> {
    let root = fs::canonicalize(folder)?;
    let parsed = Parsed::new("a folder with one key for each file");
    let mut walk = Walk { root: root.clone(), parsed, skipped: Vec::new(), followed: BTreeSet::new() };
    walk.folder(&root, Path::new(""))?;
    if !walk.skipped.is_empty() {
        walk.parsed.warnings.push(format!("skipped: {}", first_few(&walk.skipped, ", ")));
    }
    warn_of_suspect_file_names(&mut walk.parsed);
    Ok(walk.parsed)
}

struct Walk {
    root: PathBuf,
    parsed: Parsed,
    skipped: Vec<String>,
    /// The symlinks to folders that were followed. Each is followed only once, which breaks cycles.
    followed: BTreeSet<PathBuf>,
}

impl Walk {
    /// `folder` is a canonical path.
    fn folder(&mut self, folder: &Path, prefix: &Path) -> io::Result<()> {
        let names = fs::read_dir(folder)?.map(|entry| Ok(entry?.file_name()));
        let names: BTreeSet<_> = names.collect::<io::Result<_>>()?;
        // Kubernetes keeps a volume's files in `..<time>/`. `..data` links there, and each key links into `..data`.
        let is_volume = folder.join("..data").is_dir();
        for name in names.iter().filter(|name| !(is_volume && name.as_bytes().starts_with(b".."))) {
            let key = prefix.join(name);
            if IGNORED.iter().any(|ignored| name == ignored) {
                self.skip(&key, "a tool's metadata");
            } else if let Err(error) = self.entry(folder.join(name), &key) {
                self.parsed.errors.push(ItemError::of_key(key.as_os_str().as_bytes(), error));
            }
        }
        Ok(())
    }

    fn entry(&mut self, path: PathBuf, key: &Path) -> io::Result<()> {
        let target = fs::canonicalize(&path)?;
        let kind = fs::metadata(&target)?.file_type();
        if !target.starts_with(&self.root) {
            self.skip(key, "a link that leaves the folder");
        } else if kind.is_dir() {
            if target != path && (path.starts_with(&target) || !self.followed.insert(path)) {
                return Err(io::Error::other("this link forms a cycle, or is reached through another link; remove it"));
            }
            self.folder(&target, key)?;
        } else if kind.is_file() {
            let mut value = Vec::new();
            if fs::File::open(&target)?.take(IMPORT_VALUE_BYTES_MAX as u64 + 1).read_to_end(&mut value)?
                > IMPORT_VALUE_BYTES_MAX
            {
                let reason = format!("the file is larger than the largest value, {IMPORT_VALUE_BYTES_MAX} bytes");
                return Err(io::Error::other(reason));
            }
            let key = key.as_os_str().as_bytes().to_vec().into();
            self.parsed.pairs.push(Pair { key, value: value.into(), line: 0 });
        } else {
            self.skip(key, "not a regular file");
        }
        Ok(())
    }

    fn skip(&mut self, key: &Path, reason: &str) {
        self.skipped.push(format!("'{}' ({reason})", excerpt(key.as_os_str().as_bytes())));
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    fn write(root: &Path, path: &str, content: &[u8]) {
        fs::create_dir_all(root.join(path).parent().unwrap()).unwrap();
        fs::write(root.join(path), content).unwrap();
    }

    fn pairs(parsed: &Parsed) -> Vec<String> {
        parsed.pairs.iter().map(|pair| format!("{}={}", excerpt(&pair.key), excerpt(&pair.value))).collect()
    }

    #[test]
    fn an_invisible_character_in_a_file_name_is_reported() {
        let folder = tempfile::tempdir().unwrap();
        write(folder.path(), "port\u{200b}", b"80");
        let parsed = read(folder.path()).unwrap();
        assert_eq!(parsed.pairs[0].key, "port\u{200b}");
        assert!(parsed.warnings[0].contains("U+200B"), "{:?}", parsed.warnings);
    }

    #[test]
    fn each_file_is_a_key_with_its_bytes_unchanged() {
        let folder = tempfile::tempdir().unwrap();
        for (path, content) in [("db/host", &b"h"[..]), (".hidden", b"x\n"), ("logo", b"\xff"), (".git/HEAD", b"")] {
            write(folder.path(), path, content);
        }
        let parsed = read(folder.path()).unwrap();
        assert_eq!(pairs(&parsed), [".hidden=x\\n", "db/host=h", "logo=\\xff"]);
        assert_eq!(parsed.warnings, ["skipped: '.git' (a tool's metadata)"]);
    }

    #[test]
    fn a_mounted_configmap_gives_each_key_once() {
        let folder = tempfile::tempdir().unwrap();
        write(folder.path(), "app/..2026_01_01.1/port", b"80");
        write(folder.path(), "app/..2026_01_01.1/db/host", b"h");
        for (target, link) in [("..2026_01_01.1", "..data"), ("..data/port", "port"), ("..data/db", "db")] {
            symlink(target, folder.path().join("app").join(link)).unwrap();
        }
        let parsed = read(&folder.path().join("app")).unwrap();
        assert_eq!(pairs(&parsed), ["db/host=h", "port=80"]);
        assert!(parsed.errors.is_empty() && parsed.warnings.is_empty(), "{parsed:?}");
        assert_eq!(pairs(&read(folder.path()).unwrap()), ["app/db/host=h", "app/port=80"]);
    }

    #[test]
    fn links_that_leave_the_folder_are_skipped_and_broken_or_cyclic_ones_are_errors() {
        let folder = tempfile::tempdir().unwrap();
        write(folder.path(), "private", b"x");
        write(folder.path(), "in/a", b"1");
        for (target, link) in [("../private", "out"), (".", "cycle"), ("gone", "broken")] {
            symlink(target, folder.path().join("in").join(link)).unwrap();
        }
        let parsed = read(&folder.path().join("in")).unwrap();
        assert_eq!(pairs(&parsed), ["a=1"]);
        assert_eq!(parsed.warnings, ["skipped: 'out' (a link that leaves the folder)"]);
        let errors: Vec<_> = parsed.errors.iter().map(ToString::to_string).collect();
        assert!(
            errors.len() == 2 && errors[0].contains("'broken'") && errors[1].contains("forms a cycle"),
            "{errors:?}"
        );
    }
}
