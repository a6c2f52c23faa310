//! `etcd`: runs one node with etcd's flags, variables or YAML file.

mod plan;
mod survey;

use std::ffi::{OsStr, OsString};
use std::path::Path;

use clap::Args as _;

use self::plan::{Flags, Refusal, Step, equivalent_settings, plan};
use self::survey::{Data, Facts};
use super::etcd_restore::{Preparation, missing_members, open_restored};
use super::run_server::EtcdMode;
use super::{etcd_data, etcd_discovery, run_server, serve};
use crate::cli::help::version;
use crate::cli::output::Format;
use crate::cli::support::connect::Global;
use crate::cli::support::encryption_key::EncryptionArg;
use crate::cli::support::environment::{self, Variables};
use crate::cli::{Failure, Output, failure};
use crate::config::etcd::{Arguments, Discovery, Translation};
use crate::config::{NodeSettings, ResolvedConfig};
use crate::migrate::cluster::EtcdDirectory;

/// Run one node with etcd's flags, variables or YAML file
///
/// The program does the same when its name is 'etcd'. It takes the flags and ETCD_* variables of etcd 3.4 to 3.7, or
/// --config-file, and has etcd's defaults. Flags that have no effect are listed in the log. A data directory of etcd must
/// be migrated first with 'quorate migrate', unless it is fresh from 'etcdutl snapshot restore'.
///
/// --quorate-set 'KEY = VALUE' adds one line of Quorate's configuration, and --quorate-config FILE a whole file. These
/// and the QUORATE_* variables override etcd's flags. --print-config prints the equivalent file for 'quorate serve', and
/// exits.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  \
    quorate etcd --name n1 --data-dir /var/lib/etcd \\\n    \
    --listen-client-urls http://10.0.0.1:2379 --advertise-client-urls http://10.0.0.1:2379")]
pub(in crate::cli) struct Etcd {
    /// etcd's flags
    #[arg(value_name = "FLAGS", allow_hyphen_values = true, trailing_var_arg = true)]
    flags: Vec<String>,
}

/// Selects this command if the program is named `etcd`, and hides etcd's flags from clap, since they have Go's syntax.
pub(in crate::cli) fn command_line(mut words: Vec<OsString>) -> Vec<OsString> {
    if words.first().is_some_and(|program| Path::new(program).ends_with("etcd")) {
        words[0] = "quorate".into();
        words.insert(1, "etcd".into());
    }
    if words.get(1).is_some_and(|command| command == "etcd") {
        let for_clap = words.iter().find(|word| matches!(word.to_str(), Some("-h" | "--help" | "-V")));
        let fallback = if words.iter().any(|word| word == "-help") { "--help" } else { "--" };
        let first = for_clap.cloned().unwrap_or_else(|| fallback.into());
        words.insert(2, first);
    }
    words
}

impl Etcd {
    /// `unknown` are the unrecognized `QUORATE_*` variables.
    pub(in crate::cli) fn run(self, global: &Global, variables: &Variables, unknown: &[String]) -> Result<(), Failure> {
        let arguments = Arguments::parse(&self.flags)?;
        if arguments.prints_version {
            // Installers read the first line.
            return print(&format!(
                "etcd Version: {}\nQuorate Version: {}\n",
                crate::etcd::VERSION,
                version::of_this_program()
            ));
        }
        let prints_config = arguments.prints_config;
        let mut translation = Translation::new(arguments, variables)?;
        let own = environment::node_settings(variables)?.or(translation.own_settings()?);
        let has_own_peer_addr = own.advertise_peer_addr.is_some();
        let given = own.or(translation.settings()?);
        let dir = given.data_dir.clone().unwrap_or_default();
        let wal_dir = translation.wal_dir.as_deref();
        let mut restored = None;
        let mut survey = || {
            restored = open_restored(EtcdDirectory(&dir), wal_dir, &given)?;
            let origin = restored.as_ref().map(|member| &member.origin);
            translation.warnings.extend(origin.and_then(|origin| missing_members(origin, &given)));
            Facts::survey(&dir, wal_dir, origin)
        };
        let facts = tolerate(survey(), prints_config)?.unwrap_or_else(|| Facts::of_node(&dir));
        let may_have_moved = !has_own_peer_addr && etcd_data::has_node(&facts.data_dir);
        let flags = Flags { moved_to: if may_have_moved { translation.moved_to() } else { None }, ..Flags::default() };
        // This first plan leaves out the discovery and the root password, for which `serve` has no settings.
        let step = plan(&facts, &given, &flags);
        if step == Step::Refuse(Refusal::LostMigrated) {
            tolerate::<()>(Err(Failure::usage(etcd_data::lost_node(EtcdDirectory(&dir)))), prints_config)?;
        }
        let settings = settings_of(&step, &facts, &given, &flags)?;
        let config = ResolvedConfig::resolve(settings.clone())?;
        if prints_config {
            translation.warnings.iter().for_each(|warning| failure::note(&format!("warning: {warning}")));
            return print(&(variable_comments(variables) + &translation.into_toml(&settings)));
        }
        if facts.data == Data::Empty && !facts.has_join_request && !has_own_peer_addr {
            translation.check_first_start()?;
        }
        serve::require_secret_files(&config)?;
        run_server::init_node_logs(&config, Some(&translation.log_outputs))?;
        let start =
            Start { facts: &facts, discovery: translation.discovery.as_ref(), password: root_password(variables) };
        let Some(settings) = start.find_members(given, flags, &mut translation.warnings)? else { return Ok(()) };
        let encryption = EncryptionArg::of_node(&settings);
        let mut config = ResolvedConfig::resolve(settings)?;
        config.peers_use_socket_files = translation.peers_use_socket_files;
        // etcd reads its peer URL from the flags only once, so they may be stale after `etcdctl member update`.
        if !has_own_peer_addr && !translation.has_chosen_peer_port() {
            config.advertised.peer_addr = None;
        }
        let forces_new_cluster = translation.forces_new_cluster;
        let data_dir = config.data_dir.clone();
        let mode = EtcdMode {
            ignored_flags: &translation.ignored,
            log_outputs: &translation.log_outputs,
            is_migrated: facts.is_migrated(),
            forces_new_cluster,
        };
        let preparation = Preparation { restored, forces_new_cluster, data_dir, encryption, global };
        run_server::run(config, unknown, &translation.warnings, Some((mode, preparation)))
    }
}

/// `--print-config` also works for a directory in which no node could start. It only warns of that.
fn tolerate<T>(result: Result<T, Failure>, prints_config: bool) -> Result<Option<T>, Failure> {
    match result {
        Err(error) if prints_config => {
            failure::note(&format!("warning: {error}"));
            Ok(None)
        }
        result => result.map(Some),
    }
}

fn settings_of(step: &Step, facts: &Facts, given: &NodeSettings, flags: &Flags) -> Result<NodeSettings, Failure> {
    equivalent_settings(step, facts, given, flags).map_err(|error| {
        Failure::usage(match given.data_dir.as_ref().filter(|_| facts.is_migrated()) {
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
    ) -> Result<Option<NodeSettings>, Failure> {
        flags.has_root_password = self.password.is_some();
        loop {
            flags.can_discover = self.discovery.is_some();
            let step = plan(self.facts, &given, &flags);
            match (&step, self.discovery.take()) {
                (Step::Discover, Some(discovery)) => {
                    let Some(members) = etcd_discovery::discover(discovery)? else { return Ok(None) };
                    given.initial_cluster = Some(members);
                }
                (Step::Recall, Some(discovery)) => given.initial_cluster = etcd_discovery::recall(discovery),
                (Step::Refuse(refusal), _) => return Err(Failure::usage(self.explain(*refusal))),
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

/// Names the settings that come from the environment, and so are missing in the printed file. Some values are secret.
fn variable_comments(variables: &Variables) -> String {
    let definition = NodeSettings::augment_args(clap::Command::new("etcd"));
    let names = definition.get_arguments().filter_map(clap::Arg::get_env);
    let given = names.filter(|name| variables.get(*name).is_some_and(|value| !value.is_empty()));
    given.map(|name| format!("# Keep this variable, which overrides the file: {}\n", name.display())).collect()
}

fn print(text: &str) -> Result<(), Failure> {
    let mut out = Output::new(Format::Text);
    out.text(text)?;
    out.finish()
}
