//! `config check` and `config example`: validate a node's configuration file, and print a commented one.

use std::path::PathBuf;

use crate::cli::Failure;
use crate::cli::failure::note;
use crate::cli::output::print_text;
use crate::cli::support::connect::Global;
use crate::config::{self, NodeSettings};
use crate::process::{check, settings};

/// Check a node's configuration file, or print an example
#[derive(Debug, clap::Subcommand)]
#[command(after_help = "Example:\n  quorate config example > quorate.toml\n  quorate config check quorate.toml")]
pub(in crate::cli) enum ConfigCommand {
    Check(Box<Check>),
    /// Print a commented configuration file with every setting
    #[command(after_help = "Example:\n  quorate config example > quorate.toml")]
    Example,
}

/// Check that 'quorate serve' would accept a configuration file
///
/// Checks the settings, the certificates and keys, the listen addresses, the open file limit, and the identity and key
/// of the data directory. Nothing is changed, and the node may be running. The command of --encryption-key-from is run.
///
/// QUORATE_* variables and all options of 'quorate serve' override the file, as they do there. Run the check as the
/// node's user. The exit code is 0 if the configuration is valid, and 2 if it is not.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  quorate config check /etc/quorate.toml")]
#[command(mut_args(hide_if_setting))]
pub(in crate::cli) struct Check {
    /// TOML configuration file
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// Skip the certificates, keys, addresses and data directory, for a file that is meant for another machine
    #[arg(long)]
    settings_only: bool,
    #[command(flatten)]
    settings: NodeSettings,
}

/// `serve --help` lists the settings.
fn hide_if_setting(argument: clap::Arg) -> clap::Arg {
    if argument.get_env().is_some() { argument.hide(true).help_heading(None::<&str>) } else { argument }
}

impl ConfigCommand {
    /// `unknown` are the unrecognized `QUORATE_*` variables.
    pub(in crate::cli) fn run(self, global: &Global, unknown: &[String]) -> Result<(), Failure> {
        match self {
            Self::Check(check) => check.run(global, unknown),
            Self::Example => print_text(&config::example()),
        }
    }
}

impl Check {
    fn run(self, global: &Global, unknown: &[String]) -> Result<(), Failure> {
        let (mut config, mut warnings) = settings::resolve(Some(&self.file), self.settings, unknown)?;
        let file = self.file.display().to_string();
        let name = config.name.to_string();
        if let Some(memory) = config.memory.on_another_machine().filter(|_| self.settings_only) {
            config.memory = memory;
            warnings.extend(config.memory_warnings());
        }
        let problems = if self.settings_only { Vec::new() } else { check::problems(&config, &mut warnings) };
        warnings.iter().for_each(|warning| note(&format!("warning: {warning}")));
        match &problems[..] {
            [] => {}
            [problem] => return Err(Failure::usage(problem.masked())),
            several => {
                several.iter().for_each(|problem| note(&problem.masked()));
                return Err(Failure::usage(format!("{file} has {} problems", several.len())));
            }
        }
        global.print(
            &serde_json::json!({"file": file, "name": name, "warnings": warnings}),
            &format!("{file} is valid for node {name}"),
        )
    }
}
