//! Lets requests and `[[sync]]` blocks use the spelling of the command line: `"ttl": "30s"` for `"ttl_seconds": 30`.
//!
//! Input is rewritten to the numeric fields before it is parsed. Only those are stored and replicated, so older members
//! can read them.

use serde_json::{Map, Value, json};

use crate::types::InvalidValue;
use crate::types::units::{self, Quantity};

/// The unit of a numeric field.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Unit {
    Seconds,
    Milliseconds,
    Bytes,
}

/// The name on the command line, the numeric field, and its unit.
const FIELDS: [(&str, &str, Unit); 6] = [
    ("ttl", "ttl_seconds", Unit::Seconds),
    ("wait", "wait_seconds", Unit::Seconds),
    ("period", "period_ms", Unit::Milliseconds),
    ("verify", "verify_ms", Unit::Milliseconds),
    ("hold", "hold_bytes", Unit::Bytes),
    ("limit", "limit_bytes", Unit::Bytes),
];

impl Unit {
    fn parse(self, text: &str) -> Result<u64, InvalidValue> {
        let (nanos, name) = match self {
            Self::Bytes => return units::parse_unambiguous_size(text),
            Self::Seconds => (1_000_000_000, "seconds"),
            Self::Milliseconds => (1_000_000, "milliseconds"),
        };
        let duration = units::parse_unambiguous_duration(text)?.as_nanos();
        if !duration.is_multiple_of(nanos) {
            return Err(InvalidValue::new(format!("'{text}' is not a whole number of {name}")));
        }
        Ok(u64::try_from(duration / nanos).unwrap_or(u64::MAX))
    }
}

/// The longest text that is parsed as a duration or a size, in bytes. Errors quote it.
const TEXT_BYTES_MAX: usize = 64;

/// Rewrites values with units to their numeric fields, and `"FROM=TO"` in `data` to objects. Returns whether anything
/// changed.
pub(crate) fn to_canonical(object: &mut Map<String, Value>) -> Result<bool, InvalidValue> {
    let mut changed = false;
    for (short, field, unit) in FIELDS {
        let name = if object.contains_key(short) { short } else { field };
        let text = match object.get(name) {
            Some(Value::String(text)) if text.len() <= TEXT_BYTES_MAX => text.clone(),
            // A bare number is a valid size. For a duration, the parser reports the missing unit.
            Some(Value::Number(number)) if name == short => number.to_string(),
            _ => continue,
        };
        if name == short && object.contains_key(field) {
            return Err(InvalidValue::new(format!("`{short}` and `{field}` are the same setting; give only one")));
        }
        let number = unit.parse(&text).map_err(|error| InvalidValue::new(format!("`{name}`: {error}")))?;
        object.remove(name);
        object.insert(field.to_owned(), number.into());
        changed = true;
    }
    for part in object.get_mut("data").and_then(Value::as_array_mut).into_iter().flatten() {
        if let Some(text) = part.as_str() {
            let (from, into) = text.split_once('=').unwrap_or((text, text));
            *part = json!({ "from": from, "into": into });
            changed = true;
        }
    }
    Ok(changed)
}

/// Adds the spellings that [`to_canonical`] accepts to the JSON schema of a request.
pub(crate) fn describe(schema: &mut Value) {
    for (short, field, unit) in FIELDS {
        let Some(numeric) = schema.pointer_mut(&format!("/properties/{field}")) else { continue };
        let text = numeric["description"].as_str().unwrap_or_default();
        let text = format!("{text} Give either this or `{short}`.");
        numeric["description"] = text.into();
        let (kind, example) =
            if unit == Unit::Bytes { (json!(["string", "integer"]), "64MiB") } else { (json!("string"), "5min") };
        let description = format!("`{field}` with a unit, such as `{example}`.");
        schema["properties"][short] = json!({ "type": kind, "description": description });
        if let Some(required) = schema.get_mut("required").and_then(Value::as_array_mut) {
            required.retain(|name| name != field);
        }
    }
    if let Some(part) = schema.pointer_mut("/properties/data/items") {
        let text = json!({ "type": "string", "description": "`PREFIX` or `FROM=TO`, as on the command line." });
        *part = json!({ "oneOf": [part.take(), text] });
    }
}

/// Prepares the definition of a backup target, which is replicated as text. Units of durations become lower case, which
/// older members require. Returns a warning for each ambiguous value.
pub(crate) fn normalize_backup(block: &mut Map<String, Value>) -> Vec<String> {
    let mut warnings = Vec::new();
    for (key, value) in block {
        match (value, Quantity::of_setting(key)) {
            (Value::Object(table), _) if key == "keep" => warnings.extend(normalize_backup(table)),
            (Value::String(text), Some(quantity)) => {
                warnings.extend(quantity.ambiguity(text).map(|warning| format!("{key}: {warning}")));
                *text = text.trim().to_owned();
                if quantity == Quantity::Duration && units::parse_unambiguous_duration(text).is_ok() {
                    text.make_ascii_lowercase();
                }
            }
            _ => {}
        }
    }
    warnings
}

#[cfg(test)]
mod tests {
    use super::*;

    fn canonical(mut json: Value) -> Result<Value, String> {
        to_canonical(json.as_object_mut().unwrap()).map_err(|error| error.to_string())?;
        Ok(json)
    }

    #[test]
    fn values_with_units_become_the_numeric_fields() {
        for (given, expected) in [
            (json!({"ttl": "1H", "wait": "2m"}), json!({"ttl_seconds": 3_600, "wait_seconds": 120})),
            (json!({"period": "1.5s", "verify_ms": "1h"}), json!({"period_ms": 1_500, "verify_ms": 3_600_000})),
            (json!({"hold": 512, "limit_bytes": "1KiB"}), json!({"hold_bytes": 512, "limit_bytes": 1_024})),
            (json!({"ttl_seconds": 30}), json!({"ttl_seconds": 30})),
            (
                json!({"data": ["a/", "b/=c/", {"from": "d/"}]}),
                json!({"data": [{"from": "a/", "into": "a/"}, {"from": "b/", "into": "c/"}, {"from": "d/"}]}),
            ),
        ] {
            assert_eq!(canonical(given), Ok(expected));
        }
    }

    #[test]
    fn a_value_that_is_ambiguous_or_given_twice_is_refused() {
        for (given, why) in [
            (json!({"period": 3_600}), "`period`: '3600' is not a duration"),
            (json!({"verify": "5M"}), "`verify`: '5M' is in months"),
            (json!({"hold": "30m"}), "`hold`: '30m' looks like minutes"),
            (json!({"ttl": "1500ms"}), "not a whole number of seconds"),
            (json!({"ttl": "1s", "ttl_seconds": 1}), "give only one"),
        ] {
            let error = canonical(given).unwrap_err();
            assert!(error.contains(why), "{error}");
        }
    }

    #[test]
    fn a_backup_target_is_normalized_so_that_older_members_can_parse_it() {
        let mut block = json!({"url": "s3://B", "flush_interval": "5S", "keep": {"window": "6M", "object_lock": "7D"}});
        let warnings = normalize_backup(block.as_object_mut().unwrap());
        assert_eq!(
            block,
            json!({"url": "s3://B", "flush_interval": "5s", "keep": {"window": "6M", "object_lock": "7d"}})
        );
        assert!(warnings.len() == 1 && warnings[0].starts_with("window: '6M' is read as 6months"), "{warnings:?}");
    }
}
