//! `completions`: shell completion scripts, generated from the definition of the command line.

use clap_complete::Shell;

use crate::cli::Failure;
use crate::cli::output::print_text;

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
