//! The commands' only access to standard output, standard error and status lines. It escapes control characters.
//!
//! Text is always escaped, because a pipe often ends at a terminal too. Data, such as a value or an export, is escaped
//! only on a terminal. `tests/tidy/terminal.rs` keeps other files from writing to these streams.

use std::io::{self, BufWriter, IsTerminal, Write};

use indicatif::ProgressBar;

use crate::types::escape;

/// Writes text to standard error.
pub(super) fn write_stderr(text: &str) -> io::Result<()> {
    io::stderr().write_all(escape::lines(text).as_bytes())
}

/// Asks for a password without showing what is typed.
pub(super) fn read_password(question: &str) -> io::Result<String> {
    rpassword::prompt_password(escape::inline(question))
}

/// Sets the message of a status line.
pub(super) fn set_status(line: &ProgressBar, message: impl AsRef<str>) {
    line.set_message(escape::inline(message.as_ref()).into_owned());
}

/// Buffered standard output.
pub(super) fn standard_output() -> DataWriter<io::Stdout> {
    DataWriter::new(io::stdout())
}

/// A buffered writer that passes data on unchanged, unless it writes to a terminal.
pub(super) struct DataWriter<W: Write> {
    out: BufWriter<W>,
    is_terminal: bool,
    /// The invalid UTF-8 at the end of the last write, which the next write may complete.
    incomplete: Vec<u8>,
}

impl<W: Write + IsTerminal> DataWriter<W> {
    pub(super) fn new(out: W) -> Self {
        Self { is_terminal: out.is_terminal(), out: BufWriter::new(out), incomplete: Vec::new() }
    }
}

impl<W: Write> DataWriter<W> {
    /// Writes text, which is escaped in a pipe or a file too.
    pub(super) fn write_text(&mut self, text: &str) -> io::Result<()> {
        self.write_all(escape::lines(text).as_bytes())
    }

    fn escape_incomplete(&mut self) -> io::Result<()> {
        write!(self.out, "{}", std::mem::take(&mut self.incomplete).escape_ascii())
    }
}

impl<W: Write> Write for DataWriter<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if !self.is_terminal {
            return self.out.write(bytes);
        }
        let mut pending = std::mem::take(&mut self.incomplete);
        pending.extend_from_slice(bytes);
        for chunk in pending.utf8_chunks() {
            self.escape_incomplete()?;
            // A carriage return before a line feed hides nothing, and is the line end of CSV.
            self.out.write_all(escape::lines(&chunk.valid().replace("\r\n", "\n")).as_bytes())?;
            self.incomplete.extend_from_slice(chunk.invalid());
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.escape_incomplete()?;
        self.out.flush()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn data_is_escaped_only_on_a_terminal_however_it_is_split() {
        let data = ["€\u{1b}\u{9b}\n".as_bytes(), b"\x9b.\xe2\x82"].concat();
        for (is_terminal, expected) in [(false, &data[..]), (true, "€\\u{1b}\\u009b\n\\x9b.\\xe2\\x82".as_bytes())] {
            for size in 1..=data.len() {
                let mut writer = DataWriter { out: BufWriter::new(Vec::new()), is_terminal, incomplete: Vec::new() };
                data.chunks(size).for_each(|chunk| writer.write_all(chunk).unwrap());
                writer.flush().unwrap();
                assert_eq!(writer.out.get_ref(), expected, "in writes of {size} bytes");
            }
        }
    }
}
