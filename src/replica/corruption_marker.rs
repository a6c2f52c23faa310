//! The file `state/<generation>.condemned`, which makes the next start rebuild that generation. It holds the error as
//! text.

use std::io;
use std::path::{Path, PathBuf};

use crate::{encryption, host, storage};

/// The words by which the file records [`CorruptionKind::UnrepairedValue`]. Releases read and write them too.
const UNREPAIRED_VALUE: &str = "a value was not repaired";

/// What is corrupt in a generation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CorruptionKind {
    /// A long value that could not be repaired alone. The rebuild must not link that value again.
    UnrepairedValue,
    Other,
}

/// The error to record with [`CorruptionKind::UnrepairedValue`].
pub(super) fn unrepaired_value_error(what: &str) -> storage::Error {
    storage::Error::Damaged(format!("{UNREPAIRED_VALUE}: {what}"))
}

pub(super) fn path(generation: &Path) -> PathBuf {
    let mut name = generation.as_os_str().to_owned();
    name.push(host::data_files::CONDEMNED.name);
    PathBuf::from(name)
}

/// The kind and the error that an earlier run has recorded, if it has.
pub(super) fn read(generation: &Path) -> io::Result<Option<(CorruptionKind, String)>> {
    match std::fs::read_to_string(path(generation)) {
        Ok(text) if text.contains(UNREPAIRED_VALUE) => Ok(Some((CorruptionKind::UnrepairedValue, text))),
        Ok(text) => Ok(Some((CorruptionKind::Other, text))),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

/// Logs an error if the file can't be written.
pub(super) fn write(generation: &Path, kind: CorruptionKind, error: &storage::Error) {
    let path = path(generation);
    // The error may contain a key, which must not be written as plaintext to an encrypted directory.
    let text = match kind {
        _ if encryption::keyring_of(&path).is_none() => error.to_string(),
        CorruptionKind::UnrepairedValue => format!("{UNREPAIRED_VALUE}; see the log of that run"),
        CorruptionKind::Other => "corruption; see the log of that run".to_owned(),
    };
    if let Err(error) = std::fs::write(&path, text) {
        tracing::error!(path = %path.display(), %error, "can't mark the state store as corrupt; remove state/ before the next start");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_kind_of_corruption_is_read_from_the_markers_of_this_version_and_of_releases() {
        let dir = tempfile::tempdir().unwrap();
        let generation = dir.path().join("1");
        let kind = || read(&generation).unwrap().map(|(kind, _)| kind);
        assert_eq!(kind(), None);
        write(&generation, CorruptionKind::UnrepairedValue, &unrepaired_value_error("rot"));
        assert_eq!(kind(), Some(CorruptionKind::UnrepairedValue));
        for (text, expected) in [
            ("corrupt data: rot", CorruptionKind::Other),
            ("corruption; see the log of that run", CorruptionKind::Other),
            ("corrupt data: a value was not repaired: rot", CorruptionKind::UnrepairedValue),
            ("a value was not repaired; see the log of that run", CorruptionKind::UnrepairedValue),
        ] {
            std::fs::write(dir.path().join("1.condemned"), text).unwrap();
            assert_eq!(kind(), Some(expected), "{text}");
        }
    }
}
