//! `etcd`: runs one node with etcd's flags, variables or YAML file.

use std::ffi::{OsStr, OsString};
use std::ops::ControlFlow;
use std::path::Path;

use clap::{Args as _, FromArgMatches as _};

use super::connect::Global;
use super::encryption_key::EncryptionArg;
use super::environment::{self, Variables};
use super::etcd_restore::{Preparation, missing_members, open_restored};
use super::output::Format;
use super::run_server::EtcdMode;
use super::{Failure, Output, etcd_data, etcd_discovery, failure, run_server, serve, version};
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
pub(super) struct Etcd {
    /// etcd's flags
    #[arg(value_name = "FLAGS", allow_hyphen_values = true, trailing_var_arg = true)]
    flags: Vec<String>,
}

/// Selects this command if the program is named `etcd`, and hides etcd's flags from clap, since they have Go's syntax.
pub(super) fn command_line(mut words: Vec<OsString>) -> Vec<OsString> {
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
    pub(super) fn run(self, global: &Global, variables: &Variables, unknown: &[String]) -> Result<(), Failure> {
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
        let own = settings_in(variables)?.or(translation.own_settings()?);
        let has_own_peer_addr = own.advertise_peer_addr.is_some();
        let mut settings = own.or(translation.settings()?);
        let given_dir = settings.data_dir.clone();
        let (wal_dir, mut restored) = (translation.wal_dir.as_deref(), None);
        let mut adjust = || {
            if let Some(dir) = &given_dir {
                restored = open_restored(EtcdDirectory(dir), wal_dir, &settings)?;
            }
            translation
                .warnings
                .extend(restored.as_ref().and_then(|member| missing_members(&member.origin, &settings)));
            etcd_data::adjust_settings(&mut settings, wal_dir, restored.as_ref().map(|member| &member.origin))
        };
        match adjust() {
            Err(error) if prints_config => failure::note(&format!("warning: {error}")),
            result => result?,
        }
        if settings.data_dir.as_deref().is_some_and(etcd_data::has_node) {
            let moved_to = if has_own_peer_addr { None } else { translation.moved_to() };
            etcd_data::ignore_outdated_list(&mut settings, moved_to)?;
        }
        let config = ResolvedConfig::resolve(settings.clone())?;
        if prints_config {
            translation.warnings.iter().for_each(|warning| failure::note(&format!("warning: {warning}")));
            return print(&(variable_comments(variables) + &translation.into_toml(&settings)));
        }
        let encryption = EncryptionArg::of_node(&settings);
        let is_migrated = settings.data_dir != given_dir;
        let has_data = is_migrated || config.data_dir.join("identity").exists();
        if !has_data && !has_own_peer_addr {
            translation.check_first_start()?;
        }
        serve::require_secret_files(&config)?;
        run_server::init_node_logs(&config, Some(&translation.log_outputs))?;
        if !is_migrated && find_members(&mut settings, &config.data_dir, translation.discovery.as_ref())?.is_break() {
            return Ok(());
        }
        translation.warnings.extend(check_root_password(variables, &mut settings, has_data)?);
        let mut config = ResolvedConfig::resolve(settings)?;
        config.peers_use_socket_files = translation.peers_use_socket_files;
        // etcd reads its peer URL from the flags only once, so they may be stale after `etcdctl member update`.
        if !has_own_peer_addr && !translation.has_chosen_peer_port() {
            config.advertised.peer_addr = None;
        }
        let (forces_new_cluster, data_dir) = (translation.forces_new_cluster, config.data_dir.clone());
        let mode = EtcdMode {
            ignored_flags: &translation.ignored,
            log_outputs: &translation.log_outputs,
            is_migrated,
            forces_new_cluster,
        };
        let preparation = Preparation { restored, forces_new_cluster, data_dir, encryption, global };
        run_server::run(config, unknown, &translation.warnings, Some((mode, preparation)))
    }
}

/// Makes sure that a node without data knows other members, if necessary by discovery. Breaks after SIGTERM or Ctrl-C.
fn find_members(
    settings: &mut NodeSettings,
    data_dir: &Path,
    discovery: Option<&Discovery>,
) -> Result<ControlFlow<()>, Failure> {
    if settings.initial_cluster.is_some() || settings.join.is_some() {
        return Ok(ControlFlow::Continue(()));
    }
    settings.initial_cluster = match (discovery, etcd_data::has_node(data_dir)) {
        (Some(discovery), false) => match etcd_discovery::discover(discovery)? {
            None => return Ok(ControlFlow::Break(())),
            members => members,
        },
        // A node writes that file once it is a member.
        (Some(discovery), true) if !data_dir.join("members").exists() => etcd_discovery::recall(discovery),
        (_, true) => None,
        (None, false) => {
            return Err(Failure::usage(format!(
                "{} has no data, and no other member is known; list all members in --initial-cluster. A new cluster can \
                 also use --discovery-token, but not --discovery or --discovery-srv",
                data_dir.display()
            )));
        }
    };
    Ok(ControlFlow::Continue(()))
}

/// Bitnami's scripts enable authentication in a new cluster if one of these variables is set. So a node with one never
/// bootstraps a cluster, which would be open. It may still rejoin one. Returns a warning.
fn check_root_password(
    variables: &Variables,
    settings: &mut NodeSettings,
    has_data: bool,
) -> Result<Option<String>, Failure> {
    let is_set = |name: &&str| variables.get(OsStr::new(name)).is_some_and(|value| !value.is_empty());
    let Some(name) = ["ETCD_ROOT_PASSWORD", "ETCD_ROOT_PASSWORD_FILE"].into_iter().find(is_set) else {
        return Ok(None);
    };
    let Some(listed) = settings.initial_cluster.take_if(|_| !has_data) else {
        return Ok(Some(format!("{name} does not enable authentication; check 'etcdctl auth status'")));
    };
    let message = format!(
        "{name} does not enable authentication, so this node bootstraps no cluster; for a new cluster, start without it, \
         then run 'etcdctl user add root' and 'etcdctl auth enable'"
    );
    if settings.join.is_some() || settings.data_dir.as_ref().is_some_and(|dir| dir.join("members").exists()) {
        return Ok(Some(message));
    }
    let others = listed.members().iter().filter(|member| Some(&member.name) != settings.name.as_ref());
    let others: Vec<String> = others.map(|member| member.peer_addr.to_string()).collect();
    if others.is_empty() || settings.rejoin == Some(false) {
        return Err(Failure::usage(message));
    }
    (settings.join, settings.replaces) = (others.join(",").parse().ok(), settings.name.clone());
    Ok(Some(message))
}

/// The settings in `QUORATE_*` variables.
fn settings_in(variables: &Variables) -> Result<NodeSettings, Failure> {
    let definition = environment::normalized(NodeSettings::augment_args(clap::Command::new("etcd")), variables);
    let settings =
        definition.try_get_matches_from(["etcd"]).and_then(|matches| NodeSettings::from_arg_matches(&matches));
    settings.map_err(|error| {
        let line = failure::parser_line(&error.to_string(), "quorate serve");
        Failure::usage(format!("in a QUORATE_* variable: {line}"))
    })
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
