//! The messages in which a follower asks the leader about leases.
//!
//! ```text
//! request:  0xF5 | version (1) | LeaseRequest  | optional list of further queries
//! response: 0xF5 | version (1) | LeaseResponse | optional list of further results
//! ```

use std::time::Duration;

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::LeaseTime;
use crate::node::peer_call::{MessageType, Recipient};
use crate::types::LeaseId;

/// A keepalive, or a query for the remaining time of a lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct LeaseQuery {
    pub(super) lease: LeaseId,
    /// Whether the TTL restarts first.
    pub(super) keep: bool,
}

/// Why no query of a request was answered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Refusal {
    /// The member is not the leader, or did not respond.
    NotLeader,
    /// The leader could not confirm its leadership in time.
    NoQuorum,
}

/// The result of each query, in order; `None` if the lease does not exist.
pub(super) type LeaseResults = Result<Vec<Option<LeaseTime>>, Refusal>;

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct LeaseRequest {
    recipient: Recipient,
    first: LeaseQuery,
    timeout_ms: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
enum LeaseResponse {
    Time(LeaseTime),
    NoSuchLease,
    NotLeader,
    NoQuorum,
}

/// `None` if there is no query.
pub(super) fn encode_request(recipient: Recipient, queries: &[LeaseQuery], timeout: Duration) -> Option<Bytes> {
    let (first, further) = queries.split_first()?;
    let timeout_ms = u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX);
    Some(encode(&LeaseRequest { recipient, first: *first, timeout_ms }, further))
}

pub(super) fn decode_request(bytes: &[u8]) -> Option<(Recipient, Vec<LeaseQuery>, Duration)> {
    let (LeaseRequest { recipient, first, timeout_ms }, mut queries) = decode(bytes)?;
    queries.insert(0, first);
    Some((recipient, queries, Duration::from_millis(timeout_ms)))
}

pub(super) fn encode_response(results: &LeaseResults) -> Bytes {
    let (first, further) = match results.as_ref().map(|times| times.split_first()) {
        Ok(Some((first, further))) => (first.map_or(LeaseResponse::NoSuchLease, LeaseResponse::Time), further),
        Ok(None) | Err(Refusal::NotLeader) => (LeaseResponse::NotLeader, &[][..]),
        Err(Refusal::NoQuorum) => (LeaseResponse::NoQuorum, &[][..]),
    };
    encode(&first, further)
}

pub(super) fn decode_response(bytes: &[u8]) -> Option<LeaseResults> {
    let (first, mut times) = decode(bytes)?;
    let first = match first {
        LeaseResponse::Time(time) => Some(time),
        LeaseResponse::NoSuchLease => None,
        LeaseResponse::NotLeader => return Some(Err(Refusal::NotLeader)),
        LeaseResponse::NoQuorum => return Some(Err(Refusal::NoQuorum)),
    };
    times.insert(0, first);
    Some(Ok(times))
}

fn encode<T: Serialize, F: Serialize>(first: &T, further: &[F]) -> Bytes {
    if further.is_empty() { MessageType::Lease.encode(first) } else { MessageType::Lease.encode(&(first, further)) }
}

fn decode<T: DeserializeOwned, F: DeserializeOwned>(bytes: &[u8]) -> Option<(T, Vec<F>)> {
    let (first, rest) = MessageType::Lease.decode(bytes).ok()?;
    Some((first, if rest.is_empty() { Vec::new() } else { postcard::from_bytes(rest).ok()? }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{ClusterId, NodeId};

    const TO: Recipient = Recipient { cluster: ClusterId::new(7), to: NodeId::new(1) };
    const TIMEOUT: Duration = Duration::from_millis(5);
    const TIME: LeaseTime = LeaseTime { ttl: Duration::from_secs(3), left: Duration::from_secs(1) };

    fn query(lease: u64, keep: bool) -> LeaseQuery {
        LeaseQuery { lease: LeaseId::new(lease), keep }
    }

    #[test]
    fn the_bytes_of_the_messages_stay_as_they_are() {
        let requests: [(_, &[u8]); 2] = [
            (vec![query(300, true)], b"\xF5\x01\x07\x01\xAC\x02\x01\x05"),
            (
                vec![query(300, true), query(8, false), query(9, true)],
                b"\xF5\x01\x07\x01\xAC\x02\x01\x05\x02\x08\x00\x09\x01",
            ),
        ];
        for (queries, bytes) in requests {
            assert_eq!(encode_request(TO, &queries, TIMEOUT).unwrap(), bytes);
            assert_eq!(decode_request(bytes), Some((TO, queries, TIMEOUT)));
        }
        let responses: [(LeaseResults, &[u8]); 5] = [
            (Ok(vec![Some(TIME)]), b"\xF5\x01\x00\x03\x00\x01\x00"),
            (Ok(vec![None]), b"\xF5\x01\x01"),
            (Err(Refusal::NotLeader), b"\xF5\x01\x02"),
            (Err(Refusal::NoQuorum), b"\xF5\x01\x03"),
            (Ok(vec![None, Some(TIME), None]), b"\xF5\x01\x01\x02\x01\x03\x00\x01\x00\x00"),
        ];
        for (results, bytes) in responses {
            assert_eq!(encode_response(&results), bytes);
            assert_eq!(decode_response(bytes), Some(results));
        }
        assert_eq!(decode_response(b"\xF5\x02\x01"), None);
    }

    #[test]
    fn fuzzed_messages_are_read_or_refused() {
        let samples: [&[u8]; 2] = [b"\xF5\x01\x07\x01\x4d\x01\x64", b"\xF5\x01\x07\x01\x4d\x01\x64\x01\x08\x00"];
        crate::test_support::fuzz::run(samples, |bytes| {
            decode_request(bytes).is_some() | decode_response(bytes).is_some()
        });
    }
}
