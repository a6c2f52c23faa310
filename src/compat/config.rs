//! The settings as 0.2.0 has them. Programs can list all fields of these structs, so they never get another.
//!
//! They are parsed and resolved by the current code, and then converted. A later setting is accepted and dropped.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::Deserialize;

use crate::config::{
    Addresses, AuditRules, BackupBlock, BaseUrl, ConfigError, ConsoleOrigins, Data, Direction, HistoryRetention,
    HostPort, InitialCluster, Interval, KeepSettings, KeyFrom, LogFormat, Name, NodeSettings, Rate, ResolvedConfig,
    ResourceLimits, Size, Span, StoreOptions, SyncSettings,
};
use crate::server::{
    AdvertisedLocation, ArchiveConfig, AuditConfig, History, JwtSettings, KeySource, TlsFiles, VerifyConfig,
};

#[deprecated = "lacks the settings after 0.2.0; use `server::MemberConfig`"]
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(from = "NodeSettings")]
pub struct Settings {
    pub name: Option<Name>,
    pub data_dir: Option<PathBuf>,
    pub client_addr: Option<HostPort>,
    pub peer_addr: Option<HostPort>,
    pub probe_listen: Option<HostPort>,
    pub advertise_client_url: Option<BaseUrl>,
    pub advertise_peer_addr: Option<HostPort>,
    pub zone: Option<Name>,
    pub initial_cluster: Option<InitialCluster>,
    pub join: Option<Addresses>,
    pub learner: Option<bool>,
    pub replaces: Option<Name>,
    pub rejoin: Option<bool>,
    pub remove_silent_after: Option<Span>,
    pub remove_silent_floor: Option<usize>,
    pub rtt: Option<Span>,
    pub read_leases: Option<bool>,
    pub history: Option<HistoryRetention>,
    pub tls_cert: Option<PathBuf>,
    pub tls_key: Option<PathBuf>,
    pub tls_ca: Option<PathBuf>,
    pub tls_client_ca: Option<PathBuf>,
    pub tls_optional: Option<bool>,
    pub jwt_keys: Option<PathBuf>,
    pub jwt_issuer: Option<String>,
    pub jwt_audience: Option<String>,
    pub jwt_claim: Option<String>,
    pub setup_secret_file: Option<PathBuf>,
    pub console_origin: Option<ConsoleOrigins>,
    pub encryption_key_from: Option<KeyFrom>,
    pub audit: Option<AuditRules>,
    pub audit_bytes: Option<Size>,
    pub log_format: Option<LogFormat>,
    pub slow_request_threshold: Option<Span>,
    pub verify_interval: Option<Interval>,
    pub scrub_interval: Option<Interval>,
    pub scrub_limit: Option<Rate>,
    pub verify_repair: Option<bool>,
    pub value_bytes_max: Option<Size>,
    pub connections_max: Option<usize>,
    pub connections_per_ip_max: Option<usize>,
    pub client_rate_max: Option<u32>,
    pub in_flight_bytes_max: Option<Size>,
    pub write_time_target: Option<Span>,
    pub snapshot_log_bytes: Option<Size>,
    pub catchup_limit: Option<Rate>,
    pub log_cache_bytes: Option<Size>,
    pub state_cache_bytes: Option<Size>,
    pub value_cache_bytes: Option<Size>,
    pub write_buffer_bytes: Option<Size>,
    pub runtime_threads: Option<usize>,
    pub sync_files: Option<PathBuf>,
    pub sync: Option<Vec<SyncSettings>>,
    pub backup: Option<Vec<BackupSettings>>,
    pub backup_declare_allow: Option<Vec<String>>,
    pub offsite_min_copies: Option<usize>,
    pub offsite_prefixes: Option<Vec<String>>,
}

#[deprecated = "lacks the settings after 0.2.0; use `server::MemberConfig`"]
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServeConfig {
    pub name: Name,
    pub data_dir: PathBuf,
    pub client_addr: HostPort,
    pub peer_addr: HostPort,
    pub probe_listen: Option<HostPort>,
    pub advertise_client_url: BaseUrl,
    pub advertise_peer_addr: HostPort,
    pub said: AdvertisedLocation,
    pub zone: String,
    pub initial_cluster: Option<InitialCluster>,
    pub join: Option<Addresses>,
    pub learner: bool,
    pub replaces: Option<Name>,
    pub rejoins: bool,
    pub remove_silent_after: Option<Duration>,
    pub remove_silent_floor: usize,
    pub rtt: Duration,
    pub read_leases: bool,
    pub tls: Option<TlsFiles>,
    pub tls_is_optional: bool,
    pub jwt: Option<JwtSettings>,
    pub setup_secret_file: Option<PathBuf>,
    pub encryption_key: Option<KeySource>,
    pub console_origins: Vec<BaseUrl>,
    pub client_rate_max: Option<u32>,
    pub audit: AuditConfig,
    pub log_format: LogFormat,
    pub slow_request_threshold: Duration,
    pub tuning: Tuning,
    pub archive: ArchiveConfig,
    pub verify: VerifyConfig,
    pub history: History,
    pub syncs: Vec<SyncSettings>,
    pub sync_files: Option<PathBuf>,
}

#[deprecated = "lacks the settings after 0.2.0; use `server::MemberConfig`"]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Tuning {
    pub value_bytes_max: usize,
    pub connections_max: usize,
    pub connections_per_ip_max: usize,
    pub in_flight_bytes_max: usize,
    pub write_time_target: Duration,
    pub snapshot_log_bytes: u64,
    pub catchup_bytes_per_second: u64,
    pub log_cache_bytes: u64,
    pub state_cache_bytes: u64,
    pub value_cache_bytes: u64,
    pub write_buffer_bytes: u64,
    pub runtime_threads: usize,
}

#[deprecated = "lacks the settings after 0.2.0; use `server::MemberConfig`"]
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(from = "BackupBlock")]
pub struct BackupSettings {
    pub name: Name,
    pub url: String,
    pub direction: Option<Direction>,
    pub data: Option<Vec<Data>>,
    pub full: Option<String>,
    pub flush_interval: Option<Span>,
    pub flush_bytes: Option<Size>,
    pub merge_interval: Option<Span>,
    pub recipients: Option<Vec<String>>,
    pub plaintext: Option<bool>,
    pub options: Option<StoreOptions>,
    pub credentials_file: Option<PathBuf>,
    pub credentials_env: Option<BTreeMap<String, String>>,
    pub bandwidth: Option<Rate>,
    pub durable: Option<bool>,
    pub verify: Option<String>,
    pub verify_level: Option<u8>,
    pub identity_file: Option<PathBuf>,
    pub drill: Option<String>,
    pub keep: Option<KeepSettings>,
    pub prune: Option<String>,
}

/// Implements `From` by moving the listed fields, and converting the `blocks` one by one. In the other direction, later
/// fields get their defaults.
macro_rules! convert {
    ($current:ident <=> $old:ident: $($field:ident)+ $(; blocks: $blocks:ident)?) => {
        impl From<$current> for $old {
            fn from(current: $current) -> Self {
                Self { $($field: current.$field,)+ $($blocks: convert_blocks(current.$blocks),)? }
            }
        }

        impl From<$old> for $current {
            #[allow(clippy::needless_update, reason = "for the fields that are added later")]
            fn from(old: $old) -> Self {
                Self { $($field: old.$field,)+ $($blocks: convert_blocks(old.$blocks),)? ..Self::default() }
            }
        }
    };
    ($current:ident => $old:ident: $($field:ident)+; $($converted:ident = $source:ident),* $(; $tls:ident)?) => {
        impl From<$current> for $old {
            fn from(current: $current) -> Self {
                Self {
                    $($field: current.$field,)+
                    $($converted: current.$source.into(),)*
                    $(tls: tls_files(&current.$tls), tls_is_optional: current.$tls.optional,)?
                }
            }
        }
    };
}

/// `--tls-cert`, `--tls-key` and `--tls-ca`, if all three are set.
fn tls_files(tls: &crate::tls::TlsSettings) -> Option<TlsFiles> {
    Some(TlsFiles {
        certificate: tls.cert.clone()?,
        key: tls.key.clone()?,
        authority: tls.ca.clone()?,
        clients: tls.client_ca.clone(),
    })
}

/// Converts to the old type. Dropping a TLS setting that it lacks would silently turn off a check, so that fails.
fn old_settings(settings: NodeSettings) -> Result<Settings, ConfigError> {
    let newer = [
        settings.tls_auto.is_some(),
        settings.tls_client_crl.is_some(),
        settings.tls_client_allowed_hostname.is_some(),
        settings.tls_client_common_name.is_some(),
        settings.tls_peer_cert.is_some(),
        settings.tls_peer_key.is_some(),
        settings.tls_peer_client_cert.is_some(),
        settings.tls_peer_client_key.is_some(),
        settings.tls_peer_identity.is_some(),
        settings.tls_peer_allowed_cn.is_some(),
        settings.tls_peer_allowed_hostname.is_some(),
        settings.tls_peer_crl.is_some(),
        settings.tls_peer_auto.is_some(),
        settings.tls_peer_plaintext.is_some(),
        settings.tls_min_version.is_some(),
        settings.tls_max_version.is_some(),
        settings.tls_cipher_suites.is_some(),
    ];
    if newer.contains(&true) {
        return Err(ConfigError::Invalid(
            "this program supports only the TLS settings of Quorate 0.2.0; remove the others".into(),
        ));
    }
    Ok(settings.into())
}

fn convert_blocks<A, B: From<A>>(blocks: Option<Vec<A>>) -> Option<Vec<B>> {
    blocks.map(|blocks| blocks.into_iter().map(B::from).collect())
}

convert! {
    BackupBlock => BackupSettings:
    name url direction data full flush_interval flush_bytes merge_interval recipients plaintext options
    credentials_file credentials_env bandwidth durable verify verify_level identity_file drill keep prune;
}

convert! {
    BackupSettings => BackupBlock:
    name url direction data full flush_interval flush_bytes merge_interval recipients plaintext options
    credentials_file credentials_env bandwidth durable verify verify_level identity_file drill keep prune;
}

convert! {
    NodeSettings <=> Settings:
    name data_dir client_addr peer_addr probe_listen advertise_client_url advertise_peer_addr zone initial_cluster join
    learner replaces rejoin remove_silent_after remove_silent_floor rtt read_leases history tls_cert tls_key tls_ca
    tls_client_ca tls_optional jwt_keys jwt_issuer jwt_audience jwt_claim setup_secret_file console_origin
    encryption_key_from audit audit_bytes log_format slow_request_threshold verify_interval scrub_interval scrub_limit
    verify_repair value_bytes_max connections_max connections_per_ip_max client_rate_max in_flight_bytes_max
    write_time_target snapshot_log_bytes catchup_limit log_cache_bytes state_cache_bytes value_cache_bytes
    write_buffer_bytes runtime_threads sync_files sync backup_declare_allow offsite_min_copies offsite_prefixes;
    blocks: backup
}

convert! {
    ResolvedConfig => ServeConfig:
    name data_dir client_addr peer_addr probe_listen advertise_client_url advertise_peer_addr zone initial_cluster join
    learner replaces rejoins remove_silent_after remove_silent_floor rtt read_leases jwt
    setup_secret_file encryption_key console_origins client_rate_max audit log_format slow_request_threshold archive
    verify history syncs sync_files;
    said = advertised, tuning = tuning;
    tls
}

convert! {
    ResourceLimits <=> Tuning:
    value_bytes_max connections_max connections_per_ip_max in_flight_bytes_max write_time_target snapshot_log_bytes
    catchup_bytes_per_second log_cache_bytes state_cache_bytes value_cache_bytes write_buffer_bytes runtime_threads
}

impl Settings {
    #[must_use]
    pub fn or(self, fallback: Self) -> Self {
        NodeSettings::from(self).or(fallback.into()).into()
    }

    pub fn from_file(path: &Path) -> Result<Self, ConfigError> {
        NodeSettings::from_file(path).and_then(old_settings)
    }

    pub fn from_toml(text: &str, path: &Path) -> Result<Self, ConfigError> {
        NodeSettings::from_toml(text, path).and_then(old_settings)
    }
}

impl clap::Args for Settings {
    fn group_id() -> Option<clap::Id> {
        NodeSettings::group_id()
    }

    fn augment_args(command: clap::Command) -> clap::Command {
        NodeSettings::augment_args(command)
    }

    fn augment_args_for_update(command: clap::Command) -> clap::Command {
        NodeSettings::augment_args_for_update(command)
    }
}

impl clap::FromArgMatches for Settings {
    fn from_arg_matches(matches: &clap::ArgMatches) -> Result<Self, clap::Error> {
        old_settings(NodeSettings::from_arg_matches(matches)?)
            .map_err(|error| clap::Error::raw(clap::error::ErrorKind::UnknownArgument, error))
    }

    fn update_from_arg_matches(&mut self, matches: &clap::ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?.or(std::mem::take(self));
        Ok(())
    }
}

impl ServeConfig {
    pub fn load(flags: Settings, file: Option<&Path>) -> Result<Self, ConfigError> {
        Self::resolve(flags.or(file.map(Settings::from_file).transpose()?.unwrap_or_default()))
    }

    pub fn resolve(settings: Settings) -> Result<Self, ConfigError> {
        ResolvedConfig::resolve(settings.into()).map(Self::from)
    }

    pub fn dev(nodes: u16, data_dir: &Path, port: u16) -> Result<Vec<Self>, ConfigError> {
        Ok(ResolvedConfig::dev(nodes, data_dir, port, None)?.into_iter().map(Self::from).collect())
    }
}

impl Tuning {
    #[must_use]
    pub fn log_chunk_bytes(&self) -> u64 {
        ResourceLimits::from(*self).log_chunk_bytes()
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Program {
        #[command(flatten)]
        settings: Settings,
    }

    #[test]
    fn the_old_settings_refuse_a_tls_check_that_they_would_drop() {
        let error = Settings::from_toml("tls_client_crl = '/crl'", Path::new("a.toml")).unwrap_err();
        assert!(error.to_string().contains("only the TLS settings of Quorate 0.2.0"), "{error}");
        assert!(Program::try_parse_from(["program", "--tls-auto"]).is_err());
    }

    #[test]
    fn the_old_settings_are_read_from_flags_and_toml_and_resolved() {
        let mut program = Program::parse_from(["program", "--name", "n1", "--zone", "east"]);
        program.update_from(["program", "--zone", "west"]);
        let file = toml::from_str("name = 'other'\ndata_dir = '/d'\nsnapshot_log_bytes = '4MiB'").unwrap();
        let config = ServeConfig::resolve(program.settings.or(file)).unwrap();
        assert_eq!((config.name.as_str(), config.said.zone.as_deref()), ("n1", Some("west")));
        assert_eq!((config.data_dir, config.tuning.log_chunk_bytes()), ("/d".into(), 1 << 20));
    }
}
