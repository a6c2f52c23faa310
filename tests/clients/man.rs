//! `quorate man` writes a page for every command of the CLI reference, whichever environment variables are set.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::{Command, Output};

fn man(dir: &Path) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_quorate"));
    command.env_clear().envs([("QUORATE_TOKEN", "hunter2"), ("QUORATE_ENDPOINT", "'http://hunter2'")]);
    command.arg("man").arg(dir).output().unwrap()
}

#[apply(concurrent_test!)]
fn every_command_has_a_man_page() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path().join("man/man1");
    let output = man(&dir);
    assert!(output.status.success(), "{output:?}");
    let reference = fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/docs/reference/cli.md")).unwrap();
    let headings =
        reference.lines().filter_map(|line| line.strip_prefix("##")).map(|line| line.trim_start_matches(['#', ' ']));
    let expected: BTreeSet<_> = headings.map(|name| format!("{}.1", name.replace(' ', "-"))).collect();
    let written = fs::read_dir(&dir).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap());
    assert_eq!(written.collect::<BTreeSet<_>>(), expected);
    let page = |name: &str| fs::read_to_string(dir.join(name)).unwrap().replace("\\-", "-");
    assert!(expected.iter().all(|name| page(name).is_ascii() && !page(name).contains("hunter2")));
    for (name, parts) in [
        ("quorate.1", &[".TH QUORATE 1 \"\" \"Quorate ", "--context", "quorate-member(1)", "EXIT STATUS"][..]),
        ("quorate-serve.1", &["--data-dir", "QUORATE_DATA_DIR", ".EX\n  quorate serve --name n1"]),
        ("quorate-context-set.1", &["\\fBquorate context set\\fR [OPTIONS] <NAME>", "\\fBquorate-context\\fR(1)"]),
    ] {
        let page = page(name);
        parts.iter().for_each(|part| assert!(page.contains(part), "{name} lacks {part}: {page}"));
    }
}

#[apply(concurrent_test!)]
fn a_file_as_the_man_page_output_directory_is_a_usage_error() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let output = man(file.path());
    assert!(output.status.code() == Some(2) && output.stderr.starts_with(b"quorate: can't write"), "{output:?}");
}
