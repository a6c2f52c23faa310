//! Byte strings as flattened fields of derived types: `name` if they are UTF-8, and `name_base64` otherwise.
//!
//! Each type here is both the schema of its two fields, and the pair of functions for `serialize_with` and
//! `deserialize_with`.

use bytes::Bytes;
use serde::de::Error as _;
use serde::ser::SerializeStruct as _;
use serde::{Deserialize, Deserializer, Serializer};
use utoipa::ToSchema;

use super::bytestring::{self, KEY, NAME, PREFIX, VALUE};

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
                bytestring::put(&mut out, $names, bytes)?;
                out.end()
            }

            pub(super) fn read<'de, D: Deserializer<'de>>(from: D) -> Result<Bytes, D::Error> {
                let fields = Self::deserialize(from)?;
                bytestring::need($names, fields.$plain, fields.$base64).map_err(D::Error::custom)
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
            bytestring::put(&mut out, VALUE, value)?;
        }
        out.end()
    }

    pub(super) fn read<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Bytes>, D::Error> {
        let fields = Self::deserialize(from)?;
        bytestring::take(VALUE, fields.value, fields.value_base64).map_err(D::Error::custom)
    }
}

/// Splits byte strings into those that are UTF-8, and the others in base64.
pub(super) fn split(all: &[Bytes]) -> (Vec<String>, Vec<String>) {
    let mut texts = Vec::new();
    let mut others = Vec::new();
    for bytes in all {
        match std::str::from_utf8(bytes) {
            Ok(text) => texts.push(text.to_owned()),
            Err(_) => others.push(bytestring::base64(bytes)),
        }
    }
    (texts, others)
}

/// The byte strings that [`split`] was given, in ascending order.
pub(super) fn join(texts: &[String], others: &[String]) -> Result<Vec<Bytes>, String> {
    let decoded = others.iter().map(|text| bytestring::need(PREFIX, None, Some(text.clone())));
    let mut all =
        texts.iter().map(|text| Ok(Bytes::from(text.clone()))).chain(decoded).collect::<Result<Vec<_>, _>>()?;
    all.sort_unstable();
    Ok(all)
}
