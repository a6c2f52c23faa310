//! SIGHUP for `serve` and `dev`: it never ends the process, and reloads certificates and keys.
//!
//! The audit log needs no signal, because it checks its files itself. The configuration file is not read again.

use std::time::Duration;

use tokio::signal::unix::{self, Signal, SignalKind};

use super::runtime::block_on;
use super::systemd::{Event, Notifier};
use crate::host::reload;
use crate::recovery::Error;

/// How long to wait for the result of a reload. A key command may take 30 s.
const RELOAD_TIMEOUT: Duration = Duration::from_secs(40);

/// Keeps SIGHUP from ending the process, from now on. Called before start-up reads any file, and outside a runtime.
pub(crate) fn survive() -> Result<(), Error> {
    // Tokio's handler stays installed after the listener and its runtime are dropped.
    block_on(1, async { listen().map(drop) })
}

/// Waits for `until`, and requests a reload on each SIGHUP meanwhile. Listens from the call on; must be called inside a
/// runtime.
pub(super) fn reload_until(
    until: impl Future<Output = ()>,
    notifier: &Notifier,
) -> Result<impl Future<Output = ()>, Error> {
    let mut hangups = listen()?;
    // Create the result file now: its presence shows the systemd unit that this version reports reload results.
    notifier.report_reload(&[]);
    Ok(async move {
        let mut until = std::pin::pin!(until);
        let mut is_reloading = false;
        loop {
            tokio::select! {
                () = &mut until => return,
                Some(()) = hangups.recv() => {
                    tracing::info!("SIGHUP received; reloading certificates and keys");
                    notifier.send(Event::Reloading);
                    reload::request();
                    is_reloading = true;
                }
                errors = tokio::time::timeout(RELOAD_TIMEOUT, reload::finished()), if is_reloading => {
                    let errors = errors.unwrap_or_else(|_| vec![format!("no result within {RELOAD_TIMEOUT:?}")]);
                    if !errors.is_empty() {
                        tracing::error!(errors = errors.join("; "), "the reload failed");
                    }
                    notifier.report_reload(&errors);
                    notifier.send(Event::Reloaded);
                    is_reloading = false;
                }
            }
        }
    })
}

fn listen() -> Result<Signal, Error> {
    unix::signal(SignalKind::hangup()).map_err(|error| Error::unavailable(format!("can't listen for SIGHUP: {error}")))
}
