//! A model of etcd as the source of a migration: its gRPC methods, its snapshot file, and faults on demand.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use futures::stream::{self, BoxStream, StreamExt as _};
use http_body::Frame;
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::Incoming;
use hyper::{HeaderMap, Request, Response};
use hyper_util::rt::{TokioExecutor, TokioIo};
use parking_lot::Mutex;
use prost::Message;
use quorate::internals::etcd_proto::authpb::{Role, User};
use quorate::internals::etcd_proto::etcdserverpb::watch_request::RequestUnion;
use quorate::internals::etcd_proto::etcdserverpb::*;
use quorate::internals::etcd_proto::mvccpb::{Event, KeyValue};
use sha2::{Digest as _, Sha256};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tonic::Status;

use crate::etcd_api::client::bytes;

const DELETE: i32 = 1;
pub(super) const PAGE_BYTES: usize = 4096;

#[derive(Default)]
pub(super) struct Store {
    pub(super) revision: i64,
    pub(super) compacted: i64,
    history: Vec<Event>,
    pub(super) leases: BTreeMap<i64, i64>,
    pub(super) users: Vec<User>,
    pub(super) roles: Vec<Role>,
    pub(super) members: Vec<Member>,
    /// The only valid token, if authentication is enabled.
    pub(super) token: Option<u32>,
    pub(super) denies_watches: bool,
    /// Watches from before the last restart end, or stay open and silent if `hangs` is set.
    pub(super) restarts: u32,
    pub(super) hangs: bool,
    /// The pages served so far, and what happens before each.
    pub(super) pages: usize,
    pub(super) before_page: Option<fn(&mut Store)>,
    pub(super) before_call: Option<fn(&mut Store)>,
}

impl Store {
    /// A store without keys at this revision.
    pub(super) fn at(revision: i64) -> Self {
        Self { revision, ..Self::default() }
    }

    /// Applies the changes in one revision. `Some((value, lease))` is a put, and `None` is a delete.
    pub(super) fn write(&mut self, changes: &[(&str, Option<(&str, i64)>)]) {
        self.revision += 1;
        for (key, put) in changes {
            let mut kv = KeyValue { key: bytes(key), mod_revision: self.revision, ..KeyValue::default() };
            let mut earlier = self.history.iter().rev().filter_map(|event| event.kv.as_ref());
            let previous = earlier.find(|old| old.key == kv.key).filter(|old| old.version > 0).cloned();
            if let Some((value, lease)) = put {
                let (created, version) =
                    previous.as_ref().map_or((self.revision, 0), |kv| (kv.create_revision, kv.version));
                kv = KeyValue {
                    create_revision: created,
                    version: version + 1,
                    value: bytes(value),
                    lease: *lease,
                    ..kv
                };
            }
            self.history.push(Event {
                r#type: if put.is_some() { 0 } else { DELETE },
                kv: Some(kv),
                prev_kv: previous,
            });
        }
    }

    pub(super) fn put(&mut self, key: &str, value: &str) {
        self.write(&[(key, Some((value, 0)))]);
    }

    /// Adds the empty record of `etcdutl snapshot restore --bump-revision`.
    pub(super) fn bump_revision(&mut self, amount: i64) {
        self.revision += amount - 1;
        self.put("", "");
        self.compacted = self.revision;
    }

    pub(super) fn keys_at(&self, revision: i64) -> Vec<KeyValue> {
        let versions = self.history.iter().filter_map(|event| event.kv.as_ref());
        let newest: BTreeMap<_, _> =
            versions.filter(|kv| kv.mod_revision <= revision).map(|kv| (&kv.key, kv)).collect();
        newest.into_values().filter(|kv| kv.version > 0).cloned().collect()
    }

    fn range(&mut self, request: &RangeRequest) -> Result<RangeResponse, Status> {
        if request.limit > 0 {
            self.pages += 1;
            self.before_page.inspect(|change| change(self));
        }
        let revision = if request.revision == 0 { self.revision } else { request.revision };
        if revision < self.compacted {
            return Err(Status::out_of_range("etcdserver: mvcc: required revision has been compacted"));
        }
        let mut kvs = if request.range_end.is_empty() { Vec::new() } else { self.keys_at(revision) };
        kvs.retain(|kv| kv.key >= request.key && (request.range_end[..] == [0] || kv.key < request.range_end));
        let count = kvs.len() as i64;
        kvs.truncate(request.limit as usize);
        let header = Some(ResponseHeader { revision: self.revision, ..ResponseHeader::default() });
        Ok(RangeResponse { header, more: !request.count_only && count > request.limit, kvs, count })
    }

    /// The file that `etcdctl snapshot save` writes.
    pub(super) fn snapshot(&self) -> Vec<u8> {
        self.database(0, Vec::new())
    }

    /// The database of a member that has applied its log up to this index.
    pub(super) fn database(&self, applied: u64, members: Elements) -> Vec<u8> {
        let name = |revision: i64, sub: usize| [&revision.to_be_bytes()[..], b"_", &sub.to_be_bytes()].concat();
        let version = |(sub, event): (usize, &Event)| {
            let kv = event.kv.clone().unwrap();
            let name = name(kv.mod_revision, sub);
            match event.r#type {
                DELETE => ([&name[..], b"t"].concat(), KeyValue { key: kv.key, ..KeyValue::default() }.encode_to_vec()),
                _ if kv.key.is_empty() => (name, Vec::new()),
                _ => (name, kv.encode_to_vec()),
            }
        };
        let live = self.keys_at(self.compacted);
        let is_kept = |kv: &KeyValue| kv.mod_revision > self.compacted || live.contains(kv);
        let kept = self.history.iter().filter(|event| event.kv.as_ref().is_some_and(is_kept));
        // etcd stores a lease as (id, TTL). The grant request has those fields in the opposite order, so swap them.
        let lease = |(id, ttl): (&i64, &i64)| {
            (id.to_be_bytes().into(), LeaseGrantRequest { ttl: *id, id: *ttl }.encode_to_vec())
        };
        bolt_file(&[
            ("auth", vec![(b"authEnabled".into(), vec![u8::from(self.token.is_some())])]),
            ("authRoles", self.roles.iter().map(|role| (role.name.to_vec(), role.encode_to_vec())).collect()),
            ("authUsers", self.users.iter().map(|user| (user.name.to_vec(), user.encode_to_vec())).collect()),
            ("key", kept.enumerate().map(version).collect()),
            ("lease", self.leases.iter().map(lease).collect()),
            ("members", members),
            (
                "meta",
                vec![
                    (b"consistent_index".into(), applied.to_be_bytes().into()),
                    (b"finishedCompactRev".into(), name(self.compacted, 0)),
                ],
            ),
        ])
    }
}

type Elements = Vec<(Vec<u8>, Vec<u8>)>;

/// A bbolt leaf page, with as many overflow pages as it needs.
pub(super) fn leaf(number: usize, flags: u32, elements: &Elements) -> Vec<u8> {
    let mut page = [&number.to_le_bytes()[..], &[2, 0], &(elements.len() as u16).to_le_bytes(), &[0; 4]].concat();
    let mut offset = elements.len() * 16;
    for (key, value) in elements {
        page.extend([flags, offset as u32, key.len() as u32, value.len() as u32].map(u32::to_le_bytes).concat());
        offset = offset + key.len() + value.len() - 16;
    }
    page.extend(elements.iter().flat_map(|(key, value)| [&key[..], value].concat()));
    let pages = page.len().div_ceil(PAGE_BYTES);
    page[12..16].copy_from_slice(&(pages as u32 - 1).to_le_bytes());
    page.resize(pages * PAGE_BYTES, 0);
    page
}

fn bolt_file(buckets: &[(&str, Elements)]) -> Vec<u8> {
    let (mut file, mut root) = (vec![0; 2 * PAGE_BYTES], Vec::new());
    for (name, elements) in buckets {
        let number = file.len() / PAGE_BYTES;
        root.push((name.as_bytes().to_vec(), [number, 0].map(usize::to_le_bytes).concat()));
        file.extend(leaf(number, 0, elements));
    }
    let number = file.len() / PAGE_BYTES;
    file.extend(leaf(number, 1, &root));
    let mut meta = [0xED0C_DAED, 2, PAGE_BYTES as u32, 0].map(u32::to_le_bytes).concat();
    meta.extend([number, 0, 0, 0, 1].map(usize::to_le_bytes).concat());
    let fnv = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01B3);
    meta.extend(meta.iter().fold(0xCBF2_9CE4_8422_2325, fnv).to_le_bytes());
    file[16..][..meta.len()].copy_from_slice(&meta);
    let hash = Sha256::digest(&file);
    [&file[..], &hash].concat()
}

/// A running fake etcd server. It stops with the test's runtime.
#[derive(Clone)]
pub(super) struct Source {
    pub(super) url: String,
    store: Arc<Mutex<Store>>,
    changed: watch::Sender<()>,
}

type Messages = BoxStream<'static, Result<Vec<u8>, Status>>;

fn one(message: impl Message) -> Messages {
    stream::iter([Ok(message.encode_to_vec())]).boxed()
}

impl Source {
    pub(super) async fn start(store: Store) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let source = Self { url, store: Arc::new(Mutex::new(store)), changed: watch::Sender::new(()) };
        let server = source.clone();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                stream.set_nodelay(true).unwrap();
                let server = server.clone();
                let service = hyper::service::service_fn(move |request| server.clone().respond(request));
                let http2 = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
                tokio::spawn(http2.serve_connection(TokioIo::new(stream), service));
            }
        });
        source
    }

    /// Reads or changes the store, atomically.
    pub(super) fn with<T>(&self, change: impl FnOnce(&mut Store) -> T) -> T {
        let result = change(&mut self.store.lock());
        self.changed.send_replace(());
        result
    }

    async fn respond(
        self,
        request: Request<Incoming>,
    ) -> Result<Response<StreamBody<BoxStream<'static, Result<Frame<Bytes>, !>>>>, hyper::Error> {
        let (head, mut body) = request.into_parts();
        let message = body.frame().await.transpose()?.and_then(|frame| frame.into_data().ok()).unwrap_or_default();
        let method = head.uri.path().rsplit('/').next().unwrap_or_default();
        let messages = self.with(|store| self.call(store, method, &head.headers, &message[5..]));
        let messages = messages.unwrap_or_else(|status| stream::iter([Err(status)]).boxed());
        let frames = messages.chain(stream::iter([Err(Status::ok(""))])).map(move |message| {
            // Dropping the body would reset a watch.
            let _ = &body;
            Ok(match message {
                Ok(bytes) => Frame::data([&[0][..], &(bytes.len() as u32).to_be_bytes(), &bytes].concat().into()),
                Err(status) => {
                    let mut trailers = HeaderMap::new();
                    status.add_header(&mut trailers).unwrap();
                    Frame::trailers(trailers)
                }
            })
        });
        Ok(Response::builder()
            .header("content-type", "application/grpc")
            .body(StreamBody::new(frames.boxed()))
            .unwrap())
    }

    fn call(&self, store: &mut Store, method: &str, headers: &HeaderMap, message: &[u8]) -> Result<Messages, Status> {
        store.before_call.inspect(|change| change(store));
        let token = store.token.map(|token| token.to_string());
        if method != "Authenticate" && token.as_deref() != headers.get("token").map(|token| token.to_str().unwrap()) {
            return Err(Status::unauthenticated("etcdserver: invalid auth token"));
        }
        let name = |name: &Bytes| String::from_utf8_lossy(name).into_owned();
        Ok(match method {
            "Authenticate" => one(AuthenticateResponse { header: None, token: token.unwrap() }),
            "Range" => one(store.range(&RangeRequest::decode(message).unwrap())?),
            "Watch" if store.denies_watches => {
                let cancel_reason = "etcdserver: permission denied".to_owned();
                one(WatchResponse { created: true, canceled: true, cancel_reason, ..WatchResponse::default() })
            }
            "Watch" => {
                let Some(RequestUnion::CreateRequest(create)) = WatchRequest::decode(message).unwrap().request_union
                else {
                    panic!("not a create request");
                };
                let created = one(WatchResponse { created: true, ..WatchResponse::default() });
                created.chain(self.events(create.start_revision, store.restarts)).boxed()
            }
            "LeaseLeases" => one(LeaseLeasesResponse {
                header: None,
                leases: store.leases.keys().map(|id| LeaseStatus { id: *id }).collect(),
            }),
            "LeaseTimeToLive" => {
                let id = LeaseTimeToLiveRequest::decode(message).unwrap().id;
                one(LeaseTimeToLiveResponse { id, ttl: 1, granted_ttl: store.leases[&id], ..Default::default() })
            }
            "UserList" => one(AuthUserListResponse {
                header: None,
                users: store.users.iter().map(|user| name(&user.name)).collect(),
            }),
            "RoleList" => one(AuthRoleListResponse {
                header: None,
                roles: store.roles.iter().map(|role| name(&role.name)).collect(),
            }),
            "MemberList" => one(MemberListResponse { header: None, members: store.members.clone() }),
            "Snapshot" => one(SnapshotResponse { blob: store.snapshot().into(), ..SnapshotResponse::default() }),
            other => panic!("a migration must only read, but called {other}"),
        })
    }

    /// The responses of a watch. Each event is a fragment.
    fn events(&self, start: i64, restarts: u32) -> Messages {
        let next = move |(source, mut changed, start): (Self, watch::Receiver<()>, i64)| async move {
            loop {
                let responses = match &*source.store.lock() {
                    store if store.restarts != restarts && store.hangs => None,
                    store if store.restarts != restarts => {
                        Some(vec![Err(Status::unavailable("etcdserver: server stopped"))])
                    }
                    store if start < store.compacted => Some(vec![Ok(WatchResponse {
                        canceled: true,
                        compact_revision: store.compacted,
                        ..Default::default()
                    })]),
                    store if start <= store.revision => {
                        let events =
                            store.history.iter().filter(|event| event.kv.as_ref().unwrap().mod_revision == start);
                        // As in etcd 3.4, a compaction removes the deletes of its own revision.
                        let events = events.filter(|event| start > store.compacted || event.r#type != DELETE);
                        let fragment = |event: &Event| WatchResponse {
                            events: vec![event.clone()],
                            fragment: true,
                            ..Default::default()
                        };
                        Some(events.map(fragment).chain([WatchResponse::default()]).map(Ok).collect())
                    }
                    _ => None,
                };
                if let Some(responses) = responses {
                    return Some((stream::iter(responses), (source, changed, start + 1)));
                }
                changed.changed().await.ok()?;
            }
        };
        let responses = stream::unfold((self.clone(), self.changed.subscribe(), start), next).flatten();
        responses.map(|response| response.map(|response| response.encode_to_vec())).boxed()
    }
}
