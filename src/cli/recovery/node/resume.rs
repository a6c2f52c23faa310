//! `node resume`: lets members go on that hold back for another cluster.

use std::path::PathBuf;
use std::process::ExitCode;

use serde_json::json;

use crate::cli::Failure;
use crate::cli::support::connect::Global;
use crate::host::data_files::IDENTITY;
use crate::node::Successor;
use crate::process::etcd::data::node_directory;
use crate::recovery;

/// Let this node serve again, although another cluster has replaced its own
///
/// Old members hold back when they return after a recovery. So does a first member that has lost its data and
/// bootstrapped alone. Run this command on one of them if the other cluster is the wrong one. All of them then serve
/// within seconds, without a restart. Stop the other cluster first, or clients can see two stores.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  quorate node resume --data-dir /var/lib/quorate")]
pub(in crate::cli) struct Resume {
    /// Data directory of a member that holds back
    #[arg(long, value_name = "DIR")]
    data_dir: PathBuf,
}

impl Resume {
    pub(super) fn run(self, global: &Global) -> Result<ExitCode, Failure> {
        let dir = node_directory(&self.data_dir);
        if !IDENTITY.at(&dir).exists() {
            return Err(Failure::usage(format!("{} is not the directory of a member; check the path", dir.display())));
        }
        let ignored = Successor::ignore(&dir).map_err(recovery::Error::from)?;
        let cluster = ignored.as_ref().map(|successor| successor.cluster.get());
        let text = match ignored {
            Some(Successor { cluster, address, .. }) => format!(
                "this member and the others of its cluster serve again; stop cluster {cluster} at {address}, if it runs"
            ),
            None => "no other cluster has replaced this member's, so nothing was changed".to_owned(),
        };
        global.print(&json!({ "changed": cluster.is_some(), "ignored_cluster_id": cluster }), &text)?;
        Ok(ExitCode::SUCCESS)
    }
}
