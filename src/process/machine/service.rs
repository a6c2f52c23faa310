//! Stops and starts the node's systemd service.
//!
//! `systemctl` runs on a thread of its own, which stays root when the command continues as the node's user.

use std::path::Path;
use std::process::{Command, Output, Stdio};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::{io, thread};

use crate::recovery::{Error, Service};

const UNIT: &str = "quorate";

type Arguments = &'static [&'static str];

pub(super) struct SystemdService {
    /// The unit's `User=`.
    pub(super) user: Option<String>,
    requests: SyncSender<Arguments>,
    results: Receiver<io::Result<Output>>,
}

impl SystemdService {
    /// The service, if there is one and it uses this configuration file.
    pub(super) fn find(config_file: &Path) -> Result<Option<Self>, Error> {
        let unit = systemctl(&["cat"]).ok().filter(|output| output.status.success());
        let unit = unit.map(|output| String::from_utf8_lossy(&output.stdout).into_owned()).unwrap_or_default();
        if !uses_file(&unit, config_file) {
            return Ok(None);
        }
        let (requests, pending) = sync_channel::<Arguments>(1);
        let (finished, results) = sync_channel(1);
        let serve = move || pending.iter().try_for_each(|arguments| finished.send(systemctl(arguments)).ok());
        let spawned = thread::Builder::new().name("systemctl".into()).spawn(serve);
        spawned.map_err(|error| Error::unavailable(format!("can't start a thread: {error}")))?;
        Ok(Some(Self { user: user_of(&unit), requests, results }))
    }

    fn run(&self, arguments: Arguments) -> Result<(), Error> {
        let result = self.requests.send(arguments).ok().and_then(|()| self.results.recv().ok());
        let reason = match result {
            Some(Ok(output)) if output.status.success() => return Ok(()),
            Some(Ok(output)) => format!("{}: {}", output.status, String::from_utf8_lossy(&output.stderr).trim()),
            Some(Err(error)) => error.to_string(),
            None => "its thread has ended".to_owned(),
        };
        Err(Error::unavailable(format!(
            "'systemctl {} {UNIT}' failed: {reason}; see 'journalctl -u {UNIT}', and run this command again as root",
            arguments.join(" ")
        )))
    }
}

impl Service for SystemdService {
    fn stop(&self) -> Result<(), Error> {
        self.run(&["stop"])
    }

    fn start(&self) -> Result<(), Error> {
        self.run(&["start"])
    }

    fn enable(&self) -> Result<(), Error> {
        self.run(&["enable", "--now"])
    }
}

fn systemctl(arguments: &[&str]) -> io::Result<Output> {
    Command::new("systemctl").args(arguments).arg(UNIT).stdin(Stdio::null()).output()
}

/// The unit's user. A drop-in comes later in the text, and overrides it.
fn user_of(unit: &str) -> Option<String> {
    let user = unit.lines().rev().find_map(|line| line.trim().strip_prefix("User="))?;
    (!user.is_empty()).then(|| user.to_owned())
}

/// Whether the unit's command names the file. A drop-in comes later in the text, and overrides the command.
fn uses_file(unit: &str, config_file: &Path) -> bool {
    let joined = unit.replace("\\\n", " ");
    let command = joined.lines().rev().find_map(|line| line.trim_start().strip_prefix("ExecStart="));
    let real = |path: &Path| path.canonicalize().unwrap_or_else(|_| path.to_owned());
    let mut words = command.unwrap_or_default().split([' ', '=', '"', '\'']);
    words.any(|word| word.starts_with('/') && real(Path::new(word)) == real(config_file))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_user_is_the_last_one_that_the_unit_names() {
        let packaged = include_str!("../../../scripts/packaging/quorate.service");
        assert_eq!(user_of(packaged).as_deref(), Some("quorate"));
        assert_eq!(user_of(&format!("{packaged}\n[Service]\nUser=store\n")).as_deref(), Some("store"));
        assert_eq!(user_of(&format!("{packaged}\n[Service]\nUser=\n")), None);
    }

    #[test]
    fn the_service_belongs_to_the_file_in_its_last_command() {
        let packaged = include_str!("../../../scripts/packaging/quorate.service");
        let moved =
            format!("{packaged}\n[Service]\nExecStart=\nExecStart=/bin/quorate serve \\\n --config=/srv/q.toml\n");
        for (unit, file, expected) in [
            (packaged, "/etc/quorate.toml", true),
            (packaged, "/etc/quorate.toml.copy", false),
            (&moved, "/etc/quorate.toml", false),
            (&moved, "/srv/q.toml", true),
        ] {
            assert_eq!(uses_file(unit, Path::new(file)), expected, "{file}");
        }
    }
}
