//! A pause in an optimization that has slowed requests down. It grows while the cause recurs.

use std::time::Duration;

use crate::clock::{self, Instant};

/// The first pause is short, because one lost packet or slow fsync says little about the next.
const LENGTH_MIN: Duration = Duration::from_secs(1);
const LENGTH_MAX: Duration = Duration::from_secs(30);

/// A pause that begins within [`LENGTH_MAX`] of the previous one lasts this many times as long.
const GROWTH: u32 = 4;

/// The end and the length of the last pause.
#[derive(Default)]
pub(super) struct Suspension(Option<(Instant, Duration)>);

impl Suspension {
    pub(super) fn is_active(&self) -> bool {
        self.0.is_some_and(|(until, _)| clock::now() < until)
    }

    /// Begins a pause, or restarts the active one.
    pub(super) fn begin(&mut self) {
        let now = clock::now();
        let length = match self.0 {
            Some((until, length)) if now < until => length,
            Some((until, length)) if now < until + LENGTH_MAX => (length * GROWTH).min(LENGTH_MAX),
            _ => LENGTH_MIN,
        };
        self.0 = Some((now + length, length));
    }
}
