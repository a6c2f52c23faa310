//! TCP ports for nodes that a test starts later, or restarts.

use std::net::UdpSocket;
use std::ops::Range;

use parking_lot::Mutex;
use tokio::net::TcpSocket;

/// Below the ephemeral range, so that no outgoing connection takes a port before its node listens.
const PORTS: Range<u16> = 21_000..31_000;

/// The UDP port with the same number keeps every other test from choosing a port, until this process exits.
static RESERVED: Mutex<Vec<UdpSocket>> = Mutex::new(Vec::new());

fn try_reserve(port: u16) -> Option<UdpSocket> {
    let reservation = UdpSocket::bind(("127.0.0.1", port)).ok()?;
    // Bind without listening: a child that was just forked would inherit a listening socket until its `exec`.
    let probe = TcpSocket::new_v4().unwrap();
    probe.set_reuseaddr(true).unwrap();
    probe.bind(([127, 0, 0, 1], port).into()).ok().map(|()| reservation)
}

/// The first of `count` consecutive free ports.
pub(crate) fn reserve(count: u16) -> u16 {
    for _ in PORTS {
        let first = rand::random_range(PORTS);
        if let Some(sockets) = (first..first + count).map(try_reserve).collect::<Option<Vec<_>>>() {
            RESERVED.lock().extend(sockets);
            return first;
        }
    }
    panic!("no {count} free ports in {PORTS:?}");
}
