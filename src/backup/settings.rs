//! The settings of one backup target.
//!
//! Values are within their limits, and secrets are redacted when printed. `config` reads the settings.

use std::fmt;
use std::time::Duration;

use super::format::seal::Recipients;
use super::maintain::maintenance::MaintenanceSettings;
use super::maintain::schedule::Schedule;
use super::store::credentials::Credentials;
use super::store::target::Options;

/// The location, keys and schedules of one backup target.
#[derive(Clone, PartialEq, Eq)]
pub struct TargetSettings {
    /// Its name; the same on every node.
    pub name: String,
    /// The URL of the store.
    pub url: String,
    /// Settings of the store, credentials among them.
    pub options: Options,
    /// References to further options, which are resolved when the store is opened.
    pub credentials: Credentials,
    /// The public keys that objects are encrypted to. Without any, objects are plaintext.
    pub recipients: Recipients,
    /// Whether the operator has asked for plaintext. There are no recipients then.
    pub plaintext: bool,
    /// Whether the log is archived.
    pub log: bool,
    /// When full snapshots are uploaded.
    pub full: Schedule,
    /// The longest time that new entries wait before they are uploaded.
    pub flush_interval: Duration,
    /// Entries are uploaded earlier once this many bytes are waiting. Also the approximate size limit of one upload.
    pub flush_bytes: u64,
    /// Consecutive log objects that span less than this time are merged. Zero disables merging.
    pub merge_interval: Duration,
    /// The bandwidth limit for all uploads except new entries, in bytes per second; `None` is unlimited.
    pub bandwidth: Option<u64>,
    /// Whether this target counts for writes that ask for off-site durability.
    pub durable: bool,
    /// Verification and pruning.
    pub care: MaintenanceSettings,
    /// When the archiving node runs a restore drill; `None` schedules none.
    pub drill: Option<Schedule>,
}

impl TargetSettings {
    /// Whether objects would be plaintext although the operator has not asked for that.
    pub(crate) fn is_plaintext_by_omission(&self) -> bool {
        self.recipients.is_empty() && !self.plaintext
    }
}

impl fmt::Debug for TargetSettings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let options: Vec<&String> = self.options.keys().collect();
        f.debug_struct("TargetSettings")
            .field("name", &self.name)
            .field("url", &self.url)
            .field("options", &options)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
impl TargetSettings {
    /// An in-memory target named "main". It archives the log within a second and a full snapshot every night, without
    /// merging, pruning or drills.
    pub(crate) fn sample() -> Self {
        Self {
            name: "main".into(),
            url: "memory:".into(),
            options: Options::new(),
            credentials: Credentials::default(),
            recipients: Recipients::default(),
            plaintext: false,
            log: true,
            full: "0 3 * * *".parse().unwrap(),
            flush_interval: Duration::from_secs(1),
            flush_bytes: 2_000,
            merge_interval: Duration::ZERO,
            bandwidth: None,
            durable: true,
            care: MaintenanceSettings {
                verify: "0 5 * * *".parse().unwrap(),
                level: super::maintain::verify::Level::Chain,
                identity_file: None,
                keep: None,
                prune: "0 4 * * *".parse().unwrap(),
            },
            drill: None,
        }
    }
}
