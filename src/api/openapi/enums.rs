//! The enums of the OpenAPI document, and the names that generators give to their values and variants.

use serde_json::{Value, json};

/// The schema's name, the parameter's name, the prefix of the paths that take it, and its values.
const PARAMETERS: [(&str, &str, &str, &[&str]); 11] = [
    ("Consistency", "consistency", "/v1/", &["linearizable", "bounded", "stale"]),
    ("Durability", "durability", "/v1/", &["quorum", "offsite"]),
    ("ListOrder", "order", "/v1/kv", &["asc", "desc"]),
    ("Dataref", "dataref", "/v1/kv", &["value", "data"]),
    ("EventType", "type", "/v1/watch", &["put", "delete"]),
    ("ChangesView", "view", "/v1/changes", &["revisions", "deleted", "summary"]),
    ("UndoMode", "mode", "/v1/undo", &["rewind", "revert", "undelete"]),
    ("LiveLeases", "live_leases", "/v1/undo", &["skip", "reattach", "write"]),
    ("UsageMeasure", "by", "/v1/usage", &["bytes", "writes"]),
    ("SyncsView", "view", "/v1/syncs", &["local", "leader"]),
    (
        "SyncAction",
        "order",
        "/v1/syncs",
        &["pause", "resume", "verify", "switch", "promote", "copy-users", "stop-copying-users"],
    ),
];

fn reference(schema: &str) -> Value {
    json!({ "$ref": format!("#/components/schemas/{schema}") })
}

/// Refers a parameter to its enum, if it has one.
pub(super) fn describe_parameter(path: &str, parameter: &mut Value) {
    for (schema, name, prefix, _) in PARAMETERS {
        if parameter["name"] == name && path.starts_with(prefix) {
            parameter["schema"] = reference(schema);
        }
    }
}

/// Adds the enums of the parameters, and names the values and variants that a generator would otherwise number.
pub(super) fn describe_schemas(schemas: &mut Value) {
    for (schema, _, _, values) in PARAMETERS {
        schemas[schema] = json!({ "type": "string", "enum": values });
    }
    schemas["WatchEvent"]["properties"]["type"] = reference("EventType");
    for (owner, field, name) in [
        ("Compare", "op", "CompareOperator"),
        ("Compare", "target", "CompareTarget"),
        ("TxnGet", "order", "SortOrder"),
        ("TxnGet", "sort", "SortTarget"),
    ] {
        // An inlined enum is the first alternative, before `null` if the field is optional.
        let alternatives = schemas[owner]["properties"][field]["oneOf"].as_array_mut();
        if let Some(inlined) = alternatives.and_then(|alternatives| alternatives.first_mut()) {
            let schema = std::mem::replace(inlined, reference(name));
            schemas[name] = schema;
        }
    }
    schemas["CompareOperator"]["x-enum-varnames"] =
        json!(["EQUAL", "NOT_EQUAL", "LESS", "GREATER", "LESS_OR_EQUAL", "GREATER_OR_EQUAL"]);
    for name in ["TxnOp", "TxnOpReply", "WatchMessage"] {
        for variant in schemas[name]["oneOf"].as_array_mut().into_iter().flatten() {
            let title = variant_title(name, variant);
            variant["title"] = json!(title);
        }
    }
}

/// A name such as `TxnOpPut`, from the variant's `event` or its only field.
fn variant_title(name: &str, variant: &Value) -> String {
    let tag = variant.pointer("/properties/event/enum/0").unwrap_or(&variant["required"][0]);
    let (initial, rest) = tag.as_str().and_then(|tag| tag.split_at_checked(1)).unwrap_or_default();
    format!("{name}{}{rest}", initial.to_uppercase())
}
