//! SIGTERM and Ctrl-C, which stop a node or a long command in good order.

use std::future::Future;

use tokio::signal::unix::{self, SignalKind};

use crate::recovery::Error;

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
        let listen =
            |kind| unix::signal(kind).map_err(|error| Error::unavailable(format!("can't listen for signals: {error}")));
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
