//! `POST /v1/syntax/yaml`: the syntax check of the console's editor.

use crate::api::prelude::*;
use crate::codec::yaml_syntax::{self, YamlError};
use crate::wire::{RawBytes, SyntaxErrorInfo, SyntaxReply};

/// The console's `syntax.js` has the same limit.
const TEXT_BYTES_MAX: usize = 512 * 1024;
const MEMORY_BYTES_MAX: usize = 32 << 20;

/// Check the syntax of YAML
///
/// Parses the body as YAML 1.2, and returns the first syntax error or duplicate key. It reads and writes no key, so any
/// authenticated user is authorized to call it.
#[utoipa::path(post, path = "/v1/syntax/yaml", tag = "keys",
    request_body(content = RawBytes, content_type = "application/yaml", description = "UTF-8, at most 512 KiB"),
    responses(
    TooManyRequests,
    (status = 200, description = "the result, also for invalid YAML", body = SyntaxReply),
    (status = 413, description = "the body is too large"),
))]
pub(in crate::api) async fn check_yaml(api: &Api, call: &Call, body: Body) -> Result<Response, Failure> {
    call.plain_query(&[])?;
    let body = body::read(body, TEXT_BYTES_MAX, api.config().body_timeout, api.admission()).await?;
    let bytes = body.bytes.clone();
    scanned_json(api, call, move |budget| {
        let text = std::str::from_utf8(&bytes)
            .map_err(|error| Invalid::request(format!("the body must be UTF-8: {error}")))?;
        let memory = yaml_syntax::memory_needed(&bytes);
        if memory > MEMORY_BYTES_MAX {
            return Err(Invalid::request("the text has too many lines and items to check; split it").into());
        }
        budget.require(memory)?;
        let error = yaml_syntax::check(text).err();
        let error = error.map(|YamlError { line, column, message }| SyntaxErrorInfo { line, column, message });
        encode(budget, &SyntaxReply { error })
    })
    .await
}
