//! The flags of etcd 3.4 to 3.7, and their values from a command line, the environment or etcd's YAML file.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fmt::Display;
use std::path::{Path, PathBuf};
use std::str::FromStr;

use clap::Args as _;

use crate::codec::secret::unquote;
use crate::config::file::{read_text, syntax_hint};
use crate::config::settings::NodeSettings;
use crate::config::{ConfigError, invalid};
use crate::migrate::formats::settings::{YamlSetting, yaml_settings};

/// The flags that need no value.
const SWITCHES: &str = "\
    auto-tls client-cert-auth compact-hash-check-enabled debug discovery-insecure-skip-tls-verify \
    discovery-insecure-transport enable-distributed-tracing enable-grpc-gateway enable-lease-checkpoint \
    enable-lease-checkpoint-persist enable-log-rotation enable-pprof enable-v2 force force-new-cluster \
    initial-corrupt-check initial-election-tick-advance memory-mlock next-cluster-version-compatible peer-auto-tls \
    peer-client-cert-auth peer-skip-client-san-verification pre-vote snapshot socket-reuse-address socket-reuse-port \
    stop-grpc-service-on-defrag strict-reconfig-check txn-mode-write-with-shared-buffer unsafe-no-fsync v vv";

const WITH_VALUE: &str = "\
    advertise-client-urls auth-token auth-token-ttl auto-compaction-mode auto-compaction-retention \
    backend-batch-interval backend-batch-limit backend-bbolt-freelist-type bcrypt-cost \
    bootstrap-defrag-threshold-megabytes cert-file cipher-suites client-cert-allowed-hostname client-cert-file \
    client-crl-file client-key-file compact-hash-check-time compaction-batch-limit compaction-sleep-interval \
    config-file corrupt-check-time cors data-dir discovery discovery-cacert discovery-cert discovery-dial-timeout \
    discovery-endpoints discovery-fallback discovery-keepalive-time discovery-keepalive-timeout discovery-key \
    discovery-password discovery-proxy discovery-request-timeout discovery-srv discovery-srv-name discovery-token \
    discovery-user distributed-tracing-address distributed-tracing-instance-id distributed-tracing-sampling-rate \
    distributed-tracing-service-name downgrade-check-time election-timeout enable-v2v3 feature-gates \
    grpc-keepalive-interval grpc-keepalive-min-time grpc-keepalive-timeout heartbeat-interval host-whitelist \
    initial-advertise-peer-urls initial-cluster initial-cluster-state initial-cluster-token key-file \
    listen-client-http-urls listen-client-urls listen-metrics-urls listen-peer-urls log-format log-level log-output \
    log-outputs log-package-levels log-rotation-config-json logger max-concurrent-streams max-learners \
    max-request-bytes max-snapshots max-txn-ops max-wals metrics name peer-cert-allowed-cn \
    peer-cert-allowed-hostname peer-cert-file peer-client-cert-file peer-client-key-file peer-crl-file peer-key-file \
    peer-trusted-ca-file proxy proxy-dial-timeout proxy-failure-wait proxy-read-timeout proxy-refresh-interval \
    proxy-write-timeout quota-backend-bytes raft-read-timeout raft-write-timeout self-signed-cert-validity \
    snapshot-catchup-entries snapshot-count tls-max-version tls-min-version trusted-ca-file v2-deprecation wal-dir \
    warning-apply-duration warning-unary-request-duration watch-progress-notify-interval";

/// The current name of one of etcd's flags. Many had the prefix `experimental-` before etcd 3.6.
pub(super) fn known(name: &str) -> Option<&'static str> {
    let name = name.strip_prefix("experimental-").unwrap_or(name);
    SWITCHES.split(' ').chain(WITH_VALUE.split(' ')).find(|flag| *flag == name)
}

/// Whether an argument suits etcd, and not `quorate serve`.
pub(crate) fn is_only_for_etcd(word: &str) -> bool {
    let shared = [
        "name",
        "data-dir",
        "initial-cluster",
        "initial-cluster-token",
        "log-format",
        "log-level",
        "tls-min-version",
        "tls-max-version",
    ];
    let (name, value) = word.split_once('=').unwrap_or((word, ""));
    match name.strip_prefix("--") {
        Some("initial-cluster") | None => value.contains("://"),
        Some(name) => known(name).is_some() && !shared.contains(&name),
    }
}

/// The value of a flag, and how errors name it: as a flag, a variable, or a line of a file.
#[derive(Debug, Clone)]
pub(super) struct Flag {
    pub(super) value: String,
    pub(super) source: String,
}

impl Flag {
    pub(super) fn error(&self, reason: impl Display) -> ConfigError {
        ConfigError::Invalid(format!("{}: {reason}", self.source))
    }

    /// Parses a part of the value.
    pub(super) fn parse<T: FromStr<Err: Display>>(&self, text: &str) -> Result<T, ConfigError> {
        text.trim().parse().map_err(|error| self.error(error))
    }

    /// The spellings are those of Go and of YAML 1.1.
    pub(super) fn is_on(&self) -> Result<bool, ConfigError> {
        match self.value.to_ascii_lowercase().as_str() {
            "true" | "t" | "1" | "yes" | "y" | "on" => Ok(true),
            "false" | "f" | "0" | "no" | "n" | "off" => Ok(false),
            other => Err(self.error(format!("'{other}' is neither true nor false"))),
        }
    }

    /// Go and YAML also have `8_000` and `0x10`. Helm writes a large number as `8.589934592e+09`.
    pub(super) fn number(&self) -> Result<i64, ConfigError> {
        let text = self.value.replace('_', "");
        let number = match text.strip_prefix("0x") {
            Some(digits) => i64::from_str_radix(digits, 16).ok(),
            None if text.contains(['e', 'E']) => {
                text.parse::<f64>().ok().and_then(|float| float.to_string().parse().ok())
            }
            None => text.parse().ok(),
        };
        number.ok_or_else(|| self.error(format!("'{}' is not a whole number", self.value)))
    }
}

/// The flags that were given and are not translated yet.
#[derive(Debug, Default)]
pub(super) struct Flags {
    values: BTreeMap<&'static str, Flag>,
    /// The sources of settings that etcd would ignore too.
    pub(super) ignored: Vec<String>,
}

impl Flags {
    /// The last value wins, and an empty one means the default.
    pub(super) fn insert(&mut self, name: &'static str, value: &str, source: String) {
        if value.is_empty() {
            self.values.remove(name);
        } else {
            self.values.insert(name, Flag { value: value.to_owned(), source });
        }
    }

    /// Adds the `ETCD_*` variables of flags that were not given.
    pub(super) fn add_variables(&mut self, variables: &BTreeMap<OsString, OsString>) -> Result<(), ConfigError> {
        for (variable, value) in variables {
            let variable = variable.to_string_lossy().into_owned();
            let Some(name) = variable.strip_prefix("ETCD_") else { continue };
            let flag = known(&name.to_ascii_lowercase().replace('_', "-"));
            match (flag.filter(|flag| !self.values.contains_key(flag)), value.to_str()) {
                (Some(flag), Some(value)) => self.insert(flag, unquote(value), variable),
                (Some(_), None) => return invalid(format!("{variable} is not UTF-8; correct its value")),
                (None, _) => self.ignored.push(variable),
            }
        }
        Ok(())
    }

    pub(super) fn get(&self, name: &str) -> Option<&Flag> {
        debug_assert_eq!(known(name), Some(name));
        self.values.get(name)
    }

    pub(super) fn take(&mut self, name: &str) -> Option<Flag> {
        debug_assert_eq!(known(name), Some(name));
        self.values.remove(name)
    }

    /// Replaces the items of a list for which `edit` returns a new text.
    pub(super) fn edit_items(&mut self, name: &str, mut edit: impl FnMut(&str) -> Option<String>) {
        debug_assert_eq!(known(name), Some(name));
        if let Some(flag) = self.values.get_mut(name) {
            let items = flag.value.split(',').map(|item| edit(item).unwrap_or_else(|| item.to_owned()));
            flag.value = items.collect::<Vec<_>>().join(",");
        }
    }

    pub(super) fn take_or(&mut self, name: &str, default: &str) -> Flag {
        self.take(name).unwrap_or_else(|| Flag { value: default.to_owned(), source: format!("--{name}") })
    }

    /// Takes a switch, and returns it if it is on.
    pub(super) fn take_switch(&mut self, name: &str) -> Result<Option<Flag>, ConfigError> {
        let flag = self.take_or(name, "false");
        Ok(flag.is_on()?.then_some(flag))
    }

    /// The sources of all settings that were not taken. Their values are left out, because some are secret.
    pub(super) fn into_ignored(self) -> Vec<String> {
        self.values.into_values().map(|flag| flag.source).chain(self.ignored).collect()
    }
}

/// The command line of `quorate etcd`.
#[derive(Debug, Default)]
pub(crate) struct Arguments {
    pub(super) flags: Flags,
    /// The values of `--quorate-set`.
    pub(super) own_lines: Vec<String>,
    /// The value of `--quorate-config`.
    pub(super) own_file: Option<String>,
    pub(super) forced: ForcedOptions,
    pub(crate) prints_config: bool,
    pub(crate) prints_version: bool,
}

impl Arguments {
    /// Parses as Go does: a flag has one or two dashes, and a switch takes its value only after `=`.
    pub(crate) fn parse(words: &[String]) -> Result<Self, ConfigError> {
        let mut arguments = Self::default();
        let mut words = words.iter();
        while let Some(word) = words.next() {
            let Some(flag) = word.strip_prefix("--").or_else(|| word.strip_prefix('-')) else {
                return invalid(format!(
                    "'{word}' is not a flag; write the value of a switch after '=', as in --auto-tls=false. etcd's \
                     commands 'gateway' and 'grpc-proxy' are not supported"
                ));
            };
            let (name, attached) = flag.split_once('=').map_or((flag, None), |(name, value)| (name, Some(value)));
            let mut value = || {
                let value = attached.or_else(|| words.next().map(String::as_str));
                value.ok_or_else(|| ConfigError::Invalid(format!("--{name} needs a value")))
            };
            match (name, known(name)) {
                ("version", _) => arguments.prints_version = true,
                ("print-config", _) => arguments.prints_config = true,
                ("quorate-set", _) => arguments.own_lines.push(with_quotes(value()?)),
                ("quorate-config", _) => arguments.own_file = Some(value()?.to_owned()),
                ("fence-witness", _) if attached.is_none() => arguments.forced.fence_witness = true,
                ("keep-witness", _) if attached.is_none() => arguments.forced.keep_witness = true,
                ("ignore-members", _) if attached.is_none() => arguments.forced.ignore_members = true,
                ("ignore-archive", _) => arguments.forced.ignore_archive.push(value()?.to_owned()),
                ("identity", _) => arguments.forced.identity.push(value()?.into()),
                ("cluster", _) => arguments.forced.cluster = Some(value()?.to_owned()),
                (_, Some(flag)) if SWITCHES.split(' ').any(|switch| switch == flag) => {
                    if attached == Some("") {
                        return invalid(format!("--{name}= has no value; write true or false"));
                    }
                    arguments.flags.insert(flag, attached.unwrap_or("true"), format!("--{name}"));
                }
                (_, Some(flag)) => arguments.flags.insert(flag, value()?, format!("--{name}")),
                (_, None) if is_own_flag(name) => {
                    return invalid(format!(
                        "--{name} is a flag of 'quorate serve'; in etcd mode, write --quorate-set {}=VALUE",
                        name.replace('-', "_")
                    ));
                }
                (_, None) => {
                    return invalid(format!(
                        "--{name} is not a flag of etcd 3.4 to 3.7; for Quorate's own settings, see 'quorate etcd --help'"
                    ));
                }
            }
        }
        Ok(arguments)
    }
}

fn is_own_flag(name: &str) -> bool {
    NodeSettings::augment_args(clap::Command::new("serve")).get_arguments().any(|flag| flag.get_long() == Some(name))
}

/// Puts quotes around a value of one word, such as `7d` or a path. Shells and systemd remove them.
fn with_quotes(line: &str) -> String {
    let is_plain = |character: char| character.is_ascii_alphanumeric() || "/.:,_-".contains(character);
    match line.split_once('=').map(|(key, value)| (key.trim(), value.trim())) {
        Some((key, value))
            if !value.is_empty() && value.chars().all(is_plain) && line.parse::<toml::Table>().is_err() =>
        {
            format!("{key} = \"{value}\"")
        }
        _ => line.to_owned(),
    }
}

/// What the command line has given. No variable and no file sets them, because each is meant for one start.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct ForcedOptions {
    pub(crate) fence_witness: bool,
    pub(crate) keep_witness: bool,
    pub(crate) ignore_members: bool,
    pub(crate) ignore_archive: Vec<String>,
    pub(crate) identity: Vec<PathBuf>,
    pub(crate) cluster: Option<String>,
}

impl ForcedOptions {
    /// The options, if `--force-new-cluster` is set. A leftover option must not keep a node from starting.
    pub(super) fn if_forced(self, is_forced: bool, warnings: &mut Vec<String>) -> Result<Option<Self>, ConfigError> {
        if is_forced && self.fence_witness && self.keep_witness {
            return invalid("--fence-witness and --keep-witness contradict each other; give one of them");
        }
        if !is_forced && self != Self::default() {
            warnings.push("the options of a recovery have no effect without --force-new-cluster".to_owned());
        }
        Ok(is_forced.then_some(self))
    }
}

/// The keys of `client-transport-security` that have the name of their flag.
const CLIENT_TLS_KEYS: &str = "auto-tls cert-file client-cert-allowed-hostname client-cert-auth client-cert-file client-crl-file client-key-file \
     key-file trusted-ca-file";

/// Reads etcd's YAML file into flags. Its keys are the flags' names, except for TLS and discovery.
pub(super) fn read_yaml(path: &Path, warnings: &mut Vec<String>) -> Result<Arguments, ConfigError> {
    let syntax = |line: usize, why: String| ConfigError::Syntax { path: path.to_owned(), line, why };
    let text = read_text(path)?;
    let settings = yaml_settings(&text).map_err(|(line, why)| {
        // The parser often fails only at a later line.
        let hint = (1..=line).zip(text.lines()).find_map(|(line, text)| Some((line, syntax_hint(text, "")?)));
        syntax(line, hint.map_or_else(|| why.clone(), |(line, hint)| format!("{why}; see line {line}: {hint}")))
    })?;
    if settings.is_empty() {
        warnings.push(format!("{} has no settings; using etcd's defaults", path.display()));
    }
    let mut arguments = Arguments::default();
    let flags = &mut arguments.flags;
    for YamlSetting { key, value, line } in settings {
        let key = key.to_ascii_lowercase();
        let mut value = value.trim().to_owned();
        if !key.chars().all(|character| character.is_ascii_graphic()) {
            return Err(syntax(line, format!("the key '{}' has a special character; retype it", key.escape_default())));
        }
        let source = format!("{}:{line}:{key}", path.display());
        match flag_of(&key) {
            Some(flag) => {
                if matches!(flag, "watch-progress-notify-interval" | "warning-unary-request-duration")
                    && value.parse::<u64>().is_ok()
                {
                    value += "ns";
                }
                flags.insert(flag, &value, source);
            }
            None if value.is_empty() => {}
            None if key == "quorate-set" => arguments.own_lines.push(value),
            None if key == "quorate-config" => arguments.own_file = Some(value),
            None if key.contains("quorate") => {
                let why =
                    format!("{key} is unknown; use the top-level key quorate-set with TOML text, or quorate-config");
                return Err(syntax(line, why));
            }
            None if is_tls_check(&key) && value != "false" => {
                return Err(syntax(
                    line,
                    format!(
                        "{key} would have no effect, as in etcd; use the right key under client-transport-security or \
                     peer-transport-security, or remove it"
                    ),
                ));
            }
            None => flags.ignored.push(source),
        }
    }
    Ok(arguments)
}

fn flag_of(key: &str) -> Option<&'static str> {
    match key.split_once('.') {
        Some(("client-transport-security", "allowed-hostname")) => known("client-cert-allowed-hostname"),
        Some(("client-transport-security", name)) => CLIENT_TLS_KEYS.split(' ').find(|flag| *flag == name),
        Some(("peer-transport-security", name)) => {
            known(&format!("peer-{name}")).or_else(|| known(&format!("peer-cert-{name}")))
        }
        Some(("discovery-config", "client.auth.username")) => known("discovery-user"),
        // Such as `token`, `client.endpoints` and `client.secure.cacert`.
        Some(("discovery-config", path)) => known(&format!("discovery-{}", path.rsplit('.').next()?)),
        Some(_) => None,
        None => known(key).filter(|flag| !is_tls_check(flag)),
    }
}

/// Whether a key looks like a check of certificates, which must not be dropped silently.
fn is_tls_check(key: &str) -> bool {
    ["cert-auth", "trusted-ca-file", "crl-file", "allowed-", "san-verification"].iter().any(|part| key.contains(part))
        || key.ends_with("transport-security")
}
