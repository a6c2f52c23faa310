//! Newtypes for ids and counters, so that they cannot be mixed up.
//!
//! Each is a `u64` in memory and on disk, and below 2^53 wherever it appears in JSON. Only a lease id that an etcd
//! client chose can be larger.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::InvalidValue;

macro_rules! counter {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(
            Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
        )]
        #[serde(transparent)]
        pub struct $name(u64);

        impl $name {
            /// The zero of this counter.
            pub const ZERO: Self = Self(0);

            /// Wraps a plain number.
            #[must_use]
            pub const fn new(value: u64) -> Self {
                Self(value)
            }

            /// The plain number.
            #[must_use]
            pub const fn get(self) -> u64 {
                self.0
            }

            /// The next value. It saturates at `u64::MAX`, which no counter comes near.
            #[must_use]
            pub const fn next(self) -> Self {
                Self(self.0.saturating_add(1))
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(&self.0, f)
            }
        }
    };
}

counter! {
    /// The id of a cluster member. Never reused, even after the member is removed.
    NodeId
}
counter! {
    /// The id of a cluster, chosen at random at bootstrap. Data of another cluster is rejected.
    ClusterId
}
counter! {
    /// The counter of mutating commands: each takes the next one, assigned in apply and nowhere else. An empty store is
    /// at revision 0.
    Revision
}
counter! {
    /// The counter of commands that change internal records. [`Revision`] advances only with clients' data.
        InternalRevision
}
counter! {
    /// A lease; 0 means "no lease".
    LeaseId
}
counter! {
    /// The position of an entry in the Raft log, from 0.
    LogIndex
}
counter! {
    /// A Raft term.
    Term
}
counter! {
    /// Milliseconds since the Unix epoch on the clock of the leader that proposed a command. Never compared with the
    /// clock of another machine to decide anything about safety.
    WallTime
}

impl WallTime {
    /// Whether this remembered time is later than `now` by more than the usual skew between machines. One of the two
    /// clocks was wrong then, so the time says nothing about an age.
    pub(crate) const fn is_future_at(self, now: Self) -> bool {
        const SKEW_MS: u64 = 60_000;
        self.get() > now.get().saturating_add(SKEW_MS)
    }
}

impl LeaseId {
    /// The lease with this id in etcd's API, where ids are signed.
    #[must_use]
    pub const fn from_signed(id: i64) -> Self {
        Self(id.cast_unsigned())
    }

    /// The id as etcd's API shows it.
    #[must_use]
    pub const fn signed(self) -> i64 {
        self.0.cast_signed()
    }

    /// The id as etcd's clients write it in a lock key: in hexadecimal, with a sign if it is negative.
    pub(crate) fn to_hex(self) -> String {
        let sign = if self.signed() < 0 { "-" } else { "" };
        format!("{sign}{:x}", self.signed().unsigned_abs())
    }

    /// Parses the lease id from a claim: a lock or election key of the form `<name>/<lease in hexadecimal>`. etcd's Go
    /// client writes a negative id with a sign, and other clients write it as an unsigned number.
    pub(crate) fn of_claim(key: &[u8]) -> Option<Self> {
        let text = str::from_utf8(&key[key.iter().rposition(|byte| *byte == b'/')? + 1..]).ok()?;
        let signed = |_| i64::from_str_radix(text, 16).map(Self::from_signed);
        let id = u64::from_str_radix(text, 16).map(Self).or_else(signed).ok()?;
        (id != Self::ZERO && (id.to_hex() == text || format!("{:x}", id.0) == text)).then_some(id)
    }

    /// Whether `key` is a lock or election key that ends with this lease's id.
    pub(crate) fn is_claim(self, key: &[u8]) -> bool {
        Self::of_claim(key) == Some(self)
    }
}

/// Parses a decimal id, signed or unsigned.
impl FromStr for LeaseId {
    type Err = InvalidValue;

    fn from_str(text: &str) -> Result<Self, InvalidValue> {
        let id = text.parse().map(Self).or_else(|_| text.parse().map(Self::from_signed));
        let id = id.ok().filter(|_| !text.starts_with('+'));
        id.ok_or_else(|| InvalidValue::new("a lease id is a whole number of at most 64 bits"))
    }
}

/// openraft's conformance suite makes node ids and terms from numbers.
macro_rules! from_number {
    ($($name:ident),*) => {
        $(
            impl From<u64> for $name {
                fn from(value: u64) -> Self {
                    Self(value)
                }
            }
        )*
    };
}

from_number!(NodeId, Term);

/// Identifies one log entry for ever: its index and the leadership that created it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct LogPosition {
    /// Term of the leader that created the entry.
    pub term: Term,
    /// The leader that created the entry.
    pub leader: NodeId,
    /// The index in the Raft log.
    pub index: LogIndex,
}

impl fmt::Display for LogPosition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}-{}", self.term, self.leader, self.index)
    }
}
