//! The memory budget (`--memory`), and its division among the caches and buffers.
//!
//! The caches and buffers add up to at most four fifths of the budget. The rest is for the program, the allocator's
//! overhead, clients, and maintenance such as loading a snapshot.

use super::values::Size;
use super::{ConfigError, invalid};
use crate::host::memory::MemoryLimits;
use crate::types::limits::TXN_BYTES_MAX;

const MIB: u64 = 1024 * 1024;

/// The smallest budget. It has capacity for the largest request.
const BUDGET_MIN: Size = Size::mib(256);

/// The largest default for a node that has no limit of its own, and so may share its memory with other programs.
const SHARED_DEFAULT_MAX: u64 = 4_096 * MIB;

/// The program and its maintenance do not shrink with the budget. Below this, a backup after a heavy load can exceed it.
const RECOMMENDED_MIN: Size = Size::mib(512);

const STATE_CACHE_BYTES_MIN: u64 = 24 * MIB;

/// The least memory for in-flight requests. The largest request must fit.
pub(super) const IN_FLIGHT_BYTES_MIN: Size = Size((2 * TXN_BYTES_MAX) as u64);

/// The memory of one node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct MemoryBudget {
    pub(crate) total: Size,
    limits: MemoryLimits,
    is_given: bool,
}

/// The sizes of the caches and buffers that have a setting of their own.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct MemoryShares {
    pub(super) state_cache: Size,
    pub(super) value_cache: Size,
    pub(super) write_buffer: Size,
    pub(super) log_cache: Size,
    pub(super) in_flight: Size,
    /// Half of the memory for responses. `--in-flight-bytes-max` sets it too.
    pub(super) responses: Size,
}

fn whole_mib(bytes: u64) -> Size {
    Size(bytes - bytes % MIB)
}

impl MemoryBudget {
    /// The budget of each of the `nodes` in this process. `given` is the memory of them all.
    pub(super) fn new(given: Option<Size>, nodes: u16, limits: MemoryLimits) -> Result<Self, ConfigError> {
        let least = Size(BUDGET_MIN.0 * u64::from(nodes));
        let process = match given {
            Some(given) if given < least => {
                let each = if nodes > 1 { format!(", which is {BUDGET_MIN} for each node") } else { String::new() };
                let given = if given.0 < MIB { given } else { whole_mib(given.0) };
                let hint = if given.0 < MIB { " (a number without a unit means bytes)" } else { "" };
                return invalid(format!("--memory is {given}; it must be at least {least}{each}{hint}"));
            }
            Some(given) => given.0,
            None => {
                let shared = limits.machine.map_or(SHARED_DEFAULT_MAX, |machine| SHARED_DEFAULT_MAX.min(machine / 2));
                limits.own.unwrap_or(shared).min(limits.lowest().unwrap_or(u64::MAX)).max(least.0)
            }
        };
        Ok(Self { total: whole_mib(process / u64::from(nodes)), limits, is_given: given.is_some() })
    }

    /// The budget on another machine, whose limits are unknown. `None` if it depends on them.
    pub(crate) fn on_another_machine(self) -> Option<Self> {
        self.is_given.then_some(Self { limits: MemoryLimits { machine: None, own: None, inherited: None }, ..self })
    }

    /// The defaults of the separate settings. A larger write buffer would only lengthen the replay after a crash.
    pub(super) fn shares(&self) -> MemoryShares {
        let total = self.total.0;
        // Below 1 GiB, the caches give way to the memory that does not shrink.
        let state_cache = (total / 10 * 3).min((total - BUDGET_MIN.0) / 5 * 2).max(STATE_CACHE_BYTES_MIN);
        MemoryShares {
            state_cache: whole_mib(state_cache),
            value_cache: whole_mib(state_cache / 3),
            write_buffer: whole_mib(total / 8).min(Size::mib(256)),
            log_cache: whole_mib(total / 16).min(Size::mib(64)),
            // A body over its limit is rejected, while a response only waits.
            in_flight: whole_mib(total / 16).clamp(IN_FLIGHT_BYTES_MIN, Size::mib(128)),
            responses: whole_mib(total / 32).clamp(IN_FLIGHT_BYTES_MIN, Size::mib(128)),
        }
    }

    /// The size of the cache of changes for watches, in bytes.
    pub(crate) fn watch_cache_bytes(&self) -> usize {
        whole_mib(self.total.0 / 32).min(Size::mib(160)).0 as usize
    }

    /// The memory for connections, watches and leases, in bytes. Not all caches and buffers are full beside it.
    pub(crate) fn client_bytes(&self) -> usize {
        usize::try_from(self.total.0 / 4).unwrap_or(usize::MAX)
    }

    /// The memory for each upload or download of a backup, in bytes. It is part of the rest for maintenance.
    pub(crate) fn backup_buffer_bytes(&self) -> usize {
        whole_mib(self.total.0 / 32).min(Size::mib(80)).0 as usize
    }

    /// The memory of the caches and buffers when all of them are full.
    fn sum(&self, shares: MemoryShares) -> Size {
        let MemoryShares { state_cache, value_cache, write_buffer, log_cache, in_flight, responses } = shares;
        // The value cache has an overflow table, and a second cache for internal records.
        let values = (value_cache.0 / 4).saturating_mul(5);
        // Unread HTTP/2 data can add half of the limit for request bodies.
        let requests = (in_flight.0 / 2).saturating_mul(3).saturating_add(responses.0.saturating_mul(2));
        let parts = [state_cache.0, values, write_buffer.0, log_cache.0, requests, self.watch_cache_bytes() as u64];
        whole_mib(parts.into_iter().fold(0, u64::saturating_add))
    }

    /// Why a node with these sizes may run out of memory.
    pub(super) fn warnings(&self, shares: MemoryShares) -> Vec<String> {
        let total = self.total;
        let sum = self.sum(shares);
        let mut warnings = Vec::new();
        if let Some(limit) = self.limits.lowest().map(whole_mib).filter(|limit| *limit < total) {
            let advice = if limit < BUDGET_MIN { "give the node more memory" } else { "lower --memory" };
            warnings.push(format!("--memory is {total}, but this machine or container has only {limit}; {advice}"));
        }
        if total < RECOMMENDED_MIN {
            warnings.push(format!("--memory is {total}; with heavy writes or backups, a node needs {RECOMMENDED_MIN}"));
        }
        if sum > total {
            warnings.push(format!(
                "the caches and buffers can take {sum}, but --memory is {total}; raise --memory, or remove the \
                 settings that override its shares, such as --state-cache-bytes"
            ));
        }
        warnings
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The arguments are in MiB, and 0 is no limit.
    fn limits(machine: u64, own: u64, inherited: u64) -> MemoryLimits {
        let [machine, own, inherited] = [machine, own, inherited].map(|mib| (mib > 0).then_some(mib * MIB));
        MemoryLimits { machine, own, inherited }
    }

    #[test]
    fn a_budget_for_another_machine_keeps_only_the_warnings_about_its_settings() {
        let budget = |given| MemoryBudget::new(given, 1, limits(300, 0, 0)).unwrap().on_another_machine();
        assert_eq!(budget(None), None);
        let budget = budget(Some(Size::mib(512))).unwrap();
        let warnings = budget.warnings(MemoryShares { state_cache: Size::mib(2_048), ..budget.shares() });
        assert!(matches!(&warnings[..], [only] if only.starts_with("the caches and buffers")), "{warnings:?}");
    }

    #[test]
    fn the_default_is_the_limit_of_the_container_or_a_bounded_share_of_the_machine() {
        for (limits, expected) in [
            (limits(65_536, 1_024, 0), 1_024),
            (limits(65_536, 16_384, 60_000), 16_384),
            (limits(65_536, 16_384, 700), 700),
            (limits(65_536, 0, 700), 700),
            // All pods of a Kubernetes node share such a limit.
            (limits(65_536, 0, 60_000), 4_096),
            (limits(2_048, 0, 0), 1_024),
            (limits(2_048, 100, 0), 256),
            (limits(0, 0, 0), 4_096),
        ] {
            assert_eq!(MemoryBudget::new(None, 1, limits).unwrap().total, Size::mib(expected), "{limits:?}");
        }
    }

    #[test]
    fn the_shares_leave_a_fifth_of_every_budget_free() {
        for total in (256..20_000).step_by(37).map(Size::mib).chain([Size(u64::MAX)]) {
            let budget = MemoryBudget::new(Some(total), 1, MemoryLimits::default()).unwrap();
            assert!(budget.sum(budget.shares()).0 <= total.0 - total.0 / 5, "{total}");
            assert_eq!(budget.warnings(budget.shares()).len(), usize::from(total < RECOMMENDED_MIN), "{total}");
        }
    }

    #[test]
    fn a_budget_above_the_limit_is_accepted_with_a_warning() {
        let warnings = |given, own| {
            let budget = MemoryBudget::new(given, 1, limits(8_192, own, 0)).unwrap();
            budget.warnings(budget.shares()).concat()
        };
        assert!(warnings(Some(Size::mib(2_048)), 1_024).ends_with("has only 1GiB; lower --memory"));
        assert!(warnings(None, 100).contains("has only 100MiB; give the node more memory"));
        assert_eq!(warnings(None, 1_024), "");
    }
}
