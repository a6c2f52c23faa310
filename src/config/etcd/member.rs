//! Translates etcd's flags for a member's name, directory, URLs and first start.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, ToSocketAddrs as _};
use std::path::PathBuf;

use socket2::{Domain, Socket, Type};

use super::Table;
use super::discovery::Discovery;
use super::flags::{Flag, Flags};
use super::urls::{NEEDS_TCP, dial_address, initial_members, listed_urls, preferred, urls, valid_name};
use crate::config::{ConfigError, invalid};
use crate::types::{HostPort, ListenUrl};

/// Longer than the interval of the probes between members.
const BOOTSTRAP_DELAY: &str = "2500ms";

/// etcd's default for `--initial-cluster-token`.
const DEFAULT_TOKEN: &str = "etcd-cluster";

/// What the translation of TLS needs to know about the member.
pub(super) struct Member {
    pub(super) data_dir: PathBuf,
    pub(super) has_client_tls: bool,
    pub(super) has_peer_tls: bool,
    pub(super) discovery: Option<Discovery>,
}

pub(super) fn translate(flags: &mut Flags, table: &mut Table) -> Result<Member, ConfigError> {
    let name = flags.take_or("name", "default").value;
    let directory = flags.take_or("data-dir", &format!("{name}.etcd"));
    let name = valid_name(&name);
    let data_dir = PathBuf::from(&directory.value);
    table.set("name", name.as_str());
    table.copy("data_dir", Some(directory))?;
    let has_client_tls = clients(flags, table)?;
    let (has_peer_tls, discovery) = peers(&name, flags, table)?;
    Ok(Member { data_dir, has_client_tls, has_peer_tls, discovery })
}

/// Returns whether any URL for clients or metrics uses TLS.
fn clients(flags: &mut Flags, table: &mut Table) -> Result<bool, ConfigError> {
    let mut listen = urls(&flags.take_or("listen-client-urls", "http://localhost:2379"))?;
    let has_gateway = flags.take_or("enable-grpc-gateway", "true").is_on()?;
    if !has_gateway {
        table.set("etcd_gateway", false);
    }
    let mut optional = |name: &str| flags.take(name).as_ref().map_or(Ok(Vec::new()), urls);
    let mut metrics = optional("listen-metrics-urls")?;
    let advertised = optional("advertise-client-urls")?;
    // Without the gateway, etcd's HTTP-only URLs give no access to keys.
    let http_only = if has_gateway { &mut listen } else { &mut metrics };
    http_only.extend(optional("listen-client-http-urls")?);
    if let Some((address, uses_tls)) = preferred(&advertised).or_else(|| preferred(&listen)) {
        table.set("advertise_client_url", format!("{}://{address}", if uses_tls { "https" } else { "http" }));
    }
    for (key, urls) in [("client_listen", &listen), ("metrics_listen", &metrics)] {
        if !urls.is_empty() {
            table.set(key, urls.iter().map(ToString::to_string).collect::<Vec<_>>().join(","));
        }
    }
    Ok(listen.iter().chain(&metrics).any(ListenUrl::uses_tls))
}

/// Returns whether members use TLS between each other, and the discovery that replaces a list of members.
fn peers(name: &str, flags: &mut Flags, table: &mut Table) -> Result<(bool, Option<Discovery>), ConfigError> {
    let listen = flags.take_or("listen-peer-urls", "http://localhost:2380");
    let advertised = flags.take("initial-advertise-peer-urls").unwrap_or_else(|| listen.clone());
    let (own, has_tls) = preferred(&urls(&advertised)?).ok_or_else(|| advertised.error(NEEDS_TCP))?;
    if !has_tls && urls(&listen)?.iter().any(ListenUrl::uses_tls) {
        return Err(advertised.error("the URL is plaintext, but a peer listener uses TLS; advertise the https URL"));
    }
    table.copy("peer_listen", Some(listen))?;
    if let Some(ip) = source_ip(flags, &urls(&advertised)?)? {
        table.set("peer_source_ip", ip.to_string());
    }

    let discovers = ["discovery", "discovery-srv", "discovery-endpoints"].iter().any(|flag| flags.get(flag).is_some());
    let list = flags.take_or("initial-cluster", "");
    let members = if list.value.is_empty() && !discovers {
        vec![(name.to_owned(), own.clone())]
    } else {
        initial_members(&list)?
    };
    // etcd accepts another spelling of the same address in the list, and the other members know only that one.
    let own = members.iter().find(|member| member.0 == name).map_or(own, |member| member.1.clone());
    let state = flags.take_or("initial-cluster-state", "new");
    let (key, entries): (_, Vec<_>) = match state.value.as_str() {
        "new" => ("initial_cluster", members.iter().map(|(name, address)| format!("{name}={address}")).collect()),
        "existing" => ("join", members.into_iter().map(|member| member.1).filter(|address| *address != own).collect()),
        other => return Err(state.error(format!("'{other}' is neither new nor existing"))),
    };
    let may_discover = key == "initial_cluster" && list.value.is_empty();
    let discovery = if may_discover { Discovery::take(flags, name, &advertised.value)? } else { None };
    // `etcdctl member add` prints no token, so a member that joins without one says nothing about its cluster's.
    if let Some(discovery) = &discovery {
        table.copy("initial_cluster_token", Some(discovery.token.clone()))?;
    } else if key == "initial_cluster" || flags.get("initial-cluster-token").is_some() {
        table.copy("initial_cluster_token", Some(flags.take_or("initial-cluster-token", DEFAULT_TOKEN)))?;
    }
    // kubeadm's first member lists only itself forever. A cluster at etcd's default address has no other machines.
    if key == "initial_cluster" && (entries.len() == 1 || discovery.is_some()) && !own.starts_with("localhost:") {
        table.set("bootstrap_delay", BOOTSTRAP_DELAY);
    }
    table.set("advertise_peer_addr", own);
    if !entries.is_empty() {
        table.copy(key, Some(Flag { value: entries.join(","), ..list }))?;
        // The node then joins only if it was added, so a removed member does not come back after a restart.
        if key == "join" {
            table.set("replaces", name);
        }
    }
    Ok((has_tls, discovery))
}

/// With the feature gate `SetMemberLocalAddr`, the first advertised IP address that is not on loopback.
fn source_ip(flags: &mut Flags, advertised: &[ListenUrl]) -> Result<Option<IpAddr>, ConfigError> {
    let Some(gates) = flags.get("feature-gates").cloned() else { return Ok(None) };
    let pairs = gates.value.split(',').filter_map(|gate| gate.split_once('='));
    let (own, others): (Vec<_>, Vec<_>) = pairs.partition(|(name, _)| name.trim() == "SetMemberLocalAddr");
    let Some((_, value)) = own.last() else { return Ok(None) };
    flags.take("feature-gates");
    flags.ignored.extend(others.iter().map(|(name, _)| format!("{}={}", gates.source, name.trim())));
    let is_on = Flag { value: value.trim().into(), source: gates.source }.is_on()?;
    let mut ips = advertised.iter().filter_map(|url| url.host_port()?.host().trim_matches(['[', ']']).parse().ok());
    Ok(ips.find(|ip: &IpAddr| is_on && !ip.is_loopback() && !ip.is_unspecified()))
}

/// If the member advertises only Unix sockets, writes their names as addresses. As in etcd, each is a file named
/// `HOST:PORT` in the working directory. Returns whether it does.
pub(super) fn name_peer_sockets(flags: &mut Flags) -> Result<bool, ConfigError> {
    let listen = flags.get("listen-peer-urls").cloned();
    let Some(advertised) = flags.get("initial-advertise-peer-urls").cloned().or(listen.clone()) else {
        return Ok(false);
    };
    let own = urls(&advertised)?;
    let listeners = listen.as_ref().map_or(Ok(Vec::new()), urls)?;
    let has_tcp = |urls: &[ListenUrl]| urls.iter().any(|url| url.host_port().is_some());
    if has_tcp(&own) {
        return Ok(false);
    }
    let listed = flags.get("initial-cluster").map_or(Ok(Vec::new()), listed_urls)?;
    if has_tcp(&listeners)
        || listed.iter().any(|(_, urls)| has_tcp(urls))
        || own.iter().any(|url| !listeners.contains(url))
    {
        return Err(advertised.error(
            "with a Unix socket, --listen-peer-urls must have the same URL, and no peer URL can use TCP; use one kind \
             for all members",
        ));
    }
    for url in own.iter().chain(listed.iter().flat_map(|(_, urls)| urls)).map(ToString::to_string) {
        let name = url.split_once("://").and_then(|(_, name)| name.parse::<HostPort>().ok());
        if name.is_none_or(|name| name.is_unspecified()) {
            return invalid(format!(
                "members can't call the peer URL {url}; name the socket like unix://localhost:2380, which is a file in \
                 the working directory"
            ));
        }
    }
    flags.insert("initial-advertise-peer-urls", &advertised.value, advertised.source);
    for flag in ["initial-advertise-peer-urls", "initial-cluster"] {
        flags.edit_items(flag, |item| Some(item.replace("unix://", "http://").replace("unixs://", "https://")));
    }
    Ok(true)
}

/// A flag for discovery that [`translate`] has left, if the node would bootstrap a cluster of one instead.
pub(super) fn overridden_discovery(flags: &Flags, table: &Table) -> Option<Flag> {
    table.0.get("initial_cluster")?.as_str().filter(|list| !list.contains(','))?;
    ["discovery-token", "discovery", "discovery-srv"].into_iter().find_map(|name| flags.get(name)).cloned()
}

/// This member's peer addresses, according to `--initial-cluster` and to `--initial-advertise-peer-urls`.
#[derive(Debug, Default)]
pub(super) struct PeerUrls {
    name: String,
    listed: Vec<String>,
    advertised: Vec<String>,
    listeners: Vec<ListenUrl>,
}

impl PeerUrls {
    pub(super) fn new(flags: &Flags) -> Result<Self, ConfigError> {
        let (Some(list), Some(advertised)) = (flags.get("initial-cluster"), flags.get("initial-advertise-peer-urls"))
        else {
            return Ok(Self::default());
        };
        let name = flags.get("name").map_or("default", |flag| &flag.value).to_owned();
        let own = listed_urls(list)?.into_iter().find(|member| member.0 == valid_name(&name)).unwrap_or_default();
        let [listed, advertised] =
            [own.1, urls(advertised)?].map(|urls| urls.iter().filter_map(dial_address).collect());
        let listeners = flags.get("listen-peer-urls").map_or(Ok(Vec::new()), urls)?;
        Ok(Self { name, listed, advertised, listeners })
    }

    /// The advertised address, if the list has another machine under this name. Either flag may be outdated, so the
    /// list wins if the node listens only at its address.
    pub(super) fn moved_to(&self) -> Option<HostPort> {
        if self.listens_at(&self.listed) && !self.listens_at(&self.advertised) {
            return None;
        }
        self.check().err()?;
        self.advertised.iter().min_by_key(|address| HostPort::names_loopback(address))?.parse().ok()
    }

    pub(super) fn disagreement(&self) -> Option<String> {
        let Self { name, listed, advertised, .. } = self;
        let other = listed.iter().find(|listed| !advertised.contains(listed))?;
        Some(format!(
            "--initial-cluster has {name} at {other}, but --initial-advertise-peer-urls has {}; each start may resolve \
             their host names to compare them, so give the present URL in both flags",
            advertised.join(",")
        ))
    }

    fn listens_at(&self, addresses: &[String]) -> bool {
        addresses.iter().filter_map(|address| address.parse::<HostPort>().ok()).any(|address| {
            let mut listeners = self.listeners.iter().filter_map(ListenUrl::host_port);
            listeners.any(|own| own.port() == address.port() && (own.is_unspecified() || own.host() == address.host()))
        })
    }

    /// Fails, as etcd does, if the list has another machine under this name. Both would bootstrap as that member.
    pub(super) fn check(&self) -> Result<(), ConfigError> {
        let Self { name, listed, advertised, .. } = self;
        let is_own = |listed| advertised.contains(listed) || advertised.iter().any(|own| may_be_same(own, listed));
        let Some(other) = listed.iter().find(|listed| !is_own(*listed)) else { return Ok(()) };
        invalid(format!(
            "--initial-cluster has {name} at {other}, but --initial-advertise-peer-urls has {}; give each member its own \
             --name, and the same URLs in both flags",
            advertised.join(",")
        ))
    }
}

/// A host name that does not resolve yet may be any address.
fn may_be_same(one: &str, other: &str) -> bool {
    match (one.to_socket_addrs(), other.to_socket_addrs()) {
        (Ok(mut one), Ok(other)) => one.any(|address| other.as_slice().contains(&address)),
        _ => true,
    }
}

/// Each flag with listen URLs, and the flags that advertise them.
const LISTENERS: [(&str, &[&str]); 4] = [
    ("listen-client-urls", &["advertise-client-urls"]),
    ("listen-client-http-urls", &[]),
    ("listen-metrics-urls", &[]),
    ("listen-peer-urls", &["initial-advertise-peer-urls", "initial-cluster"]),
];

/// The ports that were chosen.
#[derive(Debug, Default)]
pub(super) struct ChosenPorts {
    /// Bound, but not listening. On Linux, the node's listener can share such a port, and no other process is given it.
    reservations: Vec<Socket>,
    pub(super) has_peer_port: bool,
}

/// Replaces port 0 in etcd's listen URLs with a free port, and advertises that port.
pub(super) fn choose_ports(flags: &mut Flags) -> Result<ChosenPorts, ConfigError> {
    let mut chosen = ChosenPorts::default();
    let name = flags.get("name").map_or("default", |flag| flag.value.trim()).to_owned();
    for (listener, advertisers) in LISTENERS {
        let Some(flag) = flags.get(listener).cloned() else { continue };
        let mut ports = Vec::new();
        for _ in flag.value.split(',').filter(|url| has_port_zero(url)) {
            let (socket, port) =
                reserve().map_err(|error| flag.error(format!("can't find a free port: {error}; give a port")))?;
            chosen.reservations.push(socket);
            ports.push(port);
        }
        chosen.has_peer_port |= listener == "listen-peer-urls" && !ports.is_empty();
        for flag in advertisers.iter().chain([&listener]) {
            // The URLs of a flag get the ports in their order.
            let mut ports = ports.iter().cycle();
            flags.edit_items(flag, |item| {
                // The ports of the other members stay unknown, so they are refused later.
                let (member, url) = item.split_once('=').unwrap_or((&name, item));
                let (start, _) = item.rsplit_once(':').filter(|_| has_port_zero(url) && member.trim() == name)?;
                Some(format!("{start}:{}", ports.next()?))
            });
        }
    }
    if !cfg!(target_os = "linux") {
        chosen.reservations.clear();
    }
    Ok(chosen)
}

/// The name of a Unix socket may end with `:0` too.
fn has_port_zero(url: &str) -> bool {
    let url = url.trim().to_ascii_lowercase();
    url.starts_with("http") && url.trim_end_matches('/').ends_with(":0")
}

fn reserve() -> io::Result<(Socket, u16)> {
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None)?;
    socket.set_reuse_address(true)?;
    socket.bind(&SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0)).into())?;
    let address = socket.local_addr()?.as_socket().ok_or(io::ErrorKind::AddrNotAvailable)?;
    Ok((socket, address.port()))
}
