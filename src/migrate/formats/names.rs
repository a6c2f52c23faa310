//! Finds text that the author of a file probably did not mean as part of a key: invisible characters, and the comment
//! markers of other languages.

use super::{Format, LineWarnings, Pair, Parsed, excerpt, first_few};
use crate::codec::invisible::{describe, is_invisible, is_zero_width};

/// The error for a NUL where a format has no use for one.
pub(super) const NUL_ERROR: &str =
    "the line has a NUL character, as in UTF-16; save the file as UTF-8, or check 'import --encoding'";

/// Whether a line begins like a comment in an INI file or in C.
pub(super) fn is_foreign_comment(line: &str) -> bool {
    line.starts_with(';') || line.starts_with("//")
}

/// The warning for dropping `text`, if it has an invisible character. Concatenated files have byte order marks, which
/// need no warning.
pub(super) fn dropped_warning(text: &str) -> Option<String> {
    let character = text.chars().find(|character| is_invisible(*character) && *character != '\u{feff}')?;
    Some(format!("{} next to the name was ignored", describe(character)))
}

fn first_invisible(key: &str) -> Option<char> {
    let previous = std::iter::once('/').chain(key.chars());
    let is_suspect = |(previous, character): &(char, char)| match character {
        // These belong to the spelling of Japanese, Persian and emoji, but not of ASCII words.
        '\u{3000}' | '\u{200c}' | '\u{200d}' => previous.is_ascii(),
        _ => is_invisible(*character) || (character.is_control() && !character.is_ascii_whitespace()),
    };
    previous.zip(key.chars()).find(is_suspect).map(|(_, character)| character)
}

/// Warns of suspect keys and values. They are kept, because an export can have any key.
pub(super) fn warn_of_suspect_pairs(parsed: &mut Parsed, format: Format) {
    let remedy = match format {
        Format::Properties => "only # and ! begin a comment",
        Format::Yaml => "only # begins a comment",
        _ => "remove it if it is a comment",
    };
    let mut warnings = LineWarnings::default();
    for Pair { key, value, line } in &parsed.pairs {
        let [key, value] = [key, value].map(|bytes| str::from_utf8(bytes).unwrap_or_default());
        if let Some(character) = first_invisible(key) {
            warnings.add(*line, format!("the key has {}, which is kept", describe(character)));
        }
        if is_foreign_comment(key) || key.starts_with('#') || key.contains("/;") || key.contains("///") {
            warnings.add(*line, format!("the name begins like a comment, but is imported; {remedy}"));
        }
        let mut ends = value.chars().take(1).chain(value.chars().next_back());
        if let Some(character) = ends.find(|character| is_zero_width(*character)) {
            warnings.add(*line, format!("the value begins or ends with {}, which is kept", describe(character)));
        }
    }
    warnings.report(parsed);
}

/// Warns of invisible characters in the keys of a folder, which have no line numbers.
pub(crate) fn warn_of_suspect_file_names(parsed: &mut Parsed) {
    let suspects = parsed.pairs.iter().filter_map(|pair| {
        let character = first_invisible(str::from_utf8(&pair.key).ok()?)?;
        Some(format!("'{}' has {}", excerpt(&pair.key), describe(character)))
    });
    let suspects: Vec<String> = suspects.collect();
    if !suspects.is_empty() {
        parsed.warnings.push(format!("invisible characters in file names are kept: {}", first_few(&suspects, ", ")));
    }
}
