//! Binds ports and accepts connections.
//!
//! A connection that fails before it is accepted is ignored. If the system is short of resources, accepting pauses
//! briefly.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use tokio::net::{TcpListener, TcpSocket, TcpStream, lookup_host};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

/// The length of the kernel's accept queue. The kernel drops further connection attempts, and clients retry only after
/// a second, so a burst must fit. The kernel may apply a lower limit.
const BACKLOG: u32 = 4_096;

/// The pause after a failed accept, usually for lack of file descriptors or memory. It prevents a busy loop.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// Resolves `address`, and listens on the first result that can be bound.
pub(crate) async fn listen(address: &str) -> io::Result<TcpListener> {
    let mut last = io::Error::new(io::ErrorKind::InvalidInput, "the name has no address");
    for address in lookup_host(address).await? {
        let socket = if address.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
        // Allows binding while connections of a previous process linger on the port.
        socket.set_reuseaddr(true)?;
        match socket.bind(address).and_then(|()| socket.listen(BACKLOG)) {
            Ok(listener) => return Ok(listener),
            Err(error) => last = error,
        }
    }
    Err(last)
}

/// Returns the next connection and its remote address; `None` after `shutdown`.
pub(crate) async fn accept(listener: &TcpListener, shutdown: &CancellationToken) -> Option<(TcpStream, SocketAddr)> {
    loop {
        match shutdown.run_until_cancelled(listener.accept()).await? {
            Ok(accepted) => return Some(accepted),
            Err(error) if is_connection_error(error.kind()) => {
                tracing::debug!(%error, "connection aborted before it was accepted");
            }
            Err(error) => {
                let port = listener.local_addr().map_or(0, |address| address.port());
                tracing::warn!(%error, port, "can't accept a connection");
                shutdown.run_until_cancelled(sleep(ACCEPT_PAUSE)).await?;
            }
        }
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
