//! `quota set`, `list` and `delete`.
//!
//! `set` reports when a quota is saved but not yet enforced, because existing keys are still being counted.

use std::ffi::OsString;

use crate::cli::Failure;
use crate::cli::output::{known, readable};
use crate::cli::support::connect::{Global, key};
use crate::cli::support::fields::size;
use crate::config::Size;
use crate::types::Key;
use crate::wire::QuotaInfo;

/// Manage storage quotas, for the whole store or for a prefix
///
/// A quota counts the bytes of the keys and their current values. A write that would exceed it is rejected. Deletes,
/// writes of smaller values, reads and compaction still work.
#[derive(Debug, clap::Subcommand)]
#[command(after_help = "Example:\n  quorate quota set tenants/a/ 10GiB\n  quorate quota list")]
pub(in crate::cli) enum QuotaCommand {
    /// Set the quota of a prefix, or of the whole store
    ///
    /// Existing keys are counted first.
    #[command(allow_missing_positional = true)]
    #[command(after_help = "Examples:\n  quorate quota set tenants/a/ 10GiB\n  quorate quota set 100GiB")]
    Set {
        /// Key prefix [default: the whole store]
        #[arg(value_name = "PREFIX")]
        prefix: Option<OsString>,
        /// Maximum size of keys and values, such as 500MiB
        #[arg(value_name = "SIZE")]
        limit: Size,
        /// Set the quota even if usage already exceeds it; writes that increase usage are then rejected
        #[arg(long)]
        force: bool,
    },
    /// Show storage usage and all quotas
    #[command(after_help = "Example:\n  quorate quota list --output json")]
    List,
    #[command(visible_alias = "remove")]
    /// Remove a quota; the keys are kept
    #[command(after_help = "Examples:\n  quorate quota delete tenants/a/\n  quorate quota delete")]
    Delete {
        /// Key prefix [default: the whole store]
        #[arg(value_name = "PREFIX")]
        prefix: Option<OsString>,
    },
}

impl QuotaCommand {
    pub(in crate::cli) async fn run(self, global: &Global) -> Result<(), Failure> {
        match self {
            Self::Set { prefix, limit, force } => {
                let prefix = prefix_of(prefix)?;
                let quota = global.client()?.set_quota(prefix.as_ref(), limit.0, force).await?.value;
                global.print(&quota, &describe(&quota))
            }
            Self::List => {
                let reply = global.client()?.quotas().await?.value;
                // The whole store comes first, whether or not it has a quota.
                let others = reply.quotas.iter().filter(|quota| !quota.prefix.is_empty());
                let rows = std::iter::once(&reply.total).chain(others).map(row);
                global.print_with(&reply, |out| out.table(&["PREFIX", "LIMIT", "USED", "FULL"], rows))
            }
            Self::Delete { prefix } => {
                let quota = global.client()?.delete_quota(prefix_of(prefix)?.as_ref()).await?.value;
                global.print(&quota, &format!("removed the quota for {}", subject(&quota)))
            }
        }
    }
}

/// The key prefix; `None` for the whole store.
fn prefix_of(argument: Option<OsString>) -> Result<Option<Key>, Failure> {
    // An unset variable must not change the quota of the whole store.
    if argument.as_ref().is_some_and(|prefix| prefix.is_empty()) {
        return Err(Failure::usage("the prefix is empty; for the quota of the whole store, leave it out"));
    }
    argument.map(key).transpose()
}

fn subject(quota: &QuotaInfo) -> String {
    if quota.prefix.is_empty() { "the whole store".to_owned() } else { format!("'{}'", readable(&quota.prefix)) }
}

/// A one-line status of a quota.
pub(in crate::cli) fn describe(quota: &QuotaInfo) -> String {
    let limit = known(quota.limit_bytes.map(size));
    match quota.used_bytes {
        Some(used) => format!("{} of the {limit} for {} are used", size(used), subject(quota)),
        None => {
            format!(
                "the quota for {} is {limit}; it is not enforced until the existing keys have been counted",
                subject(quota)
            )
        }
    }
}

fn row(quota: &QuotaInfo) -> Vec<String> {
    let prefix = if quota.prefix.is_empty() { "(all)".to_owned() } else { readable(&quota.prefix) };
    let used = if quota.counting { "being counted".to_owned() } else { known(quota.used_bytes.map(size)) };
    let full = quota
        .limit_bytes
        .zip(quota.used_bytes)
        .map(|(limit, used)| format!("{} %", u128::from(used) * 100 / u128::from(limit.max(1))));
    vec![prefix, known(quota.limit_bytes.map(size)), used, known(full)]
}
