//! SIGTERM and Ctrl-C stop a node or a long command in good order. SIGHUP never ends `serve` or `dev`, and reloads
//! certificates and keys.
//!
//! The audit log needs no signal, because it checks its files itself. The configuration file is not read again.

use std::future::Future;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::signal::unix::{self, Signal, SignalKind};

use super::runtime::block_on;
use super::systemd::{Event, Notifier};
use crate::host::reload;
use crate::recovery::Error;

/// A shell reports a process that a signal has ended with this code plus the signal's number.
const SIGNAL_EXIT_BASE: i32 = 128;

/// Whether the command handles the signals itself.
static IS_HANDLED: AtomicBool = AtomicBool::new(false);

/// Lets SIGTERM and Ctrl-C end the first process of a container, unless the command handles them. The kernel gives
/// PID 1 no default action.
pub(crate) fn restore_default_for_pid_1() -> Result<(), Error> {
    if std::process::id() != 1 {
        return Ok(());
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build().map_err(cannot_listen)?;
    let signals = runtime.block_on(async { Signals::register() })?;
    // On a thread of its own, because a command may block, for example at a prompt.
    let thread = std::thread::Builder::new().name("signals".into());
    thread.spawn(move || runtime.block_on(exit_if_unhandled(signals))).map(drop).map_err(cannot_listen)
}

#[expect(clippy::exit, reason = "it replaces the default action of the signal")]
async fn exit_if_unhandled(mut signals: Signals) {
    let kind = signals.next().await;
    if !IS_HANDLED.load(Ordering::SeqCst) {
        std::process::exit(SIGNAL_EXIT_BASE + kind.as_raw_value());
    }
}

fn cannot_listen(error: io::Error) -> Error {
    Error::unavailable(format!("can't listen for signals: {error}"))
}

/// A future that ends with SIGTERM or Ctrl-C. Must be called inside a runtime.
pub(crate) fn signal() -> Result<impl Future<Output = ()>, Error> {
    let mut signals = Signals::listen()?;
    Ok(async move {
        signals.next().await;
    })
}

/// Listens for SIGTERM and Ctrl-C.
pub(crate) struct Signals {
    terminate: unix::Signal,
    interrupt: unix::Signal,
}

impl Signals {
    /// Must be called inside a runtime.
    pub(crate) fn listen() -> Result<Self, Error> {
        Self::register().inspect(|_| IS_HANDLED.store(true, Ordering::SeqCst))
    }

    fn register() -> Result<Self, Error> {
        let listen = |kind| unix::signal(kind).map_err(cannot_listen);
        Ok(Self { terminate: listen(SignalKind::terminate())?, interrupt: listen(SignalKind::interrupt())? })
    }

    /// Waits for the next signal.
    pub(crate) async fn next(&mut self) -> SignalKind {
        tokio::select! {
            _ = self.terminate.recv() => SignalKind::terminate(),
            _ = self.interrupt.recv() => SignalKind::interrupt(),
        }
    }
}

/// How long to wait for the result of a reload. A key command may take 30 s.
const RELOAD_TIMEOUT: Duration = Duration::from_secs(40);

/// Keeps SIGHUP from ending the process, from now on. Called before start-up reads any file, and outside a runtime.
pub(crate) fn survive_hangup() -> Result<(), Error> {
    // Tokio's handler stays installed after the listener and its runtime are dropped.
    block_on(1, async { listen_for_hangup().map(drop) })
}

/// Waits for `until`, and requests a reload on each SIGHUP meanwhile. Listens from the call on; must be called inside a
/// runtime.
pub(super) fn reload_until(
    until: impl Future<Output = ()>,
    notifier: &Notifier,
) -> Result<impl Future<Output = ()>, Error> {
    let mut hangups = listen_for_hangup()?;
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

fn listen_for_hangup() -> Result<Signal, Error> {
    unix::signal(SignalKind::hangup()).map_err(|error| Error::unavailable(format!("can't listen for SIGHUP: {error}")))
}
