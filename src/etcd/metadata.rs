//! The metadata of a call: its credentials, its timeout, its compression, and whether it requires a leader.
//!
//! Through the gateway, metadata comes in headers that begin with `Grpc-Metadata-`.

use std::time::Duration;

use http::header::AUTHORIZATION;
use http::request::Parts;
use http::{HeaderMap, HeaderName, HeaderValue};
use tonic::Code;

use super::error::Error;
use super::reader::Protocol;
use crate::service::{Credentials, TraceParent};

const TIMEOUT: HeaderName = HeaderName::from_static("grpc-timeout");
const ENCODING: HeaderName = HeaderName::from_static("grpc-encoding");
const TRACEPARENT: HeaderName = HeaderName::from_static("traceparent");

/// Longer timeouts are capped to this, so that computing a deadline cannot overflow. gRPC allows 11,000 years.
const TIMEOUT_MAX: Duration = Duration::from_hours(10 * 365 * 24);

/// Looks up one item of metadata by its name in gRPC.
macro_rules! item {
    ($head:expr, $protocol:expr, $name:literal) => {
        $head.headers.get(match $protocol {
            Protocol::Grpc => const { HeaderName::from_static($name) },
            Protocol::Gateway => const { HeaderName::from_static(concat!("grpc-metadata-", $name)) },
        })
    };
}

/// The token that the client sent as etcd's clients do, without a scheme.
pub(super) fn token(head: &Parts, protocol: Protocol) -> Option<Credentials> {
    let is_bare = |value: &&HeaderValue| !value.as_bytes().contains(&b' ');
    let token = item!(head, protocol, "token").or_else(|| head.headers.get(AUTHORIZATION).filter(is_bare))?;
    (!token.is_empty()).then(|| Credentials::Token(String::from_utf8_lossy(token.as_bytes()).into_owned()))
}

/// The caller's trace context. Tracing libraries send it without the gateway's prefix.
pub(super) fn traceparent(headers: &HeaderMap) -> Option<TraceParent> {
    TraceParent::parse(headers.get_all(TRACEPARENT).iter().map(HeaderValue::as_bytes))
}

/// Whether the client wants an error from a member without a leader (`WithRequireLeader`).
pub(super) fn requires_leader(head: &Parts, protocol: Protocol) -> bool {
    item!(head, protocol, "hasleader").is_some_and(|value| value == "true")
}

/// Whether the client may compress its messages with gzip. Fails if it names another compression.
pub(super) fn is_gzip(head: &Parts) -> Result<bool, Error> {
    match head.headers.get(ENCODING).map(HeaderValue::as_bytes) {
        None | Some(b"identity") => Ok(false),
        Some(b"gzip") => Ok(true),
        Some(other) => {
            let encoding = String::from_utf8_lossy(other);
            let message = format!("grpc: Decompressor is not installed for grpc-encoding \"{encoding:.64}\"");
            Err(Error::new(Code::Unimplemented, message))
        }
    }
}

/// The timeout in `grpc-timeout`, if any.
pub(super) fn timeout(head: &Parts) -> Result<Option<Duration>, Error> {
    let Some(value) = head.headers.get(TIMEOUT) else { return Ok(None) };
    parse_timeout(value.as_bytes()).map(Some).ok_or_else(|| {
        let value = String::from_utf8_lossy(value.as_bytes());
        Error::new(Code::InvalidArgument, format!("invalid grpc-timeout: {value:.64}"))
    })
}

/// Up to eight digits and a unit.
fn parse_timeout(text: &[u8]) -> Option<Duration> {
    let (unit, digits) = text.split_last()?;
    if !(1..=8).contains(&digits.len()) || !digits.iter().all(u8::is_ascii_digit) {
        return None;
    }
    let count = digits.iter().fold(0, |count, digit| count * 10 + u64::from(digit - b'0'));
    let timeout = match unit {
        b'H' => Duration::from_secs(count * 3_600),
        b'M' => Duration::from_secs(count * 60),
        b'S' => Duration::from_secs(count),
        b'm' => Duration::from_millis(count),
        b'u' => Duration::from_micros(count),
        b'n' => Duration::from_nanos(count),
        _ => return None,
    };
    Some(timeout.min(TIMEOUT_MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_timeout_is_up_to_eight_digits_and_a_unit() {
        for (text, micros) in [("1H", 3_600_000_000), ("2M", 120_000_000), ("3S", 3_000_000), ("4m", 4_000)] {
            assert_eq!(parse_timeout(text.as_bytes()), Some(Duration::from_micros(micros)));
        }
        assert_eq!(parse_timeout(b"99999999u"), parse_timeout(b"99999999n").map(|nanos| nanos * 1_000));
        assert_eq!(parse_timeout(b"99999999H"), Some(TIMEOUT_MAX));
        for bad in ["", "S", "5", "5s", "-5S", "+5S", "1.5S", "123456789n"] {
            assert_eq!(parse_timeout(bad.as_bytes()), None, "{bad}");
        }
    }
}
