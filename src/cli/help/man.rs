//! `man`: manual pages, generated from the definition of the command line.
//!
//! The pages depend on nothing but the program, so packages are reproducible. Only `quorate.1` lists the global
//! options.

use std::io;
use std::path::PathBuf;

use clap::Command;
use clap_mangen::roff::{Roff, bold, roman};

use crate::cli::Failure;
use crate::cli::support::connect::Global;

/// Write the manual pages of all commands to a directory
///
/// The pages are quorate.1, quorate-serve.1, quorate-member-add.1 and so on. Existing pages are replaced.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  quorate man ~/.local/share/man/man1\n  man quorate-serve")]
pub(in crate::cli) struct Man {
    /// The directory; created if it does not exist
    #[arg(value_name = "DIR")]
    dir: PathBuf,
}

impl Man {
    pub(in crate::cli) fn run(self, global: &Global, root: &Command) -> Result<(), Failure> {
        let dir = self.dir.display();
        let unwritable = |error: io::Error| {
            Failure::usage(format!("can't write the manual pages to {dir}: {error}; give a writable directory"))
        };
        let mut pages = Vec::new();
        add_pages(&mut pages, &[], root).map_err(unwritable)?;
        std::fs::create_dir_all(&self.dir).map_err(unwritable)?;
        for (name, page) in &pages {
            std::fs::write(self.dir.join(name), page).map_err(unwritable)?;
        }
        global.print(
            &serde_json::json!({ "pages": Vec::from_iter(pages.iter().map(|page| &page.0)) }),
            &format!("wrote {} manual pages to {dir}", pages.len()),
        )
    }
}

/// Adds the file name and content of the page of a command, and of its visible subcommands.
fn add_pages(pages: &mut Vec<(String, String)>, parents: &[&str], command: &Command) -> io::Result<()> {
    let words = [parents, &[command.get_name()]].concat();
    pages.push((format!("{}.1", words.join("-")), page(&words, command)?));
    let mut children = command.get_subcommands().filter(|child| !child.is_hide_set());
    children.try_for_each(|child| add_pages(pages, &words, child))
}

fn page(words: &[&str], command: &Command) -> io::Result<String> {
    let name = words.join("-");
    let mut named = command.clone().display_name(&name).bin_name(words.join(" ")).disable_help_subcommand(true);
    // The library's own synopsis lists every option, without its value.
    let usage = named.render_usage().to_string();
    let man = clap_mangen::Man::new(named.override_usage(usage.trim_start_matches("Usage: ").to_owned()))
        .title(name.to_uppercase())
        // An empty date would be left out, and the fields after it would move up.
        .date("\"\"")
        .source(concat!("Quorate ", env!("CARGO_PKG_VERSION")))
        .manual("Quorate Manual");
    let mut page = Vec::new();
    man.render_title(&mut page)?;
    // Without hyphenation and justification, options can be searched for and copied.
    Roff::new().control("nh", []).control("ad", ["l"]).to_writer(&mut page)?;
    man.render_name_section(&mut page)?;
    man.render_synopsis_section(&mut page)?;
    man.render_description_section(&mut page)?;
    man.render_options_section(&mut page)?;
    if command.has_subcommands() {
        man.render_subcommands_section(&mut page)?;
    }
    let mut rest = Roff::new();
    environment(&mut rest, command);
    examples(&mut rest, command);
    see_also(&mut rest, words);
    rest.to_writer(&mut page)?;
    Ok(escaped(&String::from_utf8_lossy(&page)))
}

/// The page in ASCII, because troff reads other bytes as Latin-1.
fn escaped(page: &str) -> String {
    let escape = |character: char| match character {
        ascii if ascii.is_ascii() => ascii.to_string(),
        other => format!("\\[u{:04X}]", u32::from(other)),
    };
    page.chars().map(escape).collect()
}

fn environment(roff: &mut Roff, command: &Command) {
    let variables: Vec<_> = command.get_arguments().filter_map(|option| Some((option.get_env()?, option))).collect();
    if !variables.is_empty() {
        roff.control("SH", ["ENVIRONMENT"]);
    }
    for (variable, option) in variables {
        let meaning = match (option.get_long(), option.get_help()) {
            (Some(long), _) if !option.is_hide_set() => vec![roman("Sets "), bold(format!("--{long}"))],
            (_, help) => vec![roman(help.map(ToString::to_string).unwrap_or_default())],
        };
        roff.control("TP", []).text([bold(variable.to_string_lossy())]).text(meaning);
    }
}

/// Renders the examples that follow the help. Indented lines are commands, which troff must not reflow.
fn examples(roff: &mut Roff, command: &Command) {
    let Some(text) = command.get_after_long_help().or(command.get_after_help()).map(ToString::to_string) else {
        return;
    };
    let text = match text.strip_prefix("Exit codes: ").and_then(|rest| rest.split_once("\n\n")) {
        Some((codes, rest)) => {
            roff.control("SH", ["EXIT STATUS"]).text([roman(codes)]);
            rest
        }
        None => &text,
    };
    roff.control("SH", ["EXAMPLES"]);
    let lines: Vec<_> = text.lines().filter(|line| !matches!(*line, "Example:" | "Examples:")).collect();
    for group in lines.chunk_by(|one, next| one.starts_with(' ') == next.starts_with(' ')) {
        let is_code = group[0].starts_with(' ');
        if is_code {
            roff.control("EX", []);
        }
        for line in group {
            match *line {
                "" => roff.control("PP", []),
                line => roff.text([roman(line)]),
            };
        }
        if is_code {
            roff.control("EE", []);
        }
    }
}

fn see_also(roff: &mut Roff, words: &[&str]) {
    if words.len() == 1 {
        return;
    }
    roff.control("SH", ["SEE ALSO"]);
    for depth in (2..words.len()).rev() {
        roff.text([bold(words[..depth].join("-")), roman("(1),")]);
    }
    roff.text([bold(words[0]), roman("(1) for the global options and the exit status")]);
}
