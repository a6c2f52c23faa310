//! History files: JSON lines with a header and a trailer (docs/reference/history-file.md).
//!
//! A file that is truncated, corrupt, of another format or version, or has unknown content is rejected with the line
//! number. Lines are limited to [`LINE_BYTES_MAX`], so memory use is bounded by the operations. Operations may appear
//! in any order.

use std::collections::HashMap;
use std::io::{self, BufRead, Write};

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::Operation;
use super::action::Action;

/// The name of the format in a file's header.
pub const FORMAT: &str = "quorate-history";

/// The version of the format that is written, and the only one that is read.
pub const VERSION: u32 = 1;

/// The longest line in bytes, including its newline.
pub const LINE_BYTES_MAX: usize = 1024 * 1024;

/// The most operations in one file.
pub const OPERATIONS_MAX: usize = 10_000_000;

/// The first line: where and when the history was recorded.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Header {
    /// [`FORMAT`].
    pub format: String,
    /// [`VERSION`].
    pub version: u32,
    /// The wall time at the start of the recording, in RFC 3339. The checker does not use it.
    pub started: String,
    /// The nodes that operations were sent to. Operations refer to them by index.
    pub nodes: Vec<String>,
    /// The prefix of all keys. No such key existed before, and only the recorded clients wrote them.
    pub prefix: String,
}

/// The last line.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct EndLine {
    end: End,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct End {
    operations: u64,
    /// The sum of the XXH3 hashes of all earlier lines without their newlines, in hexadecimal. It does not depend on
    /// their order.
    checksum: String,
}

/// The contents of a history file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct History {
    /// The header.
    pub head: Header,
    /// The operations, in the order of the file.
    pub operations: Vec<Operation>,
}

/// Why a history file can't be read.
#[derive(Debug, thiserror::Error)]
pub enum FileError {
    /// An I/O error.
    #[error("can't be read: {0}")]
    Io(#[from] io::Error),
    /// The file is empty.
    #[error("is empty; a history begins with a line that holds {{\"format\":\"{FORMAT}\",\"version\":{VERSION},…}}")]
    Empty,
    /// The file is not a history.
    #[error(
        "line 1: this is not a history file: {0}; a history begins with \
         {{\"format\":\"{FORMAT}\",\"version\":{VERSION},…}}"
    )]
    Foreign(String),
    /// The file has an unsupported format version.
    #[error("line 1: the history is of version {0}; this program reads version {VERSION}")]
    Version(u64),
    /// A line is invalid.
    #[error("line {line}: {why}")]
    Line {
        /// Counted from 1.
        line: u64,
        /// What is wrong with it.
        why: String,
    },
    /// The file is truncated: the trailer is missing.
    #[error(
        "line {line}: the history ends here without its last line, so it is truncated: its recorder was killed, or \
         is still running"
    )]
    Cut {
        /// The last line, counted from 1.
        line: u64,
    },
    /// The last line does not match the rest of the file.
    #[error("line {line}: the last line does not match the rest of the history: {why}; the file is corrupt")]
    Damaged {
        /// The last line, counted from 1.
        line: u64,
        /// A description of the mismatch.
        why: String,
    },
}

/// Writes a history file, operation by operation.
#[derive(Debug)]
pub struct Writer<W: Write> {
    out: W,
    operations: u64,
    checksum: u64,
    line: Vec<u8>,
}

impl<W: Write> Writer<W> {
    /// Writes the header.
    ///
    /// # Errors
    /// An I/O error.
    pub fn new(out: W, head: &Header) -> io::Result<Self> {
        let mut writer = Self { out, operations: 0, checksum: 0, line: Vec::new() };
        writer.write_checksummed(head)?;
        Ok(writer)
    }

    /// Appends an operation.
    ///
    /// # Errors
    /// An I/O error, or the operation exceeds the line limit.
    pub fn push(&mut self, operation: &Operation) -> io::Result<()> {
        self.operations += 1;
        self.write_checksummed(operation)
    }

    /// Writes the trailer. [`read`] rejects a file without it.
    ///
    /// # Errors
    /// An I/O error.
    pub fn finish(mut self) -> io::Result<W> {
        let end = End { operations: self.operations, checksum: format!("{:016x}", self.checksum) };
        self.write_line(&EndLine { end })?;
        self.out.flush()?;
        Ok(self.out)
    }

    /// Writes a line and adds it to the checksum.
    fn write_checksummed(&mut self, value: &impl Serialize) -> io::Result<()> {
        self.write_line(value)?;
        let text = self.line.strip_suffix(b"\n").unwrap_or(&self.line);
        self.checksum = self.checksum.wrapping_add(xxh3_64(text));
        Ok(())
    }

    fn write_line(&mut self, value: &impl Serialize) -> io::Result<()> {
        self.line.clear();
        serde_json::to_writer(&mut self.line, value)?;
        self.line.push(b'\n');
        if self.line.len() > LINE_BYTES_MAX {
            let why = format!("a line of {} bytes; {LINE_BYTES_MAX} are allowed", self.line.len());
            return Err(io::Error::new(io::ErrorKind::InvalidInput, why));
        }
        self.out.write_all(&self.line)
    }
}

/// Reads a history. `progress` is called periodically with the number of bytes read.
///
/// # Errors
/// [`FileError`].
pub fn read(input: impl BufRead, progress: &mut dyn FnMut(u64)) -> Result<History, FileError> {
    let mut lines = Lines { input, number: 0, bytes: 0, checksum: 0, line: Vec::new() };
    let Some(first) = lines.next()? else { return Err(FileError::Empty) };
    let head = head_of(first)?;
    lines.add_to_checksum();
    let mut operations: Vec<Operation> = Vec::new();
    // The line on which each operation id first appears.
    let mut ids: HashMap<u64, u64> = HashMap::new();
    loop {
        let number = lines.number + 1;
        let Some(line) = lines.next()? else { return Err(FileError::Cut { line: number - 1 }) };
        if line.starts_with(b"{\"end\"") {
            let end: EndLine = parse(line).map_err(|why| FileError::Line { line: number, why })?;
            lines.check_end(&end.end, operations.len() as u64)?;
            break;
        }
        let wrong = |why: String| FileError::Line { line: number, why };
        let operation: Operation = parse(line).map_err(wrong)?;
        operation.validate().map_err(wrong)?;
        if operation.node as usize >= head.nodes.len() {
            let why = format!("node {} is not among the {} of the first line", operation.node, head.nodes.len());
            return Err(wrong(why));
        }
        if let Some(first) = ids.insert(operation.id, number) {
            return Err(wrong(format!("the id {} is already used in line {first}", operation.id)));
        }
        if operations.len() == OPERATIONS_MAX {
            return Err(wrong(format!("more than {OPERATIONS_MAX} operations")));
        }
        operations.push(operation);
        lines.add_to_checksum();
        if number.is_multiple_of(1_024) {
            progress(lines.bytes);
        }
    }
    for operation in &operations {
        if let Action::List(list) = &operation.action
            && let Some(before) = list.continues
            && !ids.contains_key(&before)
        {
            let line = ids.get(&operation.id).copied().unwrap_or_default();
            let why = format!("it continues operation {before}, which is not there");
            return Err(FileError::Line { line, why });
        }
    }
    progress(lines.bytes);
    Ok(History { head, operations })
}

fn head_of(line: &[u8]) -> Result<Header, FileError> {
    /// The header fields that every version of the format has.
    #[derive(Deserialize)]
    struct Name {
        format: String,
        version: u64,
    }
    let name: Name = parse(line).map_err(FileError::Foreign)?;
    if name.format != FORMAT {
        return Err(FileError::Foreign(format!("its format is {:?}", name.format)));
    }
    if name.version != u64::from(VERSION) {
        return Err(FileError::Version(name.version));
    }
    parse(line).map_err(|why| FileError::Line { line: 1, why })
}

/// Parses one line of JSON. An error names the column.
fn parse<'a, T: Deserialize<'a>>(line: &'a [u8]) -> Result<T, String> {
    serde_json::from_slice(line).map_err(|error| {
        let column = error.column();
        let message = error.to_string();
        let message = message.split(" at line ").next().unwrap_or_default();
        format!("column {column}: {message}")
    })
}

/// The lines of a file, one at a time.
struct Lines<R> {
    input: R,
    number: u64,
    bytes: u64,
    checksum: u64,
    line: Vec<u8>,
}

impl<R: BufRead> Lines<R> {
    /// The next line without its line ending; `None` after the last one.
    fn next(&mut self) -> Result<Option<&[u8]>, FileError> {
        self.line.clear();
        let most = LINE_BYTES_MAX as u64;
        let read = io::Read::take(&mut self.input, most).read_until(b'\n', &mut self.line)?;
        if read == 0 {
            return Ok(None);
        }
        self.number += 1;
        self.bytes += read as u64;
        match self.line.pop() {
            Some(b'\n') => Ok(Some(&self.line)),
            _ if read as u64 == most => {
                let why = format!("it has more than {LINE_BYTES_MAX} bytes");
                Err(FileError::Line { line: self.number, why })
            }
            _ => Err(FileError::Cut { line: self.number }),
        }
    }

    /// Adds the last line read to the checksum.
    fn add_to_checksum(&mut self) {
        self.checksum = self.checksum.wrapping_add(xxh3_64(&self.line));
    }

    /// Checks the trailer's count and checksum, and that no data follows it.
    fn check_end(&mut self, end: &End, operations: u64) -> Result<(), FileError> {
        let line = self.number;
        if end.operations != operations {
            let why = format!("it counts {} operations, and there are {operations}", end.operations);
            return Err(FileError::Damaged { line, why });
        }
        let checksum = format!("{:016x}", self.checksum);
        if end.checksum != checksum {
            let why = format!("its checksum is {}, and that of the lines is {checksum}", end.checksum);
            return Err(FileError::Damaged { line, why });
        }
        match self.next()? {
            None => Ok(()),
            Some(_) => {
                let why = "there is data after the end of the history".to_owned();
                Err(FileError::Line { line: line + 1, why })
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::{Delete, FailureCause, Get, Outcome};
    use super::*;

    fn head() -> Header {
        Header {
            format: FORMAT.to_owned(),
            version: VERSION,
            started: "2026-11-21T00:00:00Z".to_owned(),
            nodes: vec!["http://h:1".to_owned()],
            prefix: "p/".to_owned(),
        }
    }

    fn operation(id: u64) -> Operation {
        Operation {
            id,
            client: 1,
            node: 0,
            called: id * 10,
            returned: Some(id * 10 + 5),
            action: Action::Get(Get { key: "p/k".to_owned(), ..Get::default() }),
            outcome: Outcome::Refused(FailureCause { code: "no_leader".to_owned() }),
        }
    }

    fn written(operations: &[Operation]) -> String {
        let mut writer = Writer::new(Vec::new(), &head()).unwrap();
        operations.iter().for_each(|operation| writer.push(operation).unwrap());
        String::from_utf8(writer.finish().unwrap()).unwrap()
    }

    fn refused(text: &str) -> String {
        read(text.as_bytes(), &mut |_| {}).unwrap_err().to_string()
    }

    #[test]
    fn a_history_round_trips() {
        let unknown = Operation {
            returned: None,
            action: Action::Delete(Delete { key: "p/\u{1F980}\n".to_owned(), if_revision: Some(7) }),
            outcome: Outcome::Unknown(FailureCause { code: "timeout".to_owned() }),
            ..operation(2)
        };
        let operations = vec![operation(1), unknown];
        let text = written(&operations);
        let mut bytes = 0;
        let history = read(text.as_bytes(), &mut |read| bytes = read).unwrap();
        assert_eq!((history.head, history.operations, bytes), (head(), operations, text.len() as u64));
        // The checksum does not depend on the order of the lines.
        let mut lines: Vec<&str> = text.lines().collect();
        lines.swap(1, 2);
        assert_eq!(read((lines.join("\n") + "\n").as_bytes(), &mut |_| {}).unwrap().operations[0].id, 2);
    }

    #[test]
    fn every_truncation_is_detected() {
        let text = written(&[operation(1), operation(2)]);
        for end in 0..text.len() {
            assert!(read(&text.as_bytes()[..end], &mut |_| {}).is_err(), "cut at {end}");
        }
        let lines: Vec<&str> = text.lines().collect();
        assert!(
            refused(&(lines[..3].join("\n") + "\n")).contains("line 3: the history ends here without its last line")
        );
        assert!(refused(&[lines[0], lines[1], lines[3], ""].join("\n")).contains("it counts 2 operations"));
        assert!(refused(&format!("{text}{{}}\n")).contains("line 5: there is data after the end"));
        assert!(refused("").contains("is empty"));
    }

    #[test]
    fn every_changed_byte_is_detected() {
        let text = written(&[operation(1)]);
        for at in 0..text.len() {
            let mut bytes = text.clone().into_bytes();
            bytes[at] ^= 1;
            assert!(read(&bytes[..], &mut |_| {}).is_err(), "byte {at} changed");
        }
    }

    #[test]
    fn invalid_content_is_rejected_with_its_line_number() {
        let line = serde_json::to_string(&operation(1)).unwrap();
        let with = |from: &str, to: &str| {
            let text = written(&[operation(7)]);
            let lines: Vec<&str> = text.lines().collect();
            refused(&format!("{}\n{}\n", lines[0], line.replace(from, to)))
        };
        let cases = [
            ("\"client\":1", "\"client\":1,\"zone\":2", "unknown field `zone`"),
            ("\"get\"", "\"peek\"", "unknown variant `peek`"),
            ("\"key\"", "\"kay\"", "unknown field `kay`"),
            ("\"node\":0", "\"node\":1", "node 1 is not among the 1"),
            ("\"returned\":15", "\"returned\":9", "it returned at 9 ns, before it was called at 10 ns"),
            ("\"returned\":15,", "", "`returned` must say when"),
            ("\"client\":1", "\"client\":-1", "line 2: column"),
            ("}", "", "line 2: column"),
        ];
        for (from, to, message) in cases {
            let error_text = with(from, to);
            assert!(error_text.starts_with("line 2: ") && error_text.contains(message), "{to}: {error_text}");
        }
        let text = written(&[operation(1), operation(1)]);
        assert_eq!(refused(&text), "line 3: the id 1 is already used in line 2");
        let long =
            format!("{}{}\n", written(&[]).lines().next().unwrap(), "\n".to_owned() + &" ".repeat(LINE_BYTES_MAX));
        assert!(refused(&long).contains(&format!("line 2: it has more than {LINE_BYTES_MAX} bytes")));
    }

    #[test]
    fn the_error_names_an_unsupported_format_or_version() {
        let text = written(&[]);
        assert!(
            refused(&text.replace("\"version\":1", "\"version\":2")).contains("is of version 2; this program reads")
        );
        assert!(refused(&text.replace(FORMAT, "jepsen")).contains("its format is \"jepsen\""));
        assert!(refused("hello\n").contains("line 1: this is not a history file"));
    }
}
