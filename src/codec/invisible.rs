//! Characters that an editor does not show, or shows as a plain space. They come with text that is copied from web
//! pages, chats and word processors.

/// A character without width. The joiners U+200C and U+200D are not included, because some scripts spell with them.
pub(crate) fn is_zero_width(character: char) -> bool {
    matches!(
        character,
        '\u{ad}' | '\u{61c}' | '\u{200b}' | '\u{200e}' | '\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2060}'..='\u{2069}' | '\u{feff}'
    )
}

/// A character without width, or whitespace that is not ASCII.
pub(crate) fn is_invisible(character: char) -> bool {
    !character.is_ascii() && is_blank(character)
}

/// Any whitespace, or a character without width.
pub(crate) fn is_blank(character: char) -> bool {
    character.is_whitespace() || is_zero_width(character)
}

/// Names an invisible character for a message.
pub(crate) fn describe(character: char) -> String {
    let kind = match character {
        '\u{a0}' | '\u{202f}' => "a no-break space",
        '\u{200b}' => "a zero-width space",
        '\u{feff}' => "a byte order mark",
        _ if character.is_control() => "a control character",
        _ if character.is_whitespace() => "a special space",
        _ => "an invisible character",
    };
    format!("{kind} (U+{:04X})", u32::from(character))
}
