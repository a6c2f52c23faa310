//! The limits of the public API, each with its unit in its name. A module's internal limits are in that module.

/// The longest key, in bytes. The shortest is one byte.
pub const KEY_BYTES_MAX: usize = 4_096;

/// The largest value by default, in bytes.
pub const VALUE_BYTES_MAX: usize = 4 * 1024 * 1024;

/// The most operations in one branch of a transaction, and the most comparisons. Nested transactions count too.
pub const TXN_OPERATIONS_MAX: usize = 1_024;

/// The maximum nesting depth of transactions, including the outermost.
pub const TXN_DEPTH_MAX: usize = 16;

/// The most bytes of keys and values in one transaction. A single put of the largest value fits.
pub const TXN_BYTES_MAX: usize = 8 * 1024 * 1024;

/// The default of etcd's `--max-txn-ops`.
pub(crate) const ETCD_TXN_OPERATIONS_DEFAULT: usize = 128;

/// The default of etcd's `--max-request-bytes`.
pub(crate) const ETCD_REQUEST_BYTES_DEFAULT: usize = 1536 * 1024;

/// The highest `--txn-ops-max`. From format level 10 on, `apply` enforces it in place of [`TXN_OPERATIONS_MAX`].
pub(crate) const TXN_OPERATIONS_CEILING: usize = 65_536;

/// The highest `--etcd-request-bytes-max`. From format level 10 on, it is also the largest value that `apply` stores.
pub(crate) const REQUEST_BYTES_CEILING: usize = 32 * 1024 * 1024;

/// The most keys that all range reads, counts and range deletes of one transaction may scan. It limits how long one
/// command blocks `apply` on every replica. Part of the replicated behaviour.
pub const TXN_KEYS_MAX: usize = 100_000;

/// The most records in one page of a listing, and in one `get` of a range inside a transaction.
pub const PAGE_RECORDS_MAX: usize = 10_000;

/// The page size if the caller gives no limit.
pub const PAGE_RECORDS_DEFAULT: usize = 1_000;

/// A page ends early once it holds this many bytes of keys and values.
pub const PAGE_BYTES_MAX: usize = 8 * 1024 * 1024;

/// The longest TTL of a lease, in every API. It is etcd's: about 285 years.
pub(crate) const TTL_SECONDS_MAX: u64 = 9_000_000_000;

/// Members that bootstrap a cluster get ids from 1 up to this. Members that join later get higher ids.
pub(crate) const FIRST_IDS: u64 = 1_000;

/// The largest number that JSON carries exactly: ids, terms and revisions stay below 2^53.
pub const JSON_INTEGER_MAX: u64 = (1 << 53) - 1;

const _: () = assert!(TXN_BYTES_MAX >= VALUE_BYTES_MAX + KEY_BYTES_MAX);
const _: () = assert!(PAGE_RECORDS_DEFAULT <= PAGE_RECORDS_MAX);
const _: () = assert!(PAGE_RECORDS_MAX <= TXN_KEYS_MAX);
