//! The addresses of a recovered or restored node, according to its configuration file.

use crate::cli::failure::note;
use crate::cli::support::encryption_key::EncryptionArg;
use crate::config::{BaseUrl, HostPort, Name, NodeSettings};
use crate::types::Member;

/// The settings in `--config`, unless the given name or peer address belongs to another node.
pub(in crate::cli) fn settings_of(
    arguments: &EncryptionArg,
    name: Option<&Name>,
    peer_addr: Option<&HostPort>,
) -> Option<Box<NodeSettings>> {
    arguments.settings().filter(|settings| {
        (name.is_none() || name == settings.name.as_ref())
            && (peer_addr.is_none() || peer_addr == settings.configured_peer_addr())
    })
}

/// The zone in the settings of `--config`.
pub(super) fn zone_of(settings: &NodeSettings) -> Option<String> {
    settings.zone.as_ref().map(ToString::to_string)
}

/// The only member of a new cluster. `--config` gives its zone and a default for its URL, if it describes that node.
pub(in crate::cli) fn first_member(
    arguments: &EncryptionArg,
    name: &Name,
    peer_addr: &HostPort,
    mut client_url: Option<BaseUrl>,
) -> Member {
    let mut member = Member { name: name.to_string(), peer_addr: peer_addr.to_string(), ..Member::default() };
    if let Some(settings) = settings_of(arguments, Some(name), Some(peer_addr)) {
        member.zone = zone_of(&settings).unwrap_or_default();
        client_url = client_url.map(|url| reachable_url(url, &settings)).or(settings.advertise_client_url);
    }
    Member { client_url: client_url.as_ref().map(ToString::to_string).unwrap_or_default(), ..member }
}

/// Changes `http://` to `https://` if the node accepts only TLS. Redirects to the node would fail otherwise.
pub(in crate::cli) fn reachable_url(url: BaseUrl, settings: &NodeSettings) -> BaseUrl {
    let requires_tls =
        settings.tls_cert.is_some() && settings.tls_optional != Some(true) && settings.client_listen.is_none();
    // A proxy may serve a plaintext URL that the file advertises.
    let is_configured = settings.advertise_client_url.as_ref().is_some_and(|own| own.as_str() == url.as_str());
    let address = url.as_str().strip_prefix("http://").filter(|_| requires_tls && !is_configured);
    let Some(secure) = address.and_then(|address| format!("https://{address}").parse::<BaseUrl>().ok()) else {
        return url;
    };
    note(&format!("warning: the node accepts only TLS, so it will advertise {secure} instead of {url}"));
    secure
}
