//! Where the machines are: their zones, the delay of each link, and the rates of their clocks.

use rand::RngExt;
use rand::rngs::SmallRng;

use crate::sim::plan::MACHINES;

/// The zone of each machine. The first three are in different zones; of all five, only machine 2 is alone in its zone.
const ZONES: [&str; MACHINES] = ["a", "b", "c", "a", "b"];

/// The rate of a clock that keeps true time.
pub(crate) const TRUE_RATE: u64 = 1_000;

/// The highest clock rate at which read leases are still safe if another clock runs at `TRUE_RATE`.
pub(crate) const RATE_MAX: u64 = 1_100;

/// By sender and receiver, the steps that a link adds to each packet.
pub(crate) type LinkDelays = [[u64; MACHINES]; MACHINES];

#[derive(Debug, Clone, Copy)]
pub(crate) struct Geography {
    pub(crate) zones: [&'static str; MACHINES],
    pub(crate) delays: LinkDelays,
    /// The milliseconds that each machine's monotonic clock counts in 1,000 steps.
    pub(crate) clock_rates: [u64; MACHINES],
}

impl Geography {
    /// No zones, equal links and true clocks.
    pub(crate) const LOCAL: Self =
        Self { zones: [""; MACHINES], delays: [[0; MACHINES]; MACHINES], clock_rates: [TRUE_RATE; MACHINES] };

    /// Three zones. `delay` is called for each direction of each link between two zones.
    pub(crate) fn zoned(delay: impl FnMut() -> u64) -> Self {
        Self::of_zones(ZONES, delay)
    }

    pub(crate) fn two_sites(delay: impl FnMut() -> u64) -> Self {
        Self::of_zones(["a", "b", "a", "b", "a"], delay)
    }

    fn of_zones(zones: [&'static str; MACHINES], mut delay: impl FnMut() -> u64) -> Self {
        let from = |from: usize| std::array::from_fn(|to| if zones[from] == zones[to] { 0 } else { delay() });
        Self { zones, delays: std::array::from_fn(from), ..Self::LOCAL }
    }

    /// Draws the clock rates; most are at one of the two bounds.
    pub(crate) fn with_drift(self, random: &mut SmallRng) -> Self {
        let rate = |_| random.random_range(TRUE_RATE - 100..=RATE_MAX + 100).clamp(TRUE_RATE, RATE_MAX);
        Self { clock_rates: std::array::from_fn(rate), ..self }
    }

    /// The fewest steps in which any clock counts `millis`.
    pub(crate) fn shortest(&self, millis: u64) -> u64 {
        millis * TRUE_RATE / self.clock_rates.into_iter().max().unwrap_or(TRUE_RATE)
    }
}
