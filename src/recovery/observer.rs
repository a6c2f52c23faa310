//! How a recovery reports to its caller while it runs.

/// Counts the bytes that a step has processed. The step is over when the counter is dropped.
pub(crate) type ProgressCounter = Box<dyn Fn(u64) + Send + Sync>;

/// Receives what the operator should see before the result.
pub(crate) trait Observer {
    fn note(&self, text: &str);

    fn warn(&self, text: &str) {
        self.note(&format!("warning: {text}"));
    }

    /// Announces a step that processes this many bytes.
    fn progress(&self, what: &'static str, bytes: u64) -> ProgressCounter;
}
