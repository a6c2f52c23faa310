//! Replaces port 0 in etcd's listen URLs with a free port, and advertises that port.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};

use socket2::{Domain, Socket, Type};

use super::flags::Flags;
use crate::config::error::ConfigError;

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

pub(super) fn choose(flags: &mut Flags) -> Result<ChosenPorts, ConfigError> {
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
