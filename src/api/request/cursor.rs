//! Pagination cursors: opaque to the client, they hold all parameters of a listing.
//!
//! A cursor that is truncated, mistyped or from another version is rejected. A cursor is not secret and grants no
//! access.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::{BufMut, BytesMut};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::codec::framed;
use crate::storage::Order;
use crate::types::limits::{JSON_INTEGER_MAX, KEY_BYTES_MAX};
use crate::types::{Key, KeyRange, Revision};
use crate::wire::Invalid;

const MAGIC: [u8; 4] = *b"qcur";

/// The cursor format version. Version 1 is encoded with `postcard`. Each kind of cursor has its own magic bytes.
const VERSION: u8 = 1;

/// The longest text that can be a cursor: two bounds, a key, a search text and some numbers, in base64.
const CHARS_MAX: usize = (3 * (KEY_BYTES_MAX + 8) + 512) * 4 / 3;

/// The parameters that must stay the same from page to page, and the position of the listing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::api) struct Cursor {
    /// The range of the whole listing.
    pub(in crate::api) range: KeyRange,
    /// Largest key first.
    pub(in crate::api) descending: bool,
    /// Values are left out.
    pub(in crate::api) keys_only: bool,
    /// Every page is read at this revision.
    pub(in crate::api) revision: Revision,
    /// How many keys the whole range holds; it can't change at one revision, so it is counted once.
    pub(in crate::api) count: u64,
    /// The last key that was returned.
    pub(in crate::api) last: Key,
}

/// Encodes a cursor as opaque text with a checksum. `magic` identifies the kind of cursor.
pub(in crate::api) fn seal(magic: [u8; 4], cursor: &impl Serialize) -> String {
    // Serializing plain data into a growing vector can't fail.
    let body = postcard::to_vec(cursor).unwrap_or_default();
    URL_SAFE_NO_PAD.encode(framed::seal(magic, VERSION, &body))
}

/// Reads what [`seal`] wrote with the same magic. A client can forge the content, so it must be validated.
pub(in crate::api) fn open<T: DeserializeOwned>(magic: [u8; 4], text: &str) -> Result<T, Invalid> {
    if text.len() > CHARS_MAX {
        return Err(refused());
    }
    let bytes = URL_SAFE_NO_PAD.decode(text).map_err(|_| refused())?;
    let (_, body) = framed::open(magic, VERSION, &bytes).map_err(|_| refused())?;
    let (cursor, rest) = postcard::take_from_bytes(body).map_err(|_| refused())?;
    if rest.is_empty() { Ok(cursor) } else { Err(refused()) }
}

pub(in crate::api) fn refused() -> Invalid {
    Invalid::request("the cursor was not issued by this server; restart the listing without it")
}

impl Cursor {
    pub(in crate::api) fn encode(&self) -> String {
        seal(MAGIC, self)
    }

    pub(in crate::api) fn decode(text: &str) -> Result<Self, Invalid> {
        let cursor: Self = open(MAGIC, text)?;
        let valid = (1..=JSON_INTEGER_MAX).contains(&cursor.revision.get());
        if valid && cursor.range.contains(cursor.last.as_bytes()) { Ok(cursor) } else { Err(refused()) }
    }

    pub(in crate::api) fn order(&self) -> Order {
        if self.descending { Order::Descending } else { Order::Ascending }
    }

    /// The rest of the range after the last key; `None` if it is empty.
    pub(in crate::api) fn rest(&self) -> Option<KeyRange> {
        let last = self.last.as_bytes();
        if self.descending {
            return KeyRange::new(self.range.start().clone(), Some(last.clone())).ok();
        }
        // The smallest key after `last` is `last` with a zero byte appended.
        let mut next = BytesMut::with_capacity(last.len() + 1);
        next.put_slice(last);
        next.put_u8(0);
        KeyRange::new(next.freeze(), self.range.end().cloned()).ok()
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use proptest::prelude::*;

    use super::*;

    fn cursor(last: &'static str, descending: bool) -> Cursor {
        Cursor {
            range: KeyRange::new("a", Some(Bytes::from("m"))).unwrap(),
            descending,
            keys_only: true,
            revision: Revision::new(9),
            count: 100,
            last: Key::new(last).unwrap(),
        }
    }

    #[test]
    fn a_cursor_resumes_directly_after_its_last_key() {
        let up = cursor("c", false).rest().unwrap();
        assert!(!up.contains(b"c") && up.contains(b"c\0") && up.contains(b"l") && !up.contains(b"m"));
        let down = cursor("c", true).rest().unwrap();
        assert!(!down.contains(b"c") && down.contains(b"bz") && down.contains(b"a"));
        assert_eq!(cursor("a", true).rest(), None);
    }

    #[test]
    fn a_cursor_in_format_version_1_still_decodes() {
        let text = cursor("c", false).encode();
        assert_eq!(text, "cWN1cgEBYQEBbQABCWQBY7Aowws");
        assert_eq!(Cursor::decode(&text), Ok(cursor("c", false)));
    }

    #[test]
    fn a_cursor_with_keys_of_the_maximum_length_decodes() {
        let long = |byte: u8| Bytes::from(vec![byte; KEY_BYTES_MAX]);
        let mut end = long(3).to_vec();
        end.push(0);
        let longest = Cursor {
            range: KeyRange::new(long(1), Some(Bytes::from(end))).unwrap(),
            revision: Revision::new(JSON_INTEGER_MAX),
            count: u64::MAX,
            last: Key::new(long(2)).unwrap(),
            ..cursor("c", true)
        };
        assert_eq!(Cursor::decode(&longest.encode()), Ok(longest));
    }

    #[test]
    fn a_cursor_that_points_out_of_its_range_is_refused() {
        assert!(Cursor::decode(&cursor("z", false).encode()).is_err());
        assert!(Cursor::decode(&Cursor { revision: Revision::ZERO, ..cursor("c", false) }.encode()).is_err());
    }

    proptest! {
        #[test]
        fn any_cursor_round_trips(
            last in proptest::collection::vec(any::<u8>(), 1..40),
            descending: bool,
            keys_only: bool,
            revision in 1..=JSON_INTEGER_MAX,
            count: u64,
        ) {
            let last = Key::new(last).unwrap();
            let revision = Revision::new(revision);
            let cursor = Cursor { range: KeyRange::all(), descending, keys_only, revision, count, last };
            prop_assert_eq!(Cursor::decode(&cursor.encode()), Ok(cursor));
        }

        #[test]
        fn a_cursor_with_one_changed_character_is_rejected(index in 0_usize..27, with in "[A-Za-z0-9_-]") {
            let text = cursor("c", false).encode();
            let mut changed = text.clone();
            changed.replace_range(index..=index, &with);
            prop_assume!(changed != text);
            prop_assert!(Cursor::decode(&changed).is_err());
        }

        #[test]
        fn decoding_any_cursor_never_panics(text in "\\PC*", body in proptest::collection::vec(any::<u8>(), 0..64)) {
            let _ = Cursor::decode(&text);
            let _ = Cursor::decode(&URL_SAFE_NO_PAD.encode(framed::seal(MAGIC, VERSION, &body)));
        }
    }

    #[test]
    fn fuzzed_cursors_with_right_checksums_are_read_or_refused() {
        let valid = URL_SAFE_NO_PAD.decode(cursor("c", false).encode()).unwrap();
        crate::test_support::fuzz::run([framed::open(MAGIC, VERSION, &valid).unwrap().1], |body| {
            Cursor::decode(&URL_SAFE_NO_PAD.encode(framed::seal(MAGIC, VERSION, body)))
                .is_ok_and(|cursor| cursor.rest().is_some())
        });
    }
}
