//! A checksummed, versioned frame around one value.
//!
//! ```text
//! magic (4) | version (1) | body | crc32c of all before it (4, little-endian)
//! ```
//!
//! A flipped bit, a truncation, a wrong file type and a newer format each give a distinct error. The caller encodes the
//! body, usually with postcard. Streams frame their own blocks.

/// The size of a frame without its body, in bytes.
pub const OVERHEAD_BYTES: usize = 9;

/// Why a frame can't be opened.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FrameError {
    /// Shorter than any frame.
    #[error("truncated: only {0} bytes")]
    Short(usize),
    /// The magic number belongs to another kind of data.
    #[error("wrong magic number: found \"{}\", expected \"{}\"", .found.escape_ascii(), .expected.escape_ascii())]
    Magic {
        /// The expected bytes.
        expected: [u8; 4],
        /// The bytes that were found.
        found: [u8; 4],
    },
    /// The data is corrupt.
    #[error("corrupt: the checksum does not match")]
    Checksum,
    /// Written by a newer program.
    #[error("format version {found} is newer than the newest this program reads ({newest}); use a newer program")]
    Newer {
        /// The version that was found.
        found: u8,
        /// The newest version that this program can read.
        newest: u8,
    },
    /// The body can't be decoded in the format of its version.
    #[error("corrupt: the contents can't be decoded")]
    Body,
}

/// Frames a body.
#[must_use]
pub fn seal(magic: [u8; 4], version: u8, body: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(body.len() + OVERHEAD_BYTES);
    out.extend_from_slice(&magic);
    out.push(version);
    out.extend_from_slice(body);
    out.extend_from_slice(&crc32c::crc32c(&out).to_le_bytes());
    out
}

/// Opens a frame: its version (at most `newest`) and its body.
///
/// # Errors
/// [`FrameError`], never [`FrameError::Body`].
pub fn open(magic: [u8; 4], newest: u8, bytes: &[u8]) -> Result<(u8, &[u8]), FrameError> {
    let short = || FrameError::Short(bytes.len());
    let (head, rest) = bytes.split_first_chunk::<4>().ok_or_else(short)?;
    if *head != magic {
        return Err(FrameError::Magic { expected: magic, found: *head });
    }
    let (body, sum) = rest.split_last_chunk::<4>().ok_or_else(short)?;
    let (&version, body) = body.split_first().ok_or_else(short)?;
    if crc32c::crc32c(&bytes[..bytes.len() - 4]) != u32::from_le_bytes(*sum) {
        return Err(FrameError::Checksum);
    }
    if version > newest {
        return Err(FrameError::Newer { found: version, newest });
    }
    Ok((version, body))
}

#[cfg(test)]
mod tests {
    use super::*;

    const MAGIC: [u8; 4] = *b"TEST";

    #[test]
    fn a_frame_round_trips() {
        assert_eq!(open(MAGIC, 3, &seal(MAGIC, 3, b"body")), Ok((3, &b"body"[..])));
        assert_eq!(open(MAGIC, 3, &seal(MAGIC, 1, b"")), Ok((1, &b""[..])));
    }

    #[test]
    fn the_encoding_of_a_frame_is_stable() {
        assert_eq!(seal(*b"TEST", 1, b"some body"), b"TEST\x01some body\x90\xF9\xA4\xC1");
    }

    #[test]
    fn every_flipped_bit_and_every_truncation_is_detected() {
        let frame = seal(MAGIC, 1, b"some body");
        for bit in 0..frame.len() * 8 {
            let mut bad = frame.clone();
            bad[bit / 8] ^= 1 << (bit % 8);
            assert!(open(MAGIC, 1, &bad).is_err(), "bit {bit}");
        }
        for len in 0..frame.len() {
            assert!(open(MAGIC, 1, &frame[..len]).is_err(), "cut to {len}");
        }
    }

    #[test]
    fn a_newer_version_and_a_wrong_magic_number_have_distinct_errors() {
        let newer = open(MAGIC, 1, &seal(MAGIC, 2, b"x")).unwrap_err();
        assert_eq!(newer, FrameError::Newer { found: 2, newest: 1 });
        let other = open(MAGIC, 1, &seal(*b"OTHR", 1, b"x")).unwrap_err();
        assert_eq!(other.to_string(), "wrong magic number: found \"OTHR\", expected \"TEST\"");
    }
}
