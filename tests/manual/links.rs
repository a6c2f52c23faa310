//! Checks the links within the manual, the links into it from messages and alert rules, and its index.

use std::fs;
use std::path::{Path, PathBuf};

use crate::manual::pages::{files_below, manual, root};

/// The text of a page without its code blocks.
fn prose(page: &Path) -> String {
    fs::read_to_string(page).unwrap().split("```").step_by(2).collect()
}

/// The anchor that GitHub gives a heading.
fn anchor(heading: &str) -> String {
    let mut anchor = heading.trim_start_matches(['#', ' ']).to_lowercase().replace(' ', "-");
    anchor.retain(|c| c.is_alphanumeric() || "-_".contains(c));
    anchor
}

fn relative_links(page: &Path) -> Vec<String> {
    let text = prose(page);
    let links = text.split("](").skip(1).filter_map(|rest| rest.split(')').next());
    links.filter(|link| !link.contains("://")).map(str::to_owned).collect()
}

/// The file that a link on `page` leads to, if both the file and the anchor exist.
fn resolve(page: &Path, link: &str) -> Option<PathBuf> {
    let (path, fragment) = link.split_once('#').unwrap_or((link, ""));
    let target = if path.is_empty() { page.to_owned() } else { page.parent()?.join(path) };
    let target = target.canonicalize().ok()?;
    let is_heading = |line: &str| line.starts_with('#') && anchor(line) == fragment;
    (fragment.is_empty() || prose(&target).lines().any(is_heading)).then_some(target)
}

/// The paths into the manual that a text mentions, with their anchors.
fn mentioned_paths(text: &str) -> impl Iterator<Item = &str> {
    let words = text.split(|c: char| !c.is_ascii_alphanumeric() && !"/.#-_".contains(c));
    words.filter(|word| word.starts_with("docs/")).map(|word| word.trim_end_matches('.'))
}

#[apply(concurrent_test!)]
fn every_relative_link_and_anchor_resolves() {
    for page in manual() {
        let mut dead = relative_links(&page);
        dead.retain(|link| resolve(&page, link).is_none());
        assert!(dead.is_empty(), "{} has dead links: {dead:?}", page.display());
    }
}

#[apply(concurrent_test!)]
fn every_path_in_sources_and_alert_rules_resolves() {
    let readme = root().join("README.md");
    for folder in ["src", "docs/monitoring", "scripts/packaging"] {
        for file in files_below(&root().join(folder)) {
            for path in mentioned_paths(&String::from_utf8_lossy(&fs::read(&file).unwrap())) {
                assert!(resolve(&readme, path).is_some(), "{} names {path}, which does not exist", file.display());
            }
        }
    }
}

#[apply(concurrent_test!)]
fn every_page_is_in_the_index() {
    let exempt = ["README.md", "docs/README.md"].into_iter();
    let mut listed: Vec<PathBuf> = exempt.map(|path| root().join(path).canonicalize().unwrap()).collect();
    for index in ["docs/README.md", "docs/internals/adr/README.md"].map(|path| root().join(path)) {
        listed.extend(relative_links(&index).iter().filter_map(|link| resolve(&index, link)));
    }
    let mut missing = manual();
    missing.retain(|page| !listed.contains(&page.canonicalize().unwrap()));
    assert!(missing.is_empty(), "add these pages to the index: {missing:#?}");
}

#[apply(concurrent_test!)]
fn a_missing_file_or_anchor_is_detected() {
    let folder = tempfile::tempdir().unwrap();
    let page = folder.path().join("a.md");
    let links = "[1](#a-b) [2](a.md#a-b) [3](b.md) [4](a.md#c) [5](#comment) [6](https://a.example)";
    fs::write(&page, format!("# A, `b`\n```sh\n# comment\n```\n{links}")).unwrap();
    let mut dead = relative_links(&page);
    dead.retain(|link| resolve(&page, link).is_none());
    assert_eq!(dead, ["b.md", "a.md#c", "#comment"]);
    let paths: Vec<&str> = mentioned_paths("see docs/a.md#b. Not https://a.example/docs/c").collect();
    assert_eq!(paths, ["docs/a.md#b"]);
}
