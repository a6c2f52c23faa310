//! A member as `init --node` describes it, and the settings that are its own.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::str::FromStr;

use crate::cli::Failure;
use crate::config::NodeSettings;
use crate::types::{HostPort, InvalidValue, Name};

/// A member's name, advertised addresses and zone.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Node {
    pub(super) name: Name,
    pub(super) peer: HostPort,
    pub(super) client: HostPort,
    pub(super) zone: Option<Name>,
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
        let mut zone = None;
        let mut client_port = None;
        let mut peer_port = None;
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
        let client_port = client.port();
        let peer_port = peer.port();
        let addresses =
            |host: &str| format!("client_addr = \"{host}:{client_port}\"\npeer_addr = \"{host}:{peer_port}\"");
        // Behind NAT, the advertised address is not one of the machine's.
        let listen = match self.host().parse::<IpAddr>() {
            _ if HostPort::names_loopback(&peer.to_string()) => addresses(peer.host()),
            Ok(IpAddr::V4(_)) => addresses("0.0.0.0"),
            Ok(IpAddr::V6(_)) => addresses("[::]"),
            // A name can have addresses of either family. These URLs mean IPv4, and also IPv6 if the machine has it.
            Err(_) => {
                format!(
                    "client_listen = \"https://0.0.0.0:{client_port}\"\npeer_listen = \"https://0.0.0.0:{peer_port}\""
                )
            }
        };
        let zone = zone.as_ref().map(|zone| format!("zone = \"{zone}\"\n")).unwrap_or_default();
        format!(
            "name = \"{name}\"\n{zone}{listen}\n\
             advertise_client_url = \"https://{client}\"\nadvertise_peer_addr = \"{peer}\"\n"
        )
    }
}

/// Fails if a name or an address is used twice.
pub(super) fn check_distinct(nodes: &[Node]) -> Result<(), Failure> {
    let mut seen = BTreeSet::new();
    for Node { name, peer, client, .. } in nodes {
        for item in [format!("the name {name}"), format!("the address {peer}"), format!("the address {client}")] {
            if let Some(item) = seen.replace(item) {
                return Err(Failure::usage(format!("{item} is used twice; choose another one")));
            }
        }
    }
    Ok(())
}

/// Fails unless the nodes are two equal sites, which a witness can decide between.
pub(super) fn check_two_sites(nodes: &[Node]) -> Result<(), Failure> {
    let mut zones = BTreeMap::<&str, usize>::new();
    for Node { name, zone, .. } in nodes {
        let missing =
            || Failure::usage(format!("--witness needs each node's site, but {name} has none; add zone=ZONE"));
        *zones.entry(zone.as_ref().ok_or_else(missing)?.as_str()).or_default() += 1;
    }
    if matches!(zones.values().copied().collect::<Vec<usize>>().as_slice(), [1, 1] | [2, 2]) {
        return Ok(());
    }
    let sizes: Vec<String> = zones.iter().map(|(zone, count)| format!("{count} in {zone}")).collect();
    Err(Failure::usage(format!(
        "--witness needs two zones with 1+1 or 2+2 nodes, but there are {}; change the nodes, or omit --witness: \
         see docs/operate/topology.md",
        sizes.join(", ")
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_listens_on_all_interfaces_unless_its_host_is_loopback() {
        for (text, listen, url) in [
            ("a=DB.example,zone=dc1", "https://0.0.0.0:7481", "https://db.example:7480"),
            ("a=10.0.0.1", "0.0.0.0:7481", "https://10.0.0.1:7480"),
            ("a=fd00::1,client-port=443", "[::]:7481", "https://[fd00::1]:443"),
            ("a=127.0.0.2,peer-port=9", "127.0.0.2:9", "https://127.0.0.2:7480"),
        ] {
            let settings = text.parse::<Node>().unwrap().settings();
            let settings = NodeSettings::from_toml(&settings, std::path::Path::new("quorate.toml")).unwrap();
            assert_eq!(Node::of(&settings).unwrap().client_url(), url);
            let dual_stack = settings.peer_listen.map(|urls| urls.0[0].to_string());
            assert_eq!(dual_stack.or(settings.peer_addr.map(|address| address.to_string())).unwrap(), listen);
        }
    }

    #[test]
    fn a_witness_needs_two_zones_of_equal_size() {
        let check = |zones: &str| {
            let node = |(at, zone): (usize, char)| format!("n{at}=h{at},zone={zone}").parse::<Node>().unwrap();
            check_two_sites(&zones.chars().enumerate().map(node).collect::<Vec<_>>()).map_err(|error| error.to_string())
        };
        assert_eq!([check("ab"), check("abab")], [Ok(()), Ok(())]);
        assert!(check("aab").unwrap_err().contains("2 in a, 1 in b"));
        assert!(["aa", "abc", "aaabbb"].into_iter().all(|zones| check(zones).is_err()));
        assert!(check_two_sites(&["a=h".parse().unwrap()]).unwrap_err().to_string().contains("a has none"));
    }
}
