//! Checks the generated sections of `docs/`, between `<!-- made from the code: … -->` and `<!-- end -->`. Files that
//! are not Markdown have the same markers in their own comments.
//!
//! If a section differs from the code, the test fails and says how to regenerate it. The surrounding text is left
//! unchanged.

use std::path::Path;

/// Set this variable to regenerate the sections.
const UPDATE: &str = "UPDATE_DOCS";

/// The command that regenerates all sections.
const COMMAND: &str = "UPDATE_DOCS=1 cargo test --lib generated_docs_are_current";

/// The markers before and after a generated section.
const BEGIN: &str = "<!-- made from the code: ";
const END: &str = "<!-- end -->";

/// The comment before a named section, up to the name.
const SECTION: &str = "made from the code: ";

/// Checks the generated table of a page, or rewrites it if `UPDATE_DOCS` is set.
pub(crate) fn check(page: &str, head: &[&str], rows: impl IntoIterator<Item = Vec<String>>) {
    check_text(page, &table(head, rows));
}

/// Like [`check`], for any generated Markdown.
pub(crate) fn check_text(page: &str, text: &str) {
    let file = format!("docs/{page}");
    check_file(&file, |old| {
        with_table(old, text)
            .unwrap_or_else(|| panic!("{file} has no line \"{BEGIN}{COMMAND} -->\" with a line \"{END}\" after it"))
    });
}

/// Like [`check`], for the named sections of a file whose comments begin with `comment`.
pub(crate) fn check_sections(file: &str, comment: &str, sections: &[(&str, String)]) {
    check_file(file, |old| {
        let markers = old.matches(&format!("{comment} {SECTION}")).count();
        assert_eq!(markers, sections.len(), "{file} needs one marker for each generated section");
        sections.iter().fold(old.to_owned(), |new, (name, text)| {
            with_section(&new, comment, name, text).unwrap_or_else(|| {
                panic!("{file} has no line \"{comment} {SECTION}{name}\" with a line \"{comment} end\" after it")
            })
        })
    });
}

/// `file` is relative to the root of the repository.
fn check_file(file: &str, regenerate: impl FnOnce(&str) -> String) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(file);
    let old = std::fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
    let new = regenerate(&old);
    if old == new {
        return;
    }
    if std::env::var_os(UPDATE).is_some() {
        std::fs::write(&path, &new).expect("the repository is writable");
        return;
    }
    let (file_line, code_line) = old.lines().zip(new.lines()).find(|(old, new)| old != new).unwrap_or_default();
    panic!("{file} is out of date; regenerate it with: {COMMAND}\n the file: {file_line}\n the code: {code_line}");
}

/// Renders a Markdown table.
fn table(head: &[&str], rows: impl IntoIterator<Item = Vec<String>>) -> String {
    let line = |cells: &[String]| format!("| {} |\n", cells.join(" | "));
    let head: Vec<String> = head.iter().map(|cell| (*cell).to_owned()).collect();
    let rows = rows.into_iter().map(|cells| line(&cells));
    [line(&head), format!("|{}\n", "---|".repeat(head.len()))].into_iter().chain(rows).collect()
}

/// The page with this table between its markers; `None` if it has none.
fn with_table(page: &str, table: &str) -> Option<String> {
    let (before, rest) = page.split_once(BEGIN)?;
    let (marker, rest) = rest.split_once('\n')?;
    let (_, after) = rest.split_once(END)?;
    Some(format!("{before}{BEGIN}{marker}\n\n{table}\n{END}{after}"))
}

/// The file with this text between the markers of a section, indented like them; `None` if it has no such section.
fn with_section(file: &str, comment: &str, name: &str, text: &str) -> Option<String> {
    let begin = format!("{comment} {SECTION}{name}\n");
    let (before, rest) = file.split_once(&begin)?;
    let indent = &before[before.trim_end_matches(' ').len()..];
    let end = format!("{indent}{comment} end\n");
    let (_, after) = rest.split_once(&end)?;
    let indented = |line: &str| if line.is_empty() { "\n".to_owned() } else { format!("{indent}{line}\n") };
    Some(format!("{before}{begin}{}{end}{after}", text.lines().map(indented).collect::<String>()))
}

#[test]
fn only_the_named_section_is_regenerated_with_the_indentation_of_its_markers() {
    let file = |text: &str| format!("  # {SECTION}a\n  # end\n  # {SECTION}b\n{text}  # end\nrest\n");
    assert_eq!(with_section(&file("  old\n"), "#", "b", "x\n\n  y\n"), Some(file("  x\n\n    y\n")));
    assert_eq!(with_section(&file(""), "#", "c", "x\n"), None);
}

#[test]
fn only_the_text_between_the_markers_is_regenerated() {
    let page = |table: &str| format!("# A\n\n{BEGIN}x -->\n\n{table}\n{END}\n\nB\n");
    let new = table(&["a", "b"], [vec!["1".to_owned(), "2".to_owned()]]);
    assert_eq!(new, "| a | b |\n|---|---|\n| 1 | 2 |\n");
    assert_eq!(with_table(&page("| old |\n"), &new), Some(page(&new)));
    assert_eq!(with_table("# A\n", &new), None);
}
