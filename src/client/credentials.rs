//! The `Authorization` header of a client, kept current with the file that holds the secret.
//!
//! The file is read again at most once a second, and after the cluster has rejected the credentials. While it is missing or
//! empty, as during its replacement, the previous secret stays in use.

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::HeaderValue;
use http::header::AUTHORIZATION;
use parking_lot::Mutex;

use super::call::Call;
use super::users::SIGN_IN;
use super::{Client, Error};
use crate::clock::{self, Instant};
use crate::codec::secret;
use crate::host;
use crate::types::UserName;
use crate::wire::Code;

/// How long the content of the file is used before a call reads it again.
const REREAD_INTERVAL: Duration = Duration::from_secs(1);

/// How often the file is read while a rejected call waits for new credentials. Also the longest wait for one read.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The time that a call keeps for its attempt with new credentials; at most half of its timeout.
const RETRY_TIME: Duration = Duration::from_secs(1);

/// Where the credentials come from.
#[derive(Clone)]
pub(super) enum CredentialSource {
    Token(String),
    TokenFile(PathBuf),
    PasswordFile(UserName, PathBuf),
}

impl CredentialSource {
    fn path(&self) -> Option<&PathBuf> {
        match self {
            Self::Token(_) => None,
            Self::TokenFile(path) | Self::PasswordFile(_, path) => Some(path),
        }
    }

    fn secret(&self) -> Result<String, Error> {
        let (path, secret) = match self {
            Self::Token(token) => return Ok(token.clone()),
            Self::TokenFile(path) => (path, secret::read(path)),
            Self::PasswordFile(_, path) => (path, secret::read_password(path)),
        };
        secret.map_err(|error| Error::Usage(format!("{}: {error}", path.display())))
    }

    fn header(&self, secret: &str) -> Result<HeaderValue, Error> {
        let text = match self {
            Self::Token(_) | Self::TokenFile(_) => format!("Bearer {secret}"),
            Self::PasswordFile(user, _) => {
                // The first colon ends the user name (RFC 7617).
                let user = user.as_str().replace('%', "%25").replace(':', "%3A");
                format!("Basic {}", STANDARD.encode(format!("{user}:{secret}")))
            }
        };
        let header = HeaderValue::try_from(text);
        let mut header = header.map_err(|_| {
            let remedy = self.path().map(|path| format!("; {} must hold only the token, in one line", path.display()));
            Error::Usage(format!("the token is not a valid HTTP header value{}", remedy.unwrap_or_default()))
        })?;
        header.set_sensitive(true);
        Ok(header)
    }
}

/// The credentials of a client and its clones.
pub(super) struct Credentials {
    source: CredentialSource,
    /// Whether the source is a regular file. A pipe can be read only once.
    is_renewable: bool,
    /// The header, and when its file was last read.
    cached: Mutex<(HeaderValue, Instant)>,
    /// Whether a call has succeeded.
    was_accepted: AtomicBool,
}

impl std::fmt::Debug for Credentials {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Credentials").finish_non_exhaustive()
    }
}

impl Credentials {
    pub(super) fn open(source: CredentialSource) -> Result<Self, Error> {
        let cached = Mutex::new((source.header(&source.secret()?)?, clock::now()));
        let is_renewable = source.path().is_some_and(|path| path.is_file());
        Ok(Self { source, is_renewable, cached, was_accepted: AtomicBool::new(false) })
    }

    /// The header for a new call.
    async fn current(&self) -> HeaderValue {
        let (header, read_at) = self.cached.lock().clone();
        if self.is_renewable && clock::now() >= read_at + REREAD_INTERVAL { self.reread().await } else { header }
    }

    /// The message for an empty secret; `None` if the secret in use is not empty.
    fn empty_message(&self) -> Option<String> {
        let is_empty = self.source.header("").ok()? == self.cached.lock().0;
        is_empty.then(|| match &self.source {
            CredentialSource::Token(_) => "the token or its file is empty; give a valid token".to_owned(),
            CredentialSource::TokenFile(path) => {
                format!("{}: the file is empty; write the token into it", path.display())
            }
            CredentialSource::PasswordFile(_, path) => {
                format!("{}: the file is empty, or its first line is; write the password there", path.display())
            }
        })
    }

    pub(super) fn mark_accepted(&self) {
        self.was_accepted.store(true, Ordering::Relaxed);
    }

    /// Rereads the credentials file, and returns the new header if it differs from `rejected`.
    ///
    /// Credentials that worked before have probably expired, and their renewal may be late, so this waits for it until
    /// `deadline`. Credentials that never worked are reported at once.
    async fn renewed(&self, rejected: &HeaderValue, deadline: Instant) -> Option<HeaderValue> {
        while self.is_renewable && clock::now() < deadline {
            let header = self.reread().await;
            if header != *rejected {
                return Some(header);
            }
            if !self.was_accepted.load(Ordering::Relaxed) {
                break;
            }
            tokio::time::sleep_until(deadline.min(clock::now() + POLL_INTERVAL)).await;
        }
        None
    }

    async fn reread(&self) -> HeaderValue {
        // Update the read time first, so that concurrent calls don't read the file too.
        self.cached.lock().1 = clock::now();
        let source = self.source.clone();
        let reading = host::blocking(move || {
            let secret = source.secret().ok().filter(|secret| !secret.is_empty())?;
            source.header(&secret).ok()
        });
        if let Ok(Ok(Some(header))) = tokio::time::timeout(POLL_INTERVAL, reading).await {
            self.cached.lock().0 = header;
        }
        self.cached.lock().0.clone()
    }
}

impl Client {
    /// The header to send with a call; `None` if the call has its own.
    pub(super) async fn authorization(&self, call: &Call) -> Option<HeaderValue> {
        let credentials = self.inner.credentials.as_ref()?;
        if call.headers.iter().any(|(name, _)| name == AUTHORIZATION) {
            return None;
        }
        Some(credentials.current().await)
    }

    /// Names an empty secret as the cause of a rejection. It is no error before that, because a cluster without
    /// authentication accepts it.
    pub(super) fn explain_empty_secret(&self, call: &Call, mut error: Error) -> Error {
        if let Error::Refused(problem) = &mut error
            && let Some(message) = self.inner.credentials.as_ref().and_then(Credentials::empty_message)
        {
            if problem.code == Code::BadRequest && problem.detail.contains("the header authorization must be") {
                problem.detail = message;
            } else if problem.code == Code::Unauthenticated && call.target != SIGN_IN {
                problem.detail = format!("{}; {message}", problem.detail);
            }
        }
        error
    }

    /// The header for another attempt of a call that got 401 and must end at `end`, if there are new credentials.
    pub(super) async fn renew_authorization(
        &self,
        call: &Call,
        rejected: Option<&HeaderValue>,
        end: Instant,
    ) -> Option<HeaderValue> {
        // A 401 from the sign-in route rejects the password in the body, so a new header would not help.
        let credentials = self.inner.credentials.as_ref().filter(|_| call.target != SIGN_IN)?;
        let reserved = RETRY_TIME.min(call.timeout.unwrap_or(self.inner.timeout) / 2);
        let deadline = end.checked_sub(reserved)?.min(clock::now() + self.inner.timeout);
        credentials.renewed(rejected?, deadline).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_replaced_token_file_is_read_again_and_a_missing_or_empty_one_is_ignored() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("token");
        std::fs::write(&path, "\"first\"\n").unwrap();
        let credentials = Credentials::open(CredentialSource::TokenFile(path.clone())).unwrap();
        for (content, expected) in [(None, "Bearer first"), (Some(""), "Bearer first"), (Some("new"), "Bearer new")] {
            content.map_or_else(|| std::fs::remove_file(&path), |text| std::fs::write(&path, text)).unwrap();
            tokio::time::advance(REREAD_INTERVAL).await;
            assert_eq!(credentials.current().await, expected);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_client_waits_for_a_renewed_token_only_if_its_credentials_were_accepted_before() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, "old").unwrap();
        let credentials = Credentials::open(CredentialSource::TokenFile(file.path().to_owned())).unwrap();
        let old = credentials.current().await;
        let start = clock::now();
        let wait = Duration::from_secs(10);
        assert_eq!((credentials.renewed(&old, start + wait).await, clock::now()), (None, start));
        credentials.mark_accepted();
        assert_eq!(credentials.renewed(&old, start + wait).await, None);
        assert!(clock::now() >= start + wait);
        let (renewed, ()) = tokio::join!(credentials.renewed(&old, clock::now() + wait), async {
            tokio::time::sleep(wait / 2).await;
            std::fs::write(&file, "new").unwrap();
        });
        assert_eq!(renewed.unwrap(), "Bearer new");
    }
}
