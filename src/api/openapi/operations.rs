//! What many operations share in the OpenAPI document: authentication, error responses and response headers.

use serde_json::{Value, json};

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
pub(super) fn add_components(document: &mut Value) {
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
pub(super) fn describe(path: &str, method: &str, operation: &mut Value) {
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
