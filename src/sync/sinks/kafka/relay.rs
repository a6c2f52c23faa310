//! Connects Kafka's client through `net::names`.
//!
//! The client resolves names itself, and tries their addresses in turn without a timeout. Its only hook is a SOCKS5
//! proxy (RFC 1928), so each sink runs one on the loopback interface. TLS and SASL pass through it.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, BufRead as _, BufReader};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt as _, stream};
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, copy_bidirectional};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

use crate::host;
use crate::net::names::{Names, Server};

const VERSION: u8 = 5;
const NO_AUTHENTICATION: u8 = 0;
/// The start of a request to connect to a host name. The client sends an IP address as a name too.
const CONNECT_TO_NAME: [u8; 4] = [VERSION, 1, 0, 3];
const SUCCEEDED: u8 = 0;
const HOST_UNREACHABLE: u8 = 4;

/// Linux lists each socket here, with its user.
const SOCKET_TABLE: &str = "/proc/self/net/tcp";

/// The most connections that share one reading of [`SOCKET_TABLE`], which is slow on a busy node.
const ACCEPTED_MAX: usize = 256;

/// The time for a TCP connection to a broker, without the first lookup of its name.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// The pause after a failed accept, as at the limit of open files.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// A proxy for one client. Dropping it closes its connections.
pub(super) struct Relay {
    pub(super) address: SocketAddr,
    dialer: Dialer,
    _task: JoinSet<()>,
}

/// What has happened to a relay's connections.
#[derive(Default)]
struct Attempts {
    /// Why the last connection to a broker failed. SOCKS5 gives the client only a code.
    last_error: Option<String>,
    /// The address at which each host was last reached.
    reached: BTreeMap<String, IpAddr>,
    may_need_ipv6: bool,
}

/// What each connection of a relay needs.
#[derive(Clone)]
struct Dialer {
    names: Names,
    server: Server,
    attempts: Arc<Mutex<Attempts>>,
}

impl Relay {
    pub(super) async fn start(names: Names, server: Server) -> io::Result<Self> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let address = listener.local_addr()?;
        let dialer = Dialer { names, server, attempts: Arc::default() };
        let mut task = JoinSet::new();
        task.spawn(serve(listener, address.port(), dialer.clone()));
        Ok(Self { address, dialer, _task: task })
    }

    /// Replaces the client's error for a failed connection, which describes only the proxy, with the cause.
    pub(super) fn explain(&self, error: String) -> String {
        match &self.dialer.attempts.lock().last_error {
            Some(cause) if error.contains("SOCKS5") => format!("Kafka can't be reached: {cause}"),
            _ => error,
        }
    }

    /// Whether a broker seems to have an IPv6 address. The client cuts that at its colons when it calls a proxy.
    pub(super) fn may_need_ipv6(&self) -> bool {
        self.dialer.attempts.lock().may_need_ipv6
    }

    /// Makes the next relay prefer other addresses. One that accepts connections may still hang, or be another server.
    pub(super) fn demote_addresses(&self) {
        self.dialer.attempts.lock().reached.iter().for_each(|(host, ip)| self.dialer.names.demote(host, *ip));
    }
}

async fn serve(listener: TcpListener, port: u16, dialer: Dialer) {
    let accepts = stream::poll_fn(|context| listener.poll_accept(context).map(Some));
    let mut accepts = accepts.ready_chunks(ACCEPTED_MAX);
    let mut connections = JoinSet::new();
    while let Some(accepted) = accepts.next().await {
        while connections.try_join_next().is_some() {}
        if accepted.iter().any(Result::is_err) {
            tokio::time::sleep(ACCEPT_PAUSE).await;
        }
        // The client can't send a password, and other users of this machine must not connect as this node.
        let Ok(own_ports) = host::blocking(move || ports_of_this_user(port)).await else { return };
        for (client, from) in accepted.into_iter().flatten() {
            let is_own = |ports: &BTreeSet<u16>| from.ip() == Ipv4Addr::LOCALHOST && ports.contains(&from.port());
            if own_ports.as_ref().is_none_or(is_own) {
                connections.spawn(dialer.clone().relay(client));
            }
        }
    }
}

impl Dialer {
    async fn relay(self, mut client: TcpStream) -> io::Result<()> {
        client.set_nodelay(true)?;
        // The client closes the connection if what follows the first colon is not a port.
        let request = read_request(&mut client).await;
        let (host, port) = request.inspect_err(|_| self.attempts.lock().may_need_ipv6 = true)?;
        let mut broker = match self.connect(&host, port).await {
            Ok(broker) => broker,
            Err(error) => {
                self.note_failure(&host, port, &error);
                return reply(&mut client, HOST_UNREACHABLE).await;
            }
        };
        self.attempts.lock().reached.insert(host, broker.peer_addr()?.ip());
        broker.set_nodelay(true)?;
        reply(&mut client, SUCCEEDED).await?;
        copy_bidirectional(&mut client, &mut broker).await.map(drop)
    }

    async fn connect(&self, host: &str, port: u16) -> io::Result<TcpStream> {
        // The resolver would take a number for an IPv4 address.
        if host.bytes().all(|byte| byte.is_ascii_digit()) {
            return Err(io::ErrorKind::InvalidInput.into());
        }
        self.names.prepare(host, self.server).await?;
        let silent = |_| io::Error::other(format!("no response within {} s", CONNECT_TIMEOUT.as_secs()));
        tokio::time::timeout(CONNECT_TIMEOUT, self.names.connect(host, port, self.server)).await.map_err(silent)?
    }

    fn note_failure(&self, host: &str, port: u16, error: &io::Error) {
        let mut attempts = self.attempts.lock();
        attempts.last_error = Some(format!("{host}:{port}: {error}"));
        attempts.may_need_ipv6 |= u16::from_str_radix(host.trim_start_matches('['), 16).is_ok();
    }
}

/// The host and port that the client asks for.
async fn read_request(client: &mut TcpStream) -> io::Result<(String, u16)> {
    let _version = client.read_u8().await?;
    let _methods = read_field(client).await?;
    client.write_all(&[VERSION, NO_AUTHENTICATION]).await?;
    if client.read_u32().await?.to_be_bytes() != CONNECT_TO_NAME {
        return Err(io::ErrorKind::Unsupported.into());
    }
    let host = String::from_utf8(read_field(client).await?).map_err(io::Error::other)?;
    Ok((host, client.read_u16().await?))
}

/// Reads a length of one byte, and that many bytes.
async fn read_field(client: &mut TcpStream) -> io::Result<Vec<u8>> {
    let mut field = vec![0; client.read_u8().await?.into()];
    client.read_exact(&mut field).await?;
    Ok(field)
}

async fn reply(client: &mut TcpStream, code: u8) -> io::Result<()> {
    // The client ignores the bound address, so it is 0.0.0.0:0.
    client.write_all(&[VERSION, code, 0, 1, 0, 0, 0, 0, 0, 0]).await
}

/// The ports from which this user is connected to a relay; `None` if the system has no [`SOCKET_TABLE`].
fn ports_of_this_user(relay_port: u16) -> Option<BTreeSet<u16>> {
    let table = match std::fs::File::open(SOCKET_TABLE) {
        Ok(table) => table,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return None,
        Err(_) => return Some(BTreeSet::new()),
    };
    let user = rustix::process::geteuid().as_raw();
    let rows = BufReader::new(table).lines().map_while(Result::ok);
    Some(rows.filter_map(|row| client_port(&row, relay_port, user)).collect())
}

/// The local port in a row of [`SOCKET_TABLE`], if it is an open connection of this user to the relay.
fn client_port(row: &str, relay_port: u16, user: u32) -> Option<u16> {
    const ESTABLISHED: &str = "01";
    let loopback = format!("{:08X}:", u32::from_ne_bytes(Ipv4Addr::LOCALHOST.octets()));
    let port = |address: &str| u16::from_str_radix(address.strip_prefix(&loopback)?, 16).ok();
    let [_, local, remote, ESTABLISHED, _, _, _, owner, ..] = row.split_whitespace().collect::<Vec<_>>()[..] else {
        return None;
    };
    port(local).filter(|_| port(remote) == Some(relay_port) && owner.parse() == Ok(user))
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn connect(relay: &Relay, host: &str, port: u16) -> (TcpStream, u8) {
        let mut client = TcpStream::connect(relay.address).await.unwrap();
        let greeting = [VERSION, 1, NO_AUTHENTICATION];
        let request = [&greeting[..], &CONNECT_TO_NAME, &[host.len() as u8], host.as_bytes(), &port.to_be_bytes()];
        client.write_all(&request.concat()).await.unwrap();
        let mut replies = [0; 12];
        client.read_exact(&mut replies).await.unwrap();
        (client, replies[3])
    }

    #[tokio::test]
    async fn the_relay_reaches_the_working_address_of_a_name_and_keeps_the_reason_of_a_failure() {
        let broker = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = broker.local_addr().unwrap().port();
        let names = Names::new(|host, callback| match host {
            "broker.test" => callback(Ok(vec!["[::1]:0".parse().unwrap(), "127.0.0.1:0".parse().unwrap()])),
            _ => callback(Err(crate::net::names::LookupError::NotFound("no such name".into()))),
        });
        let relay = Relay::start(names, Server::Unverified).await.unwrap();
        let (mut client, code) = connect(&relay, "broker.test", port).await;
        assert_eq!(code, SUCCEEDED);
        let (mut accepted, _) = broker.accept().await.unwrap();
        client.write_u8(7).await.unwrap();
        assert_eq!(accepted.read_u8().await.unwrap(), 7);

        assert_eq!(connect(&relay, "gone.test", 9092).await.1, HOST_UNREACHABLE);
        assert_eq!(relay.explain("SOCKS5".into()), "Kafka can't be reached: gone.test:9092: no such name");
        assert!(!relay.may_need_ipv6());
        assert_eq!((connect(&relay, "fd00", 10).await.1, relay.may_need_ipv6()), (HOST_UNREACHABLE, true));

        relay.demote_addresses();
        assert!(relay.dialer.names.resolve("broker.test", Server::Unverified).await.unwrap()[0].is_ipv6());
        drop(relay);
        assert!(accepted.read_u8().await.is_err(), "the connection ends with the relay");
    }

    #[test]
    #[cfg(target_endian = "little")]
    fn only_open_connections_of_the_same_user_are_relayed() {
        let row = |state, user| format!("  7: 0100007F:A001 0100007F:2382 {state} 0:0 00:0 0  {user}  0 4711 1");
        assert_eq!(client_port(&row("01", 999), 9090, 999), Some(0xA001));
        assert_eq!(client_port(&row("01", 1000), 9090, 999), None);
        assert_eq!(client_port(&row("01", 999), 9091, 999), None);
        assert_eq!(client_port(&row("06", 0), 9090, 0), None, "a closed socket is listed as root's");
    }
}
