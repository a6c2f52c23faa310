//! The failed attempts of one repair. A repair that keeps failing must not burden the healthy members.

use std::time::Duration;

use crate::clock::Instant;

/// A refill whose downloads fail for this long is retried less often.
const BACK_OFF_AFTER: Duration = Duration::from_mins(2);

/// The size of an offer that did not fit is assumed for this long, because each offer costs its source a snapshot.
const OFFER_VALID_FOR: Duration = Duration::from_mins(10);

/// The longest pause between attempts that cost their source little.
const PAUSE_MAX: Duration = Duration::from_secs(30);

#[derive(Debug, Default)]
pub(super) struct Attempts {
    pub(super) failures: usize,
    /// When the first of the downloads began that have failed in a row.
    first_download_at: Option<Instant>,
    /// The size and time of the last offer, if it did not fit.
    rejected: Option<(u64, Instant)>,
    downloads: usize,
}

impl Attempts {
    pub(super) fn note_offer(&mut self, file_bytes: u64, fits: bool, now: Instant) {
        self.rejected = (!fits).then_some((file_bytes, now));
        self.first_download_at = fits.then(|| self.first_download_at.unwrap_or(now));
        self.downloads += usize::from(fits);
    }

    /// The limit of the growing pause before the next attempt.
    pub(super) fn pause_max(&self, now: Instant) -> Duration {
        let has_failed_long =
            self.first_download_at.is_some_and(|at| now.saturating_duration_since(at) >= BACK_OFF_AFTER);
        if self.downloads > 1 && has_failed_long { OFFER_VALID_FOR } else { PAUSE_MAX }
    }

    /// The size that must fit before another offer is requested.
    pub(super) fn rejected_bytes(&self, now: Instant) -> Option<u64> {
        let (bytes, at) = self.rejected?;
        (now.saturating_duration_since(at) < OFFER_VALID_FOR).then_some(bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refill_whose_downloads_fail_for_two_minutes_backs_off() {
        let mut attempts = Attempts::default();
        let start = crate::clock::now();
        let pauses = [0, 119, 120, 150].map(|seconds| {
            let now = start + Duration::from_secs(seconds);
            attempts.note_offer(7, true, now);
            attempts.pause_max(now).as_secs()
        });
        assert_eq!(pauses, [30, 30, 600, 600]);
    }

    #[test]
    fn neither_a_wait_for_a_source_nor_one_long_download_makes_a_refill_back_off() {
        let mut attempts = Attempts::default();
        let later = crate::clock::now() + BACK_OFF_AFTER;
        assert_eq!(attempts.pause_max(later), PAUSE_MAX);
        attempts.note_offer(7, true, later);
        assert_eq!(attempts.pause_max(later + BACK_OFF_AFTER), PAUSE_MAX);
    }

    #[test]
    fn an_offer_that_does_not_fit_counts_for_ten_minutes_or_until_one_fits() {
        let mut attempts = Attempts::default();
        let start = crate::clock::now();
        let after = |seconds| start + Duration::from_secs(seconds);
        attempts.note_offer(7, false, start);
        assert_eq!([599, 600].map(|seconds| attempts.rejected_bytes(after(seconds))), [Some(7), None]);
        attempts.note_offer(5, true, after(300));
        assert_eq!(attempts.rejected_bytes(after(300)), None);
    }
}
