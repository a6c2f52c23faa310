//! Code shared by the client and peer listeners: binding, accepting, connection limits and idle timeouts. Outgoing
//! connections use `names`.
//!
//! Connections are limited in total, per address and by the file limit of the process.

mod activity;
mod client;
pub(crate) mod http_resolver;
mod limiter;
mod listener;
pub(crate) mod names;
mod slots;
mod stalls;
mod unix;
mod when_woken;

pub(crate) use activity::{ActiveRequest, Activity, Sweeper, TrackedConnection};
pub(crate) use client::{ClientConnection, Trust};
pub(crate) use limiter::{Limiter, Permit};
pub(crate) use listener::{
    Accepted, Listeners, Schemes, limit_unsent, listen, listen_on_all_addresses, listen_preferring_ipv4,
};
pub(crate) use slots::{CONNECTION_BYTES, ConnectionSlot, ConnectionSlots, ExceededLimit, GaugeGuard};
pub(crate) use stalls::Unsent;
pub(crate) use unix::connect as connect_to_socket_file;
pub(crate) use when_woken::WhenWoken;
