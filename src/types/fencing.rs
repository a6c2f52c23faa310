//! The revision at which a cluster continues after a recovery, a restore or the loss of a mirror's source.
//!
//! The surviving data can't show which revisions clients have seen: writes may be lost, and the same data may have been
//! restored before. So the new cluster starts at a revision computed from the clock, which rises faster than any
//! cluster writes. Mirror promotions use these constants in `apply`, so changing one needs a new format level.

use super::limits::JSON_INTEGER_MAX;
use super::{Revision, WallTime};

/// 2025-01-01. Clock-based revisions then have at most 14 digits until 2056, the most that Lua clients print exactly.
const EPOCH_MS: u64 = 1_735_689_600_000;

/// How fast the clock-based revision rises: faster than the average write rate of any cluster.
const REVISIONS_PER_MS: u64 = 100;

/// The revision bump if the clock gives no higher revision, as etcd's manual advises: more than a week of 1,500 writes
/// a second.
pub(crate) const UNSEEN_REVISIONS: u64 = 1_000_000_000;

impl Revision {
    /// The clock-based revision for `now`. No cluster reaches it earlier, unless an operator or a wrong clock has
    /// bumped the cluster's revision.
    pub(crate) fn at_time(now: WallTime) -> Self {
        Self::new(now.get().saturating_sub(EPOCH_MS).saturating_mul(REVISIONS_PER_MS).min(JSON_INTEGER_MAX / 2))
    }

    /// A revision above any that clients can have seen by `now`. `self` is the highest known revision.
    pub(crate) fn above_unseen(self, now: WallTime) -> Self {
        // No margin is added to the clock-based revision, or a later restore could start below this cluster.
        let by_clock = Self::at_time(now);
        if by_clock > self { by_clock } else { Self::new(self.get().saturating_add(UNSEEN_REVISIONS)) }
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::SmallRng;
    use rand::seq::IndexedRandom as _;
    use rand::{RngExt as _, SeedableRng as _};

    use super::*;

    const NOW: u64 = 1_800_000_000_000;

    #[test]
    fn a_cluster_restored_from_any_earlier_state_starts_above_every_revision_used_so_far() {
        let mut random = SmallRng::seed_from_u64(1);
        let mut now = NOW;
        let mut states = vec![3, UNSEEN_REVISIONS + 3];
        for _ in 0..1_000 {
            let start = Revision::new(*states.choose(&mut random).unwrap()).above_unseen(WallTime::new(now)).get();
            assert!(states.iter().all(|seen| *seen < start));
            let lifetime_ms = 1 << random.random_range(0..30);
            states.extend([start, start + random.random_range(0..lifetime_ms * REVISIONS_PER_MS)]);
            now += lifetime_ms;
        }
    }

    #[test]
    fn a_wrong_clock_neither_reuses_nor_exhausts_revisions() {
        let known = Revision::new(3).above_unseen(WallTime::new(NOW));
        for behind in [0, NOW - 1, NOW] {
            assert_eq!(known.above_unseen(WallTime::new(behind)).get(), known.get() + UNSEEN_REVISIONS);
        }
        assert_eq!(known.above_unseen(WallTime::new(u64::MAX)).get(), JSON_INTEGER_MAX / 2);
    }
}
