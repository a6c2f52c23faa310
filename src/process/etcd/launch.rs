//! Starts a node from etcd's settings: reads its directory, finds its members, and runs it.

use std::ffi::OsStr;
use std::path::Path;
use std::time::Duration;

use super::data;
use super::data::{Data, Facts};
use super::plan::{Flags, Refusal, Step, equivalent_settings, plan};
use super::restore::{Frontend, Preparation, missing_members, open_restored};
use crate::config::etcd::{Discovery, Registration, Translation};
use crate::config::{InitialCluster, NodeSettings, ResolvedConfig, secret_file};
use crate::etcd_proto::etcdserverpb::{PutRequest, PutResponse, RangeRequest, RangeResponse};
use crate::migrate::cluster::{EtcdDirectory, StoppedMember};
use crate::migrate::live::{Connection, SourceError, SourceOptions};
use crate::process::logs::init_node_logs;
use crate::process::runtime::block_on;
use crate::process::serve::{self, EtcdMode};
use crate::process::settings::Variables;
use crate::process::signals::signal;
use crate::recovery::files::key::KeyOptions;
use crate::recovery::{Error, Observer};

/// A node in etcd mode, before its directory is read.
pub(crate) struct Launch {
    translation: Translation,
    /// Quorate's own settings over those that etcd's flags translate to.
    given: NodeSettings,
    /// Whether Quorate's own settings have the peer address.
    has_own_peer_addr: bool,
}

/// The plan without the discovery and the root password, for which `serve` has no settings.
struct FirstPlan<'a> {
    restored: Option<StoppedMember<'a>>,
    facts: Facts,
    flags: Flags,
    settings: NodeSettings,
    config: ResolvedConfig,
}

impl Launch {
    /// `of_variables` are the settings of the `QUORATE_*` variables, which override all others.
    pub(crate) fn new(translation: Translation, of_variables: NodeSettings) -> Result<Self, Error> {
        let own = of_variables.or(translation.own_settings()?);
        let has_own_peer_addr = own.advertise_peer_addr.is_some();
        let given = own.or(translation.settings()?);
        Ok(Self { translation, given, has_own_peer_addr })
    }

    /// The equivalent file for `quorate serve`. A directory in which no node could start only causes a warning.
    pub(crate) fn equivalent_config(mut self, observer: &dyn Observer) -> Result<String, Error> {
        let dir = self.given.data_dir.clone().unwrap_or_default();
        let first = self.first_plan(&dir, |error| {
            observer.warn(&error.masked());
            Ok(())
        })?;
        self.translation.warnings.iter().for_each(|warning| observer.warn(warning));
        Ok(self.translation.into_toml(&first.settings))
    }

    /// Runs the node until SIGTERM or Ctrl-C. `unknown` are the unrecognized `QUORATE_*` variables.
    pub(crate) fn run(
        mut self,
        variables: &Variables,
        unknown: &[String],
        frontend: &dyn Frontend,
    ) -> Result<(), Error> {
        let dir = self.given.data_dir.clone().unwrap_or_default();
        let FirstPlan { restored, facts, flags, config, .. } = self.first_plan(&dir, Err)?;
        let Self { mut translation, given, has_own_peer_addr } = self;
        if facts.data == Data::Empty && !facts.has_join_request && !has_own_peer_addr {
            translation.check_first_start()?;
        }
        secret_file::require_all(&config)?;
        init_node_logs(&config, Some(&translation.log_outputs))?;
        let start =
            Start { facts: &facts, discovery: translation.discovery.as_ref(), password: root_password(variables) };
        let Some(settings) = start.find_members(given, flags, &mut translation.warnings)? else { return Ok(()) };
        let key = KeyOptions { from: settings.encryption_key_from.clone(), config: None };
        let mut config = ResolvedConfig::resolve(settings)?;
        config.peers_use_socket_files = translation.peers_use_socket_files;
        // etcd reads its peer URL from the flags only once, so they may be stale after `etcdctl member update`.
        if !has_own_peer_addr && !translation.has_chosen_peer_port() {
            config.advertised.peer_addr = None;
        }
        let forced = translation.forced.take();
        let data_dir = config.data_dir.clone();
        let mode = EtcdMode {
            ignored_flags: &translation.ignored,
            log_outputs: &translation.log_outputs,
            is_migrated: facts.is_migrated(),
            forces_new_cluster: forced.is_some(),
        };
        let preparation = Preparation { restored, forced, data_dir, key, frontend };
        serve::run_checked(config, unknown, &translation.warnings, Some((mode, preparation)))
    }

    /// Reads the directory, and plans. `on_refusal` decides whether a directory in which no node could start is an
    /// error.
    fn first_plan<'a>(
        &mut self,
        dir: &'a Path,
        on_refusal: impl Fn(Error) -> Result<(), Error>,
    ) -> Result<FirstPlan<'a>, Error> {
        let Self { translation, given, has_own_peer_addr } = self;
        let wal_dir = translation.wal_dir.as_deref();
        let mut restored = None;
        let mut survey = || {
            restored = open_restored(EtcdDirectory(dir), wal_dir, given)?;
            let origin = restored.as_ref().map(|member| &member.origin);
            translation.warnings.extend(origin.and_then(|origin| missing_members(origin, given)));
            Facts::survey(dir, wal_dir, origin)
        };
        let facts = survey().or_else(|error| on_refusal(error).map(|()| Facts::of_node(dir)))?;
        let may_have_moved = !*has_own_peer_addr && data::has_node(&facts.data_dir);
        let flags = Flags { moved_to: if may_have_moved { translation.moved_to() } else { None }, ..Flags::default() };
        let step = plan(&facts, given, &flags);
        if step == Step::Refuse(Refusal::LostMigrated) {
            on_refusal(Error::usage(data::lost_node(EtcdDirectory(dir))))?;
        }
        let settings = settings_of(&step, &facts, given, &flags)?;
        let config = ResolvedConfig::resolve(settings.clone())?;
        Ok(FirstPlan { restored, facts, flags, settings, config })
    }
}

fn settings_of(step: &Step, facts: &Facts, given: &NodeSettings, flags: &Flags) -> Result<NodeSettings, Error> {
    equivalent_settings(step, facts, given, flags).map_err(|error| {
        Error::usage(match given.data_dir.as_ref().filter(|_| facts.is_migrated()) {
            Some(dir) => format!("the members in {}: {error}", dir.display()),
            None => format!("--initial-cluster: {error}"),
        })
    })
}

/// The variable with which Bitnami's scripts set a root password, if one is set.
fn root_password(variables: &Variables) -> Option<&'static str> {
    let is_set = |name: &&str| variables.get(OsStr::new(name)).is_some_and(|value| !value.is_empty());
    ["ETCD_ROOT_PASSWORD", "ETCD_ROOT_PASSWORD_FILE"].into_iter().find(is_set)
}

/// A node that is about to start.
struct Start<'a> {
    facts: &'a Facts,
    discovery: Option<&'a Discovery>,
    /// The result of [`root_password`].
    password: Option<&'static str>,
}

impl Start<'_> {
    /// Takes the steps of the plan until the node can run. Returns its settings, or `None` after SIGTERM or Ctrl-C.
    fn find_members(
        mut self,
        mut given: NodeSettings,
        mut flags: Flags,
        warnings: &mut Vec<String>,
    ) -> Result<Option<NodeSettings>, Error> {
        flags.has_root_password = self.password.is_some();
        loop {
            flags.can_discover = self.discovery.is_some();
            let step = plan(self.facts, &given, &flags);
            match (&step, self.discovery.take()) {
                (Step::Discover, Some(discovery)) => {
                    let Some(members) = discover(discovery)? else { return Ok(None) };
                    given.initial_cluster = Some(members);
                }
                (Step::Recall, Some(discovery)) => given.initial_cluster = recall(discovery),
                (Step::Refuse(refusal), _) => return Err(Error::usage(self.explain(*refusal))),
                _ => {
                    warnings.extend(self.password.map(|name| match self.facts.data {
                        Data::Empty if step != Step::AsGiven => self.explain(Refusal::RootPassword),
                        _ => format!("{name} does not enable authentication; check 'etcdctl auth status'"),
                    }));
                    return settings_of(&step, self.facts, &given, &flags).map(Some);
                }
            }
        }
    }

    fn explain(&self, refusal: Refusal) -> String {
        match refusal {
            Refusal::RootPassword => format!(
                "{} does not enable authentication, so this node bootstraps no cluster; for a new cluster, start without \
                 it, then run 'etcdctl user add root' and 'etcdctl auth enable'",
                self.password.unwrap_or_default()
            ),
            Refusal::NoMembers | Refusal::LostMigrated => format!(
                "{} has no data, and no other member is known; list all members in --initial-cluster. A new cluster can \
                 also use --discovery-token, but not --discovery or --discovery-srv",
                self.facts.data_dir.display()
            ),
        }
    }
}

/// The pause between two reads of the registered members.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The pause after all endpoints have failed.
const RETRY_PAUSE: Duration = Duration::from_secs(2);

/// How long a node that has an identity tries to read the members.
const RECALL_TIMEOUT: Duration = Duration::from_secs(5);

/// Registers this member, and waits without a time limit for the others. Returns `None` after SIGTERM or Ctrl-C.
pub(super) fn discover(discovery: &Discovery) -> Result<Option<InitialCluster>, Error> {
    let endpoints = discovery.endpoints()?;
    block_on(1, async {
        tokio::select! {
            members = Box::pin(await_members(discovery, &endpoints, true)) => members.map(Some),
            () = signal()? => Ok(None),
        }
    })
}

/// For a node whose bootstrap may have been interrupted. It may also have been restored, and the service may be gone.
pub(super) fn recall(discovery: &Discovery) -> Option<InitialCluster> {
    let members = block_on(1, async {
        let endpoints = discovery.endpoints()?;
        let members = tokio::time::timeout(RECALL_TIMEOUT, Box::pin(await_members(discovery, &endpoints, false))).await;
        members.map_err(|_| Error::unavailable("the discovery service did not list all members in time"))?
    });
    members.inspect_err(|error| tracing::warn!(error = %error.masked(), "starting without the discovered members")).ok()
}

async fn await_members(
    discovery: &Discovery,
    endpoints: &[SourceOptions],
    registers: bool,
) -> Result<InitialCluster, Error> {
    loop {
        for endpoint in endpoints {
            let error = match poll(discovery, endpoint, registers).await {
                Ok(members) => return members,
                Err(error) => error,
            };
            // The connection's advice names the flags of `migrate`.
            let text = error.to_string().replace("-cert-key", "-key").replace("--source-", "--discovery-");
            if !matches!(error, SourceError::Unavailable(_)) {
                return Err(Error::usage(format!("can't use the discovery service at {text}")));
            }
            tracing::warn!(error = text, "the discovery service is unavailable; trying again");
        }
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}

/// The outer error is that of the endpoint, and the inner one is about its keys.
async fn poll(
    discovery: &Discovery,
    endpoint: &SourceOptions,
    registers: bool,
) -> Result<Result<InitialCluster, Error>, SourceError> {
    let connection = Connection::open(endpoint.clone()).await?;
    let key = connection.prefix().clone();
    // The prefix ends with '/', and '0' is the next character.
    let range_end = [&key[..key.len() - 1], b"0"].concat().into();
    let range = RangeRequest { key, range_end, ..RangeRequest::default() };
    let mut logged = 0;
    loop {
        let response: RangeResponse = connection.unary("/etcdserverpb.KV/Range", range.clone()).await?;
        match discovery.registration(response.kvs) {
            Err(error) => return Ok(Err(error.into())),
            Ok(Registration::Complete(members)) => {
                tracing::info!(%members, "discovered the initial members");
                return Ok(Ok(members));
            }
            Ok(Registration::Missing) if registers => {
                let key = discovery.own_key().into();
                let value = discovery.entry.clone().into();
                let request = PutRequest { key, value, ..PutRequest::default() };
                connection.unary::<_, PutResponse>("/etcdserverpb.KV/Put", request).await?;
            }
            Ok(Registration::Waiting { registered, size }) if registered != logged => {
                tracing::info!(registered, size, "waiting for members to register with the discovery service");
                logged = registered;
            }
            Ok(Registration::Missing | Registration::Waiting { .. }) => {}
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
