//! Only `src/cli/terminal.rs` and the log write to the terminal, so that no command can print unescaped text.

use crate::{Finding, Mention, Source};

const WRITERS: &[&str] = &[
    "src/cli/terminal.rs",
    "src/telemetry.rs",
    "src/telemetry/outputs.rs",
    // Prints a local failure just before the process exits.
    "src/replica/generations.rs",
];

fn writes_directly(source: &Source, mention: &Mention) -> bool {
    match mention.segments.last().map_or("", String::as_str) {
        "print" | "eprint" | "eprintln" => mention.bang,
        "println" | "prompt_password" => true,
        "set_message" | "with_message" | "finish_with_message" | "abandon_with_message" => {
            source.module() == Some("cli")
        }
        stream @ ("stdout" | "stderr") if !mention.after_dot && (mention.empty_call || mention.segments.len() > 1) => {
            let line = source.text.lines().nth(mention.line - 1).unwrap();
            line.replace(&format!("{stream}().is_terminal()"), "").contains(stream)
        }
        _ => false,
    }
}

fn direct_writes(source: &Source) -> Vec<Finding> {
    if source.module().is_none_or(|module| module == "test_support") || WRITERS.contains(&source.path.as_str()) {
        return Vec::new();
    }
    let writes = source.mentions.iter().filter(|mention| !mention.in_test && writes_directly(source, mention));
    writes
        .map(|write| source.finding(write.line, "unescaped output: use `Output`, `note` or `cli::terminal`"))
        .collect()
}

#[test]
fn all_output_is_escaped() {
    crate::assert_holds(direct_writes);
}

#[test]
fn a_direct_write_to_the_terminal_is_detected() {
    for (code, findings) in [
        ("use std::io::{self, stdout as out};", 1),
        ("writeln!(io::stderr(), \"{note}\");", 1),
        ("eprintln!(\"{note}\");", 1),
        ("line.set_message(note);", 1),
        ("io::stdout().is_terminal();", 0),
        ("command.stderr(stderr);", 0),
    ] {
        let source = Source::new("src/cli/access/auth.rs", &format!("fn f() {{ {code} }}"));
        assert_eq!(direct_writes(&source).len(), findings, "{code}");
    }
}
