//! Code shared by the client and peer listeners: binding, accepting, connection limits and idle timeouts.
//!
//! Connections are limited in total, per address and by the file limit of the process.

mod activity;
mod limiter;
mod listener;
mod slots;
mod stalls;

pub(crate) use activity::{ActiveRequest, Activity, Sweeper, TrackedConnection};
pub(crate) use limiter::{Limiter, Permit};
pub(crate) use listener::{accept, limit_unsent, listen};
pub(crate) use slots::{ConnectionSlot, ConnectionSlots, ExceededLimit, GaugeGuard};
pub(crate) use stalls::Unsent;
