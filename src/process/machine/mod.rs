//! Prepares this process to work on the node: with the service's variables, its settings and its user.

mod account;
mod service;
mod variables;

use std::path::{Path, PathBuf};

use self::account::Account;
use self::service::SystemdService;
use super::etcd::data::refuse_etcd_directory;
use super::settings::{self, Variables};
use crate::config::{NodeSettings, ResolvedConfig, secret_file};
use crate::recovery::{Error, Observer, Service, Site};
use crate::types::escape::quoted;

/// The node's configuration, and who runs it.
pub(crate) struct Machine {
    pub(crate) config_file: PathBuf,
    pub(crate) config: ResolvedConfig,
    /// The node's user, if this process is root and that user is not.
    account: Option<Account>,
    service: Option<SystemdService>,
}

impl Machine {
    /// Gives this process the variables of the service, and returns the absolute path of its configuration. This may
    /// start the program again, so it must come before anything reads standard input.
    pub(crate) fn adopt_variables(config_file: &Path, present: &Variables) -> Result<PathBuf, Error> {
        let config_file = std::path::absolute(config_file).unwrap_or_else(|_| config_file.to_owned());
        if let Err(error) = std::fs::File::open(&config_file) {
            return Err(Error::usage(format!(
                "can't read {}: {error}; run this as root on a node, or name the node's file with --config",
                config_file.display()
            )));
        }
        variables::adopt(&config_file.with_file_name("default/quorate"), present)?;
        Ok(config_file)
    }

    /// Reads the configuration, which `of_variables` overrides, and finds the node's service and user.
    pub(crate) fn find(config_file: PathBuf, of_variables: NodeSettings) -> Result<Self, Error> {
        let (config, _) = settings::resolve(Some(&config_file), of_variables, &[])?;
        secret_file::require_all(&config)?;
        refuse_etcd_directory(&config.data_dir)?;
        let service = SystemdService::find(&config_file)?;
        let account = Account::of_node(&config, service.as_ref().and_then(|service| service.user.as_deref()));
        Ok(Self { config_file, config, account, service })
    }

    /// Continues as the node's user, so that the node can read what this process writes in `dir`.
    pub(crate) fn enter<'a>(&'a self, dir: &Path, observer: &'a dyn Observer) -> Result<Site<'a>, Error> {
        if let Some(account) = &self.account {
            account.claim_directory(dir)?;
            account.assume()?;
        }
        Site::new(&self.config, observer, self.service.as_ref().map(|service| service as &dyn Service))
    }

    /// A command of the program, run as the node's user.
    pub(crate) fn command(&self, arguments: &str) -> String {
        let user = self.account.as_ref().map(|account| format!("runuser -u {} -- ", account.name));
        format!("{}quorate {arguments}", user.unwrap_or_default())
    }

    /// The command that starts the node without a service.
    pub(crate) fn serve_command(&self) -> String {
        self.command(&format!("serve --config {}", quoted(&self.config_file)))
    }
}
