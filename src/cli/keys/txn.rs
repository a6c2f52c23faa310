//! `txn`: runs a transaction from a JSON file. Invalid JSON is rejected before anything is sent.

use std::path::{Path, PathBuf};

use crate::cli::Failure;
use crate::cli::output::{Output, readable};
use crate::cli::support::connect::{Global, file_or_standard_input};
use crate::client::WriteOptions;
use crate::wire::{GetReply, PutReply, QueryReply, Record, TxnOpReply, TxnRequest};

/// Run a transaction
///
/// The file holds the JSON body of POST /v1/txn. The exit code is 0 for either branch; the output shows which one ran.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Example:\n  echo '{\"compare\":[{\"key\":\"a\",\"target\":\"version\",\"op\":\"==\",\"value\":0}],\n    \
                        \"success\":[{\"put\":{\"key\":\"a\",\"value\":\"1\"}}],\n    \
                        \"failure\":[{\"get\":{\"key\":\"a\"}}]}' | quorate txn -"
)]
pub(in crate::cli) struct TxnFile {
    /// The file; '-' is standard input
    file: PathBuf,
    /// Wait until the write is archived off-site. If that exceeds --timeout, the write stays committed and the exit
    /// code is 3
    #[arg(long)]
    offsite: bool,
}

impl TxnFile {
    pub(in crate::cli) async fn run(self, global: &Global) -> Result<(), Failure> {
        let client = global.client()?;
        let text = file_or_standard_input(&self.file, "transaction")?;
        let request = TxnRequest::from_json(&text)
            .map_err(|error| Failure::usage(format!("{} is not a valid transaction: {error}", name_of(&self.file))))?;
        let reply =
            client.txn(&request, WriteOptions { offsite: self.offsite, ..WriteOptions::default() }).await?.value;
        let branch = if reply.succeeded { "succeeded" } else { "failed" };
        global.print_with(&reply, |out| {
            out.line(&format!("{branch} at revision {}", reply.revision))?;
            show(out, &reply.responses, "")
        })
    }
}

/// Prints the responses of one branch, with `indent` before each line.
fn show(out: &mut Output, responses: &[TxnOpReply], indent: &str) -> Result<(), Failure> {
    let records = |out: &mut Output, records: &[Record]| {
        records.iter().try_for_each(|record| {
            let value = record.value.as_deref().unwrap_or_default();
            out.line(&format!("{indent}  {}\t{}", readable(&record.key), readable(value)))
        })
    };
    let put = |put: &PutReply| format!("{indent}put {} version {}", readable(&put.key), put.version);
    for response in responses {
        match response {
            TxnOpReply::Put(reply) => out.line(&put(reply))?,
            TxnOpReply::Delete(deleted) => out.line(&format!("{indent}deleted {}", deleted.deleted))?,
            TxnOpReply::Get(GetReply { count, items }) | TxnOpReply::Found(QueryReply { count, items, .. }) => {
                out.line(&format!("{indent}got {count}"))?;
                records(out, items)?;
            }
            TxnOpReply::Updated(updated) => {
                out.line(&format!("{} instead of", put(&updated.put)))?;
                records(out, std::slice::from_ref(&updated.prev))?;
            }
            TxnOpReply::Taken(taken) => {
                out.line(&format!("{indent}deleted {}", taken.deleted))?;
                records(out, &taken.prev)?;
            }
            TxnOpReply::Grant(granted) => out.line(&format!("{indent}granted lease {}", granted.lease))?,
            TxnOpReply::Revoke(ended) => out.line(&format!("{indent}revoked a lease, deleted {}", ended.deleted))?,
            TxnOpReply::Txn(inner) => {
                out.line(&format!("{indent}{}", if inner.succeeded { "succeeded" } else { "failed" }))?;
                show(out, &inner.responses, &format!("{indent}  "))?;
            }
        }
    }
    Ok(())
}

fn name_of(file: &Path) -> String {
    if file.as_os_str() == "-" { "standard input".to_owned() } else { file.display().to_string() }
}
