//! Sources of the operator's master keys: a file, an environment variable, or a command.
//!
//! Errors never show a key, a line that may be a key, or the command, which may contain a token. Input has a size
//! limit, and a command has a timeout.

use std::io::{self, Read};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::mpsc;
use std::time::Duration;
use std::{fmt, fs, thread};

use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD_NO_PAD, URL_SAFE_NO_PAD};
use rustix::process::{Pid, Signal, kill_process_group};

use super::cipher::Key;
use crate::codec::{invisible, text};

/// The most bytes that are read from a file or a command.
const TEXT_BYTES_MAX: u64 = 64 * 1024;

const COMMAND_TIMEOUT: Duration = Duration::from_secs(30);

const KEY_FORMAT: &str = "a key is 32 random bytes in hexadecimal or base64, as 'openssl rand -hex 32' prints them";

/// Where the master keys are read from.
#[derive(Clone, PartialEq, Eq)]
pub enum KeySource {
    /// The contents of a file.
    File(PathBuf),
    /// The value of an environment variable.
    Variable(String),
    /// The standard output of a shell command.
    Command(String),
}

/// Omits the command, which may contain a token.
impl fmt::Debug for KeySource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::File(path) => f.debug_tuple("File").field(path).finish(),
            Self::Variable(name) => f.debug_tuple("Variable").field(name).finish(),
            Self::Command(_) => f.debug_tuple("Command").finish_non_exhaustive(),
        }
    }
}

/// Why the master keys can't be read.
#[derive(Debug, thiserror::Error)]
#[error("--encryption-key-from: {0}")]
pub struct KeyError(String);

/// One or more master keys. The first is the one to encrypt with, and the others are earlier keys.
pub struct MasterKeys(Vec<Key>);

impl KeySource {
    /// Reads the keys. Blocks on the file or the command.
    ///
    /// # Errors
    /// [`KeyError`], with the line number if a key is invalid.
    pub fn read(&self) -> Result<MasterKeys, KeyError> {
        let is_key = |name: &str| MasterKeys::parse(name.as_bytes()).is_ok();
        let key_as_source =
            || KeyError("the value is a key, not a key source; use FILE, env:NAME or command:LINE".into());
        let (what, read) = match self {
            Self::File(path) if !path.exists() && is_key(&path.to_string_lossy()) => return Err(key_as_source()),
            Self::Variable(name) if is_key(name) && variable(name).is_err() => return Err(key_as_source()),
            Self::File(path) => (path.display().to_string(), fs::File::open(path).and_then(read_limited)),
            Self::Variable(name) => (format!("the variable {name}"), variable(name)),
            Self::Command(line) => ("the command".to_owned(), output(line, COMMAND_TIMEOUT)),
        };
        let keys = read.map_err(|error| error.to_string()).and_then(|bytes| MasterKeys::parse(&bytes));
        keys.map_err(|why| KeyError(format!("{what}: {why}")))
    }

    /// Like [`Self::read`], but rejects a key file inside `dir`, where it would protect nothing.
    ///
    /// # Errors
    /// [`KeyError`].
    pub fn read_for(&self, dir: &Path) -> Result<MasterKeys, KeyError> {
        if let Self::File(path) = self
            && let (Ok(file), Ok(dir)) = (path.canonicalize(), dir.canonicalize())
            && file.starts_with(dir)
        {
            return Err(KeyError(format!("{} is inside the data directory; keep it on another disk", path.display())));
        }
        self.read()
    }
}

impl MasterKeys {
    /// Parses keys that are separated by newlines, spaces or commas. `#` begins a comment.
    ///
    /// # Errors
    /// A message with the number of the invalid line, or that there is no key.
    pub fn parse(bytes: &[u8]) -> Result<Self, String> {
        let text = text::read(bytes).map_err(|error| format!("{error}; {KEY_FORMAT}"))?.replace("\r\n", "\n");
        let is_separator = |character: char| invisible::is_blank(character) || ",\"'".contains(character);
        let mut keys = Vec::new();
        for (at, line) in text.split(['\n', '\r']).enumerate() {
            let words = line.split('#').next().unwrap_or_default().split(is_separator);
            for word in words.filter(|word| !word.is_empty()) {
                keys.push(key(word).ok_or_else(|| format!("line {} is not a valid key; {KEY_FORMAT}", at + 1))?);
            }
        }
        if keys.is_empty() {
            let cause = if text.trim().is_empty() { ", because it is empty" } else { "" };
            return Err(format!("there is no key{cause}; {KEY_FORMAT}"));
        }
        Ok(Self(keys))
    }

    pub(super) fn first(&self) -> &Key {
        &self.0[0]
    }

    pub(super) fn all(&self) -> &[Key] {
        &self.0
    }
}

/// Shows only the fingerprints.
impl fmt::Debug for MasterKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.iter().map(|key| hex::encode(key.fingerprint())).collect::<Vec<_>>().join(", "))
    }
}

fn key(word: &str) -> Option<Key> {
    // Hex digits are never decoded as base64, because a truncated hexadecimal key can be valid base64.
    let bytes = if word.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        hex::decode(word).ok()
    } else {
        [STANDARD_NO_PAD, URL_SAFE_NO_PAD].iter().find_map(|form| form.decode(word.trim_end_matches('=')).ok())
    };
    bytes?.try_into().ok().map(Key::new)
}

#[expect(clippy::disallowed_methods, reason = "a setting names the variable")]
fn variable(name: &str) -> io::Result<Vec<u8>> {
    std::env::var_os(name).map(|value| value.into_encoded_bytes()).ok_or_else(|| io::Error::other("it is not set"))
}

fn read_limited(from: impl Read) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    if from.take(TEXT_BYTES_MAX + 1).read_to_end(&mut bytes)? as u64 > TEXT_BYTES_MAX {
        return Err(io::Error::other(format!("it returned more than {TEXT_BYTES_MAX} bytes; {KEY_FORMAT}")));
    }
    Ok(bytes)
}

/// Runs a shell command, and returns its standard output. After the timeout, its process group is killed.
pub(super) fn output(line: &str, timeout: Duration) -> io::Result<Vec<u8>> {
    let mut shell = Command::new("sh");
    shell.args(["-c", line]).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null()).process_group(0);
    let mut child = shell.env_remove(crate::host::NOTIFY_SOCKET).spawn()?;
    let group = Pid::from_child(&child);
    let (sender, receiver) = mpsc::sync_channel(1);
    let wait = move || sender.send((child.stdout.take().map_or(Ok(Vec::new()), read_limited), child.wait())).ok();
    thread::Builder::new().name("key-command".into()).spawn(wait)?;
    let Ok((printed, status)) = receiver.recv_timeout(timeout) else {
        // Fails only if the processes have exited meanwhile.
        let _ = kill_process_group(group, Signal::KILL);
        return Err(io::Error::other(format!("it did not exit within {timeout:?}")));
    };
    match (printed?, status?) {
        (printed, status) if status.success() => Ok(printed),
        (_, status) => Err(io::Error::other(format!("it failed with {status}; run it by hand to see why"))),
    }
}
