//! Tests the framing of peer messages. Each kind of message pins its own bytes with the assertions here.

use std::fmt::Debug;

use super::*;

/// Encoded as `07 02`.
pub(in crate::node) const RECIPIENT: Recipient = Recipient { cluster: ClusterId::new(7), to: NodeId::new(2) };
/// Encoded as `07 01 02`.
pub(in crate::node) const ROUTE: Route = Route { cluster: ClusterId::new(7), from: NodeId::new(1), to: NodeId::new(2) };

/// Asserts the channel and the bytes of a request, and that trailing bytes are ignored.
#[track_caller]
pub(in crate::node) fn assert_request<R>(address: R::Address, request: R, channel: Channel, bytes: &[u8])
where
    R: PeerRequest + Debug + PartialEq,
    R::Address: Copy + Debug + PartialEq,
{
    assert_eq!((request.channel(), &request.encode(address)[..]), (channel, bytes), "{request:?}");
    let expected = Ok((address, request));
    assert_eq!(R::decode(bytes), expected);
    assert_eq!(R::decode(&[bytes, &b"more"[..]].concat()), expected);
}

/// Asserts the bytes of a response, and that trailing bytes are ignored.
#[track_caller]
pub(in crate::node) fn assert_response<R>(response: R::Response, bytes: &[u8])
where
    R: PeerRequest,
    R::Response: Debug + PartialEq,
{
    assert_eq!(&R::encode_response(&response)[..], bytes, "{response:?}");
    let expected = Ok(response);
    assert_eq!(R::decode_response(bytes), expected);
    assert_eq!(R::decode_response(&[bytes, &b"more"[..]].concat()), expected);
}

#[test]
fn every_message_type_keeps_its_first_byte_and_version() {
    let released = [
        (MessageType::Bootstrap, [0xF0, 2]),
        (MessageType::View, [0xF1, 2]),
        (MessageType::Transfer, [0xF2, 1]),
        (MessageType::Membership, [0xF3, 1]),
        (MessageType::Archive, [0xF4, 2]),
        (MessageType::Lease, [0xF5, 1]),
        (MessageType::Compacted, [0xF6, 1]),
        (MessageType::Probe, [0xF8, 1]),
        (MessageType::Series, [0xFA, 1]),
        (MessageType::Query, [0xFB, 1]),
        (MessageType::Verify, [0xFC, 1]),
        (MessageType::Describe, [0xFD, 1]),
    ];
    for (kind, header) in released {
        assert_eq!((kind.header(), MessageType::of(&header)), (header, Some(kind)));
    }
    assert_eq!((0..=u8::MAX).filter_map(|first| MessageType::of(&[first])).count(), released.len());
    assert_eq!(MessageType::of(&[]), None);
}

#[test]
fn decoding_distinguishes_another_type_another_version_and_a_malformed_body() {
    let error = |message: &[u8]| MessageType::View.decode::<Recipient>(message).unwrap_err();
    for message in [&b""[..], b"\xF1", b"\xF0\x02\x07\x02"] {
        assert_eq!(error(message), DecodeError::OtherType);
    }
    assert_eq!(error(b"\xF1\x03\x07\x02"), DecodeError::OtherVersion(3));
    assert!(matches!(error(b"\xF1\x02\x07"), DecodeError::Malformed(_)));
}

#[test]
fn a_peer_message_address_matches_only_its_cluster_id_and_recipient_id() {
    let Route { cluster, from, to } = ROUTE;
    assert_eq!((Recipient::new(cluster, from, to), Route::new(cluster, from, to)), (RECIPIENT, ROUTE));
    for (cluster, member, expected) in [(cluster, to, true), (cluster, from, false), (ClusterId::new(8), to, false)] {
        assert_eq!([RECIPIENT.is_for(cluster, member), ROUTE.is_for(cluster, member)], [expected; 2]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_forwarded_request_leaves_time_for_its_response() {
    let timeout_ms = |left_ms| forwarded_timeout_ms(clock::now() + Duration::from_millis(left_ms));
    assert_eq!([0, 800, 60_000].map(timeout_ms), [0, 700, 59_000]);
    assert_eq!(forwarded_deadline(u64::MAX), clock::now() + Duration::from_mins(2));
}
