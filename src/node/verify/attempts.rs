//! The failed attempts of one repair. A repair that keeps failing must not burden the healthy members.

use std::time::Duration;

use crate::clock::Instant;

/// A refill that fails for this long no longer makes the cluster reject puts for its disk space.
const RESERVES_FOR: Duration = Duration::from_secs(120);

/// The size of an offer that did not fit is assumed for this long, because each offer costs its source a snapshot.
const OFFER_VALID_FOR: Duration = Duration::from_secs(600);

/// The longest pause between attempts that cost their source little.
const PAUSE_MAX: Duration = Duration::from_secs(30);

#[derive(Debug, Default)]
pub(super) struct Attempts {
    pub(super) failures: usize,
    /// The first failure since the refill last lacked space, or began its first download.
    failing_since: Option<Instant>,
    /// The size and time of the last offer.
    offer: Option<(u64, Instant)>,
    lacks_space: bool,
    downloads: usize,
}

impl Attempts {
    pub(super) fn note_failure(&mut self, now: Instant) {
        self.failures += 1;
        self.failing_since = (!self.lacks_space).then(|| self.failing_since.unwrap_or(now));
    }

    pub(super) fn note_offer(&mut self, file_bytes: u64, fits: bool, now: Instant) {
        (self.offer, self.lacks_space) = (Some((file_bytes, now)), !fits);
        self.downloads += usize::from(fits);
        if fits && self.downloads == 1 {
            self.failing_since = None;
        }
    }

    /// The limit of the growing pause before the next attempt.
    pub(super) fn pause_max(&self, now: Instant) -> Duration {
        if self.downloads > 1 && !self.lacks_space && self.is_blocked(now) { OFFER_VALID_FOR } else { PAUSE_MAX }
    }

    /// The size that must fit before another offer is requested.
    pub(super) fn rejected_bytes(&self, now: Instant) -> Option<u64> {
        let (bytes, at) = self.offer.filter(|_| self.lacks_space)?;
        (now.saturating_duration_since(at) < OFFER_VALID_FOR).then_some(bytes)
    }

    /// Whether rejecting the cluster's puts would not help this refill.
    pub(super) fn is_blocked(&self, now: Instant) -> bool {
        self.lacks_space || self.failing_since.is_some_and(|since| now.saturating_duration_since(since) >= RESERVES_FOR)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refill_that_fails_for_two_minutes_stays_blocked_although_it_fits() {
        let (mut attempts, start) = (Attempts::default(), crate::clock::now());
        let blocked = [0, 119, 120, 150].map(|seconds| {
            let now = start + Duration::from_secs(seconds);
            attempts.note_offer(7, true, now);
            attempts.note_failure(now);
            (attempts.is_blocked(now), attempts.pause_max(now).as_secs())
        });
        assert_eq!(blocked, [(false, 30), (false, 30), (true, 600), (true, 600)]);
    }

    #[test]
    fn the_first_download_gets_the_reserve_after_any_wait_for_a_source() {
        let (mut attempts, start) = (Attempts::default(), crate::clock::now());
        let later = start + RESERVES_FOR;
        attempts.note_failure(start);
        assert_eq!((attempts.is_blocked(later), attempts.pause_max(later)), (true, PAUSE_MAX));
        attempts.note_offer(7, true, later);
        assert!(!attempts.is_blocked(later));
    }

    #[test]
    fn an_offer_that_does_not_fit_counts_for_ten_minutes_and_blocks_only_until_one_fits() {
        let (mut attempts, start) = (Attempts::default(), crate::clock::now());
        let after = |seconds| start + Duration::from_secs(seconds);
        attempts.note_offer(7, false, start);
        attempts.note_failure(start);
        assert!(attempts.is_blocked(start));
        assert_eq!([599, 600].map(|seconds| attempts.rejected_bytes(after(seconds))), [Some(7), None]);
        attempts.note_offer(5, true, after(600));
        assert_eq!((attempts.is_blocked(after(600)), attempts.rejected_bytes(after(600))), (false, None));
    }
}
