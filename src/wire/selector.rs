//! Selects the keys of an operation or comparison. Conversion yields a valid key or a non-empty range.

use bytes::Bytes;
use serde::ser::SerializeStruct;

use super::bytestring::{self, END, KEY, PREFIX, START};
use super::problem::Invalid;
use crate::types::{self, KeyRange};

/// The keys of an operation or a comparison.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Selector {
    /// One key.
    Key(Bytes),
    /// Every key with this prefix. The empty prefix selects all keys.
    Prefix(Bytes),
    /// Every key from `start` (empty: the first) up to, not including, `end` (`None` or empty: no upper bound).
    Range {
        /// The inclusive lower bound.
        start: Bytes,
        /// The exclusive upper bound.
        end: Option<Bytes>,
    },
}

/// The plain and the base64 field of a byte string.
type FieldPair = (Option<String>, Option<String>);

impl Selector {
    /// Decodes `key`, `prefix`, `start` and `end`, and combines them with [`Self::of_parts`].
    pub(super) fn read([key, prefix, start, end]: [FieldPair; 4], both_bounds: bool) -> Result<Option<Self>, String> {
        let part = |name, (plain, base64)| bytestring::take(name, plain, base64);
        let key = part(KEY, key)?;
        let prefix = part(PREFIX, prefix)?;
        Self::of_parts(key, prefix, part(START, start)?, part(END, end)?, both_bounds)
    }

    /// Builds a selector from the four parameters. A delete requires `both_bounds` of a range, so that a forgotten
    /// bound does not empty the store.
    ///
    /// # Errors
    /// A message that says which parameters are missing or conflict.
    pub(crate) fn of_parts(
        key: Option<Bytes>,
        prefix: Option<Bytes>,
        start: Option<Bytes>,
        end: Option<Bytes>,
        both_bounds: bool,
    ) -> Result<Option<Self>, String> {
        match (key, prefix, start, end) {
            (None, None, None, None) => Ok(None),
            (Some(key), None, None, None) => Ok(Some(Self::Key(key))),
            (None, Some(prefix), None, None) => Ok(Some(Self::Prefix(prefix))),
            (None, None, Some(start), None) if !both_bounds => Ok(Some(Self::Range { start, end: None })),
            (None, None, None, Some(end)) if !both_bounds => {
                Ok(Some(Self::Range { start: Bytes::new(), end: Some(end) }))
            }
            (None, None, Some(start), Some(end)) => Ok(Some(Self::Range { start, end: Some(end) })),
            (None, None, ..) => {
                Err("a range delete needs both `start` and `end`; an empty one is the end of the key space".to_owned())
            }
            _ => Err("give either `key`, or `prefix`, or `start` and `end`, not several of them".to_owned()),
        }
    }

    /// Converts the selector to a validated key or range.
    ///
    /// # Errors
    /// `invalid_key` or `invalid_range`.
    #[doc(hidden)]
    pub fn into_state(self) -> Result<types::Selector, Invalid> {
        Ok(match self {
            Self::Key(key) => types::Selector::Key(types::Key::new(key).map_err(Invalid::key)?),
            Self::Prefix(prefix) => types::Selector::Range(KeyRange::prefix(prefix).map_err(Invalid::range)?),
            Self::Range { start, end } => {
                let end = end.filter(|end| !end.is_empty());
                types::Selector::Range(KeyRange::new(start, end).map_err(Invalid::range)?)
            }
        })
    }

    pub(super) fn put<S: SerializeStruct>(&self, out: &mut S) -> Result<(), S::Error> {
        match self {
            Self::Key(key) => bytestring::put_shortest(out, KEY, key),
            Self::Prefix(prefix) => bytestring::put_shortest(out, PREFIX, prefix),
            Self::Range { start, end } => {
                bytestring::put_shortest(out, START, start)?;
                bytestring::put_shortest(out, END, end.as_deref().unwrap_or_default())
            }
        }
    }
}
