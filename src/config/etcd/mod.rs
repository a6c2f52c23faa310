//! Translates etcd's flags, variables and YAML file into the text of a `quorate.toml`.
//!
//! The node runs from that text, so `--print-config` shows what it uses. Each step takes the flags that it translates,
//! and the rest are listed as ignored.

mod behaviour;
mod discovery;
mod flags;
mod member;
mod tls;
mod urls;

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};

use serde_json::Value;

use self::flags::{Flag, Flags};
use self::member::{ChosenPorts, PeerUrls};
use super::ConfigError;
use super::file::read_text;
use super::paths::unquote_unless_exists;
use super::settings::NodeSettings;
use crate::types::HostPort;

pub(crate) use discovery::{Discovery, Registration};
pub(crate) use flags::{Arguments, ForcedOptions, is_only_for_etcd};

/// etcd's configuration in Quorate's terms.
#[derive(Debug)]
pub(crate) struct Translation {
    table: Table,
    /// The TOML of `--quorate-set` and `--quorate-config`.
    own: String,
    /// The flags, variables and keys that have no effect.
    pub(crate) ignored: Vec<String>,
    pub(crate) warnings: Vec<String>,
    /// etcd's `--wal-dir`, which a migration must read.
    pub(crate) wal_dir: Option<PathBuf>,
    /// `None` without `--force-new-cluster`.
    pub(crate) forced: Option<ForcedOptions>,
    /// `serve` has no such setting.
    pub(crate) log_outputs: Vec<String>,
    /// `serve` has no such setting either.
    pub(crate) discovery: Option<Discovery>,
    /// Nor this one.
    pub(crate) peers_use_socket_files: bool,
    peer_urls: PeerUrls,
    /// A flag for discovery that is ignored, because `--initial-cluster` lists only this member.
    overridden_discovery: Option<Flag>,
    /// Keeps the ports reserved until the node listens.
    ports: ChosenPorts,
}

impl Translation {
    pub(crate) fn new(arguments: Arguments, variables: &BTreeMap<OsString, OsString>) -> Result<Self, ConfigError> {
        let Arguments { mut flags, mut own_lines, mut own_file, forced, .. } = arguments;
        let mut warnings = Vec::new();
        flags.add_variables(variables)?;
        // As in etcd, a file replaces all flags and variables.
        if let Some(file) = flags.take("config-file") {
            let of_file = flags::read_yaml(Path::new(&file.value), &mut warnings)?;
            own_lines.extend(of_file.own_lines);
            own_file = own_file.or(of_file.own_file);
            let replaced = std::mem::replace(&mut flags, of_file.flags);
            flags.ignored.extend(replaced.into_ignored());
        }
        refuse_unsupported(&mut flags)?;
        let forced = forced.if_forced(flags.take_switch("force-new-cluster")?.is_some(), &mut warnings)?;
        let mut table = Table::default();
        let ports = member::choose_ports(&mut flags)?;
        let peers_use_socket_files = member::name_peer_sockets(&mut flags)?;
        let peer_urls = PeerUrls::new(&flags)?;
        let member = member::translate(&mut flags, &mut table)?;
        let overridden_discovery = member::overridden_discovery(&flags, &table);
        if ports.has_peer_port {
            if let Some(discovery) = &member.discovery {
                return Err(discovery
                    .token
                    .error("each start would register another port; give --listen-peer-urls a port"));
            }
            // No running cluster knows that port, so its calls can't arrive.
            table.0.remove("bootstrap_delay");
        }
        tls::translate(&member, &mut flags, &mut table)?;
        warnings.extend(behaviour::translate(&mut flags, &mut table)?);
        let log_outputs = behaviour::log_outputs(&mut flags);
        let wal_dir = flags.get("wal-dir").map(|flag| PathBuf::from(&flag.value));

        let mut own: String = own_lines.iter().map(|line| format!("{line}\n")).collect();
        let variable = variables.get(OsStr::new("QUORATE_CONFIG")).map(|file| file.to_string_lossy().into_owned());
        if let Some(file) = own_file.or(variable).as_deref().map(unquote_unless_exists).filter(|file| !file.is_empty())
        {
            let text = read_text(Path::new(file))?;
            // Parse the file alone first, so that an error has its name and line.
            NodeSettings::from_toml(&text, Path::new(file))?;
            own += &text;
        }
        Ok(Self {
            table,
            own,
            ignored: flags.into_ignored(),
            warnings,
            wal_dir,
            forced,
            log_outputs,
            discovery: member.discovery,
            peers_use_socket_files,
            peer_urls,
            overridden_discovery,
            ports,
        })
    }

    /// The checks for a node without data. Later, etcd ignores its `--initial-*` flags, so they may be stale.
    pub(crate) fn check_first_start(&self) -> Result<(), ConfigError> {
        if let Some(flag) = &self.overridden_discovery {
            return Err(flag.error(
                "--initial-cluster lists only this member, which would bootstrap a cluster of its own; remove one of the two",
            ));
        }
        self.peer_urls.check()
    }

    /// Whether the peer URL had port 0, so that it changes with each start.
    pub(crate) fn has_chosen_peer_port(&self) -> bool {
        self.ports.has_peer_port
    }

    /// The peer address of a member that has moved since `--initial-cluster` was written. Adds a warning if the flags
    /// disagree, because host names are then resolved.
    pub(crate) fn moved_to(&mut self) -> Option<HostPort> {
        self.warnings.extend(self.peer_urls.disagreement());
        self.peer_urls.moved_to()
    }

    /// The settings that follow from etcd's.
    pub(crate) fn settings(&self) -> Result<NodeSettings, ConfigError> {
        NodeSettings::from_toml(&self.table.to_toml(), Path::new("etcd's flags"))
    }

    /// The settings of `--quorate-set` and `--quorate-config`.
    pub(crate) fn own_settings(&self) -> Result<NodeSettings, ConfigError> {
        NodeSettings::from_toml(&self.own, Path::new("--quorate-set"))
    }

    /// The equivalent file for `quorate serve`. The settings that a migrated directory changes come from `adjusted`.
    pub(crate) fn into_toml(mut self, adjusted: &NodeSettings) -> String {
        let join = adjusted.join.as_ref().map(|join| join.all().iter().map(ToString::to_string).collect::<Vec<_>>());
        self.table.set("join", join.map(|addresses| addresses.join(",")));
        self.table.set("name", adjusted.name.as_ref().map(ToString::to_string));
        self.table.set("data_dir", adjusted.data_dir.as_ref().map(|dir| dir.display().to_string()));
        self.table.set("initial_cluster", adjusted.initial_cluster.as_ref().map(ToString::to_string));
        self.table.set("replaces", adjusted.replaces.as_ref().map(ToString::to_string));
        self.table.set("advertise_peer_addr", adjusted.advertise_peer_addr.as_ref().map(ToString::to_string));
        let own: toml::Table = self.own.parse().unwrap_or_default();
        self.table.0.retain(|key, value| !value.is_null() && !own.contains_key(*key));
        let ignored: String = self.ignored.iter().map(|source| format!("# No effect: {source}\n")).collect();
        let outputs =
            if self.log_outputs.is_empty() { "" } else { "# 'serve' logs to standard error, not to --log-outputs\n" };
        let discovery =
            if self.discovery.is_some() { "# 'serve' has no discovery; it needs initial_cluster\n" } else { "" };
        let sockets = if self.peers_use_socket_files {
            "# 'serve' calls other members over TCP, not on Unix sockets\n"
        } else {
            ""
        };
        ignored + outputs + discovery + sockets + &self.table.to_toml() + &self.own
    }
}

/// Fails for flags that it would be unsafe to ignore.
fn refuse_unsupported(flags: &mut Flags) -> Result<(), ConfigError> {
    if let Some(flag) = flags.take("proxy").filter(|flag| flag.value != "off") {
        return Err(flag.error("etcd's v2 proxy is not supported; give clients the members' URLs"));
    }
    if let Some(flag) = flags.take("host-whitelist").filter(|flag| !flag.value.split(',').any(|host| host == "*")) {
        return Err(flag.error("not supported, and ignoring it would admit other hosts; use TLS, and remove it"));
    }
    Ok(())
}

/// Strings, numbers and booleans, which JSON and TOML spell alike.
///
/// The translated settings, by their keys in Quorate's configuration file.
#[derive(Debug, Default)]
struct Table(BTreeMap<&'static str, Value>);

impl Table {
    fn set(&mut self, key: &'static str, value: impl Into<Value>) {
        self.0.insert(key, value.into());
    }

    /// Sets a key to the value of a flag, if that was given. An error names the flag.
    fn copy(&mut self, key: &'static str, flag: Option<Flag>) -> Result<(), ConfigError> {
        let Some(flag) = flag else { return Ok(()) };
        let value = Value::from(flag.value.as_str());
        if let Err(ConfigError::Syntax { why, .. }) =
            NodeSettings::from_toml(&format!("{key} = {value}"), Path::new(""))
        {
            return Err(flag.error(why));
        }
        self.set(key, value);
        Ok(())
    }

    fn to_toml(&self) -> String {
        self.0.iter().map(|(key, value)| format!("{key} = {value}\n")).collect()
    }
}

#[cfg(test)]
mod tests;
