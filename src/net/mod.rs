//! What both listeners of a node share: opening a port, taking connections, counting them, and ending those that do nothing.
//!
//! Guarantees: connections are bounded in total, by address and by what this process may have open; what they take in memory is
//! counted where it is taken. Leaves out: protocols (`transport`, `api`), and who may ask for what.

mod gate;
mod listener;
mod places;
mod pulse;
mod stalls;

pub(crate) use gate::{Gate, Pass};
pub(crate) use listener::{accept, limit_unsent, listen};
pub(crate) use places::{Full, Open, Place, Places};
pub(crate) use pulse::{Pulse, Sweeper, Watch, Work};
pub(crate) use stalls::Unsent;
