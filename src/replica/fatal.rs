//! Signals a fatal local failure, after which the process must exit.
//!
//! The first reason is kept and delivered to every waiter, so that `cli` exits with one clear message.

use std::io;
use std::sync::Arc;

use crate::host::tasks::Supervisor;
use crate::latest_value;

/// A shared flag with a reason. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Fatal(Arc<latest_value::Sender<Option<String>>>);

impl Default for Fatal {
    fn default() -> Self {
        Self(Arc::new(latest_value::Sender::new(None)))
    }
}

impl Fatal {
    /// Reports a fatal failure. Only the first reason is kept.
    pub fn raise(&self, reason: &str) {
        self.0.send_if_modified(|kept| {
            let first = kept.is_none();
            if first {
                tracing::error!(reason, "fatal local failure");
                *kept = Some(reason.to_owned());
            }
            first
        });
    }

    /// The reason of the first fatal failure, if there was one.
    pub fn reason(&self) -> Option<String> {
        self.0.borrow().clone()
    }

    /// Waits for a fatal failure, and returns its reason.
    pub async fn raised(&self) -> String {
        let mut receiver = self.0.subscribe();
        let reason = receiver.wait_for(Option::is_some).await.ok().flatten();
        reason.unwrap_or_default()
    }

    /// A new supervisor, which reports the panic of a critical task here.
    pub(crate) fn supervisor(&self) -> Supervisor {
        let fatal = self.clone();
        Supervisor::new(move |reason| fatal.raise(reason))
    }

    /// Returns an error if there was a fatal failure.
    pub(crate) fn check(&self) -> io::Result<()> {
        self.reason().map_or(Ok(()), |reason| Err(io::Error::other(reason)))
    }
}
