//! `quota set`, `list` and `delete`.
//!
//! Guarantees: `set` ends with success only if the quota is declared, and says so if it does not hold yet. Leaves out: what counts
//! (`state`).

use std::ffi::OsString;

use super::Failure;
use super::connect::{Global, key};
use super::facts::size;
use super::output::{Format, heading, known, readable};
use crate::api::model::QuotaInfo;
use crate::config::Size;
use crate::types::Key;

/// Quotas: how much may be stored, in all or under a prefix
///
/// The bytes of key and value count, of each key that has a value. A write that would take more is refused; deletes, smaller values,
/// reads and compaction go on.
#[derive(Debug, clap::Subcommand)]
#[command(after_help = "Example:\n  quorate quota set tenants/a/ 10GiB\n  quorate quota list")]
pub(super) enum QuotaCommand {
    Set(Set),
    List(List),
    #[command(visible_alias = "remove")]
    Delete(Delete),
}

/// Limit what is stored under a prefix, or in all
///
/// What is there already is counted first. If the cluster is below format level 3, it is raised.
#[derive(Debug, clap::Args)]
#[command(allow_missing_positional = true)]
#[command(after_help = "Examples:\n  quorate quota set tenants/a/ 10GiB\n  quorate quota set 100GiB")]
pub(super) struct Set {
    /// What the keys begin with [default: the whole store]
    #[arg(value_name = "PREFIX")]
    prefix: Option<OsString>,
    /// The most bytes of keys and values, such as 500MiB
    #[arg(value_name = "SIZE")]
    limit: Size,
    /// Also if more is stored: then nothing is taken there that grows until less is
    #[arg(long)]
    force: bool,
}

/// Show how much is stored, and all quotas
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  quorate quota list --output json")]
pub(super) struct List {}

/// Remove a quota; what is stored stays
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  quorate quota delete tenants/a/\n  quorate quota delete")]
pub(super) struct Delete {
    /// What the keys begin with [default: the whole store]
    #[arg(value_name = "PREFIX")]
    prefix: Option<OsString>,
}

impl QuotaCommand {
    pub(super) async fn run(self, global: &Global) -> Result<(), Failure> {
        match self {
            Self::Set(Set { prefix, limit, force }) => {
                let prefix = prefix_of(prefix)?;
                let quota = global.client()?.set_quota(prefix.as_ref(), limit.0, force).await?.value;
                tell(global, &quota, &told(&quota))
            }
            Self::List(List {}) => list(global).await,
            Self::Delete(Delete { prefix }) => {
                let quota = global.client()?.delete_quota(prefix_of(prefix)?.as_ref()).await?.value;
                tell(global, &quota, &format!("no quota for {} any more", subject(&quota)))
            }
        }
    }
}

/// What keys begin with; nothing for all of them.
fn prefix_of(argument: Option<OsString>) -> Result<Option<Key>, Failure> {
    argument.filter(|prefix| !prefix.is_empty()).map(key).transpose()
}

fn subject(quota: &QuotaInfo) -> String {
    if quota.prefix.is_empty() { "the whole store".to_owned() } else { format!("'{}'", readable(&quota.prefix)) }
}

/// How a quota stands, in a line.
pub(super) fn told(quota: &QuotaInfo) -> String {
    let limit = known(quota.limit_bytes.map(size));
    match quota.used_bytes {
        Some(used) => format!("{} of the {limit} for {} are used", size(used), subject(quota)),
        None => {
            format!(
                "{limit} are declared for {}; what is stored is still being counted, and nothing refused",
                subject(quota)
            )
        }
    }
}

fn tell(global: &Global, quota: &QuotaInfo, text: &str) -> Result<(), Failure> {
    let mut out = global.out();
    match out.format {
        Format::Json => out.json(quota)?,
        Format::Text => out.line(text)?,
    }
    out.finish()
}

async fn list(global: &Global) -> Result<(), Failure> {
    let reply = global.client()?.quotas().await?.value;
    let mut out = global.out();
    match out.format {
        Format::Json => out.json(&reply)?,
        Format::Text => {
            // Declared or not, the whole store comes first.
            let others = reply.quotas.iter().filter(|quota| !quota.prefix.is_empty());
            let rows = std::iter::once(&reply.total).chain(others).map(row);
            out.table(&std::iter::once(heading(&["PREFIX", "LIMIT", "USED", "FULL"])).chain(rows).collect::<Vec<_>>())?;
        }
    }
    out.finish()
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
