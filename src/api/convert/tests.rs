//! Tests of the conversion of transactions, and of its limits.

use bytes::Bytes;
use proptest::prelude::*;
use serde_json::json;

use crate::state;
use crate::types::limits::{TXN_BYTES_MAX, TXN_OPERATIONS_MAX, VALUE_BYTES_MAX};
use crate::wire::{Code, Invalid, TxnOpReply, TxnRequest};

fn parse(body: serde_json::Value) -> TxnRequest {
    serde_json::from_str(&body.to_string()).unwrap()
}

fn converted(body: serde_json::Value) -> Result<state::Txn, Invalid> {
    parse(body).into_txn(VALUE_BYTES_MAX)
}

#[test]
fn the_documented_transaction_converts_and_round_trips() {
    let body = json!({"compare":[{"key":"a","target":"mod_revision","op":"==","value":7}],
        "success":[{"put":{"key":"a","value":"2"}},{"get":{"key":"b"}},{"delete":{"prefix":"tmp/"}}],
        "failure":[{"get":{"key":"a"}}]});
    let txn = converted(body.clone()).unwrap();
    assert_eq!((txn.compares.len(), txn.success.len(), txn.failure.len()), (1, 3, 1));
    let again = serde_json::to_value(parse(body.clone())).unwrap();
    assert_eq!(again, body);
}

#[test]
fn an_extended_transaction_converts_and_round_trips() {
    let body = json!({
        "compare": [{"prefix": "a/", "target": "version", "op": ">", "value": 0},
            {"start": "a", "end": "", "target": "value", "op": "!=", "value": "x"}],
        "success": [
            {"put": {"key": "a", "value": "1", "prev": true}},
            {"put": {"key": "a", "keep_value": true, "keep_lease": true}},
            {"get": {"prefix": "a", "limit": 5, "sort": "mod_revision", "order": "desc", "revision": 3,
                "min_mod_revision": 1, "max_create_revision": 9}},
            {"get": {"prefix": "a", "count_only": true}},
            {"delete": {"key": "a", "prev": true}},
            {"txn": {"compare": [], "success": [{"put": {"key": "a", "value": "1"}}], "failure": []}},
        ],
        "failure": [],
    });
    let txn = converted(body.clone()).unwrap();
    let expected = state::CompareTarget::Every {
        end: Some(Bytes::from("a0")),
        target: Box::new(state::CompareTarget::Version(0)),
    };
    assert_eq!((txn.compares[0].key.as_bytes(), &txn.compares[0].target), (&Bytes::from("a/"), &expected));
    assert!(txn.is_extended());
    assert_eq!(serde_json::to_value(parse(body.clone())).unwrap(), body);
}

#[test]
fn a_keys_only_get_returns_no_value_field() {
    let body = json!({"success": [{"get": {"key": "a", "keys_only": true}}, {"get": {"prefix": "a"}}]});
    let txn = serde_json::from_value::<TxnRequest>(body).unwrap().into_txn(1).unwrap();
    let asked = |op: &state::TxnOp| matches!(op, state::TxnOp::Get { keys_only: true, .. });
    assert_eq!(txn.success.iter().map(asked).collect::<Vec<_>>(), [true, false]);
    let answered = |keys_only| {
        let key = crate::types::Key::new("a").unwrap();
        let meta = state::RecordMeta::default();
        let records = vec![state::Record { key, value: Bytes::new(), meta }];
        serde_json::to_value(TxnOpReply::from(state::OpReply::Get { records, count: 1, keys_only })).unwrap()
    };
    assert_eq!(answered(false)["get"]["items"][0]["value"], json!(""));
    assert_eq!(answered(true)["get"]["items"][0].get("value"), None);
}

#[test]
fn transactions_beyond_a_limit_are_refused_with_their_code() {
    let get = |fields: serde_json::Value| json!({"success": [{"get": fields}]});
    let many = vec![json!({"get": {"key": "a"}}); TXN_OPERATIONS_MAX + 1];
    let nested = |depth| (1..depth).fold(json!({}), |txn, _| json!({"success": [{"txn": txn}]}));
    let large = "x".repeat(VALUE_BYTES_MAX);
    let large_puts = vec![json!({"put": {"key": "a", "value": large}}); TXN_BYTES_MAX / VALUE_BYTES_MAX];
    let cases = [
        (json!({"success": many}), Code::BadRequest, "1025 entries"),
        (json!({"success": large_puts}), Code::ValueTooLarge, "at most"),
        (json!({"success": [{"put": {"key": "a", "value": large + "x"}}]}), Code::ValueTooLarge, "success[0]"),
        (json!({"success": [{"put": {"key": "", "value": ""}}]}), Code::InvalidKey, "success[0]: the key is empty"),
        (json!({"failure": [{"get": {"key": "x".repeat(4097)}}]}), Code::InvalidKey, "failure[0]"),
        (get(json!({"start": "b", "end": "a"})), Code::InvalidRange, "start must sort before end"),
        (get(json!({"start": "a", "end": "a"})), Code::InvalidRange, "start must sort before end"),
        (
            json!({"success": [{"txn": {"failure": [{"get": {"key": ""}}]}}]}),
            Code::InvalidKey,
            "success[0]: txn.failure[0]: the key is empty",
        ),
        (nested(17), Code::BadRequest, "more than 16 levels deep"),
        (get(json!({"key": "a", "limit": 0})), Code::BadRequest, "`limit` is 0"),
        (get(json!({"key": "a", "limit": 10_001})), Code::BadRequest, "`limit` is 10001"),
    ];
    for (body, code, reason) in cases {
        let invalid = converted(body).unwrap_err();
        assert_eq!(invalid.code, code, "{invalid}");
        assert!(invalid.detail.contains(reason), "{invalid}");
    }
}

proptest! {
    #[test]
    fn no_body_makes_the_parser_panic(text in "\\PC*") {
        if let Ok(request) = serde_json::from_str::<TxnRequest>(&text) {
            let _ = request.into_txn(1024);
        }
    }
}
