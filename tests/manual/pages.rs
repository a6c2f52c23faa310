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

/// Name and text of the pages in a folder of the repository.
pub(crate) fn pages(folder: &str) -> Vec<(String, String)> {
    let read = |path: PathBuf| {
        Some((path.file_name()?.to_str()?.strip_suffix(".md")?.to_owned(), fs::read_to_string(&path).unwrap()))
    };
    fs::read_dir(root().join(folder)).unwrap().filter_map(|entry| read(entry.unwrap().path())).collect()
}

pub(crate) fn manual() -> impl Iterator<Item = (String, String)> {
    let folders = ["docs", "docs/start", "docs/use", "docs/operate", "docs/reference", "docs/internals"];
    pages(".").into_iter().filter(|(name, _)| name == "README").chain(folders.into_iter().flat_map(pages))
}

/// All blocks of the manual that are in one of these languages.
pub(crate) fn blocks(languages: &[&str]) -> Vec<Block> {
    let mut blocks = Vec::new();
    for (page, text) in manual() {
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
