//! Master key rotation: reloads the key source while the node runs, and activates a new first key.
//!
//! If the source fails or lacks the active key, nothing changes. The problem is reported, because the next start would
//! fail.

use std::error::Error;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use tokio_util::sync::CancellationToken;

use super::{KeySource, Keyring, MasterKeys};
use crate::host;
use crate::host::reload::ReloadTimer;

/// How often a key file is reread, and a key command rerun. SIGHUP triggers a reload at once.
const FILE_INTERVAL: Duration = Duration::from_secs(2);
const COMMAND_INTERVAL: Duration = Duration::from_secs(60);

/// The task that reloads the master keys, and rotates the keyring when the first key changes.
#[derive(Debug)]
pub struct Rotation {
    dir: PathBuf,
    keyring: Arc<Keyring>,
    source: KeySource,
    /// The keys that unlocked the directory. The first reload uses them instead of reading the source.
    initial_keys: Option<MasterKeys>,
    available: Family<[(&'static str, String); 1], Gauge>,
}

impl Rotation {
    /// Creates the task for a directory that was unlocked with `masters`, which were read from `source`.
    #[must_use]
    pub fn new(dir: PathBuf, keyring: Arc<Keyring>, source: KeySource, masters: MasterKeys) -> Self {
        Self { dir, keyring, source, initial_keys: Some(masters), available: Family::default() }
    }

    /// Registers the key rotation metric.
    pub fn register(&self, registry: &mut Registry) {
        let help = "Whether the last attempt to read the active master key succeeded";
        registry.register("encryption_key_available", help, self.available.clone());
    }

    /// Runs until `stop` is cancelled. The caller must hold the directory lock until this returns.
    pub async fn run(&mut self, stop: CancellationToken) {
        let interval = match &self.source {
            // A pipe can be read only once.
            KeySource::File(path) => path.is_file().then_some(FILE_INTERVAL),
            KeySource::Command(_) => Some(COMMAND_INTERVAL),
            KeySource::Variable(_) => None,
        };
        let mut last_error = None;
        let mut timer = interval.map(ReloadTimer::new);
        loop {
            let reloaded = self.reload(&stop).await.map_err(|error| error.to_string());
            let fingerprint = self.keyring.fingerprint();
            match &reloaded {
                Ok(true) => {
                    self.available.clear();
                    tracing::info!(fingerprint, "encryption key rotated; earlier keys may be removed");
                }
                Err(error) if last_error.as_ref() != Some(error) => {
                    tracing::warn!(
                        error,
                        fingerprint,
                        "can't reload the encryption key; the current key remains active and is required at the \
                         next start"
                    );
                }
                Ok(false) | Err(_) => {}
            }
            self.available.get_or_create(&[("fingerprint", fingerprint)]).set(reloaded.is_ok().into());
            self.keyring.set_reload_failed(reloaded.is_err());
            last_error = reloaded.err();
            let Some(timer) = &mut timer else { return };
            timer.set_error(last_error.clone());
            if stop.run_until_cancelled(timer.wait()).await.is_none() {
                return;
            }
        }
    }

    /// Returns whether a new key was activated. Cancellation does not wait for a key command, but does wait for a write
    /// of the keyring.
    async fn reload(&mut self, stop: &CancellationToken) -> Result<bool, Box<dyn Error + Send + Sync>> {
        let initial_keys = self.initial_keys.take();
        let source = self.source.clone();
        let reading = host::blocking(move || initial_keys.map_or_else(|| source.read(), Ok));
        let Some(read) = stop.run_until_cancelled(reading).await else { return Ok(false) };
        let masters = read??;
        let keyring = Arc::clone(&self.keyring);
        let dir = self.dir.clone();
        Ok(host::blocking(move || keyring.rotate(&dir, &masters)).await??)
    }
}
