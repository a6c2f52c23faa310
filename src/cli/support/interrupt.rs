//! Signal handling for commands that write decrypted data to a temporary directory.
//!
//! SIGTERM or Ctrl-C drops the command, which removes its temporary files. The exit code is 3. SIGKILL leaves the files
//! behind.

use crate::cli::Failure;
use crate::process::signals::signal;

/// Runs `work` until it finishes or a signal arrives. It must not block the thread for long, as a terminal prompt
/// would.
pub(in crate::cli) fn interruptible(
    work: impl Future<Output = Result<(), Failure>>,
) -> impl Future<Output = Result<(), Failure>> {
    // These futures are large. Boxing keeps the caller's future small.
    let mut work = Box::pin(work);
    async move {
        let signals = signal()?;
        tokio::select! {
            done = work.as_mut() => done,
            () = signals => Err(Failure::unavailable("interrupted; the temporary files were removed")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_interruptible_command_returns_its_result_if_no_signal_arrives() {
        assert!(interruptible(async { Ok(()) }).await.is_ok());
        let failed = interruptible(async { Err(Failure::refused("no")) }).await.unwrap_err();
        assert!(format!("{failed:?}").contains("Refused"), "{failed:?}");
    }
}
