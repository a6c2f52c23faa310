//! The share of the memory budget for what clients keep open: connections, watches and leases.
//!
//! All three count. `--connections-max` limits the connections, so that no client's watches can lock others out.
//! Watches, lock waiters and leases each get what the others leave, and a third of the share in any case.

use prometheus_client::metrics::gauge::Gauge;

use super::overload::{Limiter, OverloadReason, Permit};
use crate::net::GaugeGuard;
use crate::types::Selector;

/// The share of a node whose program sets none: that of the largest default budget.
pub(super) const BYTES_DEFAULT: usize = 1024 * 1024 * 1024;

/// A watch beside its keys.
const WATCH_BYTES: usize = 768;

/// A request that waits for a lock, with its watch.
const LOCK_WAIT_BYTES: usize = WATCH_BYTES;

/// The timer of a lease. Only the leader has it, but any member can become the leader.
const LEASE_BYTES: usize = 200;

/// Watches, lock waiters and leases each get at least the share divided by this.
const GUARANTEED_DIVISOR: usize = 3;

/// Counts the memory of connections, watches and leases, by estimate.
pub(crate) struct ClientMemory {
    bytes_max: usize,
    /// The listener counts its slots here. It has no limit.
    pub(crate) connections: crate::net::Limiter,
    watches: Limiter,
    lock_waits: Limiter,
    open_watches: Gauge,
    lease_count: Box<dyn Fn() -> u64 + Send + Sync>,
}

/// The memory of an open watch, released on drop.
pub(super) struct WatchPermit {
    _memory: Permit,
    _counted: GaugeGuard,
}

impl ClientMemory {
    pub(super) fn new(bytes_max: usize, lease_count: impl Fn() -> u64 + Send + Sync + 'static) -> Self {
        Self {
            bytes_max,
            connections: crate::net::Limiter::new(usize::MAX, ()),
            watches: Limiter::new(usize::MAX, OverloadReason::Watches),
            lock_waits: Limiter::new(usize::MAX, OverloadReason::Watches),
            open_watches: Gauge::default(),
            lease_count: Box::new(lease_count),
        }
    }

    /// The memory of all kinds, in bytes.
    pub(crate) fn taken(&self) -> usize {
        self.connections.taken() + self.watches.taken() + self.lock_waits.taken() + self.lease_bytes()
    }

    pub(crate) fn bytes_max(&self) -> usize {
        self.bytes_max
    }

    pub(crate) fn open_watches(&self) -> i64 {
        self.open_watches.get()
    }

    fn lease_bytes(&self) -> usize {
        usize::try_from((self.lease_count)()).unwrap_or(usize::MAX).saturating_mul(LEASE_BYTES)
    }

    /// Whether a kind that takes `own` bytes may take `more`.
    fn fits(&self, own: usize, more: usize) -> bool {
        own + more <= self.bytes_max / GUARANTEED_DIVISOR || self.taken() + more <= self.bytes_max
    }

    fn enter(&self, kind: &Limiter, bytes: usize) -> Result<Permit, OverloadReason> {
        match self.fits(kind.taken(), bytes) {
            true => Ok(kind.enter_over_limit(bytes)),
            false => Err(OverloadReason::Watches),
        }
    }

    pub(super) fn watch(&self, selector: &Selector) -> Result<WatchPermit, OverloadReason> {
        let key_bytes = match selector {
            // Its range has a copy as the end.
            Selector::Key(key) => 2 * key.as_bytes().len(),
            Selector::Range(range) => range.start().len() + range.end().map_or(0, |end| end.len()),
        };
        let memory = self.enter(&self.watches, WATCH_BYTES + key_bytes)?;
        Ok(WatchPermit { _memory: memory, _counted: GaugeGuard::new(self.open_watches.clone()) })
    }

    pub(super) fn lock_wait(&self) -> Result<Permit, OverloadReason> {
        self.enter(&self.lock_waits, LOCK_WAIT_BYTES)
    }

    /// Whether this member may propose another lease. Writes in flight can exceed the share by their leases.
    pub(super) fn has_space_for_lease(&self) -> bool {
        self.fits(self.lease_bytes(), LEASE_BYTES)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicU64, Ordering};

    use super::*;
    use crate::net::CONNECTION_BYTES;
    use crate::types::Key;

    const MIB: usize = 1024 * 1024;

    fn memory(bytes: usize) -> (ClientMemory, Arc<AtomicU64>) {
        let leases = Arc::new(AtomicU64::new(0));
        let counted = Arc::clone(&leases);
        (ClientMemory::new(bytes, move || counted.load(Ordering::Relaxed)), leases)
    }

    fn fill_with_watches(memory: &ClientMemory, key_bytes: usize) -> Vec<WatchPermit> {
        let selector = Selector::Key(Key::new(vec![b'k'; key_bytes]).unwrap());
        std::iter::from_fn(|| memory.watch(&selector).ok()).collect()
    }

    #[test]
    fn a_quarter_of_a_gibibyte_holds_100_000_leases_and_200_000_watches() {
        let (memory, leases) = memory(256 * MIB);
        leases.store(100_000, Ordering::Relaxed);
        let _connections = memory.connections.enter_over_limit(1_000 * CONNECTION_BYTES);
        let watches = fill_with_watches(&memory, 60);
        assert!(watches.len() >= 200_000, "{}", watches.len());
        assert!(memory.taken() <= 256 * MIB && memory.open_watches() == watches.len() as i64);
        drop(watches);
        assert_eq!(memory.open_watches(), 0);
    }

    #[test]
    fn long_keys_count() {
        assert!(fill_with_watches(&memory(MIB).0, 4_096).len() <= MIB / 8_192);
    }

    #[test]
    fn no_kind_can_take_the_memory_that_another_is_guaranteed() {
        // The smallest budget still holds the 20,000 watches that earlier releases allowed.
        let (memory, leases) = memory(64 * MIB);
        let _connections = memory.connections.enter_over_limit(4_096 * CONNECTION_BYTES);
        let watches = fill_with_watches(&memory, 60);
        assert!((20_000..26_000).contains(&watches.len()), "{}", watches.len());
        let lock_waits = Vec::from_iter(std::iter::from_fn(|| memory.lock_wait().ok()));
        assert!((20_000..30_000).contains(&lock_waits.len()), "{}", lock_waits.len());
        leases.store(100_000, Ordering::Relaxed);
        assert!(memory.has_space_for_lease());
        leases.store(120_000, Ordering::Relaxed);
        assert!(!memory.has_space_for_lease());
    }
}
