//! Resolves a node's listen addresses, advertised addresses and zone, and checks the settings for bootstrap and
//! joining.
//!
//! An advertised address is never a wildcard. `--initial-cluster` constrains a node only while it bootstraps, that is,
//! while its directory has no identity, and neither `--join` nor the operator has requested a join.

use std::path::Path;

use super::settings::NodeSettings;
use super::values::ListenUrls;
use super::{CLIENT_PORT_DEFAULT, ConfigError, PEER_PORT_DEFAULT, invalid};
use crate::host::data_files::IDENTITY;
use crate::node::{AdvertisedAddress, AdvertisedLocation, requested_join};
use crate::tls::TlsSettings;
use crate::types::{BaseUrl, HostPort, InvalidValue, ListenUrl, Name};

/// A node's advertised addresses, and its role when it joins.
pub(super) struct Advertised {
    pub(super) client_url: BaseUrl,
    pub(super) peer_addr: HostPort,
    /// The addresses and zone that were configured explicitly.
    pub(super) explicit: AdvertisedLocation,
    /// Whether it joins as a learner.
    pub(super) learner: bool,
}

impl Advertised {
    pub(super) fn of(
        settings: &NodeSettings,
        name: &Name,
        data_dir: &Path,
        (scheme, client_listener): (&str, &HostPort),
        peer_listener: &HostPort,
    ) -> Result<Self, ConfigError> {
        check_peers(settings)?;
        let bootstraps = settings.initial_cluster.is_some()
            && settings.join.is_none()
            && !IDENTITY.at(data_dir).exists()
            && requested_join(data_dir).is_none();
        let client_url = client_url(settings.advertise_client_url.clone(), scheme, client_listener)?;
        let (peer_addr, peer_named) = advertised_peer(settings, name, peer_listener, bootstraps)?;
        let client_named = settings.advertise_client_url.is_some();
        let configured = |address: String, named: bool, listener: &HostPort, listens: bool| {
            (named || listens).then_some(AdvertisedAddress { address, named, listener: listener.to_string() })
        };
        let explicit = AdvertisedLocation {
            peer_addr: configured(
                peer_addr.to_string(),
                peer_named,
                peer_listener,
                settings.peer_addr.is_some() || settings.peer_listen.is_some(),
            ),
            client_url: configured(
                client_url.to_string(),
                client_named,
                client_listener,
                settings.client_addr.is_some() || settings.client_listen.is_some(),
            ),
            zone: settings.zone.as_ref().map(ToString::to_string),
        };
        Ok(Self { client_url, peer_addr, explicit, learner: joins_as_learner(settings, bootstraps)? })
    }
}

impl NodeSettings {
    /// The peer address that these settings alone would advertise. It is not checked, because the flags of `serve` may
    /// complete the settings.
    pub(crate) fn configured_peer_addr(&self) -> Option<&HostPort> {
        let listed = self.initial_cluster.as_ref().zip(self.name.as_ref()).and_then(|(list, name)| list.find(name));
        let from_url = self.peer_listen.iter().flat_map(|urls| &urls.0).find_map(ListenUrl::host_port);
        let listener = from_url.or(self.peer_addr.as_ref()).filter(|address| !address.is_unspecified());
        self.advertise_peer_addr.as_ref().or(listed.map(|member| &member.peer_addr)).or(listener)
    }
}

fn check_peers(settings: &NodeSettings) -> Result<(), ConfigError> {
    let other = match (&settings.initial_cluster, &settings.join) {
        (Some(_), _) => "--initial-cluster",
        (None, Some(_)) => "--join",
        (None, None) => return Ok(()),
    };
    if settings.peers.is_some() {
        return invalid(format!(
            "--peers can't be used with {other}; a node with --peers needs no {other}, so remove it"
        ));
    }
    Ok(())
}

fn client_url(given: Option<BaseUrl>, scheme: &str, listener: &HostPort) -> Result<BaseUrl, ConfigError> {
    match given {
        Some(url) => Ok(url),
        None if listener.is_unspecified() => invalid(format!(
            "--client-addr {listener} listens on every interface, so it can't be advertised; add --advertise-client-url \
             {scheme}://HOST:{}",
            listener.port()
        )),
        None => format!("{scheme}://{listener}")
            .parse()
            .map_err(|error: InvalidValue| ConfigError::Invalid(error.to_string())),
    }
}

/// The advertised peer address: from its own setting, from `--initial-cluster`, or else the listen address. Also
/// returns whether it was given explicitly.
fn advertised_peer(
    settings: &NodeSettings,
    name: &Name,
    listener: &HostPort,
    bootstraps: bool,
) -> Result<(HostPort, bool), ConfigError> {
    let given = settings.advertise_peer_addr.as_ref();
    let cluster = settings.initial_cluster.as_ref();
    let listed = cluster.and_then(|cluster| cluster.find(name)).map(|member| &member.peer_addr);
    match (given, listed) {
        (_, None) if bootstraps => {
            let cluster = cluster.map(ToString::to_string).unwrap_or_default();
            invalid(format!(
                "--name {name} is not in --initial-cluster {cluster}; the list must include this node and every other \
                 initial member"
            ))
        }
        (Some(address), Some(listed)) if bootstraps && address != listed => invalid(format!(
            "--advertise-peer-addr is {address}, but --initial-cluster has {name}={listed}; make them the same"
        )),
        (Some(address), _) => Ok((advertisable(address)?, true)),
        // Without `--advertise-peer-addr` there is no sign of a port mapping, so different ports are probably a
        // mistake.
        (None, Some(listed)) if listed.port() != listener.port() => invalid(format!(
            "--peer-addr listens on port {}, but --initial-cluster has {name}={listed}; make the ports the same, or add \
             --advertise-peer-addr {listed} if a port mapping is in between",
            listener.port()
        )),
        (None, Some(listed)) => Ok((advertisable(listed)?, true)),
        (None, None) if listener.is_unspecified() => invalid(format!(
            "--peer-addr {listener} listens on every interface, so it can't be advertised; add --advertise-peer-addr \
             HOST:{}",
            listener.port()
        )),
        (None, None) => Ok((listener.clone(), false)),
    }
}

fn advertisable(address: &HostPort) -> Result<HostPort, ConfigError> {
    if address.is_unspecified() {
        return invalid(format!(
            "{address} is a wildcard address that other members can't connect to; give a host name or IP address"
        ));
    }
    Ok(address.clone())
}

fn joins_as_learner(settings: &NodeSettings, bootstraps: bool) -> Result<bool, ConfigError> {
    let learner = settings.learner.unwrap_or(false);
    if learner && bootstraps {
        return invalid("--learner needs --join; all initial members are voters".to_owned());
    }
    if settings.replaces.is_some() && (learner || bootstraps) {
        return invalid(
            "--replaces needs --join, and can't be used with --learner: the new member must be a voter".to_owned(),
        );
    }
    Ok(learner)
}

/// The listen URLs of a node. A list that is not empty replaces the address of its port.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Listen {
    pub(crate) clients: Vec<ListenUrl>,
    pub(crate) peers: Vec<ListenUrl>,
    pub(crate) metrics: Vec<ListenUrl>,
}

impl Listen {
    pub(super) fn of(settings: &NodeSettings, tls: &TlsSettings) -> Result<Self, ConfigError> {
        let list = |port: &str, urls: &Option<ListenUrls>, has_address: bool, has_tls: bool| {
            let urls = urls.clone().unwrap_or_default().0;
            if has_address && !urls.is_empty() {
                return invalid(format!("--{port}-listen replaces --{port}-addr; give only one of them"));
            }
            match urls.iter().find(|url| url.uses_tls() && !has_tls) {
                Some(url) => invalid(format!("--{port}-listen has {url}, but no certificate is set; add --tls-cert")),
                None => Ok(urls),
            }
        };
        Ok(Self {
            clients: list("client", &settings.client_listen, settings.client_addr.is_some(), tls.secures_clients())?,
            peers: list("peer", &settings.peer_listen, settings.peer_addr.is_some(), tls.secures_peers())?,
            metrics: list("metrics", &settings.metrics_listen, false, tls.secures_clients())?,
        })
    }

    /// The first TCP address for clients, and the first for members.
    pub(super) fn addresses(&self, settings: &NodeSettings) -> Result<(HostPort, HostPort), ConfigError> {
        let first = |urls: &[ListenUrl], address: Option<&HostPort>, port: u16| {
            urls.iter().find_map(ListenUrl::host_port).or(address).cloned().unwrap_or_else(|| loopback(port))
        };
        let client = first(&self.clients, settings.client_addr.as_ref(), CLIENT_PORT_DEFAULT);
        let peer = first(&self.peers, settings.peer_addr.as_ref(), PEER_PORT_DEFAULT);
        check_listeners(&client, &peer, settings.probe_listen.as_ref())?;
        Ok((client, peer))
    }

    /// The scheme of the first TCP address for clients.
    pub(super) fn client_scheme(&self, tls: &TlsSettings) -> &'static str {
        let first = self.clients.iter().find(|url| url.host_port().is_some());
        if tls.secures_clients() && !tls.optional && first.is_none_or(ListenUrl::uses_tls) { "https" } else { "http" }
    }
}

pub(super) fn loopback(port: u16) -> HostPort {
    format!("127.0.0.1:{port}").parse().expect("a loopback address with a port other than 0 is valid")
}

/// Two listeners can't share a port on one interface.
fn check_listeners(client: &HostPort, peer: &HostPort, probes: Option<&HostPort>) -> Result<(), ConfigError> {
    let client = ("--client-addr", client);
    let peer = ("--peer-addr", peer);
    let probes = probes.map(|probes| ("--probe-listen", probes));
    let pairs = [(client, peer)].into_iter().chain(probes.into_iter().flat_map(|to| [(client, to), (peer, to)]));
    for ((one_flag, one), (other_flag, other)) in pairs {
        let overlap = one.host() == other.host() || one.is_unspecified() || other.is_unspecified();
        if one.port() == other.port() && overlap {
            return invalid(format!(
                "{one_flag} {one} and {other_flag} {other} share a port; give the two listeners different ones"
            ));
        }
    }
    Ok(())
}
