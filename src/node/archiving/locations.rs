//! The file `log/backup-targets.json`: where this node's configured archives are, for `quorate recover`.
//!
//! The node writes it at each start, so that a recovery finds the archives without the configuration file. It holds
//! references to secrets, but no secret. An unreadable file counts as missing.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::ArchiveConfig;
use crate::backup::settings::TargetSettings;
use crate::backup::store::credentials::Credentials;
use crate::backup::store::target::Options;
use crate::node::datadir::files::write_file;
use crate::types::redact_urls;

const FOLDER: &str = "log";
const FILE: &str = crate::host::data_files::BACKUP_TARGETS.name;

/// Name suffixes of the store options that locate a store. All other options may be secret.
const ADDRESS_OPTIONS: [&str; 12] = [
    "account_name",
    "allow_http",
    "base_url",
    "ca_bundle",
    "endpoint",
    "endpoint_url",
    "endpoint_url_s3",
    "region",
    "skip_signature",
    "storage_account",
    "use_emulator",
    "virtual_hosted_style_request",
];

/// The settings that are needed to read an archive.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ArchiveLocation {
    pub(crate) name: String,
    pub(crate) url: String,
    pub(crate) options: Options,
    pub(crate) credentials_file: Option<PathBuf>,
    pub(crate) credentials_env: BTreeMap<String, String>,
    pub(crate) identity_file: Option<PathBuf>,
}

impl ArchiveLocation {
    pub(crate) fn of(settings: &TargetSettings) -> Self {
        Self {
            name: settings.name.clone(),
            url: settings.url.clone(),
            options: settings.options.clone(),
            credentials_file: settings.credentials.file.clone(),
            credentials_env: settings.credentials.variables.clone(),
            identity_file: settings.care.identity_file.clone(),
        }
    }

    pub(crate) fn credentials(&self) -> Credentials {
        Credentials { file: self.credentials_file.clone(), variables: self.credentials_env.clone() }
    }

    fn remove_secrets(&mut self) {
        self.options.retain(|name, _| ADDRESS_OPTIONS.iter().any(|end| name.to_ascii_lowercase().ends_with(end)));
        self.options.values_mut().for_each(|value| *value = redact_urls(value));
    }
}

/// The backup settings in a node's configuration.
#[derive(Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ConfiguredArchives {
    pub(crate) targets: Vec<ArchiveLocation>,
    /// `backup_declare_allow`.
    pub(crate) allow: Vec<String>,
}

impl ConfiguredArchives {
    pub(crate) fn of(config: &ArchiveConfig) -> Self {
        Self { targets: config.places.iter().map(ArchiveLocation::of).collect(), allow: config.declare.allow.clone() }
    }

    /// The settings of the node's last start.
    pub(crate) fn read(data_dir: &Path) -> Self {
        let json = std::fs::read(data_dir.join(FOLDER).join(FILE));
        json.ok().and_then(|json| serde_json::from_slice(&json).ok()).unwrap_or_default()
    }

    /// Updates the file. A failure is only logged, because a node must start on a full disk too.
    pub(in crate::node) fn record(mut self, data_dir: &Path) {
        self.targets.iter_mut().for_each(ArchiveLocation::remove_secrets);
        self.allow.iter_mut().for_each(|entry| *entry = redact_urls(entry));
        // A start without the configuration file, as during an incident, must not erase the record.
        if self == Self::default() || self == Self::read(data_dir) {
            return;
        }
        let json = serde_json::to_vec(&self).map_err(|error| error.to_string());
        let write = |json: Vec<u8>| write_file(&data_dir.join(FOLDER), FILE, &json).map_err(|error| error.to_string());
        if let Err(error) = json.and_then(write) {
            tracing::warn!(error, "can't record the backup targets; 'quorate recover' will need --config");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recorded_backup_targets_have_their_address_and_no_secret() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join(FOLDER)).unwrap();
        let options = [
            ("aws_endpoint", "http://127.0.0.1:9000"),
            ("aws_secret_access_key", "hunter2"),
            ("base_url", "http://me:hunter2@127.0.0.1"),
        ];
        let options = options.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
        let allow = vec!["options.endpoint=http://127.0.0.1:9000".to_owned()];
        let targets = vec![ArchiveLocation { options, ..ArchiveLocation::default() }];
        ConfiguredArchives { targets, allow: allow.clone() }.record(dir.path());
        assert!(!std::fs::read_to_string(dir.path().join(FOLDER).join(FILE)).unwrap().contains("hunter2"));
        let read = ConfiguredArchives::read(dir.path());
        assert_eq!(read.targets[0].options["aws_endpoint"], "http://127.0.0.1:9000");
        assert_eq!(read.allow, allow);
    }
}
