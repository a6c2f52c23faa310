//! Reads postcard, with an error that an operator can understand.

use std::convert::Infallible;

use postcard::{DeserializerError, UnexpectedEnd};
use serde::Deserialize;

/// The bytes are not a value of the expected type.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// More bytes were expected.
    #[error("the data ends too early")]
    Truncated,
    /// A field has a value that its type can't have.
    #[error("a field is invalid ({0})")]
    Invalid(DeserializerError<UnexpectedEnd, Infallible>),
}

/// Decodes the value at the start of `bytes`, and ignores the rest.
pub(crate) fn decode<'a, T: Deserialize<'a>>(bytes: &'a [u8]) -> Result<T, DecodeError> {
    decode_prefix(bytes).map(|(value, _)| value)
}

/// Decodes the value at the start of `bytes`, and returns the rest too.
pub(crate) fn decode_prefix<'a, T: Deserialize<'a>>(bytes: &'a [u8]) -> Result<(T, &'a [u8]), DecodeError> {
    postcard::take_from_bytes(bytes).map_err(|error| match error {
        DeserializerError::Decode(postcard::DecodeError::Pop(_)) => DecodeError::Truncated,
        other => DecodeError::Invalid(other),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_says_whether_the_data_is_too_short_or_invalid() {
        assert_eq!(decode_prefix::<u32>(&[7, 8]), Ok((7, &[8][..])));
        assert_eq!(decode::<u32>(&[0x80]).unwrap_err().to_string(), "the data ends too early");
        assert_eq!(decode::<bool>(&[2]).unwrap_err().to_string(), "a field is invalid (BadBool)");
    }
}
