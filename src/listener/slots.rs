//! Regular and spare slots of the client listener.
//!
//! Each connection takes a slot, and on HTTP/2 so does each request. gRPC calls share slots, because one client
//! keeps hundreds of them open. Dropping the guard releases the slot.

use std::net::IpAddr;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio_util::task::TaskTracker;

use crate::api::ApiConfig;
use crate::host::files::{Connection, ConnectionKind};
use crate::net::{CONNECTION_BYTES, ConnectionSlot, ConnectionSlots, ExceededLimit, Limiter, Permit};

/// How many gRPC calls share one slot. A connection's first calls use the connection's own slot.
const CALLS_PER_SLOT: usize = 16;

/// Which requests a connection may send.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SlotKind {
    Regular,
    /// One health check or admin request.
    Spare,
    /// No request is served, because the listener is full.
    None,
    /// No request is served, because the connection is plaintext and TLS is required.
    Plaintext,
}

/// Holds a slot, and releases it on drop.
pub(super) enum SlotGuard {
    Regular(#[expect(dead_code, reason = "held for its drop")] (ConnectionSlot, Option<Permit>)),
    Spare(#[expect(dead_code, reason = "held for its drop")] (Permit, Connection)),
}

/// The slots for all connections of a listener, and for their HTTP/2 requests.
#[derive(Clone)]
pub(super) struct SlotPool {
    regular: Arc<ConnectionSlots>,
    spare: Limiter,
    /// Counts the memory of the regular slots.
    memory: Option<Limiter>,
    /// The tasks that shutdown waits for.
    pub(super) tasks: TaskTracker,
}

impl SlotPool {
    pub(super) fn new(config: &ApiConfig, memory: Option<Limiter>) -> Self {
        Self {
            regular: ConnectionSlots::new(
                ConnectionKind::Client,
                config.connections_max,
                config.connections_per_ip_max,
            ),
            spare: Limiter::new(config.spare_connections, ()),
            memory,
            tasks: TaskTracker::new(),
        }
    }

    /// Takes a slot for a client at this address. If no regular slot is free, also returns the limit that was exceeded.
    pub(super) fn take(&self, ip: IpAddr) -> (Option<SlotGuard>, SlotKind, Option<ExceededLimit>) {
        let full = match self.regular.take(ip) {
            Ok(slot) => {
                let memory = self.memory.as_ref().map(|memory| memory.enter_over_limit(CONNECTION_BYTES));
                return (Some(SlotGuard::Regular((slot, memory))), SlotKind::Regular, None);
            }
            Err(full) => full,
        };
        let permit = self.spare.enter(1).ok();
        match permit.and_then(|permit| Some((permit, Connection::admit(ConnectionKind::Spare)?))) {
            Some(spare) => (Some(SlotGuard::Spare(spare)), SlotKind::Spare, Some(full)),
            None => (None, SlotKind::None, Some(full)),
        }
    }
}

/// What one HTTP/2 request holds.
pub(super) enum RequestSlot {
    Own(#[expect(dead_code, reason = "held for its drop")] Option<SlotGuard>),
    Shared(SharedSlots),
}

/// The slots of the gRPC calls of one connection that has a regular slot.
#[derive(Clone, Default)]
pub(super) struct SharedSlots(Arc<Mutex<Calls>>);

#[derive(Default)]
struct Calls {
    count: usize,
    slots: Vec<SlotGuard>,
}

impl SharedSlots {
    /// A share of a slot for one more call.
    pub(super) fn take(&self, pool: &SlotPool, ip: IpAddr) -> (RequestSlot, SlotKind) {
        let mut calls = self.0.lock();
        if calls.count == (calls.slots.len() + 1) * CALLS_PER_SLOT {
            match pool.take(ip) {
                (Some(slot), SlotKind::Regular, _) => calls.slots.push(slot),
                (slot, kind, _) => return (RequestSlot::Own(slot), kind),
            }
        }
        calls.count += 1;
        (RequestSlot::Shared(self.clone()), SlotKind::Regular)
    }
}

impl Drop for RequestSlot {
    fn drop(&mut self) {
        let Self::Shared(shared) = self else { return };
        let mut calls = shared.0.lock();
        calls.count -= 1;
        if calls.count <= calls.slots.len() * CALLS_PER_SLOT {
            calls.slots.pop();
        }
    }
}
