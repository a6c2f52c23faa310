//! Prepares this process to work on the node: with the service's variables, its settings and its user.

use std::path::{Path, PathBuf};

use super::account::Account;
use super::service::SystemdService;
use super::service_variables;
use crate::cli::Failure;
use crate::cli::recovery::archive::Console;
use crate::cli::server::etcd_data::{quoted, refuse_etcd_directory};
use crate::cli::server::serve;
use crate::cli::support::environment::{self, Variables};
use crate::config::ResolvedConfig;
use crate::recovery::{Service, Site};

const DEFAULT_CONFIG: &str = "/etc/quorate.toml";

#[derive(Debug, clap::Args)]
pub(super) struct ConfigArg {
    /// Configuration file of the node. The variables in default/quorate beside it apply too
    #[arg(long, env = "QUORATE_CONFIG", hide_env_values = true, value_name = "FILE", default_value = DEFAULT_CONFIG)]
    config: PathBuf,
}

/// The node's configuration, and who runs it.
pub(super) struct Machine {
    pub(super) config_file: PathBuf,
    pub(super) config: ResolvedConfig,
    /// The node's user, if this process is root and that user is not.
    pub(super) account: Option<Account>,
    service: Option<SystemdService>,
}

impl Machine {
    /// Reads the configuration. This may start the program again, so it must come before anything reads standard input.
    pub(super) fn find(argument: &ConfigArg, variables: &Variables) -> Result<Self, Failure> {
        let config_file = std::path::absolute(&argument.config).unwrap_or_else(|_| argument.config.clone());
        if let Err(error) = std::fs::File::open(&config_file) {
            return Err(Failure::usage(format!(
                "can't read {}: {error}; run this as root on a node, or name the node's file with --config",
                config_file.display()
            )));
        }
        service_variables::adopt(&config_file.with_file_name("default/quorate"), variables)?;
        let (config, _) = serve::resolve(Some(&config_file), environment::node_settings(variables)?, &[])?;
        serve::require_secret_files(&config)?;
        refuse_etcd_directory(&config.data_dir)?;
        let service = SystemdService::find(&config_file)?;
        let account = Account::of_node(&config, service.as_ref().and_then(|service| service.user.as_deref()));
        Ok(Self { config_file, config, account, service })
    }

    /// Continues as the node's user, so that the node can read what this process writes in `dir`.
    pub(super) fn enter(&self, dir: &Path) -> Result<Site<'_>, Failure> {
        if let Some(account) = &self.account {
            account.claim_directory(dir)?;
            account.assume()?;
        }
        Ok(Site::new(&self.config, &Console, self.service.as_ref().map(|service| service as &dyn Service))?)
    }

    /// A command of the program, run as the node's user.
    pub(super) fn command(&self, arguments: &str) -> String {
        let user = self.account.as_ref().map(|account| format!("runuser -u {} -- ", account.name));
        format!("{}quorate {arguments}", user.unwrap_or_default())
    }

    /// The command that starts the node without a service.
    pub(super) fn serve_command(&self) -> String {
        self.command(&format!("serve --config {}", quoted(&self.config_file)))
    }
}
