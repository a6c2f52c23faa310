//! What the program says about itself: its help, its version, and shell completions.
//!
//! The help groups commands by task, and a short `-h` points to the complete `--help`.
//! Manual pages and completions are generated from the definition without this layout.

pub(super) mod hints;
pub(super) mod man;

use std::sync::LazyLock;

use clap::Command;
use clap_complete::Shell;

use crate::cli::Failure;
use crate::cli::failure::note;
use crate::cli::output::print_text;
use crate::state::Level;
use crate::types::build;

/// Every top-level command, under its heading.
pub(super) const GROUPS: &[(&str, &[&str])] = &[
    ("Run nodes", &["dev", "init", "serve", "etcd", "config"]),
    ("Read and write keys", &["put", "get", "del", "list", "txn", "watch", "history", "changes", "undo"]),
    ("Coordinate clients", &["lease", "lock", "elect", "locks"]),
    ("Monitor a cluster", &["status", "doctor", "alarms", "events", "usage", "verify"]),
    ("Manage a cluster", &["member", "leader", "level", "compact", "quota"]),
    ("Secure a cluster", &["tls", "auth", "audit"]),
    ("Back up and recover", &["backup", "snapshot", "node", "restore", "recover"]),
    ("Move data", &["import", "export", "migrate", "sync"]),
    ("Set up your shell", &["context", "completions", "man", "help"]),
    ("Test and benchmark", &["bench", "workload", "check-history"]),
];

/// The options that `-h` shows, for the commands that have too many to show all.
pub(super) const COMMON_OPTIONS: &[(&str, &str)] = &[
    ("quorate init", "node backup credentials-file witness standby-of add replaces update renew set rotate continue"),
    (
        "quorate serve",
        "config name data-dir client-addr peer-addr zone rtt initial-cluster join tls-cert tls-key tls-ca",
    ),
    (
        "quorate restore",
        "from to-revision to-time data-dir name peer-addr client-url config prefix into identity credentials-file yes",
    ),
    ("quorate recover", "data-dir as-new-cluster fence-witness from name peer-addr client-url identity config yes"),
    ("quorate node recover", "identity to-time to-revision fence-witness rehearse cluster config yes"),
    ("quorate migrate", "from check retire-etcd follow data-dir name peer-addr client-url config"),
    ("quorate import", "prefix format encoding existing dry-run follow source-prefix"),
    ("quorate sync add", "from to data copy-users period remote-token-file remote-cacert changes-only secret-file"),
];

/// clap has only one heading for subcommands, so the groups take the place of `{before-help}`.
const ROOT_TEMPLATE: &str = "{about-with-newline}\n{usage-heading} {usage}\n\n{before-help}";

/// Lays out the help of all commands. Without a `width`, the text is wrapped for the terminal.
pub(super) fn arranged(root: Command, width: Option<usize>) -> Command {
    let header = *root.get_styles().get_header();
    let longest = GROUPS.iter().map(|(heading, _)| heading.len()).max().unwrap_or_default();
    let mut short = vec![format!("{header}Commands:{header:#}")];
    let mut long = Vec::new();
    for &(heading, names) in GROUPS {
        short.push(format!("  {heading:longest$}  {}", names.join(", ")));
        long.push(described_group(&root, heading, names, width));
    }
    with_short_help(root, "quorate")
        .before_help(short.join("\n"))
        .before_long_help(long.join("\n\n"))
        .help_template(format!("{ROOT_TEMPLATE}{header}Global options:{header:#}\n{{options}}{{after-help}}"))
}

/// A heading with its commands and their summaries, as clap styles and wraps them.
fn described_group(root: &Command, heading: &'static str, names: &[&'static str], width: Option<usize>) -> String {
    let commands = names.iter().map(|&name| {
        // clap adds `help` only when it parses.
        let about = root.find_subcommand(name).and_then(Command::get_about).cloned();
        Command::new(name).about(about.unwrap_or_else(|| "Print the complete help of a command".into()))
    });
    let group = Command::new("group")
        .subcommands(commands)
        .subcommand_help_heading(heading)
        .disable_help_flag(true)
        .disable_help_subcommand(true)
        .help_template("{all-args}");
    let mut group = match width {
        Some(width) => group.term_width(width),
        None => group.max_term_width(100),
    };
    let text = group.render_help().ansi().to_string();
    text.trim_end().to_owned()
}

/// Leaves global and uncommon options out of `-h`, and ends it with a pointer to `--help`.
fn with_short_help(command: Command, path: &str) -> Command {
    let common = COMMON_OPTIONS.iter().find(|(name, _)| *name == path).map(|(_, options)| *options);
    let is_uncommon = |long: &str| common.is_some_and(|options| !options.split(' ').any(|option| option == long));
    let pointer = if common.is_some() {
        format!("These are the most common options. See '{path} --help' for all of them.")
    } else {
        format!("See '{path} --help' for details, and for global options such as --endpoint.")
    };
    let examples = command.get_after_help();
    let long = command.get_after_long_help().or(examples).cloned().unwrap_or_default();
    let short = examples.map(|text| format!("{text}\n\n")).unwrap_or_default() + &pointer;
    command
        .after_help(short)
        .after_long_help(long)
        .mut_args(|option| {
            let hide = option.is_global_set() || option.get_long().is_some_and(is_uncommon);
            if hide { option.hide_short_help(true) } else { option }
        })
        .mut_subcommands(|child| {
            let path = format!("{path} {}", child.get_name());
            with_short_help(child, &path)
        })
}

/// Print a shell completion script
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  quorate completions bash > /etc/bash_completion.d/quorate")]
pub(in crate::cli) struct Completions {
    /// The shell
    shell: Shell,
}

impl Completions {
    pub(in crate::cli) fn run(self, mut command: clap::Command) -> Result<(), Failure> {
        // Generate into a buffer, because the generator panics on a closed pipe.
        let mut script = Vec::new();
        clap_complete::generate(self.shell, &mut command, "quorate", &mut script);
        print_text(&String::from_utf8_lossy(&script))
    }
}

/// What `--version` prints after the program's name.
pub(in crate::cli) fn version() -> &'static str {
    static TEXT: LazyLock<String> =
        LazyLock::new(|| build::describe(&build::reported_version(), Some(Level::NEWEST.get())));
    &TEXT
}

/// Warns on standard error if this program is unoptimized.
pub(in crate::cli) fn warn_if_unoptimized() {
    if let Some(warning) = build::UNOPTIMIZED_WARNING {
        note(&format!("warning: {warning}"));
    }
}
