//! `etcd`: runs one node with etcd's flags, variables or YAML file.

use std::ffi::OsString;
use std::path::Path;

use clap::Args as _;

use crate::cli::Failure;
use crate::cli::help;
use crate::cli::output::print_text;
use crate::cli::recovery::recover::RecoverFrontend;
use crate::cli::support::environment::{self, Variables};
use crate::cli::support::progress::Console;
use crate::config::NodeSettings;
use crate::config::etcd::{Arguments, Translation};
use crate::process::etcd::launch::Launch;

/// Run one node with etcd's flags, variables or YAML file
///
/// The program does the same when its name is 'etcd'. It takes the flags and ETCD_* variables of etcd 3.4 to 3.7, or
/// --config-file, and has etcd's defaults. Flags that have no effect are listed in the log. A data directory of etcd must
/// be migrated first with 'quorate migrate', unless it is fresh from 'etcdutl snapshot restore'.
///
/// --quorate-set 'KEY = VALUE' adds one line of Quorate's configuration, and --quorate-config FILE a whole file. These
/// and the QUORATE_* variables override etcd's flags. --print-config prints the equivalent file for 'quorate serve', and
/// exits.
///
/// --force-new-cluster takes these options of 'quorate recover': --fence-witness, --keep-witness, --ignore-members,
/// --ignore-archive, --identity and --cluster.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  \
    quorate etcd --name n1 --data-dir /var/lib/etcd \\\n    \
    --listen-client-urls http://10.0.0.1:2379 --advertise-client-urls http://10.0.0.1:2379")]
pub(in crate::cli) struct Etcd {
    /// etcd's flags
    #[arg(value_name = "FLAGS", allow_hyphen_values = true, trailing_var_arg = true)]
    flags: Vec<String>,
}

/// Selects this command if the program is named `etcd`, and hides etcd's flags from clap, since they have Go's syntax.
pub(in crate::cli) fn command_line(mut words: Vec<OsString>) -> Vec<OsString> {
    if words.first().is_some_and(|program| Path::new(program).ends_with("etcd")) {
        words[0] = "quorate".into();
        words.insert(1, "etcd".into());
    }
    if words.get(1).is_some_and(|command| command == "etcd") {
        let for_clap = words.iter().find(|word| matches!(word.to_str(), Some("-h" | "--help" | "-V")));
        let fallback = if words.iter().any(|word| word == "-help") { "--help" } else { "--" };
        let first = for_clap.cloned().unwrap_or_else(|| fallback.into());
        words.insert(2, first);
    }
    words
}

impl Etcd {
    /// `unknown` are the unrecognized `QUORATE_*` variables.
    pub(in crate::cli) fn run(self, variables: &Variables, unknown: &[String]) -> Result<(), Failure> {
        let arguments = Arguments::parse(&self.flags)?;
        if arguments.prints_version {
            // Installers read the first line.
            return print_text(&format!(
                "etcd Version: {}\nQuorate Version: {}\n",
                crate::etcd::VERSION,
                help::version()
            ));
        }
        let prints_config = arguments.prints_config;
        let translation = Translation::new(arguments, variables)?;
        let launch = Launch::new(translation, environment::node_settings(variables)?)?;
        if prints_config {
            return print_text(&(variable_comments(variables) + &launch.equivalent_config(&Console)?));
        }
        Ok(launch.run(variables, unknown, &RecoverFrontend)?)
    }
}

/// Names the settings that come from the environment, and so are missing in the printed file. Some values are secret.
fn variable_comments(variables: &Variables) -> String {
    let definition = NodeSettings::augment_args(clap::Command::new("etcd"));
    let names = definition.get_arguments().filter_map(clap::Arg::get_env);
    let given = names.filter(|name| variables.get(*name).is_some_and(|value| !value.is_empty()));
    given.map(|name| format!("# Keep this variable, which overrides the file: {}\n", name.display())).collect()
}
