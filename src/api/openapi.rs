//! The OpenAPI 3.1 document, generated from the handlers and wire types. A test compares it with `Route::ALL`.
//!
//! This file adds what all operations share: authentication, error responses and response headers. It also names the
//! enums, values and variants that a generator would otherwise number.

use axum::response::Response;
use bytes::Bytes;
use serde_json::{Value, json};
use utoipa::OpenApi;

use super::request::call::{Call, JSON, typed};
use super::response::problem::Failure;
use crate::wire;

#[derive(OpenApi)]
#[openapi(
    info(
        title = "Quorate",
        description = "A strongly consistent key-value store. Every response to a parsable request carries \
            `Quorate-Revision`; bounded and stale reads also carry `Quorate-Staleness-Ms`. In JSON, a byte string is \
            a plain string if it is UTF-8, and base64 in `<name>_base64` otherwise.",
    ),
    components(schemas(
        wire::Problem,
        wire::Record,
        wire::PutReply,
        wire::TxnRequest,
        wire::TxnReply,
        wire::WatchMessage
    )),
    tags(
        (name = "keys", description = "keys, values and transactions"),
        (name = "leases", description = "leases, locks and elections"),
        (name = "cluster", description = "the node and its cluster"),
        (name = "users", description = "users, their roles and tokens"),
        (name = "operations", description = "health, metrics and snapshots"),
    )
)]
struct Document;

/// The document with these operations, as JSON.
pub(super) fn generate(operations: utoipa::openapi::OpenApi) -> serde_json::Result<Vec<u8>> {
    let mut document = serde_json::to_value(Document::openapi().merge_from(operations))?;
    let schemas = document.pointer_mut("/components/schemas").and_then(serde_json::Value::as_object_mut);
    // Request schemas are recognized by `additionalProperties: false`, which response schemas never have.
    let requests = schemas.into_iter().flatten().filter(|(_, schema)| schema["additionalProperties"] == false);
    requests.for_each(|(_, schema)| wire::spelling::describe(schema));
    wire::lease_id::describe(&mut document["components"]["schemas"]);
    describe_schemas(&mut document["components"]["schemas"]);
    add_components(&mut document);
    for (path, methods) in document["paths"].as_object_mut().into_iter().flatten() {
        for (method, operation) in methods.as_object_mut().into_iter().flatten() {
            describe(path, method, operation);
            let parameters = operation.get_mut("parameters").and_then(serde_json::Value::as_array_mut);
            for parameter in parameters.into_iter().flatten() {
                describe_parameter(path, parameter);
                remove_null_type(&mut parameter["schema"]);
            }
        }
    }
    serde_json::to_vec_pretty(&document)
}

/// utoipa gives an optional header the type `[T, "null"]`, but a client cannot send null in a header.
fn remove_null_type(schema: &mut serde_json::Value) {
    if let Some(types) = schema.get_mut("type")
        && types[1] == "null"
    {
        *types = types[0].take();
    }
}

/// This document
#[utoipa::path(get, path = "/openapi.json", tag = "operations", responses(
    (status = 200, description = "OpenAPI 3.1", body = Object),
))]
pub(super) fn get_openapi(call: &Call, document: fn() -> Bytes) -> Result<Response, Failure> {
    call.query(&[])?;
    Ok(typed(JSON, document()))
}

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
fn describe_parameter(path: &str, parameter: &mut Value) {
    for (schema, name, prefix, _) in PARAMETERS {
        if parameter["name"] == name && path.starts_with(prefix) {
            parameter["schema"] = reference(schema);
        }
    }
}

/// Adds the enums of the parameters, and names the values and variants that a generator would otherwise number.
fn describe_schemas(schemas: &mut Value) {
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
        let property = &mut schemas[owner]["properties"][field];
        // utoipa joins a required enum with an object that holds the field's description. No value satisfies both.
        if let Some(mut parts) = property.get_mut("allOf").map(Value::take) {
            *property = json!({ "oneOf": [parts[0].take()], "description": parts[1]["description"].take() });
        }
        // An inlined enum is the first alternative, before `null` if the field is optional.
        if let Some(inlined) = property.pointer_mut("/oneOf/0") {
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

/// The name, type and description of each response header.
const HEADERS: [(&str, &str, &str); 7] = [
    ("ETag", "string", "The key's mod revision in quotes, for `If-Match`. Absent if the key does not exist."),
    ("Quorate-Create-Revision", "integer", "The revision that created the key."),
    ("Quorate-Version", "integer", "The number of writes to the key since it was created."),
    ("Quorate-Lease", "string", "The id of the key's lease in decimal; 0 for none."),
    ("Quorate-Revision", "integer", "The revision of the store."),
    ("Retry-After", "integer", "The seconds to wait before a retry."),
    ("WWW-Authenticate", "string", "The authentication schemes that the node accepts."),
];

/// The paths that ignore credentials.
const PROBES: [&str; 3] = ["/healthz", "/readyz", "/openapi.json"];

/// Adds the security schemes and the headers that [`describe`] refers to.
fn add_components(document: &mut Value) {
    document["components"]["securitySchemes"] = json!({
        "token": { "type": "http", "scheme": "bearer", "description": "A token of this cluster, or a JWT." },
        "password": { "type": "http", "scheme": "basic", "description": "The user name is percent-encoded." },
    });
    // The empty alternative is for a cluster with authentication disabled, and for a client certificate.
    document["security"] = json!([{ "token": [] }, { "password": [] }, {}]);
    for (name, kind, description) in HEADERS {
        let mut schema = json!({ "type": kind });
        if kind == "integer" {
            schema["format"] = json!("int64");
        }
        document["components"]["headers"][name] = json!({ "description": description, "schema": schema });
    }
}

/// Completes one operation. A response that its handler declares keeps its description.
fn describe(path: &str, method: &str, operation: &mut Value) {
    let is_probe = PROBES.contains(&path);
    if is_probe || path == "/v1/auth/sign-in" {
        operation["security"] = json!([]);
    }
    let Some(responses) = operation["responses"].as_object_mut() else { return };
    let is_head = method == "head";
    for (status, description, is_possible) in [
        ("400", "bad_request", !is_head),
        ("401", "unauthenticated", !is_probe),
        ("403", "permission_denied", !is_probe),
        ("default", "any other error", true),
    ] {
        if is_possible {
            responses.entry(status).or_insert_with(|| json!({ "description": description }));
        }
    }
    for (status, response) in responses {
        if !is_head && !status.starts_with(['2', '3']) {
            response["content"]["application/problem+json"]["schema"] =
                json!({ "$ref": "#/components/schemas/Problem" });
        }
        for &name in headers_of(path, method, status) {
            response["headers"][name] = json!({ "$ref": format!("#/components/headers/{name}") });
        }
    }
}

fn headers_of(path: &str, method: &str, status: &str) -> &'static [&'static str] {
    let is_key = path == "/v1/kv/{key}";
    match (method, status) {
        ("get" | "head", "200" | "304") if is_key => {
            &["ETag", "Quorate-Create-Revision", "Quorate-Version", "Quorate-Lease", "Quorate-Revision"]
        }
        ("put", "200" | "201") | (_, "412") if is_key => &["ETag", "Quorate-Revision"],
        (_, "200" | "201" | "202") => &["Quorate-Revision"],
        (_, "401") => &["WWW-Authenticate"],
        (_, "429") => &["Retry-After"],
        _ => &[],
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use super::super::routes::{Route, openapi_json};

    fn document() -> serde_json::Value {
        serde_json::from_slice(&openapi_json()).unwrap()
    }

    #[test]
    fn the_openapi_document_lists_exactly_the_routed_paths_and_methods() {
        let document = document();
        let mut documented: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
        for (path, operations) in document["paths"].as_object().unwrap() {
            let methods = operations.as_object().unwrap().keys().map(|method| method.to_uppercase());
            documented.insert(path.clone(), methods.collect());
        }
        for &route in Route::ALL {
            let mut methods: BTreeSet<String> = route.allowed().split(", ").map(str::to_owned).collect();
            // Where HEAD is no more than GET without its body, the document leaves it out.
            if route != Route::Key {
                methods.remove("HEAD");
            }
            assert_eq!(documented.remove(route.template()), Some(methods), "{}", route.template());
        }
        assert!(documented.is_empty(), "{documented:?} is documented, but not routed");
    }

    /// Every schema under this value that shows bytes as a list of numbers.
    fn lists_of_numbers(value: &serde_json::Value) -> Vec<&serde_json::Value> {
        let inner = value.as_object().map(|fields| fields.values().collect::<Vec<_>>());
        let inner = inner.or_else(|| value.as_array().map(|items| items.iter().collect())).unwrap_or_default();
        let own = (value["type"] == "array" && value["items"]["format"] == "int32").then_some(value);
        own.into_iter().chain(inner.into_iter().flat_map(lists_of_numbers)).collect()
    }

    #[test]
    fn raw_bodies_are_described_as_binary_strings() {
        let document = document();
        assert_eq!(lists_of_numbers(&document), [&serde_json::Value::Null; 0]);
        let key = &document["paths"]["/v1/kv/{key}"];
        for bytes in [
            &key["get"]["responses"]["200"]["content"],
            &key["put"]["requestBody"]["content"],
            &document["paths"]["/v1/snapshot"]["get"]["responses"]["200"]["content"],
        ] {
            let schema = &bytes["application/octet-stream"]["schema"];
            let pointer = schema["$ref"].as_str().unwrap().trim_start_matches('#');
            let schema = document.pointer(pointer).unwrap();
            assert_eq!((&schema["type"], &schema["format"]), (&"string".into(), &"binary".into()));
        }
    }

    #[test]
    fn the_document_is_openapi_3_1_and_every_reference_resolves() {
        let document = document();
        assert_eq!(document["openapi"], "3.1.0");
        let text = document.to_string();
        for reference in text.split("\"$ref\":\"#").skip(1) {
            let pointer = reference.split('"').next().unwrap();
            assert!(document.pointer(pointer).is_some(), "{pointer}");
        }
    }

    #[test]
    fn optional_headers_are_not_nullable() {
        let document = document();
        let parameters = document["paths"]["/v1/watch"]["get"]["parameters"].as_array().unwrap();
        let header = parameters.iter().find(|parameter| parameter["name"] == "Last-Event-ID").unwrap();
        assert_eq!(header["required"], false);
        assert_eq!(header["schema"]["type"], "integer");
    }

    #[test]
    fn inlined_enums_become_named_schemas() {
        let document = document();
        let schemas = &document["components"]["schemas"];
        for (name, first) in
            [("CompareOperator", "=="), ("CompareTarget", "value"), ("SortOrder", "asc"), ("SortTarget", "key")]
        {
            assert_eq!(schemas[name]["enum"][0], first, "{name}");
        }
        let operator = &schemas["Compare"]["properties"]["op"];
        assert_eq!(operator["oneOf"], serde_json::json!([super::reference("CompareOperator")]));
        assert!(operator["description"].is_string() && operator.get("allOf").is_none(), "{operator}");
    }

    #[test]
    fn variants_are_titled_after_their_tags() {
        let document = document();
        let schemas = &document["components"]["schemas"];
        assert_eq!(schemas["TxnOp"]["oneOf"][0]["title"], "TxnOpPut");
        assert_eq!(schemas["TxnOpReply"]["oneOf"][2]["title"], "TxnOpReplyDelete");
        assert_eq!(schemas["WatchMessage"]["oneOf"][1]["title"], "WatchMessageProgress");
    }

    #[test]
    fn request_schemas_include_the_fields_that_take_values_with_units() {
        let document = document();
        let schemas = document["components"]["schemas"].as_object().unwrap();
        let with = |field: &str| {
            let found = schemas.iter().filter(|(_, schema)| schema["properties"].get(field).is_some());
            found.map(|(name, _)| name.as_str()).collect::<BTreeSet<_>>()
        };
        let with_ttl = ["CampaignRequest", "GrantLeaseRequest", "LockRequest", "NewTokenRequest", "SignInRequest"];
        assert_eq!(with("ttl"), with_ttl.into());
        assert_eq!(with("wait"), ["CampaignRequest", "LockRequest"].into());
        assert_eq!(with("period"), ["SyncDeclaration"].into());
        assert_eq!(schemas["SetQuotaRequest"]["properties"]["limit"]["type"][0], "string");
        assert_eq!(schemas["GrantLeaseRequest"]["required"], serde_json::json!([]));
        assert_eq!(schemas["SyncDeclaration"]["properties"]["data"]["items"]["oneOf"][1]["type"], "string");
    }
}
