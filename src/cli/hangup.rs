//! SIGHUP for `serve` and `dev`: it never ends the process, and reloads certificates and keys.
//!
//! The audit log needs no signal, because it checks its files itself. The configuration file is not read again.

use tokio::signal::unix::{self, Signal, SignalKind};

use super::Failure;
use crate::host::reload;

/// Keeps SIGHUP from ending the process, from now on. Called before start-up reads any file, and outside a runtime.
pub(super) fn survive() -> Result<(), Failure> {
    // Tokio's handler stays installed after the listener and its runtime are dropped.
    super::client_command(async { listen().map(drop) })
}

/// Waits for `until`, and requests a reload on each SIGHUP meanwhile. Listens from the call on; must be called inside a runtime.
pub(super) fn reload_until(until: impl Future<Output = ()>) -> Result<impl Future<Output = ()>, Failure> {
    let mut hangups = listen()?;
    Ok(async move {
        let mut until = std::pin::pin!(until);
        loop {
            tokio::select! {
                () = &mut until => return,
                Some(()) = hangups.recv() => {
                    tracing::info!("SIGHUP received; reloading certificates and keys");
                    reload::request();
                }
            }
        }
    })
}

fn listen() -> Result<Signal, Failure> {
    unix::signal(SignalKind::hangup())
        .map_err(|error| Failure::unavailable(format!("can't listen for SIGHUP: {error}")))
}
