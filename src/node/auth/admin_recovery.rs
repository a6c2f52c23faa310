//! Issues a new administrator token to an operator who has access to the data directory of a running member.
//!
//! ```text
//! admin-recovery-<token id>.request   written by `quorate auth recover`: the user, the token's SHA-256, a deadline
//! admin-recovery-<token id>.result    written by the node
//! ```
//!
//! Recovery is not available through the API. The node accepts only a request file that its own OS user owns, and in an
//! encrypted directory only one that was encrypted with its key. The node removes the request before it acts, so if the
//! CLI removes the request first, nothing was changed. The token is added by a system command in the Raft log, with an
//! audit record before and after.

use std::fs;
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::audit::Record;
use crate::clock::{self, Instant};
use crate::encryption::DataFile;
use crate::host;
use crate::host::tasks::Task;
use crate::node::Node;
use crate::node::request::WriteError;
use crate::state::{ADMIN_ROLE, Token, UserChange};
use crate::types::WallTime;

const PREFIX: &str = host::data_files::ADMIN_RECOVERY.name;

/// How often the node looks for requests.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The pause between two attempts to reach a quorum.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// The largest request that is read, in bytes.
const REQUEST_BYTES_MAX: u64 = 4 * 1024;

/// The longest time for which a request is valid.
pub(crate) const LIFETIME_MAX: Duration = Duration::from_mins(5);

/// The operator's request for a token.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Request {
    /// The id of the new token.
    pub(crate) id: String,
    pub(crate) token: Token,
    pub(crate) deadline: WallTime,
}

/// Why no token was created, or may not have been.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum RecoveryError {
    /// Nothing was changed, and trying again will not help.
    Refused(String),
    /// No token was created; it may work later.
    Unavailable(String),
    /// The token may have been created.
    Unknown(String),
}

impl From<WriteError> for RecoveryError {
    fn from(error: WriteError) -> Self {
        match error {
            WriteError::OutcomeUnknown(_) => Self::Unknown(error.to_string()),
            WriteError::NoLeader | WriteError::NoQuorum | WriteError::NotReady(_) | WriteError::Overloaded { .. } => {
                Self::Unavailable(error.to_string())
            }
            _ => Self::Refused(error.to_string()),
        }
    }
}

/// The two files of one request.
#[derive(Debug, Clone)]
pub(crate) struct RequestFiles {
    data_dir: PathBuf,
    id: String,
}

impl RequestFiles {
    pub(crate) fn new(data_dir: &Path, id: &str) -> Self {
        Self { data_dir: data_dir.to_owned(), id: id.to_owned() }
    }

    fn name(&self, extension: &str) -> String {
        format!("{PREFIX}{}.{extension}", self.id)
    }

    fn path(&self, extension: &str) -> PathBuf {
        self.data_dir.join(self.name(extension))
    }

    /// The uid that the node runs as. The data directory may have another owner, as a mounted volume often does.
    fn node_user(&self) -> io::Result<u32> {
        Ok(fs::metadata(self.data_dir.join("identity"))?.uid())
    }

    /// Submits a request to the node. The process must run as the node's user, or as root.
    pub(crate) fn submit(&self, request: &Request) -> io::Result<()> {
        let temporary = self.path("tmp");
        let submit = || {
            DataFile::create(&temporary)?.write_all(&serde_json::to_vec(request)?)?;
            let user = self.node_user()?;
            if fs::symlink_metadata(&temporary)?.uid() != user {
                std::os::unix::fs::lchown(&temporary, Some(user), None)?;
            }
            fs::rename(&temporary, self.path("request"))
        };
        submit().inspect_err(|_| drop(fs::remove_file(&temporary)))
    }

    /// Removes the request file, and returns whether it still existed. If the node and the CLI race, only one wins.
    pub(crate) fn claim(&self) -> bool {
        fs::remove_file(self.path("request")).is_ok()
    }

    /// Reads and removes the node's result, once there is one.
    pub(crate) fn take_result(&self) -> Option<Result<(), RecoveryError>> {
        let result = serde_json::from_slice(&fs::read(self.path("result")).ok()?).ok()?;
        let _ = fs::remove_file(self.path("result"));
        Some(result)
    }

    fn read(&self) -> io::Result<Request> {
        let path = self.path("request");
        let mut bytes = Vec::new();
        let metadata = fs::symlink_metadata(&path)?;
        if !metadata.is_file() || metadata.uid() != self.node_user()? {
            return Err(io::Error::other("it is not a regular file owned by the node's user"));
        }
        DataFile::open(&path)?.take(REQUEST_BYTES_MAX).read_to_end(&mut bytes)?;
        serde_json::from_slice(&bytes).map_err(|_| io::Error::other("it is malformed"))
    }

    fn write_result(&self, result: &Result<(), RecoveryError>) -> io::Result<()> {
        host::replace_file(&self.data_dir, &self.name("result"), &serde_json::to_vec(result)?)
    }
}

/// Reads and claims one request in a data directory, if there is any.
fn next_request(data_dir: &Path) -> Option<(RequestFiles, io::Result<Request>)> {
    fs::read_dir(data_dir).ok()?.flatten().find_map(|entry| {
        let name = entry.file_name();
        let files = RequestFiles::new(data_dir, name.to_str()?.strip_prefix(PREFIX)?.strip_suffix(".request")?);
        let request = files.read();
        files.claim().then_some((files, request))
    })
}

impl Node {
    /// Serves the requests of `quorate auth recover` until the node stops. Call it once, after [`Self::start`].
    pub(crate) fn serve_admin_recovery(&self, data_dir: PathBuf) {
        let context = &self.0.context;
        let inputs = (self.clone(), data_dir, context.tasks.stopping().clone());
        context.tasks.spawn(Task::restarting("auth recover", inputs, |(node, data_dir, stopping)| async move {
            while stopping.run_until_cancelled(tokio::time::sleep(POLL_INTERVAL)).await.is_some() {
                let data_dir = data_dir.clone();
                let Ok(Some((files, request))) = host::blocking(move || next_request(&data_dir)).await else {
                    continue;
                };
                let Some(result) = stopping.run_until_cancelled(node.handle_recovery(request)).await else {
                    return;
                };
                if let Ok(Err(error)) = host::blocking(move || files.write_result(&result)).await {
                    tracing::warn!(%error, "can't write the result for 'quorate auth recover'");
                }
            }
        }));
    }

    /// Carries out a recovery request. Writes an audit record before it can take effect, and another with its outcome.
    async fn handle_recovery(&self, request: io::Result<Request>) -> Result<(), RecoveryError> {
        let order = request.as_ref().ok().map(|request| json!({ "user": request.token.user, "token": request.id }));
        let record = Record { request: "auth recover".to_owned(), order, ..Record::default() };
        self.record_recovery(record.clone()).await;
        let result = match &request {
            Ok(request) => self.create_admin_token(request).await,
            Err(error) => Err(RecoveryError::Refused(format!("the node can't accept the request file: {error}"))),
        };
        let request = request.as_ref().ok();
        let user = request.map(|request| &request.token.user);
        let token = request.map(|request| &request.id);
        tracing::warn!(user, token, ?result, "an administrator token was requested through the data directory");
        let status = match &result {
            Ok(()) => 201,
            Err(RecoveryError::Refused(_)) => 403,
            Err(RecoveryError::Unavailable(_)) => 503,
            Err(RecoveryError::Unknown(_)) => 504,
        };
        self.record_recovery(Record { status: Some(status), ..record }).await;
        result
    }

    async fn record_recovery(&self, record: Record) {
        if let Some(audit) = self.audit_log() {
            audit.append(record, true).await;
        }
    }

    async fn create_admin_token(&self, request: &Request) -> Result<(), RecoveryError> {
        let left = Duration::from_millis(request.deadline.get().saturating_sub(clock::wall().get()));
        if left.is_zero() || left > LIFETIME_MAX {
            return Err(RecoveryError::Unavailable("the request has expired; run the command again".to_owned()));
        }
        let deadline = clock::now() + left;
        self.await_quorum(deadline).await?;
        let users = self.users();
        let name = &request.token.user;
        if !users.auth_enabled() {
            return Err(RecoveryError::Refused("authentication is disabled, so no token is needed".to_owned()));
        }
        match users.user(name) {
            Some(user) if user.roles.iter().any(|role| role == ADMIN_ROLE) => {}
            // Making an existing user an administrator would give admin access to all of that user's credentials.
            Some(_) => {
                let why = format!("the user {name} exists and is no administrator; give another name with --user");
                return Err(RecoveryError::Refused(why));
            }
            None => {
                let roles = Some(vec![ADMIN_ROLE.to_owned()]);
                self.change_users(UserChange::SetUser { name: name.clone(), roles, password: None }, deadline).await?;
            }
        }
        let note = format!("created by 'quorate auth recover' on {}", self.0.context.member.name);
        let change = UserChange::AddToken { id: request.id.clone(), token: Token { note, ..request.token.clone() } };
        Ok(self.change_users(change, deadline).await?)
    }

    /// Waits until this node has applied everything that was committed.
    async fn await_quorum(&self, deadline: Instant) -> Result<(), RecoveryError> {
        while let Err(why) = self.0.context.ready(deadline).await {
            if clock::now() + RETRY_PAUSE >= deadline {
                return Err(RecoveryError::Unavailable(format!("the node is not ready: {why}; nothing was changed")));
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::encryption::{self, Keyring};

    fn submitted(dir: &Path) -> RequestFiles {
        fs::write(dir.join("identity"), "").unwrap();
        let token = Token { user: "root".into(), digest: [7; 32], expires: None, note: String::new() };
        let files = RequestFiles::new(dir, "0b1c");
        files.submit(&Request { id: "0b1c".into(), token, deadline: WallTime::new(1) }).unwrap();
        files
    }

    #[test]
    fn a_recovery_request_file_is_claimed_by_either_the_node_or_the_cli() {
        let dir = tempfile::tempdir().unwrap();
        let files = submitted(dir.path());
        assert_eq!(next_request(dir.path()).unwrap().1.unwrap().token.user, "root");
        assert!(!files.claim() && next_request(dir.path()).is_none());
        assert!(submitted(dir.path()).claim() && next_request(dir.path()).is_none());
    }

    #[test]
    fn an_encrypted_directory_takes_only_requests_encrypted_with_its_key() {
        let dir = tempfile::tempdir().unwrap();
        // First in plaintext, then with the previous key.
        for _ in 0..2 {
            submitted(dir.path());
            encryption::unlock(dir.path(), Keyring::ephemeral());
            assert!(next_request(dir.path()).unwrap().1.is_err());
        }
        submitted(dir.path());
        assert!(next_request(dir.path()).unwrap().1.is_ok());
    }
}
