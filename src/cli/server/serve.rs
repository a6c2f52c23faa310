//! `serve`: runs one node.
//!
//! The whole configuration is validated before anything is changed on disk.

use std::path::PathBuf;

use crate::cli::Failure;
use crate::config::NodeSettings;
use crate::process;
use crate::process::settings::resolve;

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
        Ok(process::serve::run(config, unknown, &warnings)?)
    }
}

#[cfg(test)]
mod tests;
