//! The OpenAPI 3.1 document, generated from the handlers and wire types. A test compares it with `Route::ALL`.

mod enums;
mod operations;

use axum::body::Body;
use axum::response::Response;
use bytes::Bytes;
use http::header;
use utoipa::OpenApi;

use super::request::call::{Call, JSON};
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
        wire::wire::Record,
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
    enums::describe_schemas(&mut document["components"]["schemas"]);
    operations::add_components(&mut document);
    for (path, methods) in document["paths"].as_object_mut().into_iter().flatten() {
        for (method, operation) in methods.as_object_mut().into_iter().flatten() {
            operations::describe(path, method, operation);
            let parameters = operation.get_mut("parameters").and_then(serde_json::Value::as_array_mut);
            for parameter in parameters.into_iter().flatten() {
                enums::describe_parameter(path, parameter);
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
    let mut response = Response::new(Body::from(document()));
    response.headers_mut().insert(header::CONTENT_TYPE, JSON);
    Ok(response)
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use super::super::routes::{Route, openapi_json};
    use super::*;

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
