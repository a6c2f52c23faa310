//! Tests that stored bootstrap messages stay readable, and that the error for an unknown format names its version.

use super::super::*;
use crate::node::peer_call::tests::{assert_request, assert_response};
use crate::test_support::golden;

fn identity() -> Identity {
    Identity { cluster: ClusterId::new(300), id: NodeId::new(2), name: "n2".into(), has_log: true }
}

fn requests() -> [(&'static str, Request); 2] {
    [("probe", Request::Probe), ("adopt", Request::Adopt(identity()))]
}

fn responses() -> [(&'static str, Response); 3] {
    let member = Member {
        name: "n2".into(),
        peer_addr: "h2:7481".into(),
        client_url: "http://h2:7480".into(),
        zone: "dc2".into(),
        ..Member::default()
    };
    let list = [("n1", "h1:7481"), ("n2", "h2:7481")].map(|(name, address)| (name.into(), address.into()));
    [
        ("pristine", Response::Pristine { member: member.clone(), first_members: list.into() }),
        ("identified", Response::Identified { member, identity: identity(), initialized: true }),
        ("refused", Response::Refused("why".into())),
    ]
}

#[test]
fn the_bytes_of_format_two_stay_readable() {
    let written = requests().into_iter().map(|(name, request)| (name, request.encode(()).to_vec()));
    let written =
        written.chain(responses().into_iter().map(|(name, answer)| (name, Request::encode_response(&answer).to_vec())));
    let stored = golden::check("forming-messages-v2", written);
    for (name, request) in requests() {
        assert_request((), request, Channel::Control, &stored[name]);
    }
    for (name, response) in responses() {
        assert_response::<Request>(response, &stored[name]);
    }
}

#[test]
fn errors_name_an_unknown_format_and_a_foreign_message() {
    let refused = |bytes: &[u8]| describe_decode_error(Request::decode(bytes).unwrap_err());
    for other in [1, 3] {
        let why = refused(&[0xF0, other, 0]);
        assert!(
            why.starts_with(&format!("bootstrap message format {other} is not known here (this node speaks 2)")),
            "{why}"
        );
    }
    assert_eq!(refused(b"\x01\x01"), "not a bootstrap message");
    assert_eq!(refused(b""), "not a bootstrap message");
}
