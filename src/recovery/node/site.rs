//! The node on this machine, as its configuration describes it: its directory, keys, addresses, archives and service.

use std::path::{Path, PathBuf};

use crate::config::ResolvedConfig;
use crate::encryption::{self, KEYRING, KeySource, Keyring};
use crate::node::{self, ConfiguredArchives, DeclarationParser, DirectoryError, StoredMember};
use crate::recovery::configured::Peers;
use crate::recovery::error::Error;
use crate::recovery::observer::Observer;
use crate::transport::tcp::TcpTransport;
use crate::types::Member;

/// A rehearsal listens on loopback, beside any running node.
const REHEARSAL_CLIENT_URL: &str = "http://127.0.0.1:17480";
const REHEARSAL_PEER_ADDR: &str = "127.0.0.1:17481";

/// The service that runs the node.
pub(crate) trait Service {
    fn stop(&self) -> Result<(), Error>;

    /// Starts the node again after [`Self::stop`].
    fn start(&self) -> Result<(), Error>;

    /// Starts the node, now and after each boot.
    fn enable(&self) -> Result<(), Error>;
}

/// The node on which a command works.
pub(crate) struct Site<'a> {
    pub(crate) data_dir: PathBuf,
    pub(crate) member: Member,
    pub(crate) is_rehearsal: bool,
    pub(super) is_learner: bool,
    /// The peer addresses in the configuration.
    pub(super) peer_addrs: Vec<String>,
    pub(super) archives: ConfiguredArchives,
    pub(super) parser: DeclarationParser,
    pub(super) transport: TcpTransport,
    pub(super) observer: &'a dyn Observer,
    /// `None` if the operator stops and starts the node.
    pub(super) service: Option<&'a dyn Service>,
    key: Option<KeySource>,
}

impl<'a> Site<'a> {
    pub(crate) fn new(
        config: &ResolvedConfig,
        observer: &'a dyn Observer,
        service: Option<&'a dyn Service>,
    ) -> Result<Self, Error> {
        let Peers { transport, addresses: peer_addrs } = Peers::of(config)?;
        let mut archives = ConfiguredArchives::of(&config.archive);
        archives.targets.extend(ConfiguredArchives::read(&config.data_dir).targets);
        Ok(Self {
            data_dir: config.data_dir.clone(),
            member: Member {
                name: config.name.to_string(),
                peer_addr: config.advertise_peer_addr.to_string(),
                client_url: config.advertise_client_url.to_string(),
                zone: config.zone.clone(),
                ..Member::default()
            },
            is_rehearsal: false,
            is_learner: config.learner,
            peer_addrs,
            archives,
            parser: config.archive.declare.clone(),
            transport,
            observer,
            service,
            key: config.encryption_key.clone(),
        })
    }

    /// Refuses a directory in which a rehearsal would change the node's data.
    pub(crate) fn check_rehearsal_dir(data_dir: &Path, dir: &Path) -> Result<(), Error> {
        let real = |path: &Path| path.canonicalize().unwrap_or_else(|_| path.to_owned());
        if real(dir).starts_with(real(data_dir)) || real(data_dir).starts_with(real(dir)) {
            return Err(Error::usage(format!(
                "--rehearse {} overlaps the node's data directory; give a new directory, or a copy of that one",
                dir.display()
            )));
        }
        Ok(())
    }

    /// A node in `dir` that has this node's keys and archives, but none of its addresses and no service.
    pub(crate) fn for_rehearsal(self, dir: &Path) -> Self {
        let member = Member {
            peer_addr: REHEARSAL_PEER_ADDR.to_owned(),
            client_url: REHEARSAL_CLIENT_URL.to_owned(),
            ..self.member
        };
        Self { data_dir: dir.to_owned(), member, is_rehearsal: true, service: None, ..self }
    }

    pub(super) const fn has_key(&self) -> bool {
        self.key.is_some()
    }

    /// Makes an encrypted directory readable. Changes nothing and takes no lock, so the node may be running.
    pub(super) fn unlock(&self) -> Result<(), Error> {
        let Some(source) = self.key.as_ref().filter(|_| self.data_dir.join(KEYRING).is_file()) else { return Ok(()) };
        let masters = source.read_for(&self.data_dir).map_err(|error| Error::usage(error.to_string()))?;
        let keyring = match Keyring::open(&self.data_dir, &masters).map_err(DirectoryError::from) {
            Err(error) if error.is_damage() => return Err(self.without_keyring(&error.to_string())),
            opened => opened?,
        };
        encryption::unlock(&self.data_dir, keyring);
        Ok(())
    }

    fn without_keyring(&self, why: &str) -> Error {
        Error::corrupt(format!(
            "{why}, so this node's data can't be decrypted; nothing was changed. Stop the node, move the contents of {} \
             away, and run this command again",
            self.data_dir.display()
        ))
    }

    /// Like [`Self::unlock`] for a stopped node. An empty directory gets its keyring.
    pub(super) fn unlock_for_writing(&self) -> Result<(), Error> {
        let Some(source) = &self.key else { return Ok(()) };
        let masters = source.read_for(&self.data_dir).map_err(|error| Error::usage(error.to_string()))?;
        node::unlock(&self.data_dir, &masters)?;
        Ok(())
    }

    /// The member in the directory; `None` if there is none, or if its identity is corrupt.
    pub(super) fn stored_member(&self) -> Result<Option<StoredMember>, Error> {
        match node::peek_member(&self.data_dir) {
            Ok(Some(stored)) if stored.name != self.member.name && !self.is_rehearsal => Err(Error::usage(format!(
                "{} belongs to node {}, but the configuration is that of {}; nothing was changed",
                self.data_dir.display(),
                stored.name,
                self.member.name
            ))),
            Ok(stored) => Ok(stored),
            Err(error) if error.is_damage() => Ok(None),
            Err(DirectoryError::Encrypted(_)) if self.key.is_some() => {
                Err(self.without_keyring("the file keyring is missing"))
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Stops the node. Returns whether it was running.
    pub(super) fn stop(&self) -> Result<bool, Error> {
        let was_running = node::is_directory_in_use(&self.data_dir);
        // A service that keeps failing holds no lock between its attempts.
        self.service.map(Service::stop).transpose()?;
        if node::is_directory_in_use(&self.data_dir) {
            return Err(Error::usage(format!(
                "{} is in use, and not by the service quorate; stop that node, and run this command again",
                self.data_dir.display()
            )));
        }
        Ok(was_running)
    }

    /// Starts the node if there is a service. Returns whether the node runs.
    pub(super) fn enable(&self) -> Result<bool, Error> {
        let is_running = node::is_directory_in_use(&self.data_dir);
        self.service.map_or(Ok(is_running), |service| service.enable().map(|()| true))
    }
}
