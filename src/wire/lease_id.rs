//! Lease ids in JSON. An etcd client may choose any 64-bit id, but many parsers round numbers from 2^53 on.
//!
//! A request gives an id as a number below 2^53, or as a decimal string. A response has the number, unsigned, and beside
//! it the string, signed as in etcd. The string is left out for 0, which is no lease.

use serde::ser::SerializeStruct;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};
use serde_json::{Value, json};

use crate::types::LeaseId;
use crate::types::limits::JSON_INTEGER_MAX;

/// The names of a lease id's two fields in a response: the number and the string.
pub(super) type Fields = (&'static str, &'static str);

pub(super) const LEASE: Fields = ("lease", "lease_string");
pub(super) const ID: Fields = ("id", "id_string");

/// The schemas with a lease id, and its fields.
const RESPONSES: [(&str, Fields); 7] = [
    ("Record", LEASE),
    ("PutReply", LEASE),
    ("WatchEvent", LEASE),
    ("GrantedReply", LEASE),
    ("LockReply", LEASE),
    ("LeaseReply", ID),
    ("LeaseInfo", ID),
];
const REQUESTS: [(&str, Fields); 4] =
    [("TxnPut", LEASE), ("LockRequest", LEASE), ("CampaignRequest", LEASE), ("GrantLeaseRequest", ID)];

/// Writes a lease id into a response.
pub(super) fn put<S: SerializeStruct>(out: &mut S, (number, text): Fields, id: u64) -> Result<(), S::Error> {
    out.serialize_field(number, &id)?;
    if id == 0 { out.skip_field(text) } else { out.serialize_field(text, &LeaseId::new(id).signed().to_string()) }
}

/// A lease id in a request. It is written as a number if it is below 2^53, and as a string otherwise.
#[derive(Debug, Clone, Copy)]
pub(super) struct RequestedId(pub(super) u64);

impl Serialize for RequestedId {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        if self.0 <= JSON_INTEGER_MAX {
            to.serialize_u64(self.0)
        } else {
            to.collect_str(&LeaseId::new(self.0).signed())
        }
    }
}

impl<'de> Deserialize<'de> for RequestedId {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        from.deserialize_any(IdVisitor).map(Self)
    }
}

struct IdVisitor;

impl de::Visitor<'_> for IdVisitor {
    type Value = u64;

    fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "a whole number from 0 to {JSON_INTEGER_MAX}, or any lease id as a decimal string")
    }

    fn visit_u64<E: de::Error>(self, id: u64) -> Result<u64, E> {
        if id <= JSON_INTEGER_MAX { Ok(id) } else { Err(E::invalid_value(de::Unexpected::Unsigned(id), &self)) }
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<u64, E> {
        text.parse().map(LeaseId::get).map_err(E::custom)
    }
}

/// Reads a lease id from a number or a string, for `deserialize_with`.
pub(super) fn read<'de, D: Deserializer<'de>>(from: D) -> Result<u64, D::Error> {
    Ok(RequestedId::deserialize(from)?.0)
}

/// For `deserialize_with`, where the id may be left out.
pub(super) fn read_optional<'de, D: Deserializer<'de>>(from: D) -> Result<Option<u64>, D::Error> {
    read(from).map(Some)
}

/// Writes an optional lease id of a request, for `serialize_with`.
pub(super) fn write_optional<S: Serializer>(id: &Option<u64>, to: S) -> Result<S::Ok, S::Error> {
    id.map(RequestedId).serialize(to)
}

/// Adds the string forms of lease ids to the JSON schemas of the OpenAPI document.
pub(crate) fn describe(schemas: &mut Value) {
    for (name, (number, text)) in RESPONSES {
        let description = format!("`{number}` as a signed decimal string, which no JSON parser rounds. Absent for 0.");
        schemas[name]["properties"][text] = json!({ "type": "string", "description": description });
    }
    for (name, (field, _)) in REQUESTS {
        let schema = &mut schemas[name]["properties"][field];
        let description = schema["description"].as_str().unwrap_or_default();
        let description = format!("{description} An id that is negative, or at least 2^53, must be a decimal string.");
        *schema =
            json!({ "type": ["integer", "string"], "minimum": 0, "pattern": "^-?[0-9]+$", "description": description });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lease_id_is_a_json_number_only_if_no_parser_would_round_it() {
        for (id, written) in [(7, json!(7)), (1 << 53, json!("9007199254740992")), (u64::MAX, json!("-1"))] {
            assert_eq!(json!(RequestedId(id)), written);
            assert_eq!((read(written).unwrap(), read(json!(id.to_string())).unwrap()), (id, id));
        }
        for refused in
            [json!(1_u64 << 53), json!(-1), json!(1.5), json!(""), json!("+1"), json!("18446744073709551616")]
        {
            assert!(read(&refused).is_err(), "{refused}");
        }
    }
}
