//! Tests that stored membership messages stay readable, and that the error for an unknown format names its version.

use super::*;
use crate::node::peer_call::tests::{assert_request, assert_response};
use crate::test_support::golden;

type Answer = Result<ChangeOutcome, MemberError>;

fn new() -> NewMember {
    NewMember {
        name: "n4".into(),
        peer_addr: "h4:7481".into(),
        client_url: Some("http://h4:7480".into()),
        zone: Some("dc2".into()),
        priority: Some(9),
        votes: true,
        replaces: Some(MemberRef::Id(NodeId::new(2))),
    }
}

fn requests() -> Vec<(&'static str, ChangeRequest)> {
    let request = |to: Option<u64>, change| ChangeRequest {
        cluster: Some(ClusterId::new(300)),
        to: to.map(NodeId::new),
        change,
        options: ChangeOptions { dry_run: true, force: false },
        timeout_ms: 300,
        evidence: None,
    };
    let patch = MemberPatch {
        votes: Some(false),
        name: Some("n5".into()),
        peer_addr: Some("h5:7481".into()),
        client_url: Some("http://h5:7480".into()),
        zone: Some("dc3".into()),
        priority: Some(7),
    };
    vec![
        ("add", ChangeRequest { cluster: None, ..request(None, Change::Add(new())) }),
        ("update", request(Some(1), Change::Update(NodeId::new(3), patch))),
        ("remove", request(Some(1), Change::Remove(NodeId::new(3)))),
    ]
}

fn answers() -> Vec<(&'static str, Answer)> {
    let zone = ZoneQuorum { zone: "dc1".into(), voters: 3, learners: 1, may_fail: false };
    let before = Quorums { voters: 3, needed: 2, reachable: 3, zones: vec![zone] };
    let changed = ChangeOutcome {
        id: Some(NodeId::new(1_004)),
        done: true,
        after: Quorums { voters: 4, ..before.clone() },
        before,
        warnings: vec!["why".into()],
        position: Some(LogPosition::default()),
    };
    let why = || "why".to_owned();
    vec![
        ("changed", Ok(changed)),
        ("not_ready", Err(MemberError::NotReady(why()))),
        ("no_leader", Err(MemberError::NoLeader)),
        ("no_quorum", Err(MemberError::NoQuorum)),
        ("unknown_member", Err(MemberError::UnknownMember { id: NodeId::new(9), members: "1 (n1)".into() })),
        ("conflict", Err(MemberError::Conflict(why()))),
        ("unreachable", Err(MemberError::Unreachable(why()))),
        ("would_lose_quorum", Err(MemberError::WouldLoseQuorum(why()))),
        ("busy", Err(MemberError::Busy)),
        ("unknown", Err(MemberError::Unknown(why()))),
        ("not_leader", Err(MemberError::NotLeader)),
    ]
}

#[test]
fn the_bytes_of_format_one_stay_readable() {
    let requests = requests();
    let answers = answers();
    let written = requests.iter().map(|(name, request)| (*name, request.encode(()).to_vec()));
    let written =
        written.chain(answers.iter().map(|(name, answer)| (*name, ChangeRequest::encode_response(answer).to_vec())));
    let stored = golden::check("membership-messages-v1", written);
    for (name, request) in requests {
        assert_request((), request, Channel::Forward, &stored[name]);
    }
    for (name, answer) in answers {
        assert_response::<ChangeRequest>(answer, &stored[name]);
    }
}

#[test]
fn the_evidence_follows_a_request_whose_bytes_are_unchanged() {
    let (_, plain) = requests().remove(0);
    for (evidence, bytes) in [
        (Evidence::Forwarded(Requester::Certified), &b"\x01\x01"[..]),
        (Evidence::SetupProof(vec![7]), b"\x00\x01\x07"),
    ] {
        let request = ChangeRequest { evidence: Some(evidence), ..plain.clone() };
        assert_request((), request, Channel::Forward, &[&plain.encode(())[..], bytes].concat());
    }
}

#[test]
fn the_error_for_an_unknown_format_names_its_version() {
    let why = ChangeRequest::decode(&[0xF3, 9]).map_err(describe_decode_error).unwrap_err();
    assert!(why.starts_with("format 9 of membership messages is not known here (newest: 1)"), "{why}");
    for foreign in [&b""[..], &[0xF3], &[0xF1, 1, 7]] {
        assert_eq!(
            ChangeRequest::decode(foreign).map_err(describe_decode_error).unwrap_err(),
            "not a membership message"
        );
    }
    assert!(ChangeRequest::decode(&[0xF3, 1, 1]).is_err());
}

#[test]
fn fuzzed_messages_are_read_or_refused() {
    crate::test_support::fuzz::run(crate::test_support::golden::read("membership-messages-v1").values(), |bytes| {
        ChangeRequest::decode(bytes).is_ok()
    });
}
