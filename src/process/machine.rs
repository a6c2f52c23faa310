//! Prepares this process to work on the node: with the service's variables, its settings and its user.

use std::ffi::OsStr;
use std::fs::{self, DirBuilder};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::{io, thread};

use super::etcd::data::refuse_etcd_directory;
use super::settings::{self, Variables};
use crate::codec::secret::unquote;
use crate::codec::text;
use crate::config::{NodeSettings, ResolvedConfig, secret_file};
use crate::encryption::KeySource;
use crate::recovery::{Error, Observer, Service, Site};
use crate::types::escape::quoted;

/// The node's configuration, and who runs it.
pub(crate) struct Machine {
    pub(crate) config_file: PathBuf,
    pub(crate) config: ResolvedConfig,
    /// The node's user, if this process is root and that user is not.
    account: Option<Account>,
    service: Option<SystemdService>,
}

impl Machine {
    /// Gives this process the variables of the service, and returns the absolute path of its configuration. This may
    /// start the program again, so it must come before anything reads standard input.
    pub(crate) fn adopt_variables(config_file: &Path, present: &Variables) -> Result<PathBuf, Error> {
        let config_file = std::path::absolute(config_file).unwrap_or_else(|_| config_file.to_owned());
        if let Err(error) = std::fs::File::open(&config_file) {
            return Err(Error::usage(format!(
                "can't read {}: {error}; run this as root on a node, or name the node's file with --config",
                config_file.display()
            )));
        }
        adopt_environment_file(&config_file.with_file_name("default/quorate"), present)?;
        Ok(config_file)
    }

    /// Reads the configuration, which `of_variables` overrides, and finds the node's service and user.
    pub(crate) fn find(config_file: PathBuf, of_variables: NodeSettings) -> Result<Self, Error> {
        let (config, _) = settings::resolve(Some(&config_file), of_variables, &[])?;
        secret_file::require_all(&config)?;
        refuse_etcd_directory(&config.data_dir)?;
        let service = SystemdService::find(&config_file)?;
        let account = Account::of_node(&config, service.as_ref().and_then(|service| service.user.as_deref()));
        Ok(Self { config_file, config, account, service })
    }

    /// Continues as the node's user, so that the node can read what this process writes in `dir`.
    pub(crate) fn enter<'a>(&'a self, dir: &Path, observer: &'a dyn Observer) -> Result<Site<'a>, Error> {
        if let Some(account) = &self.account {
            account.claim_directory(dir)?;
            account.assume()?;
        }
        Site::new(&self.config, observer, self.service.as_ref().map(|service| service as &dyn Service))
    }

    /// A command of the program, run as the node's user.
    pub(crate) fn command(&self, arguments: &str) -> String {
        let user = self.account.as_ref().map(|account| format!("runuser -u {} -- ", account.name));
        format!("{}quorate {arguments}", user.unwrap_or_default())
    }

    /// The command that starts the node without a service.
    pub(crate) fn serve_command(&self) -> String {
        self.command(&format!("serve --config {}", quoted(&self.config_file)))
    }
}

/// A user other than root.
struct Account {
    name: String,
    uid: u32,
    /// The primary group comes first.
    groups: Vec<u32>,
}

impl Account {
    /// The service's user, or else the owner of the node's files. `None` if that is root, or this process is not.
    fn of_node(config: &ResolvedConfig, service_user: Option<&str>) -> Option<Self> {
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
    fn claim_directory(&self, dir: &Path) -> Result<(), Error> {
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
    fn assume(&self) -> Result<(), Error> {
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
    fn assume(&self) -> Result<(), Error> {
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

const UNIT: &str = "quorate";

type Arguments = &'static [&'static str];

/// `systemctl` runs on a thread of its own, which stays root when the command continues as the node's user.
struct SystemdService {
    /// The unit's `User=`.
    user: Option<String>,
    requests: SyncSender<Arguments>,
    results: Receiver<io::Result<Output>>,
}

impl SystemdService {
    /// The service, if there is one and it uses this configuration file.
    fn find(config_file: &Path) -> Result<Option<Self>, Error> {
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

/// Starts the program again if `file` has variables that this process lacks. Libraries read the environment, and a
/// process can't safely change its own.
fn adopt_environment_file(file: &Path, variables: &Variables) -> Result<(), Error> {
    let content = match std::fs::read(file) {
        Ok(bytes) => {
            text::read(&bytes).map_err(|error| Error::usage(format!("{}: {error}", file.display())))?.into_owned()
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(Error::usage(format!("can't read {}: {error}; run this as root", file.display()))),
    };
    let mut missing = assignments(&content);
    // The file must not select another configuration, and with it another file of variables.
    missing.retain(|(name, _)| *name != "QUORATE_CONFIG" && !variables.contains_key(OsStr::new(name)));
    if missing.is_empty() {
        return Ok(());
    }
    let error = match std::env::current_exe() {
        Ok(program) => Command::new(program).args(std::env::args_os().skip(1)).envs(missing).exec(),
        Err(error) => error,
    };
    Err(Error::usage(format!("can't apply the variables in {}: {error}; export them yourself", file.display())))
}

/// The lines `NAME=VALUE`. Like systemd, it skips all others.
fn assignments(content: &str) -> Vec<(&str, &str)> {
    let is_name =
        |name: &str| !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_');
    let pairs = content.lines().filter_map(|line| line.split_once('='));
    pairs.map(|(name, value)| (name.trim(), unquote(value))).filter(|(name, _)| is_name(name)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_user_is_the_last_one_that_the_unit_names() {
        let packaged = include_str!("../../scripts/packaging/quorate.service");
        assert_eq!(user_of(packaged).as_deref(), Some("quorate"));
        assert_eq!(user_of(&format!("{packaged}\n[Service]\nUser=store\n")).as_deref(), Some("store"));
        assert_eq!(user_of(&format!("{packaged}\n[Service]\nUser=\n")), None);
    }

    #[test]
    fn the_service_belongs_to_the_file_in_its_last_command() {
        let packaged = include_str!("../../scripts/packaging/quorate.service");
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

    #[test]
    fn only_assignments_are_read_and_their_quotes_are_removed() {
        let content = "# A=1\r\n; B=2\nAWS_SECRET_ACCESS_KEY=\"a=b\"\r\n\n RUST_LOG = info\nexport C=3\nnonsense\n";
        assert_eq!(assignments(content), [("AWS_SECRET_ACCESS_KEY", "a=b"), ("RUST_LOG", "info")]);
    }
}
