//! A member as `init --node` describes it, and the settings that are its own.

use std::net::IpAddr;
use std::str::FromStr;

use crate::cli::Failure;
use crate::config::{HostPort, InvalidValue, Name, NodeSettings};

/// A member's name, advertised addresses and zone.
#[derive(Debug, Clone)]
pub(super) struct Node {
    pub(super) name: Name,
    pub(super) peer: HostPort,
    client: HostPort,
    zone: Option<Name>,
}

impl FromStr for Node {
    type Err = InvalidValue;

    fn from_str(text: &str) -> Result<Self, InvalidValue> {
        let invalid = |why: &str| {
            InvalidValue::new(format!("{why}; write NAME=HOST[,zone=ZONE][,client-port=PORT][,peer-port=PORT]"))
        };
        let mut parts = text.split(',').map(str::trim);
        let first = parts.next().and_then(|part| part.split_once('=')).filter(|(_, host)| !host.is_empty());
        let (name, host) = first.ok_or_else(|| invalid("the name or the host is missing"))?;
        let host = match host.trim_matches(['[', ']']).parse::<IpAddr>() {
            Ok(address) if address.is_unspecified() => return Err(invalid("a wildcard address can't be advertised")),
            Ok(IpAddr::V6(address)) => format!("[{address}]"),
            _ if host.contains(':') => return Err(invalid("the host has a port or a scheme")),
            _ => host.to_ascii_lowercase(),
        };
        let (mut zone, mut client_port, mut peer_port) = (None, None, None);
        for part in parts {
            let earlier = match part.split_once('=') {
                Some(("zone", value)) => zone.replace(value),
                Some(("client-port", value)) => client_port.replace(value),
                Some(("peer-port", value)) => peer_port.replace(value),
                _ => return Err(invalid(&format!("'{part}' is not an option"))),
            };
            if earlier.is_some() {
                return Err(invalid(&format!("'{part}' repeats an option")));
            }
        }
        Ok(Self {
            name: name.parse()?,
            peer: format!("{host}:{}", peer_port.unwrap_or("7481")).parse()?,
            client: format!("{host}:{}", client_port.unwrap_or("7480")).parse()?,
            zone: zone.map(str::parse::<Name>).transpose()?,
        })
    }
}

impl Node {
    /// Reads back the result of [`Self::settings`].
    pub(super) fn of(settings: &NodeSettings) -> Option<Self> {
        let url = url::Url::parse(settings.advertise_client_url.as_ref()?.as_str()).ok()?;
        Some(Self {
            name: settings.name.clone()?,
            peer: settings.advertise_peer_addr.clone()?,
            client: format!("{}:{}", url.host_str()?, url.port_or_known_default()?).parse().ok()?,
            zone: settings.zone.clone(),
        })
    }

    pub(super) fn client_url(&self) -> String {
        format!("https://{}", self.client)
    }

    /// The host as a certificate spells it.
    pub(super) fn host(&self) -> String {
        self.peer.host().trim_matches(['[', ']']).to_owned()
    }

    /// The first lines of its configuration.
    pub(super) fn settings(&self) -> String {
        let Self { name, peer, client, zone } = self;
        // Behind NAT, the advertised address is not one of the machine's.
        let listen = match peer.host() {
            host if HostPort::names_loopback(&peer.to_string()) => host,
            host if host.starts_with('[') => "[::]",
            _ => "0.0.0.0",
        };
        let zone = zone.as_ref().map(|zone| format!("zone = \"{zone}\"\n")).unwrap_or_default();
        format!(
            "name = \"{name}\"\n{zone}client_addr = \"{listen}:{}\"\npeer_addr = \"{listen}:{}\"\n\
             advertise_client_url = \"https://{client}\"\nadvertise_peer_addr = \"{peer}\"\n",
            client.port(),
            peer.port()
        )
    }
}

/// Fails if a name or an address is used twice.
pub(super) fn check_distinct(nodes: &[Node]) -> Result<(), Failure> {
    let mut seen = std::collections::BTreeSet::new();
    for Node { name, peer, client, .. } in nodes {
        for item in [format!("the name {name}"), format!("the address {peer}"), format!("the address {client}")] {
            if let Some(item) = seen.replace(item) {
                return Err(Failure::usage(format!("{item} is used twice; choose another one")));
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_listens_on_all_interfaces_unless_its_host_is_loopback() {
        for (text, listen, url) in [
            ("a=DB.example,zone=dc1", "0.0.0.0:7481", "https://db.example:7480"),
            ("a=fd00::1,client-port=443", "[::]:7481", "https://[fd00::1]:443"),
            ("a=127.0.0.2,peer-port=9", "127.0.0.2:9", "https://127.0.0.2:7480"),
        ] {
            let settings = text.parse::<Node>().unwrap().settings();
            let settings = NodeSettings::from_toml(&settings, std::path::Path::new("quorate.toml")).unwrap();
            assert_eq!(Node::of(&settings).unwrap().client_url(), url);
            assert_eq!(settings.peer_addr.unwrap().to_string(), listen);
        }
    }
}
