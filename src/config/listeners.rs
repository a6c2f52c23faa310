//! Resolves where a node listens: on one address for each port, or on lists of URLs.

use super::error::{ConfigError, invalid};
use super::settings::NodeSettings;
use super::values::{HostPort, ListenUrls};
use super::{CLIENT_PORT_DEFAULT, PEER_PORT_DEFAULT};
use crate::tls::TlsSettings;
use crate::types::ListenUrl;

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
