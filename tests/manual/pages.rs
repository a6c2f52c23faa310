//! README and the pages of the manual, and the fenced blocks in them.
//!
//! A block is identified by its page and by words in it, so it can move within the page.

use std::fs;
use std::path::{Path, PathBuf};

/// A fenced code block.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Block {
    /// The name of its file, without folder and extension.
    pub page: String,
    /// The last heading before the block.
    pub heading: String,
    pub text: String,
}

pub(crate) fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

/// All files in a folder and its subfolders.
pub(crate) fn files_below(folder: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path());
    paths.flat_map(|path| if path.is_dir() { files_below(&path) } else { vec![path] }).collect()
}

/// The paths of all pages.
pub(crate) fn manual() -> Vec<PathBuf> {
    let mut pages = files_below(&root().join("docs"));
    pages.retain(|path| path.extension().is_some_and(|extension| extension == "md"));
    pages.extend(["README.md", "scripts/README.md"].map(|path| root().join(path)));
    pages
}

/// All blocks of the manual that are in one of these languages.
pub(crate) fn blocks(languages: &[&str]) -> Vec<Block> {
    let mut blocks = Vec::new();
    for path in manual() {
        let page = path.file_stem().unwrap().to_string_lossy().into_owned();
        let text = fs::read_to_string(&path).unwrap();
        let (mut lines, mut heading) = (text.lines(), "");
        while let Some(line) = lines.next() {
            if line.starts_with('#') {
                heading = line.trim_start_matches(['#', ' ']);
            } else if let Some((indent, language)) = line.split_once("```").filter(|(front, _)| front.trim().is_empty())
            {
                let inside = lines.by_ref().take_while(|line| line.trim() != "```");
                let inside: Vec<&str> = inside.map(|line| line.strip_prefix(indent).unwrap_or(line)).collect();
                if languages.contains(&language) {
                    blocks.push(Block { page: page.clone(), heading: heading.to_owned(), text: inside.join("\n") });
                }
            }
        }
    }
    blocks
}

pub(crate) fn commands() -> Vec<Block> {
    blocks(&["sh", "bash", "shell", "console"])
}

/// The command block that equals `words`, or else the only block on the page that contains them.
pub(crate) fn find(page: &str, words: &str) -> Block {
    let mut found = commands();
    found.retain(|block| block.page == page && block.text.contains(words));
    if found.iter().any(|block| block.text == words) {
        found.retain(|block| block.text == words);
    }
    assert_eq!(found.len(), 1, "one block of {page}.md must have '{words}': {found:#?}");
    found.remove(0)
}
