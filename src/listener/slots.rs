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
use crate::net::{ConnectionSlot, ConnectionSlots, ExceededLimit, Limiter, Permit};

/// The gRPC calls that share one slot. The first ones of a connection use the slot of the connection.
const CALLS_PER_SLOT: usize = 16;

/// What may be asked for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SlotKind {
    Regular,
    /// One request, and only about the node.
    Spare,
    /// Nothing: the listener is full.
    None,
    /// Nothing: it came in the clear, and all must be encrypted.
    Plaintext,
}

/// What a seat takes up; given back on drop.
pub(super) enum SlotGuard {
    Regular(#[expect(dead_code, reason = "held for its drop")] ConnectionSlot),
    Spare(#[expect(dead_code, reason = "held for its drop")] (Permit, Connection)),
}

/// Where all connections of a listener find room, and their requests.
#[derive(Clone)]
pub(super) struct SlotPool {
    regular: Arc<ConnectionSlots>,
    spare: Limiter,
    /// What is waited for at the end.
    pub(super) tasks: TaskTracker,
}

impl SlotPool {
    pub(super) fn new(config: &ApiConfig) -> Self {
        Self {
            regular: ConnectionSlots::new(
                ConnectionKind::Client,
                config.connections_max,
                config.connections_per_ip_max,
            ),
            spare: Limiter::new(config.spare_connections, ()),
            tasks: TaskTracker::new(),
        }
    }

    /// A seat for whoever comes from this address, and the limit that it is over if it is no regular one.
    pub(super) fn take(&self, ip: IpAddr) -> (Option<SlotGuard>, SlotKind, Option<ExceededLimit>) {
        let full = match self.regular.take(ip) {
            Ok(place) => return (Some(SlotGuard::Regular(place)), SlotKind::Regular, None),
            Err(full) => full,
        };
        let pass = self.spare.enter(1).ok();
        match pass.and_then(|pass| Some((pass, Connection::admit(ConnectionKind::Spare)?))) {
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
