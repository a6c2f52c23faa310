//! What the configuration file says about a recovered or restored node: its addresses, zone and backup targets.
//!
//! A backup setting that can't be used on this machine causes only a warning: flags or the environment may replace it.

use std::path::{Path, PathBuf};

use super::error::Error;
use super::files::key::KeyOptions;
use super::observer::Observer;
use crate::backup::format::seal::Identities;
use crate::backup::store::address::normal;
use crate::backup::store::target::{Options, add_default_options};
use crate::config::{DECLARE, NodeSettings, ResolvedConfig, archive_config};
use crate::node::{ArchiveLocation, DeclarationParser};
use crate::telemetry::Metrics;
use crate::tls::NodeTls;
use crate::transport::metrics::TransportMetrics;
use crate::transport::tcp::TcpTransport;
use crate::types::{BaseUrl, HostPort, Member, Name};

/// How a command calls the old members: at the configured addresses, with the node's certificate.
pub(crate) struct Peers {
    pub(super) transport: TcpTransport,
    pub(super) addresses: Vec<String>,
}

impl Default for Peers {
    fn default() -> Self {
        let transport = TcpTransport::new(Metrics::new().register(TransportMetrics::register));
        Self { transport, addresses: Vec::new() }
    }
}

impl Peers {
    pub(crate) fn of(config: &ResolvedConfig) -> Result<Self, Error> {
        let tls = NodeTls::from_settings(&config.tls, config.name.as_str());
        let transport = Self::default()
            .transport
            .with_tls(tls.map_err(|error| Error::usage(error.to_string()))?)
            .with_rtt(config.rtt)
            .with_source_ip(config.peer_source_ip)
            .with_socket_files(config.peers_use_socket_files);
        Ok(Self { transport, addresses: config.known_peer_addrs() })
    }

    /// From the `QUORATE_*` variables and `--config`, which may be incomplete or missing.
    pub(crate) fn of_settings(variables: NodeSettings, key: &KeyOptions, observer: &dyn Observer) -> Self {
        let mut settings = variables.or(key.settings().map(|file| *file).unwrap_or_default());
        settings.name = settings.name.or_else(|| "recovery".parse().ok());
        settings.data_dir.get_or_insert_with(|| ".".into());
        let has_certificate = settings.tls_cert.is_some() || settings.tls_peer_cert.is_some();
        let peers = ResolvedConfig::resolve(settings).map_err(Error::from).and_then(|config| Self::of(&config));
        peers.unwrap_or_else(|error| {
            if has_certificate {
                observer.warn(&format!("the old members are called without the node's certificate: {error}"));
            }
            Self::default()
        })
    }
}

/// The parser for the declaration of a witness, which allows what `--config` allows.
pub(super) fn declaration_parser(key: &KeyOptions) -> DeclarationParser {
    key.settings().and_then(|settings| archive_config(&settings).ok()).map_or(DECLARE, |config| config.declare)
}

/// The settings in `--config`, unless the given name or peer address belongs to another node.
pub(crate) fn settings_of(
    key: &KeyOptions,
    name: Option<&Name>,
    peer_addr: Option<&HostPort>,
) -> Option<Box<NodeSettings>> {
    key.settings().filter(|settings| {
        (name.is_none() || name == settings.name.as_ref())
            && (peer_addr.is_none() || peer_addr == settings.configured_peer_addr())
    })
}

/// The zone in the settings of `--config`.
pub(super) fn zone_of(settings: &NodeSettings) -> Option<String> {
    settings.zone.as_ref().map(ToString::to_string)
}

/// The only member of a new cluster. `--config` gives its zone and a default for its URL, if it describes that node.
pub(crate) fn first_member(
    key: &KeyOptions,
    name: &Name,
    peer_addr: &HostPort,
    mut client_url: Option<BaseUrl>,
    observer: &dyn Observer,
) -> Member {
    let mut member = Member { name: name.to_string(), peer_addr: peer_addr.to_string(), ..Member::default() };
    if let Some(settings) = settings_of(key, Some(name), Some(peer_addr)) {
        member.zone = zone_of(&settings).unwrap_or_default();
        client_url = client_url.map(|url| reachable_url(url, &settings, observer)).or(settings.advertise_client_url);
    }
    Member { client_url: client_url.as_ref().map(ToString::to_string).unwrap_or_default(), ..member }
}

/// Changes `http://` to `https://` if the node accepts only TLS. Redirects to the node would fail otherwise.
pub(crate) fn reachable_url(url: BaseUrl, settings: &NodeSettings, observer: &dyn Observer) -> BaseUrl {
    let requires_tls =
        settings.tls_cert.is_some() && settings.tls_optional != Some(true) && settings.client_listen.is_none();
    // A proxy may serve a plaintext URL that the file advertises.
    let is_configured = settings.advertise_client_url.as_ref().is_some_and(|own| own.as_str() == url.as_str());
    let address = url.as_str().strip_prefix("http://").filter(|_| requires_tls && !is_configured);
    let Some(secure) = address.and_then(|address| format!("https://{address}").parse::<BaseUrl>().ok()) else {
        return url;
    };
    observer.warn(&format!("the node accepts only TLS, so it will advertise {secure} instead of {url}"));
    secure
}

/// How a `[[backup]]` block opens its repository.
pub(crate) struct ConfiguredStore {
    /// The store's options and credentials.
    pub(crate) options: Options,
    pub(crate) identity_file: Option<PathBuf>,
}

/// The settings of the backup target at `url`, if `file` has one.
pub(crate) fn store_at(file: &Path, url: &str, observer: &dyn Observer) -> Option<ConfiguredStore> {
    let target = target_at(file, url, observer)?;
    let mut options = target.credentials().resolve().unwrap_or_else(|error| {
        observer.warn(&format!("the credentials of backup target {} are not used: {error}", target.name));
        Options::new()
    });
    add_default_options(&mut options, &target.options);
    // A missing key is reported if the archive turns out to need it.
    let identity_file = target.identity_file.filter(|file| file.is_file() && Identities::from_file(file).is_ok());
    Some(ConfiguredStore { options, identity_file })
}

fn target_at(file: &Path, url: &str, observer: &dyn Observer) -> Option<ArchiveLocation> {
    // A pipe can be read only once, and the encryption key must not be missed.
    if file.exists() && !file.is_file() {
        return None;
    }
    match NodeSettings::from_file(file).and_then(|settings| archive_config(&settings)) {
        Ok(config) => config.places.iter().find(|target| normal(&target.url) == normal(url)).map(ArchiveLocation::of),
        Err(error) => {
            observer.warn(&format!("the backup targets in --config are not used: {error}"));
            None
        }
    }
}
