//! Raw HTTP/1.1 error responses for connections that are over the limit or sent an unparsable request.
//!
//! hyper responds to an unparsable request with a bare status. [`replace_bare_response`] recognizes that response and
//! returns a problem document to send instead. These responses have no `Quorate-Revision`.

use axum::body::Body;
use axum::response::Response;
use http::StatusCode;
use http::header::{self, HeaderValue};

use super::problem::{Failure, HttpError};
use crate::api::request::guard::{HEAD_BYTES_MAX, HEADERS_MAX};
use crate::service::OverloadReason;
use crate::wire::Problem;

/// The response that a connection over the limit gets before it is closed.
pub(crate) fn too_many_connections() -> Vec<u8> {
    encode_response(StatusCode::SERVICE_UNAVAILABLE, &OverloadReason::Connections.into())
}

/// The replacement for one of hyper's bare error responses; `None` for any other response.
pub(crate) fn replace_bare_response(response: &[u8]) -> Option<Vec<u8>> {
    // The fast path for nearly all responses.
    if !response.starts_with(b"HTTP/1.1 4") {
        return None;
    }
    let text = std::str::from_utf8(response).ok()?.strip_suffix("\r\n\r\n")?;
    let (line, headers) = text.split_once("\r\n")?;
    // Our own responses carry `Quorate-Revision`, so one with only these headers is hyper's.
    let bare =
        |header: &str| ["connection: close", "content-length: 0"].contains(&header) || header.starts_with("date:");
    if !headers.split("\r\n").all(bare) {
        return None;
    }
    let error = match line.split(' ').nth(1)? {
        "400" => HttpError::NotHttp,
        "414" => HttpError::UriTooLong { bytes: HEAD_BYTES_MAX },
        "431" => HttpError::HeadersTooLarge { headers: HEADERS_MAX, bytes: HEAD_BYTES_MAX },
        _ => return None,
    };
    let failure = Failure::from(error);
    Some(encode_response(failure.class().status, &failure))
}

/// The problem document of a failure on the probe port, which responds before there is a node.
pub(in crate::api) fn without_node(failure: &Failure) -> Response {
    let status = failure.class().status;
    let mut response = Response::new(Body::from(serde_json::to_vec(&problem(status, failure)).unwrap_or_default()));
    *response.status_mut() = status;
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("application/problem+json"));
    response
}

fn problem(status: StatusCode, failure: &Failure) -> Problem {
    Problem { status: status.as_u16(), ..failure.problem(format!("{:016x}", rand::random::<u64>())) }
}

fn encode_response(status: StatusCode, failure: &Failure) -> Vec<u8> {
    let class = failure.class();
    let problem = problem(status, failure);
    let request_id = &problem.request_id;
    let body = serde_json::to_string(&problem).unwrap_or_default();
    let retry_after = if class.retry_after.is_some() { "retry-after: 1\r\n" } else { "" };
    format!(
        "HTTP/1.1 {status}\r\ncontent-type: application/problem+json\r\n{retry_after}x-request-id: {request_id}\r\n\
         connection: close\r\ncontent-length: {}\r\n\r\n{body}",
        body.len()
    )
    .into_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_empty_error_responses_of_the_http_library_are_replaced_with_problem_documents() {
        let bare = "HTTP/1.1 414 URI Too Long\r\nconnection: close\r\ncontent-length: 0\r\ndate: today\r\n\r\n";
        let document = String::from_utf8(replace_bare_response(bare.as_bytes()).unwrap()).unwrap();
        assert!(document.starts_with("HTTP/1.1 414 URI Too Long\r\n"), "{document}");
        let (head, body) = document.split_once("\r\n\r\n").unwrap();
        assert!(head.contains(&format!("content-length: {}", body.len())));
        let problem: Problem = serde_json::from_str(body).unwrap();
        assert_eq!(problem.status, 414);
        for other in [
            "HTTP/1.1 400 Bad Request\r\ncontent-length: 0\r\nquorate-revision: 7\r\n\r\n",
            "HTTP/1.1 400 Bad Request\r\ncontent-length: 2\r\ndate: today\r\n\r\nhi",
            "HTTP/1.1 418 I'm a teapot\r\ncontent-length: 0\r\n\r\n",
            "HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n",
            "HTTP/1.1 4",
            "",
        ] {
            assert_eq!(replace_bare_response(other.as_bytes()), None, "{other}");
        }
    }
}
