//! `auth recover`: a new administrator token for an operator who has the data directory of a running member.

use std::path::PathBuf;

use serde_json::json;

use crate::cli::Failure;
use crate::cli::support::connect::Global;
use crate::cli::support::encryption_key::EncryptionArg;
use crate::config::{Span, wait};
use crate::process::etcd::data::node_directory;
use crate::process::signals::signal;
use crate::recovery::admin_token::{AdminToken, RunningMember};
use crate::types::{UserName, WallTime};

/// Create an administrator token after all were lost, through a member's data directory
///
/// Run it on the machine of any running member, as the node's user or as root. The cluster needs a quorum and keeps
/// serving. No endpoint or token is used. The member records the request in its audit log.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  export QUORATE_TOKEN=$(quorate auth recover --data-dir /var/lib/quorate)")]
pub(in crate::cli) struct RecoverAdmin {
    /// Data directory of a running member
    #[arg(long, value_name = "DIR")]
    data_dir: PathBuf,
    /// The administrator that gets the token; created if there is no such user
    #[arg(long, value_name = "NAME", default_value = "root", value_parser = UserName::of_caller)]
    user: UserName,
    /// How long the token is valid [default: it does not expire]
    #[arg(long, value_name = "DURATION", value_parser = wait)]
    ttl: Option<Span>,
    #[command(flatten)]
    encryption: EncryptionArg,
}

impl RecoverAdmin {
    pub(in crate::cli) async fn run(self, global: &Global) -> Result<(), Failure> {
        let member = RunningMember::open(node_directory(&self.data_dir), &self.encryption.options())?;
        let ttl = self.ttl.map(|ttl| ttl.0);
        let AdminToken { request, secret } = member.create_token(&self.user, ttl, global.timeout.0, signal()?).await?;
        let expires = request.token.expires.map(WallTime::get);
        let token =
            json!({ "id": request.id, "user": request.token.user, "token": secret, "expires_unix_ms": expires });
        global.print(&token, &secret)
    }
}
