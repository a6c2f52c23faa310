//! Cleans up environment variables as shells, env files and compose files leave them.
//!
//! A blank variable counts as unset. Quotes, spaces and line ends around a value are removed. Unknown `QUORATE_*`
//! variables are detected, so that typos can be reported.

use clap::builder::{PathBufValueParser, Resettable, TypedValueParser as _};
use clap::{Arg, Args as _, Command, FromArgMatches as _, ValueHint};

use crate::cli::failure::{self, Failure};
use crate::codec::secret::unquote;
use crate::config::{NodeSettings, paths};
pub(in crate::cli) use crate::process::settings::Variables;

const PREFIX: &str = "QUORATE_";

/// Prefixes of variables that are not settings: they serve credential references, the build, docker-compose.yml, the
/// command of a lock, tests and scripts.
const NON_SETTING_PREFIXES: [&str; 6] =
    ["QUORATE_BACKUP_", "QUORATE_COMMIT", "QUORATE_IMAGE", "QUORATE_LOCK_", "QUORATE_SIM_", "QUORATE_TEST_"];

/// Changes the command line definition so that it cleans up values from the environment, and expands `~` in paths.
pub(in crate::cli) fn normalized(definition: Command, variables: &Variables) -> Command {
    definition
        .mut_args(|argument| with_normalized_value(argument, variables))
        .mut_subcommands(|command| normalized(command, variables))
}

fn with_normalized_value(mut argument: Arg, variables: &Variables) -> Arg {
    let is_path = argument.get_value_hint() == ValueHint::AnyPath;
    if is_path {
        argument = argument.value_parser(PathBufValueParser::new().try_map(paths::expand_home));
    }
    let Some(given) = argument.get_env().and_then(|name| variables.get(name)?.to_str()) else { return argument };
    let value = if is_path { paths::unquote_unless_exists(given) } else { unquote(given) };
    if value == given && !value.is_empty() {
        return argument;
    }
    let argument = argument.env(Resettable::Reset);
    if value.is_empty() {
        return argument;
    }
    // clap needs a `'static` default value.
    argument.default_value(&*value.to_owned().leak()).hide_default_value(true)
}

/// A node's settings in `QUORATE_*` variables.
pub(in crate::cli) fn node_settings(variables: &Variables) -> Result<NodeSettings, Failure> {
    let definition = normalized(NodeSettings::augment_args(Command::new("serve")), variables);
    let settings =
        definition.try_get_matches_from(["serve"]).and_then(|matches| NodeSettings::from_arg_matches(&matches));
    settings.map_err(|error| {
        let line = failure::parser_line(&error.to_string(), "quorate serve");
        Failure::usage(format!("in a QUORATE_* variable: {line}"))
    })
}

/// The `QUORATE_*` variables that nothing reads, which are usually typos.
pub(in crate::cli) fn unknown(definition: &Command, variables: &Variables) -> Vec<String> {
    let named = variables.iter().filter_map(|(name, value)| Some((name.to_str()?, value.to_string_lossy())));
    let ours = named.filter(|(name, _)| {
        name.starts_with(PREFIX) && !NON_SETTING_PREFIXES.iter().any(|other| name.starts_with(other))
    });
    let unknown = ours.filter(|(name, value)| !is_service_link(name, value) && !is_read_by(definition, name));
    unknown.map(|(name, _)| name.to_owned()).collect()
}

fn is_read_by(definition: &Command, name: &str) -> bool {
    definition.get_arguments().any(|argument| argument.get_env().is_some_and(|known| known == name))
        || definition.get_subcommands().any(|command| is_read_by(command, name))
}

/// Whether Kubernetes generated this variable, as it does in every container for a service whose name begins with
/// `quorate`.
fn is_service_link(name: &str, value: &str) -> bool {
    let of_port = |rest: &str| rest.starts_with(|first: char| first.is_ascii_digit());
    name.ends_with("_SERVICE_HOST")
        || name.contains("_SERVICE_PORT")
        || (name.ends_with("_PORT") && value.contains("://"))
        || name.split("_PORT_").skip(1).any(of_port)
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;
    use crate::cli::Cli;

    fn variables(all: &[(&str, &str)]) -> Variables {
        all.iter().map(|(name, value)| (name.into(), value.into())).collect()
    }

    #[test]
    fn unknown_variables_are_reported_except_those_of_other_tools() {
        let unknown = |name: &str, value: &str| !unknown(&Cli::command(), &variables(&[(name, value)])).is_empty();
        for typo in ["QUORATE_DATADIR", "QUORATE_ENDPOINTS", "QUORATE_CLIENT_PORT", "QUORATE_PORT"] {
            assert!(unknown(typo, "7480"), "{typo}");
        }
        for known in ["QUORATE_DATA_DIR", "QUORATE_ENDPOINT", "QUORATE_CONFIG", "QUORATE_BACKUP_TOKEN", "PATH"] {
            assert!(!unknown(known, "7480"), "{known}");
        }
        for (link, value) in [
            ("QUORATE_SERVICE_HOST", "10.0.0.1"),
            ("QUORATE_SERVICE_PORT", "7480"),
            ("QUORATE_SERVICE_PORT_CLIENT", "7480"),
            ("QUORATE_PORT", "tcp://10.0.0.1:7480"),
            ("QUORATE_PORT_7480_TCP", "tcp://10.0.0.1:7480"),
            ("QUORATE_PORT_7480_TCP_ADDR", "10.0.0.1"),
            ("QUORATE_PEERS_SERVICE_HOST", "10.0.0.1"),
        ] {
            assert!(!unknown(link, value), "{link}");
        }
    }
}
