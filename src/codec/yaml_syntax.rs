//! Checks that a text is YAML 1.2. It builds no tree, expands no alias and accepts any tag.

use std::borrow::Cow;
use std::collections::BTreeSet;

use saphyr_parser::{Event, Marker, ParseOptions, Parser};

const DEPTH_MAX: usize = 256;
/// The parser copies the prefix of a `%TAG` directive into each tag, which can take quadratic time.
const TAG_BYTES_MAX: usize = 16 << 20;
const SHOWN_KEY_CHARS_MAX: usize = 60;
/// The most memory that the parser's tokens take for one indicator, such as `,` or `:`.
const INDICATOR_BYTES: usize = 512;

/// A syntax error. Lines and columns count from 1.
#[derive(Debug)]
pub(crate) struct YamlError {
    pub(crate) line: usize,
    pub(crate) column: usize,
    pub(crate) message: String,
}

impl YamlError {
    fn new(at: &Marker, message: impl Into<String>) -> Self {
        Self { line: at.line(), column: at.col() + 1, message: message.into() }
    }
}

/// A mapping that has not ended yet.
#[derive(Default)]
struct Mapping<'a> {
    keys: BTreeSet<Cow<'a, str>>,
    is_at_key: bool,
}

/// An estimate of the memory that [`check`] takes. The parser can buffer all tokens of a flow collection.
pub(crate) fn memory_needed(text: &[u8]) -> usize {
    text.len() + text.iter().filter(|byte| b",:?-[]{}&*!'\"\n\r".contains(byte)).count() * INDICATOR_BYTES
}

/// Returns the first syntax error or, if there is none, the first duplicate key.
pub(crate) fn check(text: &str) -> Result<(), YamlError> {
    let text = text.strip_prefix('\u{feff}').unwrap_or(text);
    check_characters(text)?;
    // `None` is a sequence.
    let mut open: Vec<Option<Mapping<'_>>> = Vec::new();
    let mut duplicate = None;
    let mut tag_bytes = 0;
    let tabbed = tab_indented_lines(text);
    // The check below comes first, because its message names the limit.
    let options = ParseOptions::default().max_block_depth(DEPTH_MAX + 1);
    for parsed in Parser::new_from_str_with_options(text, options) {
        let (event, span) = parsed.map_err(|error| YamlError::new(error.marker(), error.info()))?;
        if matches!(event, Event::MappingEnd | Event::SequenceEnd) {
            open.pop();
            continue;
        }
        if let Some(Some(mapping)) = open.last_mut() {
            mapping.is_at_key = !mapping.is_at_key;
            if let Event::Scalar(key, _, _, None) = &event
                && mapping.is_at_key
                && !matches!(&**key, "" | "~" | "<<")
                && duplicate.is_none()
                && !mapping.keys.insert(key.clone())
            {
                let key: String = key.chars().take(SHOWN_KEY_CHARS_MAX).collect();
                duplicate = Some(YamlError::new(&span.start, format!("the key {key:?} appears twice in one mapping")));
            }
        }
        let is_root = open.is_empty();
        let tag = match event {
            Event::MappingStart(_, tag) => {
                open.push(Some(Mapping::default()));
                tag
            }
            Event::SequenceStart(_, tag) => {
                open.push(None);
                tag
            }
            Event::Scalar(.., tag) => tag,
            _ => None,
        };
        if is_root && !open.is_empty() && tabbed.contains(&span.start.line()) {
            return Err(YamlError::new(&span.start, "a tab cannot be used as indentation"));
        }
        tag_bytes += tag.map_or(0, |tag| tag.handle.len());
        if tag_bytes > TAG_BYTES_MAX {
            return Err(YamlError::new(&span.start, format!("tags expand to more than {} MiB", TAG_BYTES_MAX >> 20)));
        }
        if open.len() > DEPTH_MAX {
            return Err(YamlError::new(&span.start, format!("the nesting is deeper than {DEPTH_MAX} levels")));
        }
    }
    duplicate.map_or(Ok(()), Err)
}

/// The lines where a block collection must not begin. The parser overlooks a tab before the first key of a document.
fn tab_indented_lines(text: &str) -> BTreeSet<usize> {
    let is_tabbed = |line: &str| line.starts_with('\t') && !line.trim_start().starts_with(['[', '{', '&', '!']);
    (1..).zip(text.lines()).filter(|(_, line)| is_tabbed(line)).map(|(number, _)| number).collect()
}

/// The parser accepts control characters, and takes a NUL for the end of the text.
fn check_characters(text: &str) -> Result<(), YamlError> {
    for (line, content) in (1..).zip(text.lines()) {
        let is_forbidden = |character: char| character < ' ' && !matches!(character, '\t' | '\r');
        if let Some((column, character)) = (1..).zip(content.chars()).find(|(_, character)| is_forbidden(*character)) {
            let message = format!("YAML does not allow the character U+{:04X}", u32::from(character));
            return Err(YamlError { line, column, message });
        }
    }
    Ok(())
}
