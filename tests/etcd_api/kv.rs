//! etcd's KV service through gRPC: its responses and errors, and how it works with permissions and quotas.

mod limits;
mod revisions;
mod scale;

use quorate::internals::etcd_proto::Client;
use quorate::internals::etcd_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use quorate::internals::etcd_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use quorate::internals::etcd_proto::etcdserverpb::request_op::Request;
use quorate::internals::etcd_proto::etcdserverpb::response_op::Response;
use quorate::internals::etcd_proto::etcdserverpb::{
    CompactionRequest, CompactionResponse, Compare, DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse,
    RangeRequest, RangeResponse, RequestOp, ResponseHeader, TxnRequest, TxnResponse,
};
use quorate::internals::etcd_proto::mvccpb::KeyValue;
use serde_json::{Value, json};
use tonic::{Code, Status};

use crate::etcd_api::client::{assert_error, bytes, connect, get, put, with_token};
use crate::http::Http;
use crate::support::{TestNode, cluster, single_node, single_node_with};

const COMPACTED: &str = "etcdserver: mvcc: required revision has been compacted";
const FUTURE: &str = "etcdserver: mvcc: required revision is a future revision";
const DENIED: &str = "etcdserver: permission denied";

async fn start() -> (TestNode, Client) {
    let node = single_node().await;
    let client = connect(&node.url);
    (node, client)
}

async fn range(client: &Client, request: RangeRequest) -> Result<RangeResponse, Status> {
    client.unary("/etcdserverpb.KV/Range", request).await
}

async fn put_with(client: &Client, request: PutRequest) -> Result<PutResponse, Status> {
    client.unary("/etcdserverpb.KV/Put", request).await
}

async fn delete(client: &Client, request: DeleteRangeRequest) -> Result<DeleteRangeResponse, Status> {
    client.unary("/etcdserverpb.KV/DeleteRange", request).await
}

async fn txn(client: &Client, request: TxnRequest) -> Result<TxnResponse, Status> {
    client.unary("/etcdserverpb.KV/Txn", request).await
}

async fn compact(client: &Client, revision: i64) -> Result<CompactionResponse, Status> {
    client.unary("/etcdserverpb.KV/Compact", CompactionRequest { revision, physical: true }).await
}

fn between(key: &str, end: &str) -> RangeRequest {
    RangeRequest { key: bytes(key), range_end: bytes(end), ..RangeRequest::default() }
}

fn put_of(key: &str, value: &str) -> PutRequest {
    PutRequest { key: bytes(key), value: bytes(value), ..PutRequest::default() }
}

fn delete_of(key: &str, end: &str) -> DeleteRangeRequest {
    DeleteRangeRequest { key: bytes(key), range_end: bytes(end), prev_kv: false }
}

fn put_op(key: &str, value: &str) -> Request {
    Request::RequestPut(put_of(key, value))
}

fn delete_op(key: &str, end: &str) -> Request {
    Request::RequestDeleteRange(delete_of(key, end))
}

fn range_op(key: &str, end: &str) -> Request {
    Request::RequestRange(between(key, end))
}

fn branches(success: impl IntoIterator<Item = Request>, failure: impl IntoIterator<Item = Request>) -> TxnRequest {
    let operation = |request| RequestOp { request: Some(request) };
    let (success, failure) =
        (success.into_iter().map(operation).collect(), failure.into_iter().map(operation).collect());
    TxnRequest { compare: Vec::new(), success, failure }
}

fn all_of(operations: impl IntoIterator<Item = Request>) -> TxnRequest {
    branches(operations, [])
}

fn compare(key: &str, end: &str, result: CompareResult, operand: TargetUnion) -> Compare {
    let target = match operand {
        TargetUnion::Version(_) => CompareTarget::Version,
        TargetUnion::CreateRevision(_) => CompareTarget::Create,
        TargetUnion::ModRevision(_) => CompareTarget::Mod,
        TargetUnion::Value(_) => CompareTarget::Value,
        TargetUnion::Lease(_) => CompareTarget::Lease,
    };
    let (result, target) = (result.into(), target.into());
    Compare { result, target, key: bytes(key), range_end: bytes(end), target_union: Some(operand) }
}

fn revision(header: Option<ResponseHeader>) -> i64 {
    header.unwrap().revision
}

fn keys(kvs: &[KeyValue]) -> String {
    kvs.iter().map(|kv| String::from_utf8_lossy(&kv.key)).collect()
}

fn first_range(response: TxnResponse) -> RangeResponse {
    match response.responses.into_iter().next().and_then(|operation| operation.response) {
        Some(Response::ResponseRange(range)) => range,
        other => panic!("not a range: {other:?}"),
    }
}

async fn admin(http: &Http, token: &str, method: &str, path: &str, body: Value) -> Value {
    let bearer = format!("Bearer {token}");
    let headers = [("authorization", &bearer[..])];
    let response = http.send(method, path, if token.is_empty() { &[] } else { &headers }, body.to_string()).await;
    assert!(response.status().is_success(), "{method} {path}: {}", response.text().await.unwrap());
    response.json().await.unwrap()
}

#[apply(one_worker_test!)]
async fn puts_and_deletes_return_previous_records_and_the_revision_after_them() {
    let (_node, client) = start().await;
    let first = put_with(&client, PutRequest { prev_kv: true, ..put_of("a", "1") }).await.unwrap();
    assert_eq!((revision(first.header), first.prev_kv), (2, None));
    let second = put_with(&client, PutRequest { prev_kv: true, ..put_of("a", "2") }).await.unwrap();
    let old =
        KeyValue { key: bytes("a"), create_revision: 2, mod_revision: 2, version: 1, value: bytes("1"), lease: 0 };
    assert_eq!((revision(second.header), second.prev_kv), (3, Some(old.clone())));
    put_with(&client, PutRequest { ignore_value: true, ignore_lease: true, ..put_of("a", "") }).await.unwrap();
    let kept = KeyValue { mod_revision: 4, version: 3, value: bytes("2"), ..old };
    assert_eq!(get(&client, "a").await.unwrap().kvs, std::slice::from_ref(&kept));

    put(&client, "b", "").await.unwrap();
    for (key, end) in [("absent", ""), ("b", "a"), ("a", "a")] {
        let nothing = delete(&client, delete_of(key, end)).await.unwrap();
        assert_eq!((revision(nothing.header), nothing.deleted), (5, 0), "{key}..{end}");
    }
    let all = delete(&client, DeleteRangeRequest { prev_kv: true, ..delete_of("\0", "\0") }).await.unwrap();
    assert_eq!((revision(all.header), all.deleted, &keys(&all.prev_kvs)[..], &all.prev_kvs[0]), (6, 2, "ab", &kept));
}

#[apply(one_worker_test!)]
async fn ranges_filter_then_sort_then_limit_alone_and_in_transactions() {
    let (_node, client) = start().await;
    for (key, value) in [("c", "1"), ("a", "9"), ("d", "5"), ("b", "5"), ("a", "7")] {
        put(&client, key, value).await.unwrap();
    }
    let all = || between("\0", "\0");
    let sorted = |target: SortTarget, order: SortOrder, limit| RangeRequest {
        sort_target: target.into(),
        sort_order: order.into(),
        limit,
        ..all()
    };
    let cases = [
        (all(), "abcd", 4, false),
        (between("b", "\0"), "bcd", 3, false),
        (between("b", "d"), "bc", 2, false),
        (between("d", "b"), "", 0, false),
        (between("b", "b"), "", 0, false),
        (RangeRequest { limit: 3, ..all() }, "abc", 4, true),
        (RangeRequest { limit: 4, ..all() }, "abcd", 4, false),
        (RangeRequest { limit: -1, revision: -1, ..all() }, "abcd", 4, false),
        (RangeRequest { limit: i64::MAX, ..all() }, "abcd", 4, false),
        (RangeRequest { limit: 1, count_only: true, ..all() }, "", 4, false),
        (RangeRequest { count_only: true, ..between("a", "") }, "", 1, false),
        (RangeRequest { revision: 3, ..all() }, "ac", 2, false),
        (RangeRequest { revision: 1, ..all() }, "", 0, false),
        (RangeRequest { min_mod_revision: 5, limit: 2, ..all() }, "ab", 4, false),
        (RangeRequest { max_create_revision: 3, limit: 1, ..all() }, "a", 4, true),
        (RangeRequest { max_mod_revision: -1, ..all() }, "", 4, false),
        (RangeRequest { min_create_revision: 4, ..between("a", "") }, "", 1, false),
        (sorted(SortTarget::Key, SortOrder::Descend, 2), "dc", 4, true),
        (sorted(SortTarget::Create, SortOrder::None, 0), "cadb", 4, false),
        (sorted(SortTarget::Mod, SortOrder::Descend, 1), "a", 4, true),
        (sorted(SortTarget::Version, SortOrder::Descend, 4), "abcd", 4, false),
        (sorted(SortTarget::Value, SortOrder::Ascend, 3), "cbd", 4, true),
    ];
    for (request, expected, count, more) in cases {
        let alone = range(&client, request.clone()).await.unwrap();
        assert_eq!(revision(alone.header), 6, "{request:?}");
        let read = Request::RequestRange(request.clone());
        let on_view = first_range(txn(&client, all_of([read.clone()])).await.unwrap());
        let in_log = first_range(txn(&client, branches([read], [put_op("x", "")])).await.unwrap());
        assert_eq!((&keys(&alone.kvs)[..], alone.count, alone.more), (expected, count, more), "{request:?}");
        let nested =
            RangeResponse { header: Some(ResponseHeader { revision: 6, ..ResponseHeader::default() }), ..alone };
        assert_eq!((&on_view, &in_log), (&nested, &nested), "{request:?}");
    }
    let by_value =
        RangeRequest { keys_only: true, serializable: true, ..sorted(SortTarget::Value, SortOrder::Descend, 1) };
    let kvs = range(&client, by_value).await.unwrap().kvs;
    assert_eq!((&keys(&kvs)[..], kvs[0].value.len()), ("a", 0));
}

#[apply(one_worker_test!)]
async fn comparisons_treat_absent_keys_empty_ranges_and_negative_numbers_as_etcd_does() {
    use CompareResult::{Equal, Greater, Less, NotEqual};
    use TargetUnion::{CreateRevision, Lease, ModRevision, Value, Version};
    let (_node, client) = start().await;
    put(&client, "a", "1").await.unwrap();
    put(&client, "b", "2").await.unwrap();
    let cases = [
        (compare("a", "", Equal, ModRevision(2)), true),
        (compare("a", "", Less, Value(bytes("2"))), true),
        (compare("a", "", Equal, Lease(0)), true),
        (compare("absent", "", Equal, CreateRevision(0)), true),
        (compare("absent", "", NotEqual, Value(bytes("x"))), false),
        (compare("a", "", Greater, Version(-1)), true),
        (compare("absent", "", Equal, ModRevision(-1)), false),
        (compare("a", "c", Equal, Version(1)), true),
        (compare("a", "\0", Less, ModRevision(3)), false),
        (compare("x", "\0", Equal, Version(0)), true),
        (compare("b", "a", Equal, Version(0)), true),
        (compare("b", "a", Equal, Value(bytes(""))), false),
        (Compare { target_union: None, ..compare("a", "", Greater, Version(7)) }, true),
    ];
    for (compare, holds) in cases {
        for branches in [TxnRequest::default(), all_of([delete_op("absent", "")])] {
            let response = txn(&client, TxnRequest { compare: vec![compare.clone()], ..branches }).await.unwrap();
            assert_eq!((response.succeeded, revision(response.header)), (holds, 3), "{compare:?}");
        }
    }
}

#[apply(one_worker_test!)]
async fn txn_operations_see_earlier_operations_and_report_the_new_revision_from_the_first_write_on() {
    let (_node, client) = start().await;
    put(&client, "a", "1").await.unwrap();
    // A nested comparison sees the state before the whole transaction.
    let compare = vec![compare("b", "", CompareResult::Greater, TargetUnion::Version(0))];
    let inner = Request::RequestTxn(TxnRequest { compare, ..branches([put_op("c", "then")], [put_op("c", "else")]) });
    let operations = [range_op("a", ""), delete_op("x", ""), put_op("b", "2"), inner, range_op("a", "z")];
    let response = txn(&client, all_of(operations)).await.unwrap();
    assert_eq!((response.succeeded, revision(response.header)), (true, 3));
    let responses: Vec<_> = response.responses.into_iter().map(|operation| operation.response.unwrap()).collect();
    let [
        Response::ResponseRange(before),
        Response::ResponseDeleteRange(nothing),
        Response::ResponsePut(put),
        Response::ResponseTxn(inner),
        Response::ResponseRange(after),
    ] = &responses[..]
    else {
        panic!("{responses:?}")
    };
    assert_eq!([before.header, nothing.header, put.header, inner.header, after.header].map(revision), [2, 2, 3, 0, 3]);
    assert_eq!((inner.succeeded, inner.responses.len()), (false, 1));
    assert_eq!((&keys(&after.kvs)[..], &after.kvs[2].value[..], after.kvs[2].mod_revision), ("abc", &b"else"[..], 3));
}

#[apply(one_worker_test!)]
async fn invalid_requests_get_etcds_errors_and_change_nothing() {
    let node = single_node_with(|api| api.value_bytes_max = 100).await;
    let client = connect(&node.url);
    put(&client, "a", "1").await.unwrap();
    let (invalid, empty_key) = (Code::InvalidArgument, "etcdserver: key is not provided");
    let (too_many, twice) =
        ("etcdserver: too many operations in txn request", "etcdserver: duplicate key given in txn request");
    assert_error(get(&client, "").await, invalid, empty_key);
    assert_error(delete(&client, delete_of("", "\0")).await, invalid, empty_key);
    let unsorted = RangeRequest { sort_order: 9, ..between("a", "") };
    assert_error(range(&client, unsorted).await, invalid, "etcdserver: invalid sort option");
    for (request, code, message) in [
        (put_of("", "v"), invalid, empty_key),
        (PutRequest { ignore_value: true, ..put_of("a", "v") }, invalid, "etcdserver: value is provided"),
        (PutRequest { ignore_lease: true, lease: 1, ..put_of("a", "") }, invalid, "etcdserver: lease is provided"),
        (PutRequest { ignore_lease: true, ..put_of("absent", "") }, invalid, "etcdserver: key not found"),
        (PutRequest { lease: -7, ..put_of("a", "") }, Code::NotFound, "etcdserver: requested lease not found"),
        (put_of("a", &"v".repeat(101)), invalid, "etcdserver: request is too large"),
        (put_of(&"k".repeat(4_097), ""), invalid, "quorate: the key has 4097 bytes; a key has 1 to 4096 bytes"),
    ] {
        assert_error(put_with(&client, request.clone()).await, code, message);
        assert_error(txn(&client, all_of([put_op("z", ""), Request::RequestPut(request)])).await, code, message);
    }
    let reads = |count| vec![range_op("a", ""); count];
    let nested = |operations: Vec<Request>| Request::RequestTxn(all_of(operations));
    let future = Request::RequestRange(RangeRequest { revision: 3, ..between("a", "") });
    for (request, code, message) in [
        (all_of(reads(129)), invalid, too_many),
        (all_of([nested(reads(127)), range_op("a", "")]), invalid, too_many),
        (
            TxnRequest { success: vec![RequestOp::default()], ..TxnRequest::default() },
            invalid,
            "etcdserver: key not found",
        ),
        (TxnRequest { compare: vec![Compare::default()], ..TxnRequest::default() }, invalid, empty_key),
        (branches([], [put_op("b", ""), put_op("b", "")]), invalid, twice),
        (all_of([put_op("b", ""), delete_op("a", "c")]), invalid, twice),
        (all_of([delete_op("b", ""), nested(vec![put_op("b", "")])]), invalid, twice),
        (all_of([nested(vec![put_op("b", "")]), nested(vec![put_op("b", "")])]), invalid, twice),
        (all_of([put_op("b", ""), future]), Code::OutOfRange, FUTURE),
    ] {
        assert_error(txn(&client, request).await, code, message);
    }
    assert_eq!(revision(txn(&client, all_of([nested(reads(127))])).await.unwrap().header), 2);
    assert_eq!(revision(txn(&client, all_of([put_op("c", ""), delete_op("a", "c")])).await.unwrap().header), 3);
}

#[apply(one_worker_test!)]
async fn nested_transactions_have_the_same_limits_whether_they_read_or_write() {
    let (_node, client) = start().await;
    let nested = |operation: &Request, count| Request::RequestTxn(all_of(vec![operation.clone(); count]));
    let too_many = |what: &str| format!("quorate: the transaction has more than {what}; split it");
    let comparing = TxnRequest {
        compare: vec![compare("a", "", CompareResult::Equal, TargetUnion::Version(0)); 64],
        ..TxnRequest::default()
    };
    for operation_on in [range_op, delete_op] {
        let (one, empty) = (operation_on("a", ""), operation_on("b", "a"));
        let deep = |levels| all_of([(1..levels).fold(one.clone(), |inner, _| nested(&inner, 1))]);
        let compares = |count| branches([one.clone()], vec![Request::RequestTxn(comparing.clone()); count]);
        for (largest, too_large, message) in [
            (
                all_of(vec![nested(&one, 63); 16]),
                all_of(vec![nested(&one, 40); 25]),
                too_many("1024 operations in a branch"),
            ),
            (compares(16), compares(17), too_many("1024 comparisons")),
            (
                branches(vec![empty.clone(); 128], vec![empty.clone(); 128]),
                all_of(vec![nested(&empty, 43); 3]),
                too_many("128 empty ranges in a branch"),
            ),
            (deep(16), deep(17), "quorate: transactions are nested more than 16 levels deep".to_owned()),
        ] {
            assert_eq!(revision(txn(&client, largest).await.unwrap().header), 1, "{message}");
            assert_error(txn(&client, too_large).await, Code::InvalidArgument, &message);
        }
    }
}

#[apply(one_worker_test!)]
async fn a_repeated_compaction_fails_over_grpc_on_every_member_but_succeeds_over_http() {
    let cluster = cluster(3).await;
    let clients: Vec<_> = cluster.nodes.iter().map(|node| connect(&node.url)).collect();
    for value in ["2", "3", "4"] {
        put(&clients[0], "a", value).await.unwrap();
    }
    // Compact concurrently, so that no member knows of the others' compactions when it proposes its own.
    let outcomes = futures::future::join_all(clients.iter().map(|client| compact(client, 3))).await;
    let (done, refused): (Vec<_>, Vec<_>) = outcomes.into_iter().partition(Result::is_ok);
    assert_eq!(done.into_iter().map(|response| revision(response.unwrap().header)).collect::<Vec<_>>(), [4]);
    refused.into_iter().for_each(|outcome| assert_error(outcome, Code::OutOfRange, COMPACTED));
    let client = &clients[1];
    for (revision, message) in [(2, COMPACTED), (0, COMPACTED), (-1, COMPACTED), (5, FUTURE)] {
        assert_error(compact(client, revision).await, Code::OutOfRange, message);
    }
    let at = |revision| RangeRequest { revision, ..between("a", "") };
    assert_eq!(range(client, at(3)).await.unwrap().kvs[0].value, "3");
    assert_error(range(client, at(2)).await, Code::OutOfRange, COMPACTED);
    assert_error(range(client, at(5)).await, Code::OutOfRange, FUTURE);
    assert_error(
        txn(client, all_of([put_op("b", ""), Request::RequestRange(at(2))])).await,
        Code::OutOfRange,
        COMPACTED,
    );
    admin(&Http::new(&cluster.nodes[2].url), "", "POST", "/v1/compact", json!({"revision": 3})).await;
}

#[apply(one_worker_test!)]
async fn reads_do_not_go_through_the_log() {
    let (node, client) = start().await;
    put(&client, "a", "1").await.unwrap();
    let applied = node.node.status().applied_index;
    range(&client, RangeRequest { sort_target: SortTarget::Value.into(), ..between("a", "z") }).await.unwrap();
    let compare = vec![compare("a", "z", CompareResult::Equal, TargetUnion::Version(1))];
    let nested = Request::RequestTxn(all_of([range_op("a", "z")]));
    assert!(txn(&client, TxnRequest { compare, ..all_of([nested]) }).await.unwrap().succeeded);
    assert_eq!(node.node.status().applied_index, applied);
}

#[apply(one_worker_test!)]
async fn permissions_cover_both_branches_and_a_denied_request_takes_no_revision() {
    let (node, anonymous) = start().await;
    let http = Http::new(&node.url);
    node.node
        .raise_level(
            quorate::internals::state::Level::NEWEST,
            quorate::internals::clock::now() + crate::support::PATIENCE,
        )
        .await
        .unwrap();
    let token_of = |reply: Value| reply["token"].as_str().unwrap().to_owned();
    let root = token_of(admin(&http, "", "POST", "/v1/auth/enable", json!({"user": "root"})).await);
    let rights = json!({"rights": [{"right": "read", "prefix": "r/"}, {"right": "write", "prefix": "w/"}]});
    admin(&http, &root, "PUT", "/v1/auth/roles/app", rights).await;
    admin(&http, &root, "PUT", "/v1/auth/users/ada", json!({"roles": ["app"]})).await;
    let ada =
        with_token(&anonymous, &token_of(admin(&http, &root, "POST", "/v1/auth/tokens", json!({"user": "ada"})).await));
    for expected_revision in [0, 2] {
        get(&anonymous, "r/a").await.unwrap_err();
        assert_error(get(&ada, "x").await, Code::PermissionDenied, DENIED);
        assert_error(range(&ada, between("r/", "\0")).await, Code::PermissionDenied, DENIED);
        // The permission is checked before the revision.
        assert_error(
            range(&ada, RangeRequest { revision: 99, ..between("x", "") }).await,
            Code::PermissionDenied,
            DENIED,
        );
        assert_error(put(&ada, "r/a", "").await, Code::PermissionDenied, DENIED);
        assert_error(delete(&ada, delete_of("r/a", "")).await, Code::PermissionDenied, DENIED);
        assert_error(compact(&ada, 1).await, Code::PermissionDenied, DENIED);
        let compare = vec![compare("x", "", CompareResult::Equal, TargetUnion::Version(0))];
        for request in [
            branches([range_op("r/a", "")], [range_op("x", "")]),
            branches([put_op("w/a", "")], [Request::RequestTxn(all_of([put_op("x", "")]))]),
            TxnRequest { compare, ..TxnRequest::default() },
        ] {
            assert_error(txn(&ada, request).await, Code::PermissionDenied, DENIED);
        }
        assert_eq!(node.node.revision().get(), expected_revision);
        put(&ada, "w/a", "").await.unwrap();
    }
    assert_eq!(range(&ada, between("r/", "r0")).await.unwrap().count, 0);
    assert_eq!(range(&ada, between("r/z", "r/a")).await.unwrap().count, 0);
    compact(&with_token(&anonymous, &root), 2).await.unwrap();
}

#[apply(one_worker_test!)]
async fn a_full_quota_refuses_puts_and_accepts_reads_and_deletes() {
    let (node, client) = start().await;
    admin(&Http::new(&node.url), "", "PUT", "/v1/quotas/q/", json!({"limit_bytes": 100})).await;
    put(&client, "q/a", &"v".repeat(60)).await.unwrap();
    let full = "etcdserver: mvcc: database space exceeded";
    assert_error(put(&client, "q/b", &"v".repeat(60)).await, Code::ResourceExhausted, full);
    assert_eq!(range(&client, between("q/", "q0")).await.unwrap().count, 1);
    assert_eq!(delete(&client, delete_of("q/a", "")).await.unwrap().deleted, 1);
    put(&client, "q/b", &"v".repeat(60)).await.unwrap();
}
