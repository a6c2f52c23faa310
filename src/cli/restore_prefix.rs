//! `restore --prefix … --into …`: restores one prefix from an archive into a running cluster, in one transaction.
//!
//! Existing keys with the prefix are an error, unless `--replace` is given; replaced values stay in history. A prefix
//! that exceeds the limits of a transaction is rejected. The keys get new revisions. `leases` handles keys that had a
//! lease.

mod leases;

use std::ffi::OsString;
use std::path::PathBuf;

use serde_json::json;

use self::leases::Subtree;
use super::Failure;
use super::archive::{fetch, restore_failure};
use super::connect::Global;
use super::fields::{self, size};
use super::prompt::ask;
use super::scratch::scratch;
use crate::backup::plan::Plan;
use crate::backup::rebuild::ReplaySummary;
use crate::backup::repository::Repository;
use crate::backup::seal::Identities;
use crate::client::{Client, ListOptions};
use crate::encryption::{self, Keyring};
use crate::node;
use crate::state::{RangeRead, Record};
use crate::storage::Order;
use crate::types::KeyRange;
use crate::types::limits::{TXN_BYTES_MAX, TXN_OPERATIONS_MAX};
use crate::wire::{Compare, CompareOperator, CompareTarget, Selector, TxnDelete, TxnOp, TxnPut, TxnReply, TxnRequest};

/// Keys in one transaction: beside their puts there is one delete.
const KEYS_MAX: usize = TXN_OPERATIONS_MAX - 1;

/// A part of the data, into a cluster that runs.
#[derive(Debug, Clone, clap::Args)]
pub(super) struct PrefixArgs {
    /// Restore only the keys with this prefix into a running cluster, in one transaction
    #[arg(long, value_name = "PREFIX", requires = "into", conflicts_with_all = ["data_dir", "name", "peer_addr", "client_url", "bump_revision"])]
    prefix: Option<OsString>,
    /// With --prefix: client URL of a node of that cluster
    #[arg(long, value_name = "URL", requires = "prefix")]
    into: Option<String>,
    /// With --prefix: replace all existing keys with the prefix; without it, any such key is an error
    #[arg(long, requires = "prefix")]
    replace: bool,
    /// With --prefix: directory for temporary files [default: the system's temporary directory]
    #[arg(long, value_name = "DIR", requires = "prefix")]
    scratch: Option<PathBuf>,
}

impl PrefixArgs {
    /// Whether it is asked for.
    pub(super) fn is_given(&self) -> bool {
        self.prefix.is_some()
    }

    pub(super) async fn run(
        self,
        global: &Global,
        repository: &Repository,
        plan: &Plan,
        identities: &Identities,
        asks: bool,
        encrypts: bool,
    ) -> Result<(), Failure> {
        let prefix = self.prefix.unwrap_or_default().into_encoded_bytes();
        let into = self.into.unwrap_or_default();
        let range = KeyRange::prefix(prefix.clone()).map_err(|error| Failure::usage(error.to_string()))?;
        let client = global.client_at(&into)?;
        let there = there(&client, &range).await?;
        if there > 0 && !self.replace {
            return Err(Failure::refused(format!(
                "{into} has {there} keys with this prefix; give --replace to replace them"
            )));
        }
        let folder = scratch(self.scratch.as_ref())?;
        if encrypts {
            encryption::unlock(folder.path(), Keyring::ephemeral());
        }
        let staged = fetch(repository, plan, identities, &folder.path().join("stage")).await?;
        let (target, workshop, wanted) = (plan.target, folder.path().join("state"), range.clone());
        let reading = tokio::task::spawn_blocking(move || {
            let (machine, reached) = node::state_at(&staged, target, &workshop, |_| {})?;
            let read = RangeRead {
                range: wanted,
                order: Order::Ascending,
                limit: KEYS_MAX + 1,
                bytes_max: TXN_BYTES_MAX,
                keys_only: false,
            };
            let view = machine.reader().view();
            let page = view.range(&read)?;
            let subtree = Subtree::new(&view, &page.records)?;
            Ok((page, subtree, reached))
        });
        let read = reading.await.unwrap_or_else(|panic| std::panic::resume_unwind(panic.into_panic()));
        let (page, subtree, reached) = read.map_err(restore_failure)?;
        let bytes = page.records.iter().map(|record| record.key.as_bytes().len() + record.value.len()).sum::<usize>();
        if page.more || page.records.len() > KEYS_MAX || bytes + prefix.len() > TXN_BYTES_MAX {
            return Err(Failure::usage(format!(
                "the archive has more data with this prefix than fits in one transaction (at most {KEYS_MAX} keys and {}); \
                 restore longer prefixes one at a time, or restore a separate cluster and copy the keys from it",
                size(TXN_BYTES_MAX as u64)
            )));
        }
        subtree.note_skipped_claims();
        if subtree.records.is_empty() {
            return Err(Failure::refused(format!(
                "cluster {} had no key with this prefix at revision {}; nothing was changed",
                plan.cluster, reached.revision
            )));
        }
        if asks {
            ask(&format!(
                "{} keys ({}) from revision {} of cluster {} will be written to {into}, replacing {there} existing keys.",
                subtree.records.len(),
                size(bytes as u64),
                reached.revision,
                plan.cluster
            ))
            .await?;
        }
        let answer = subtree.write(&client, |records| transaction(&prefix, records, self.replace)).await?;
        report(global, &answer, subtree.records.len(), there, &reached)
    }
}

/// How many keys a range has now.
async fn there(client: &Client, range: &KeyRange) -> Result<u64, Failure> {
    let options = ListOptions { page_records: Some(1), keys_only: true, ..ListOptions::default() };
    Ok(client.list_page(range, None, options).await?.value.count)
}

fn report(global: &Global, answer: &TxnReply, keys: usize, there: u64, reached: &ReplaySummary) -> Result<(), Failure> {
    if !answer.succeeded {
        return Err(Failure::refused(
            "a key with this prefix was created during the restore; nothing was changed. Run it again",
        ));
    }
    let fields = vec![
        ("keys", json!(keys)),
        ("replaced", json!(there)),
        ("from_revision", json!(reached.revision.get())),
        ("from_index", json!(reached.position.index.get())),
        ("revision", json!(answer.revision)),
    ];
    fields::print(global, fields)
}

/// All puts, behind a delete of what is there or on the condition that none of the keys is.
///
/// Comparisons are of single keys, so without `replace` a key that was made since the subtree was found empty is only seen
/// if the archive has it, too; another one stays beside what is restored.
fn transaction(prefix: &[u8], records: Vec<Record>, replace: bool) -> TxnRequest {
    let absent = |record: &Record| Compare {
        key: record.key.as_bytes().clone(),
        target: CompareTarget::Version(0),
        op: CompareOperator::Equal,
    };
    let compare = if replace { Vec::new() } else { records.iter().map(absent).collect() };
    let delete = TxnOp::Delete(TxnDelete { selector: Selector::Prefix(prefix.to_vec().into()) });
    let put = |Record { key, value, meta }: Record| {
        TxnOp::Put(TxnPut { key: key.into_bytes(), value, lease: meta.lease.get() })
    };
    let success = replace.then_some(delete).into_iter().chain(records.into_iter().map(put)).collect();
    TxnRequest { compare, success, failure: Vec::new() }
}
