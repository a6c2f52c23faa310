//! JSON types of the comparisons in a transaction: one property of a key or range, and an operand of the right type.

use bytes::Bytes;
use serde::ser::{Serialize, SerializeStruct, Serializer};
use serde::{Deserialize, Serialize as DeriveSerialize};
use utoipa::ToSchema;

use super::Selector;
use super::bytestring::{self, KEY, VALUE};
use super::kv::schema_of;
use super::lease_id::{self, RequestedId};
use crate::types::limits::JSON_INTEGER_MAX;

/// A comparison, with the key's property on the left of the operator and the operand on the right.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(try_from = "CompareFields")]
pub struct Compare {
    /// The key; ignored if the target is [every key](CompareTarget::Every) of a range.
    pub key: Bytes,
    /// Which property, with the operand.
    pub target: CompareTarget,
    /// The operator.
    pub op: CompareOperator,
}

/// A property and the operand it is compared to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CompareTarget {
    /// The value, bytewise; never holds on an absent key.
    Value(Bytes),
    /// The number of changes since the key was created; 0 if it is absent.
    Version(u64),
    /// The revision that created the key; 0 if it is absent.
    CreateRevision(u64),
    /// The revision that last changed the key; 0 if it is absent.
    ModRevision(u64),
    /// The lease the key is attached to; 0 for none.
    Lease(u64),
    /// Another target, applied to every key in a range. An empty range is compared like an absent key.
    Every {
        /// Which keys.
        of: Selector,
        /// Which property, with the operand.
        target: Box<CompareTarget>,
    },
}

/// An operator of a comparison.
#[derive(Debug, Clone, Copy, PartialEq, Eq, DeriveSerialize, Deserialize, ToSchema)]
pub enum CompareOperator {
    /// Equal.
    #[serde(rename = "==")]
    Equal,
    /// Not equal.
    #[serde(rename = "!=")]
    NotEqual,
    /// Less.
    #[serde(rename = "<")]
    Less,
    /// Greater.
    #[serde(rename = ">")]
    Greater,
    /// Less or equal.
    #[serde(rename = "<=")]
    LessOrEqual,
    /// Greater or equal.
    #[serde(rename = ">=")]
    GreaterOrEqual,
}

/// The names of the targets.
#[derive(Clone, Copy, DeriveSerialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
enum TargetName {
    Value,
    Version,
    CreateRevision,
    ModRevision,
    Lease,
}

/// A comparison, with the key's property on the left of the operator and the operand on the right.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct CompareFields {
    /// The key, where it is UTF-8.
    key: Option<String>,
    /// The key in base64, where it is not UTF-8.
    key_base64: Option<String>,
    /// Instead of `key`: every key with this prefix must satisfy the comparison. No match is compared like an absent
    /// key.
    prefix: Option<String>,
    /// The prefix in base64.
    prefix_base64: Option<String>,
    /// Instead of `key`: every key from here on, up to `end`.
    start: Option<String>,
    /// The lower bound in base64.
    start_base64: Option<String>,
    /// The exclusive upper bound of a range; empty for none.
    end: Option<String>,
    /// The upper bound in base64.
    end_base64: Option<String>,
    /// Which property of the key; an absent key has version 0.
    #[schema(inline)]
    target: TargetName,
    /// How it is compared.
    #[schema(inline)]
    op: CompareOperator,
    /// The operand: a string where the target is `value`, a number otherwise. A lease id may be a decimal string.
    value: Option<serde_json::Value>,
    /// The operand in base64, where the target is `value` and it is not UTF-8.
    value_base64: Option<String>,
}

impl TryFrom<CompareFields> for Compare {
    type Error = String;

    fn try_from(mut raw: CompareFields) -> Result<Self, String> {
        let sent = [
            (raw.key.take(), raw.key_base64.take()),
            (raw.prefix.take(), raw.prefix_base64.take()),
            (raw.start.take(), raw.start_base64.take()),
            (raw.end.take(), raw.end_base64.take()),
        ];
        let op = raw.op;
        let selector = Selector::read(sent, false)?;
        let target = CompareTarget::try_from(raw)?;
        Ok(match selector {
            Some(Selector::Key(key)) => Self { key, target, op },
            Some(of) => Self { key: Bytes::new(), target: CompareTarget::Every { of, target: Box::new(target) }, op },
            None => return Err("a comparison needs `key`, `prefix`, or `start` and `end`".to_owned()),
        })
    }
}

impl TryFrom<CompareFields> for CompareTarget {
    type Error = String;

    fn try_from(raw: CompareFields) -> Result<Self, String> {
        if let TargetName::Value = raw.target {
            let plain = match raw.value {
                None => None,
                Some(serde_json::Value::String(text)) => Some(text),
                Some(_) => return Err("`value` must be a string where the target is `value`".to_owned()),
            };
            let value = bytestring::need(VALUE, plain, raw.value_base64)?;
            return Ok(Self::Value(value));
        }
        if raw.value_base64.is_some() {
            return Err("`value_base64` is allowed only where the target is `value`".to_owned());
        }
        if let (TargetName::Lease, Some(id @ serde_json::Value::String(_))) = (raw.target, &raw.value) {
            return lease_id::read(id).map(Self::Lease).map_err(|error| format!("`value`: {error}"));
        }
        let operand = raw.value.as_ref().and_then(serde_json::Value::as_u64).filter(|value| *value <= JSON_INTEGER_MAX);
        let operand = operand.ok_or_else(|| {
            format!("`value` must be a whole number from 0 to {JSON_INTEGER_MAX} where the target is not `value`")
        })?;
        Ok(match raw.target {
            TargetName::Version => Self::Version(operand),
            TargetName::CreateRevision => Self::CreateRevision(operand),
            TargetName::ModRevision => Self::ModRevision(operand),
            TargetName::Lease | TargetName::Value => Self::Lease(operand),
        })
    }
}

impl Serialize for Compare {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        let mut out = to.serialize_struct("Compare", 4)?;
        let target = if let CompareTarget::Every { of, target } = &self.target {
            of.put(&mut out)?;
            target
        } else {
            bytestring::put_shortest(&mut out, KEY, &self.key)?;
            &self.target
        };
        let (name, operand) = match target {
            CompareTarget::Value(value) => {
                bytestring::put_shortest(&mut out, VALUE, value)?;
                (TargetName::Value, None)
            }
            CompareTarget::Version(value) => (TargetName::Version, Some(*value)),
            CompareTarget::CreateRevision(value) => (TargetName::CreateRevision, Some(*value)),
            CompareTarget::ModRevision(value) => (TargetName::ModRevision, Some(*value)),
            CompareTarget::Lease(value) => (TargetName::Lease, Some(*value)),
            CompareTarget::Every { .. } => return Err(serde::ser::Error::custom(RANGE_IN_RANGE)),
        };
        out.serialize_field("target", &name)?;
        out.serialize_field("op", &self.op)?;
        match (name, operand) {
            (TargetName::Lease, Some(id)) => out.serialize_field("value", &RequestedId(id))?,
            (_, Some(operand)) => out.serialize_field("value", &operand)?,
            (_, None) => {}
        }
        out.end()
    }
}

schema_of!(Compare, CompareFields, "Compare");

/// The error for a range comparison that is nested in another.
pub(crate) const RANGE_IN_RANGE: &str = "the target of a comparison over a range is a property";
