//! What both listeners of a node share: opening a port, taking connections, counting them, and ending those that do nothing.
//!
//! Guarantees: connections are bounded in total, by address and by what this process may have open; what they take in memory is
//! counted where it is taken. Leaves out: protocols (`transport`, `api`), and who may ask for what.

mod activity;
mod limiter;
mod listener;
mod slots;
mod stalls;

pub(crate) use activity::{Activity, Sweeper, Watch, Work};
pub(crate) use limiter::{Limiter, Permit};
pub(crate) use listener::{accept, limit_unsent, listen};
pub(crate) use slots::{ConnectionSlot, ConnectionSlots, ExceededLimit, Open};
pub(crate) use stalls::Unsent;
pub(crate) use {ConnectionSlots as Places, Limiter as Gate, Permit as Pass};
