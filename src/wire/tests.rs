//! Tests of the wire types: round trips, and error messages for invalid input.

use bytes::Bytes;
use proptest::prelude::*;
use serde_json::json;

use super::*;

fn parse(body: serde_json::Value) -> Result<TxnRequest, String> {
    serde_json::from_str(&body.to_string()).map_err(|error| error.to_string())
}

fn record(key: &'static [u8], value: Option<&'static [u8]>) -> Record {
    let value = value.map(Bytes::from_static);
    Record { key: Bytes::from_static(key), value, create_revision: 3, mod_revision: 7, version: 2, lease: 0 }
}

#[test]
fn a_record_uses_base64_only_for_bytes_that_are_not_utf8() {
    let got = serde_json::to_value(record(b"a/b", Some("ü".as_bytes()))).unwrap();
    assert_eq!(
        got,
        json!({"key": "a/b", "value": "ü", "create_revision": 3, "mod_revision": 7, "version": 2, "lease": 0})
    );
    let got = serde_json::to_value(record(b"\xFF", Some(b"\xFE\x00"))).unwrap();
    assert_eq!(got["key_base64"], "/w==");
    assert_eq!(got["value_base64"], "/gA=");
    assert!(got.get("key").is_none() && got.get("value").is_none());
    let got = serde_json::to_value(record(b"k", None)).unwrap();
    assert!(got.get("value").is_none() && got.get("value_base64").is_none());
}

#[test]
fn malformed_transactions_are_refused_with_the_reason() {
    let put = |fields: serde_json::Value| json!({"success": [{"put": fields}]});
    let compare = |fields: serde_json::Value| json!({"compare": [fields]});
    let cases = [
        (json!({"sucess": []}), "unknown field `sucess`"),
        (put(json!({"key": "a", "value": "1", "vlaue": "2"})), "unknown field `vlaue`"),
        (put(json!({"key": "a"})), "`value` is missing"),
        (put(json!({"key": "a", "key_base64": "YQ==", "value": "1"})), "both `key` and `key_base64`"),
        (put(json!({"key_base64": "*", "value": "1"})), "not base64"),
        (put(json!({"key": "a", "value": "1", "lease": -1})), "whole number"),
        (put(json!({"key": "a", "value": "1", "lease": 9_007_199_254_740_992_u64})), "whole number"),
        (put(json!({"key": 1, "value": "1"})), "expected a string"),
        (json!({"success": [{"get": {"key": "a", "prefix": "b"}}]}), "not several of them"),
        (json!({"success": [{"get": {}}]}), "a get needs"),
        (json!({"success": [{"delete": {}}]}), "a delete needs"),
        (json!({"success": [{"delete": {"start": "a"}}]}), "needs both `start` and `end`"),
        (json!({"success": [{"move": {}}]}), "unknown field `move`"),
        (json!({"success": [{}]}), "has none of them"),
        (json!({"success": [{"put": {"key": "a", "value": "1"}, "get": {"key": "a"}}]}), "an object of its own"),
        (json!({"success": [{"get": {"key": "a", "limit": 1.5}}]}), "whole number"),
        (put(json!({"key": "a", "value": "1", "keep_value": true})), "leave `value` out"),
        (put(json!({"key": "a", "keep_value": 1})), "expected a boolean"),
        (put(json!({"key": "a", "value": "1", "lease": 2, "keep_lease": true})), "leave `lease` out"),
        (json!({"success": [{"get": {"key": "a", "limit": 1, "count_only": true}}]}), "leave `limit` out"),
        (json!({"success": [{"get": {"key": "a", "sort": "size"}}]}), "unknown variant `size`"),
        (json!({"success": [{"txn": {"sucess": []}}]}), "unknown field `sucess`"),
        (json!({"success": [{"txn": {}, "put": {"key": "a", "value": "1"}}]}), "an object of its own"),
        (compare(json!({"target": "version", "op": "==", "value": 1})), "a comparison needs"),
        (
            compare(json!({"key": "a", "prefix": "b", "target": "version", "op": "==", "value": 1})),
            "not several of them",
        ),
        (compare(json!({"key": "a", "target": "value", "op": "==", "value": 1})), "must be a string"),
        (compare(json!({"key": "a", "target": "version", "op": "==", "value": "1"})), "must be a whole number"),
        (compare(json!({"key": "a", "target": "version", "op": "==", "value": -1})), "must be a whole number"),
        (compare(json!({"key": "a", "target": "version", "op": "==", "value_base64": "YQ=="})), "allowed only where"),
        (compare(json!({"key": "a", "target": "version", "op": "=", "value": 1})), "unknown variant `=`"),
        (compare(json!({"key": "a", "target": "size", "op": "==", "value": 1})), "unknown variant `size`"),
    ];
    for (body, reason) in cases {
        let error = parse(body.clone()).unwrap_err();
        assert!(error.contains(reason), "{body}: {error}");
    }
}

#[test]
fn an_error_code_of_a_newer_server_parses_as_unknown() {
    assert_eq!(serde_json::from_str::<Code>("\"moon_phase\"").unwrap(), Code::Unknown);
    for code in Code::ALL {
        assert_eq!(serde_json::to_value(code).unwrap(), code.as_str());
    }
}

#[test]
fn the_quorum_counts_only_voters() {
    let member = |role, reachable| MemberInfo {
        id: 1,
        name: String::new(),
        role,
        zone: String::new(),
        peer_addr: String::new(),
        client_url: String::new(),
        reachable,
        matched_index: None,
        lag_entries: None,
        rtt_ms: None,
        priority: 0,
        pending: None,
        version: None,
    };
    let voter = |reachable| member(MemberRole::Voter, reachable);
    let learner = member(MemberRole::Learner, true);
    let healthy = QuorumInfo::of(&[voter(true), voter(true), voter(true), learner.clone()]);
    assert_eq!(healthy, QuorumInfo { voters: 3, needed: 2, reachable: 3, spare: 1 });
    let lost = QuorumInfo::of(&[voter(true), voter(false), voter(false), learner]);
    assert_eq!(lost, QuorumInfo { voters: 3, needed: 2, reachable: 1, spare: 0 });
}

fn bytes() -> impl Strategy<Value = Bytes> {
    proptest::collection::vec(any::<u8>(), 0..24).prop_map(Bytes::from)
}

fn operation() -> impl Strategy<Value = TxnOp> {
    let selector = prop_oneof![
        bytes().prop_map(Selector::Key),
        bytes().prop_map(Selector::Prefix),
        (bytes(), bytes()).prop_map(|(start, end)| Selector::Range { start, end: Some(end) }),
    ];
    let limit = proptest::option::of(0_u64..1 << 53);
    prop_oneof![
        (bytes(), bytes(), 0_u64..1 << 53).prop_map(|(key, value, lease)| TxnOp::Put(TxnPut { key, value, lease })),
        (selector.clone(), limit, any::<bool>()).prop_map(|(selector, limit, keys_only)| TxnOp::Get(TxnGet {
            selector,
            limit,
            keys_only
        })),
        selector.prop_map(|selector| TxnOp::Delete(TxnDelete { selector })),
    ]
}

proptest! {
    #[test]
    fn records_with_arbitrary_bytes_round_trip(key in bytes(), value in proptest::option::of(bytes())) {
        let record = Record { key, value, create_revision: 1, mod_revision: 2, version: 3, lease: 4 };
        let text = serde_json::to_string(&record).unwrap();
        prop_assert_eq!(serde_json::from_str::<Record>(&text).unwrap(), record);
    }

    #[test]
    fn transactions_with_arbitrary_bytes_round_trip(
        key in bytes(),
        value in bytes(),
        success in proptest::collection::vec(operation(), 0..5),
    ) {
        let compare = vec![Compare { key, target: CompareTarget::Value(value), op: CompareOperator::GreaterOrEqual }];
        let request = TxnRequest { compare, success, failure: vec![] };
        let text = serde_json::to_string(&request).unwrap();
        prop_assert_eq!(serde_json::from_str::<TxnRequest>(&text).unwrap(), request);
    }
}
