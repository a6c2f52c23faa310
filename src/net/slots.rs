//! Connection slots: limits in total, per address and by the file limit. Dropping a slot releases it.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;

use parking_lot::Mutex;
use prometheus_client::metrics::gauge::Gauge;

use crate::host::files::{Connection, ConnectionKind};

/// Which limit a connection is over.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ExceededLimit {
    Total,
    Address,
    /// The process's budget of file descriptors, which all listeners share.
    Files,
}

/// Counts connections, in total and by address.
#[derive(Debug)]
pub(crate) struct ConnectionSlots {
    kind: ConnectionKind,
    taken: Mutex<Counts>,
    total_max: usize,
    per_ip_max: usize,
}

#[derive(Debug, Default)]
struct Counts {
    total: usize,
    by_ip: HashMap<IpAddr, usize>,
}

/// The estimated memory of a client's slot: one connection, or 16 more gRPC calls on one.
pub(crate) const CONNECTION_BYTES: usize = 64 * 1024;

/// A connection's slot, released on drop.
#[derive(Debug)]
pub(crate) struct ConnectionSlot {
    slots: Arc<ConnectionSlots>,
    ip: IpAddr,
    _counted: Connection,
}

impl ConnectionSlots {
    pub(crate) fn new(kind: ConnectionKind, total_max: usize, per_ip_max: usize) -> Arc<Self> {
        Arc::new(Self { kind, taken: Mutex::default(), total_max, per_ip_max })
    }

    pub(crate) fn take(self: &Arc<Self>, ip: IpAddr) -> Result<ConnectionSlot, ExceededLimit> {
        // An IPv4-mapped IPv6 address counts as its IPv4 address.
        let ip = ip.to_canonical();
        let mut taken = self.taken.lock();
        if taken.total >= self.total_max {
            return Err(ExceededLimit::Total);
        }
        let of_ip = taken.by_ip.get(&ip).copied().unwrap_or_default();
        if of_ip >= self.per_ip_max {
            return Err(ExceededLimit::Address);
        }
        let counted = Connection::admit(self.kind).ok_or(ExceededLimit::Files)?;
        taken.by_ip.insert(ip, of_ip + 1);
        taken.total += 1;
        Ok(ConnectionSlot { slots: Arc::clone(self), ip, _counted: counted })
    }
}

impl Drop for ConnectionSlot {
    fn drop(&mut self) {
        let mut taken = self.slots.taken.lock();
        taken.total -= 1;
        if let Some(of_ip) = taken.by_ip.get_mut(&self.ip) {
            *of_ip -= 1;
            if *of_ip == 0 {
                taken.by_ip.remove(&self.ip);
            }
        }
    }
}

/// Increments a gauge and decrements it on drop, so that cancellation leaves the count correct.
pub(crate) struct GaugeGuard(Gauge);

impl GaugeGuard {
    pub(crate) fn new(gauge: Gauge) -> Self {
        gauge.inc();
        Self(gauge)
    }
}

impl Drop for GaugeGuard {
    fn drop(&mut self) {
        self.0.dec();
    }
}
