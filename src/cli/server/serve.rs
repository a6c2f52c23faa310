//! `serve`: runs one node.
//!
//! The whole configuration is validated before anything is changed on disk.

use std::path::{Path, PathBuf};

use super::{etcd_data, run_server};
use crate::cli::Failure;
use crate::cli::support::secret_file;
use crate::config::{NodeSettings, ResolvedConfig};

/// Run one node of a cluster
///
/// Every option can also be set by a QUORATE_* environment variable, or in the --config file, whose keys are the
/// options with '_' for '-'. Options override the environment, and the environment overrides the file.
///
/// To bootstrap a cluster, start each initial member with the same --initial-cluster. To add a node later, use --join.
/// Or give every node --peers, and bootstrap with 'quorate auth enable --setup-secret-file'.
///
/// For a rolling restart or upgrade, restart one node at a time. On SIGTERM a leader transfers leadership before it
/// exits.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example, on the first of three machines:\n  \
    quorate serve --name n1 --data-dir /var/lib/quorate \\\n    \
    --client-addr 10.0.0.1:7480 --peer-addr 10.0.0.1:7481 \\\n    \
    --initial-cluster n1=10.0.0.1:7481,n2=10.0.0.2:7481,n3=10.0.0.3:7481")]
pub(in crate::cli) struct Serve {
    /// TOML configuration file
    #[arg(long, env = "QUORATE_CONFIG", value_name = "FILE", hide_env_values = true)]
    config: Option<PathBuf>,
    #[command(flatten)]
    settings: NodeSettings,
}

impl Serve {
    /// `unknown` are the unrecognized `QUORATE_*` variables. A typo in one may explain a missing setting.
    pub(in crate::cli) fn run(self, unknown: &[String], mut warnings: Vec<String>) -> Result<(), Failure> {
        let (config, of_file) = resolve(self.config.as_deref(), self.settings, unknown)?;
        warnings.extend(of_file);
        require_secret_files(&config)?;
        etcd_data::refuse_etcd_directory(&config.data_dir)?;
        run_server::run(config, unknown, &warnings, None)
    }
}

/// Merges the flags and variables over the file. Also returns the warnings about the file and the JWT claim.
pub(in crate::cli) fn resolve(
    file: Option<&Path>,
    flags: NodeSettings,
    unknown: &[String],
) -> Result<(ResolvedConfig, Vec<String>), Failure> {
    let resolved = file.map(NodeSettings::from_file_with_warnings).transpose().and_then(|file| {
        let (file, mut warnings) = file.unwrap_or_default();
        let settings = flags.or(file);
        warnings.extend(settings.jwt_claim.as_deref().and_then(crate::cli::support::warnings::of_jwt_claim));
        Ok((ResolvedConfig::resolve(settings)?, warnings))
    });
    resolved.map_err(|error| match unknown {
        [] => Failure::from(error),
        names => Failure::usage(format!("{error}; unknown environment variables: {}", names.join(", "))),
    })
}

/// Fails if a file with a secret does not exist, without showing its name.
pub(in crate::cli) fn require_secret_files(config: &ResolvedConfig) -> Result<(), Failure> {
    secret_file::require("--setup-secret-file", config.setup_secret_file.as_deref())?;
    secret_file::require("--tls-key", config.tls.key.as_deref())?;
    secret_file::require("--tls-peer-key", config.tls.peer_key.as_deref())?;
    secret_file::require("--tls-peer-client-key", config.tls.peer_client_key.as_deref())?;
    secret_file::require_key(config.encryption_key.as_ref())
}

#[cfg(test)]
mod tests;
