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

/// Connections that the system keeps until they are accepted. What comes beyond it is dropped, and tried again by the
/// client's system only after a second; a crowd that comes all at once must fit. The system may set a lower limit.
const BACKLOG: u32 = 4_096;

/// The pause after the system could not give a connection (no descriptors or memory left, as a rule), so as not to spin.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// Listens on the first of a name's addresses that can be had.
pub(crate) async fn listen(address: &str) -> io::Result<TcpListener> {
    let mut last = io::Error::new(io::ErrorKind::InvalidInput, "the name has no address");
    for address in lookup_host(address).await? {
        let socket = if address.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
        // A port that a process of before has left connections on can be taken at once.
        socket.set_reuseaddr(true)?;
        match socket.bind(address).and_then(|()| socket.listen(BACKLOG)) {
            Ok(listener) => return Ok(listener),
            Err(error) => last = error,
        }
    }
    Err(last)
}

/// The next connection, with who opened it; `None` from `shutdown` on.
pub(crate) async fn accept(listener: &TcpListener, shutdown: &CancellationToken) -> Option<(TcpStream, SocketAddr)> {
    loop {
        match shutdown.run_until_cancelled(listener.accept()).await? {
            Ok(accepted) => return Some(accepted),
            // The one connection is gone, the listener is well.
            Err(error) if of_one_connection(error.kind()) => {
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

/// Limits the bytes that the kernel queues without having sent them. It would otherwise accept megabytes and report the socket
/// writable only when a third of them is gone, so a slow reader would look like one that has stopped.
pub(crate) fn limit_unsent(stream: &TcpStream) {
    #[cfg(target_os = "linux")]
    let _ = socket2::SockRef::from(stream).set_tcp_notsent_lowat(128 * 1024);
    #[cfg(not(target_os = "linux"))]
    let _ = stream;
}

/// Whether a failed accept is about the connection and not about the listener or the system.
fn of_one_connection(kind: io::ErrorKind) -> bool {
    use io::ErrorKind::{ConnectionAborted, ConnectionRefused, ConnectionReset};
    matches!(kind, ConnectionAborted | ConnectionRefused | ConnectionReset)
}
