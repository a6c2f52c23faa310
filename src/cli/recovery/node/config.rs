//! The `--config` of the `node` commands, which leads to the node of this machine.

use std::path::PathBuf;

use crate::cli::Failure;
use crate::cli::support::environment::{self, Variables};
use crate::process::machine::Machine;

const DEFAULT_CONFIG: &str = "/etc/quorate.toml";

#[derive(Debug, clap::Args)]
pub(super) struct ConfigArg {
    /// Configuration file of the node. The variables in default/quorate beside it apply too
    #[arg(long, env = "QUORATE_CONFIG", hide_env_values = true, value_name = "FILE", default_value = DEFAULT_CONFIG)]
    config: PathBuf,
}

impl ConfigArg {
    /// This may start the program again, so it must come before anything reads standard input.
    pub(super) fn machine(&self, variables: &Variables) -> Result<Machine, Failure> {
        let file = Machine::adopt_variables(&self.config, variables)?;
        Ok(Machine::find(file, environment::node_settings(variables)?)?)
    }
}
