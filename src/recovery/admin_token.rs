//! `quorate auth recover`: gives a running member a new administrator token, through its data directory.
//!
//! The node gets only the token's SHA-256, in a file. No network is used. `node::auth::admin_recovery` describes the
//! node's side.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::error::Error;
use super::files::key::KeyOptions;
use crate::clock;
use crate::node::admin_recovery::{LIFETIME_MAX, RecoveryError, Request, RequestFiles};
use crate::service::NewToken;
use crate::types::{UserName, WallTime};

/// How often the command looks for the result.
const POLL_INTERVAL: Duration = Duration::from_millis(25);

/// How long after the deadline the node may take to write its result.
const RESULT_GRACE: Duration = Duration::from_secs(2);

/// A token that the cluster has accepted.
pub(crate) struct AdminToken {
    /// The token's id, user and expiry, as the node has read them.
    pub(crate) request: Request,
    pub(crate) secret: String,
}

/// The data directory of a running member.
pub(crate) struct RunningMember(PathBuf);

impl RunningMember {
    pub(crate) fn open(data_dir: PathBuf, key: &KeyOptions) -> Result<Self, Error> {
        check_running(&data_dir)?;
        key.unlock_existing(&data_dir)?;
        Ok(Self(data_dir))
    }

    /// Creates a token for `user`. Withdraws the request after `timeout`, or when `interrupted` completes.
    pub(crate) async fn create_token(
        &self,
        user: &UserName,
        ttl: Option<Duration>,
        timeout: Duration,
        interrupted: impl Future<Output = ()>,
    ) -> Result<AdminToken, Error> {
        let new = NewToken::new(user.as_str(), ttl, None, String::new());
        let NewToken { id, text, token } = new.map_err(|error| Error::unavailable(error.to_string()))?;
        let timeout = timeout.min(LIFETIME_MAX);
        let deadline = WallTime::new(clock::wall().get() + timeout.as_millis() as u64);
        let files = RequestFiles::new(&self.0, &id);
        let request = Request { id, token, deadline };
        files.submit(&request).map_err(|error| {
            let dir = self.0.display();
            Error::usage(format!("can't write to {dir}: {error}; run the command as the node's user or as root"))
        })?;
        let result = tokio::select! {
            result = result_of(&files) => Some(result),
            () = tokio::time::sleep(timeout + RESULT_GRACE) => None,
            () = interrupted => None,
        };
        result.unwrap_or_else(|| Err(withdraw(&files))).map_err(|error| failure(error, &request.id))?;
        Ok(AdminToken { request, secret: text })
    }
}

/// Refuses a directory that is not a member's, or that no process has locked.
fn check_running(data_dir: &Path) -> Result<(), Error> {
    let dir = data_dir.display();
    let lock = File::open(data_dir.join("identity")).and_then(|_| File::open(data_dir.join("LOCK")));
    let lock = lock.map_err(|error| {
        Error::usage(format!(
            "can't open {dir} as the data directory of a member: {error}; check the path, and run the command as the \
             node's user or as root"
        ))
    })?;
    match lock.try_lock_shared() {
        Ok(()) => Err(Error::usage(format!("no node is running in {dir}; start it, and run the command again"))),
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
    let why = "the node has not read the request; nothing was changed. It may still be starting";
    RecoveryError::Unavailable(why.to_owned())
}

fn failure(error: RecoveryError, id: &str) -> Error {
    match error {
        RecoveryError::Refused(why) => Error::refused(why),
        RecoveryError::Unavailable(why) => Error::unavailable(why),
        RecoveryError::Unknown(why) => Error::unavailable(format!(
            "{why}; the token {id} may have been created, but nobody has its secret: run the command again"
        )),
    }
}
