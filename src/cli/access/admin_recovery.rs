//! `auth recover`: a new administrator token for an operator who has the data directory of a running member.
//!
//! The command creates the token, and gives the node only its SHA-256, in a file. It uses no network.
//! `node::auth::admin_recovery` describes the node's side.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::cli::Failure;
use crate::cli::output::Format;
use crate::cli::server::etcd_data::node_directory;
use crate::cli::server::run_server::signal;
use crate::cli::support::connect::Global;
use crate::cli::support::encryption_key::EncryptionArg;
use crate::clock;
use crate::config::{Span, wait};
use crate::node::admin_recovery::{LIFETIME_MAX, RecoveryError, Request, RequestFiles};
use crate::service::NewToken;
use crate::types::{UserName, WallTime};

/// How often the command looks for the result.
const POLL_INTERVAL: Duration = Duration::from_millis(25);

/// How long after the deadline the node may take to write its result.
const RESULT_GRACE: Duration = Duration::from_secs(2);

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
    pub(in crate::cli) async fn run(mut self, global: &Global) -> Result<(), Failure> {
        self.data_dir = node_directory(&self.data_dir);
        check_running(&self.data_dir)?;
        self.encryption.unlock_existing(&self.data_dir)?;
        let new = NewToken::new(self.user.as_str(), self.ttl.map(|ttl| ttl.0), None, String::new());
        let NewToken { id, text, token } = new.map_err(|error| Failure::unavailable(error.to_string()))?;
        let timeout = global.timeout.0.min(LIFETIME_MAX);
        let interrupted = signal()?;
        let deadline = WallTime::new(clock::wall().get() + timeout.as_millis() as u64);
        let files = RequestFiles::new(&self.data_dir, &id);
        let request = Request { id, token, deadline };
        files.submit(&request).map_err(|error| {
            let dir = self.data_dir.display();
            Failure::usage(format!("can't write to {dir}: {error}; run the command as the node's user or as root"))
        })?;
        let result = tokio::select! {
            result = result_of(&files) => Some(result),
            () = tokio::time::sleep(timeout + RESULT_GRACE) => None,
            () = interrupted => None,
        };
        result.unwrap_or_else(|| Err(withdraw(&files))).map_err(|error| failure(error, &request.id))?;
        let mut out = global.out();
        match out.format {
            Format::Json => out.json(&serde_json::json!({
                "id": request.id,
                "user": request.token.user,
                "token": text,
                "expires_unix_ms": request.token.expires.map(WallTime::get),
            }))?,
            Format::Text => out.line(&text)?,
        }
        out.finish()
    }
}

/// Refuses a directory that is not a member's, or that no process has locked.
fn check_running(data_dir: &Path) -> Result<(), Failure> {
    let dir = data_dir.display();
    let lock = File::open(data_dir.join("identity")).and_then(|_| File::open(data_dir.join("LOCK")));
    let lock = lock.map_err(|error| {
        Failure::usage(format!(
            "can't open {dir} as the data directory of a member: {error}; check the path, and run the command as the \
             node's user or as root"
        ))
    })?;
    match lock.try_lock_shared() {
        Ok(()) => Err(Failure::usage(format!("no node is running in {dir}; start it, and run the command again"))),
        Err(_) => Ok(()),
    }
}

async fn result_of(files: &RequestFiles) -> Result<(), RecoveryError> {
    loop {
        if let Some(result) = files.take_result() {
            return result;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Withdraws the recovery request, unless the node has already read it. Returns the error to report.
fn withdraw(files: &RequestFiles) -> RecoveryError {
    if !files.claim() {
        return RecoveryError::Unknown("the node has read the request, but has not reported a result".to_owned());
    }
    let why = "the node has not read the request; nothing was changed. It may still be starting, or run a version without \
               'auth recover'";
    RecoveryError::Unavailable(why.to_owned())
}

fn failure(error: RecoveryError, id: &str) -> Failure {
    match error {
        RecoveryError::Refused(why) => Failure::refused(why),
        RecoveryError::Unavailable(why) => Failure::unavailable(why),
        RecoveryError::Unknown(why) => Failure::unavailable(format!(
            "{why}; the token {id} may have been created, but nobody has its secret: run the command again"
        )),
    }
}
