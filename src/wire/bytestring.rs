//! Byte strings in JSON: a plain string if they are UTF-8, and base64 in `<name>_base64` otherwise.
//!
//! [`take`] returns the bytes that [`put`] wrote. It is an error to give both fields, or neither for a required value.
//!
//! A derived type flattens such a pair of fields. Each `…Field` type here is both their schema, and the functions for
//! `serialize_with` and `deserialize_with`.

use base64::Engine as _;
use base64::alphabet::STANDARD as ALPHABET;
use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use bytes::Bytes;
use serde::de::{Deserializer, Error as _, Unexpected, Visitor};
use serde::ser::SerializeStruct;
use serde::{Deserialize, Serializer};
use utoipa::ToSchema;

use super::size::Encoding;
use crate::types::limits::JSON_INTEGER_MAX;

/// Base64 with the standard alphabet (RFC 4648 §4); padding is written, and may be missing in what is read.
const BASE64: GeneralPurpose = GeneralPurpose::new(
    &ALPHABET,
    GeneralPurposeConfig::new().with_decode_padding_mode(DecodePaddingMode::Indifferent),
);

/// The two field names of a byte string.
#[derive(Clone, Copy)]
pub(super) struct Name {
    plain: &'static str,
    base64: &'static str,
}

pub(super) const KEY: Name = Name { plain: "key", base64: "key_base64" };
pub(super) const NAME: Name = Name { plain: "name", base64: "name_base64" };
pub(super) const VALUE: Name = Name { plain: "value", base64: "value_base64" };
pub(super) const PREFIX: Name = Name { plain: "prefix", base64: "prefix_base64" };
pub(super) const START: Name = Name { plain: "start", base64: "start_base64" };
pub(super) const LAST: Name = Name { plain: "last", base64: "last_base64" };
pub(super) const END: Name = Name { plain: "end", base64: "end_base64" };

/// A value that is serialized with the given encoding of its byte strings.
pub(crate) struct Encoded<'a, T>(pub(crate) &'a T, pub(crate) Encoding);

/// Writes the bytes to the plain field, without a copy, if they are UTF-8, and to the base64 field otherwise.
pub(super) fn put<S: SerializeStruct>(out: &mut S, name: Name, bytes: &[u8]) -> Result<(), S::Error> {
    put_as(out, name, bytes, Encoding::Text)
}

/// As [`put`], for requests: escapes could take a valid transaction over the size limit of a body.
pub(super) fn put_shortest<S: SerializeStruct>(out: &mut S, name: Name, bytes: &[u8]) -> Result<(), S::Error> {
    put_as(out, name, bytes, Encoding::Shortest)
}

pub(super) fn put_as<S: SerializeStruct>(
    out: &mut S,
    name: Name,
    bytes: &[u8],
    encoding: Encoding,
) -> Result<(), S::Error> {
    match encoding.text(bytes) {
        Some(text) => {
            out.skip_field(name.base64)?;
            out.serialize_field(name.plain, text)
        }
        None => {
            out.skip_field(name.plain)?;
            out.serialize_field(name.base64, &BASE64.encode(bytes))
        }
    }
}

/// Decodes the bytes from the plain or the base64 field; `None` if both are absent.
pub(super) fn take(name: Name, plain: Option<String>, base64: Option<String>) -> Result<Option<Bytes>, String> {
    match (plain, base64) {
        (None, None) => Ok(None),
        (Some(text), None) => Ok(Some(Bytes::from(text))),
        (None, Some(text)) => match BASE64.decode(&text) {
            Ok(bytes) => Ok(Some(Bytes::from(bytes))),
            Err(error) => Err(format!("`{}` is not base64 of the standard alphabet: {error}", name.base64)),
        },
        (Some(_), Some(_)) => Err(format!("both `{}` and `{}` are given; give one of them", name.plain, name.base64)),
    }
}

/// Like [`take`], but one of the fields is required.
pub(super) fn need(name: Name, plain: Option<String>, base64: Option<String>) -> Result<Bytes, String> {
    take(name, plain, base64)?
        .ok_or_else(|| format!("`{}` is missing; give it, or `{}` where it is not UTF-8", name.plain, name.base64))
}

/// Checks that a number is below 2^53, so that no JSON parser rounds it.
pub(super) fn json_integer<E: serde::de::Error>(value: u64) -> Result<u64, E> {
    if value > JSON_INTEGER_MAX {
        return Err(E::invalid_value(Unexpected::Unsigned(value), &"a whole number from 0 to 9007199254740991"));
    }
    Ok(value)
}

/// Reads a number of a request: whole, not negative, below 2^53.
pub(super) fn number<'de, D: Deserializer<'de>>(from: D) -> Result<u64, D::Error> {
    struct IntegerVisitor;
    impl Visitor<'_> for IntegerVisitor {
        type Value = u64;

        fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            f.write_str("a whole number from 0 to 9007199254740991")
        }

        fn visit_u64<E: serde::de::Error>(self, value: u64) -> Result<u64, E> {
            json_integer(value)
        }
    }
    from.deserialize_u64(IntegerVisitor)
}

/// Like [`number`], for an optional field.
pub(super) fn number_if_any<'de, D: Deserializer<'de>>(from: D) -> Result<Option<u64>, D::Error> {
    match number(from) {
        Ok(value) => Ok(Some(value)),
        Err(error) => Err(D::Error::custom(error)),
    }
}

macro_rules! required_field {
    ($type:ident, $names:ident, $plain:ident, $base64:ident) => {
        /// A byte string. Exactly one of the two fields is present.
        #[derive(Deserialize, ToSchema)]
        pub(super) struct $type {
            /// The bytes, if they are UTF-8.
            $plain: Option<String>,
            /// The bytes in base64, if they are not UTF-8.
            $base64: Option<String>,
        }

        impl $type {
            pub(super) fn write<S: Serializer>(bytes: &Bytes, to: S) -> Result<S::Ok, S::Error> {
                let mut out = to.serialize_struct(stringify!($type), 1)?;
                put(&mut out, $names, bytes)?;
                out.end()
            }

            pub(super) fn read<'de, D: Deserializer<'de>>(from: D) -> Result<Bytes, D::Error> {
                let fields = Self::deserialize(from)?;
                need($names, fields.$plain, fields.$base64).map_err(D::Error::custom)
            }
        }
    };
}

required_field!(KeyField, KEY, key, key_base64);
required_field!(NameField, NAME, name, name_base64);
required_field!(PrefixField, PREFIX, prefix, prefix_base64);

/// A value. Both fields are absent if it was left out.
#[derive(Deserialize, ToSchema)]
pub(super) struct ValueField {
    /// The value, if it is UTF-8.
    value: Option<String>,
    /// The value in base64, if it is not UTF-8.
    value_base64: Option<String>,
}

impl ValueField {
    pub(super) fn write<S: Serializer>(value: &Option<Bytes>, to: S) -> Result<S::Ok, S::Error> {
        let mut out = to.serialize_struct("ValueField", 1)?;
        if let Some(value) = value {
            put(&mut out, VALUE, value)?;
        }
        out.end()
    }

    pub(super) fn read<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Bytes>, D::Error> {
        let fields = Self::deserialize(from)?;
        take(VALUE, fields.value, fields.value_base64).map_err(D::Error::custom)
    }
}

/// Splits byte strings into those that are UTF-8, and the others in base64.
pub(super) fn split(all: &[Bytes]) -> (Vec<String>, Vec<String>) {
    let mut texts = Vec::new();
    let mut others = Vec::new();
    for bytes in all {
        match std::str::from_utf8(bytes) {
            Ok(text) => texts.push(text.to_owned()),
            Err(_) => others.push(BASE64.encode(bytes)),
        }
    }
    (texts, others)
}

/// The byte strings that [`split`] was given, in ascending order.
pub(super) fn join(texts: &[String], others: &[String]) -> Result<Vec<Bytes>, String> {
    let decoded = others.iter().map(|text| need(PREFIX, None, Some(text.clone())));
    let mut all =
        texts.iter().map(|text| Ok(Bytes::from(text.clone()))).chain(decoded).collect::<Result<Vec<_>, _>>()?;
    all.sort_unstable();
    Ok(all)
}
