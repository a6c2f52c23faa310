//! Checks the generated sections of `docs/`, between `<!-- made from the code: … -->` and `<!-- end -->`.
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

/// Checks the generated table of a page, or rewrites it if `UPDATE_DOCS` is set.
pub(crate) fn check(page: &str, head: &[&str], rows: impl IntoIterator<Item = Vec<String>>) {
    check_text(page, &table(head, rows));
}

/// Like [`check`], for any generated Markdown.
pub(crate) fn check_text(page: &str, text: &str) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("docs").join(page);
    let old = std::fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
    let Some(new) = with_table(&old, text) else {
        panic!("docs/{page} has no line \"{BEGIN}{COMMAND} -->\" with a line \"{END}\" after it");
    };
    if old == new {
        return;
    }
    if std::env::var_os(UPDATE).is_some() {
        std::fs::write(&path, &new).expect("docs/ is writable");
        return;
    }
    let (page_line, code_line) = old.lines().zip(new.lines()).find(|(old, new)| old != new).unwrap_or_default();
    panic!("docs/{page} is out of date; regenerate it with: {COMMAND}\n the page: {page_line}\n the code: {code_line}");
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

#[test]
fn only_the_text_between_the_markers_is_regenerated() {
    let page = |table: &str| format!("# A\n\n{BEGIN}x -->\n\n{table}\n{END}\n\nB\n");
    let new = table(&["a", "b"], [vec!["1".to_owned(), "2".to_owned()]]);
    assert_eq!(new, "| a | b |\n|---|---|\n| 1 | 2 |\n");
    assert_eq!(with_table(&page("| old |\n"), &new), Some(page(&new)));
    assert_eq!(with_table("# A\n", &new), None);
}
