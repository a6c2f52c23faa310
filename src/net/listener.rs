//! Binds ports and Unix sockets, and accepts connections.
//!
//! A connection that fails before it is accepted is ignored. If the system is short of resources, accepting pauses
//! briefly.

use std::future::poll_fn;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::Path;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::net::{TcpListener, TcpSocket, TcpStream, UnixListener, lookup_host};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::unix::{self, SocketFile};

/// The length of the kernel's accept queue. The kernel drops further connection attempts, and clients retry only after
/// a second, so a burst must fit. The kernel may apply a lower limit.
const BACKLOG: u32 = 4_096;

/// The pause after a failed accept, usually for lack of file descriptors or memory. It prevents a busy loop.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// Resolves `address`, and listens on the first result that can be bound.
pub(crate) async fn listen(address: &str) -> io::Result<TcpListener> {
    listen_on_first(lookup_host(address).await?.collect())
}

/// As [`listen`], but on IPv4 if the name has such an address, as etcd does. Clients of a member on
/// `localhost` dial 127.0.0.1.
pub(crate) async fn listen_preferring_ipv4(address: &str) -> io::Result<TcpListener> {
    let mut addresses: Vec<_> = lookup_host(address).await?.collect();
    // An IPv4 port that is taken must be an error, and not a reason to listen on IPv6.
    if addresses.iter().any(SocketAddr::is_ipv4) {
        addresses.retain(SocketAddr::is_ipv4);
    }
    listen_on_first(addresses)
}

/// Listens on IPv4 and, if the machine has it, on IPv6. etcd does so for both `0.0.0.0` and `[::]`.
pub(crate) fn listen_on_all_addresses(port: u16) -> io::Result<TcpListener> {
    let dual_stack = TcpSocket::new_v6().and_then(|socket| {
        socket2::SockRef::from(&socket).set_only_v6(false)?;
        bind(socket, (Ipv6Addr::UNSPECIFIED, port).into())
    });
    dual_stack.or_else(|_| bind(TcpSocket::new_v4()?, (Ipv4Addr::UNSPECIFIED, port).into()))
}

fn listen_on_first(addresses: Vec<SocketAddr>) -> io::Result<TcpListener> {
    let mut last = io::Error::new(io::ErrorKind::InvalidInput, "the name has no address");
    for address in addresses {
        let socket = if address.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
        match bind(socket, address) {
            Ok(listener) => return Ok(listener),
            Err(error) => last = error,
        }
    }
    Err(last)
}

fn bind(socket: TcpSocket, address: SocketAddr) -> io::Result<TcpListener> {
    // Allows binding while connections of a previous process linger on the port.
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(BACKLOG)
}

/// The schemes of a socket's listen URLs.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Schemes {
    /// The member's TLS settings apply, if it has any.
    pub(crate) tls: bool,
    /// Plaintext is served, whatever those settings are.
    pub(crate) plaintext: bool,
}

impl Schemes {
    /// The schemes of an address that is given without a URL.
    pub(crate) const DEFAULT: Self = Self { tls: true, plaintext: false };
}

/// A new connection, with the [`Schemes`] of its socket.
pub(crate) struct Accepted {
    /// A connection to a Unix socket has no addresses and no TCP options.
    pub(crate) stream: TcpStream,
    /// 127.0.0.1:0 on a Unix socket.
    pub(crate) from: SocketAddr,
    pub(crate) uses_tls: bool,
    pub(crate) allows_plaintext: bool,
}

impl Accepted {
    /// Whether the caller is on this machine: on a Unix socket, on loopback, or at the address that it has called.
    pub(crate) fn is_local(&self) -> bool {
        let from = self.from.ip();
        from.is_loopback() || self.stream.local_addr().is_ok_and(|own| own.ip().to_canonical() == from)
    }

    pub(crate) fn is_unix(&self) -> bool {
        self.from.port() == 0
    }
}

enum Socket {
    Tcp(TcpListener),
    /// The file is dropped first, while no other process can take it for a stale one.
    Unix(SocketFile, UnixListener),
}

impl Socket {
    fn poll_accept(&self, cx: &mut Context<'_>) -> Poll<io::Result<(TcpStream, SocketAddr)>> {
        match self {
            Self::Tcp(listener) => listener.poll_accept(cx),
            Self::Unix(_, listener) => listener.poll_accept(cx).map(|accepted| {
                let stream = unix::into_tcp_stream(accepted?.0)?;
                Ok((stream, (Ipv4Addr::LOCALHOST, 0).into()))
            }),
        }
    }

    fn tcp_address(&self) -> Option<SocketAddr> {
        match self {
            Self::Tcp(listener) => listener.local_addr().ok(),
            Self::Unix(..) => None,
        }
    }
}

/// The sockets of one accept loop. They share its connection limits.
#[derive(Default)]
pub(crate) struct Listeners {
    sockets: Vec<(Socket, Schemes)>,
    /// The socket that was polled last. Taking turns keeps a busy socket from starving the others.
    last: usize,
}

impl From<TcpListener> for Listeners {
    fn from(listener: TcpListener) -> Self {
        Self { sockets: vec![(Socket::Tcp(listener), Schemes::DEFAULT)], last: 0 }
    }
}

impl Listeners {
    pub(crate) fn add_tcp(&mut self, listener: TcpListener, schemes: Schemes) {
        self.sockets.push((Socket::Tcp(listener), schemes));
    }

    pub(crate) async fn add_unix(&mut self, path: &Path, schemes: Schemes) -> io::Result<()> {
        let (file, listener) = unix::listen(path).await?;
        self.sockets.push((Socket::Unix(file, listener), schemes));
        Ok(())
    }

    pub(crate) fn tcp_addresses(&self) -> impl Iterator<Item = SocketAddr> {
        self.sockets.iter().filter_map(|(socket, _)| socket.tcp_address())
    }

    /// The address of each socket, or `None` for a Unix socket, with its schemes.
    pub(crate) fn sockets(&self) -> impl Iterator<Item = (Option<SocketAddr>, Schemes)> {
        self.sockets.iter().map(|(socket, schemes)| (socket.tcp_address(), *schemes))
    }

    /// Registers the sockets with the runtime that the caller has entered.
    pub(crate) fn move_to_current_runtime(self) -> io::Result<Self> {
        let mut moved = Self::default();
        for (socket, schemes) in self.sockets {
            let socket = match socket {
                Socket::Tcp(listener) => Socket::Tcp(TcpListener::from_std(listener.into_std()?)?),
                Socket::Unix(file, listener) => Socket::Unix(file, UnixListener::from_std(listener.into_std()?)?),
            };
            moved.sockets.push((socket, schemes));
        }
        Ok(moved)
    }

    /// Returns the next connection; `None` after `shutdown`.
    pub(crate) async fn accept(&mut self, shutdown: &CancellationToken) -> Option<Accepted> {
        loop {
            let accepted = shutdown.run_until_cancelled(poll_fn(|cx| self.poll_accept(cx))).await?;
            let (socket, schemes) = &self.sockets[self.last];
            match accepted {
                Ok((stream, mut from)) => {
                    from.set_ip(from.ip().to_canonical());
                    return Some(Accepted { stream, from, uses_tls: schemes.tls, allows_plaintext: schemes.plaintext });
                }
                Err(error) if is_connection_error(error.kind()) => {
                    tracing::debug!(%error, "connection aborted before it was accepted");
                }
                Err(error) => {
                    let port = socket.tcp_address().map(|address| address.port());
                    tracing::warn!(%error, port, "can't accept a connection");
                    shutdown.run_until_cancelled(sleep(ACCEPT_PAUSE)).await?;
                }
            }
        }
    }

    fn poll_accept(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<(TcpStream, SocketAddr)>> {
        for _ in 0..self.sockets.len() {
            self.last = (self.last + 1) % self.sockets.len();
            if let Poll::Ready(accepted) = self.sockets[self.last].0.poll_accept(cx) {
                return Poll::Ready(accepted);
            }
        }
        Poll::Pending
    }
}

/// Limits the bytes that the kernel queues without having sent them. It would otherwise accept megabytes and report the
/// socket writable only when a third of them is gone, so a slow reader would look like one that has stopped.
pub(crate) fn limit_unsent(stream: &TcpStream) {
    #[cfg(target_os = "linux")]
    let _ = socket2::SockRef::from(stream).set_tcp_notsent_lowat(128 * 1024);
    #[cfg(not(target_os = "linux"))]
    let _ = stream;
}

/// Whether a failed accept is about the connection and not about the listener or the system.
fn is_connection_error(kind: io::ErrorKind) -> bool {
    use io::ErrorKind::{ConnectionAborted, ConnectionRefused, ConnectionReset};
    matches!(kind, ConnectionAborted | ConnectionRefused | ConnectionReset)
}
