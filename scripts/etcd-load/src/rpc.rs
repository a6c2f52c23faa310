//! The calls of etcd's v3 API that the load needs, over HTTP/2 directly.
//!
//! A call is a request with a five-byte prefix before each message, and a response with a status in its trailers. This
//! is leaner than a full gRPC client, so the servers get more of a machine that they share with it.

use anyhow::{Context, Result, bail, ensure};
use bytes::{Buf, BufMut, Bytes, BytesMut};
use h2::client::{ResponseFuture, SendRequest};
use h2::{RecvStream, SendStream};
use http::{HeaderValue, Method, Request, Uri, header};
use prost::Message;
use tokio::net::TcpStream;

use crate::messages::{
    Compare, PutRequest, PutResponse, RangeRequest, RangeResponse, RequestOp, TARGET_MOD, TxnRequest, TxnResponse,
    WatchCreateRequest, WatchRequest,
};
use crate::socket::Socket;

/// Window for one connection and one stream, in bytes: no response of a benchmark waits for flow control.
const WINDOW_BYTES: u32 = 1 << 24;
/// A message's prefix: one byte "not compressed", four bytes length.
const PREFIX_BYTES: usize = 5;

/// One HTTP/2 connection to a member; clones share it.
#[derive(Clone)]
pub(crate) struct Connection {
    sender: SendRequest<Bytes>,
    put: Uri,
    range: Uri,
    txn: Uri,
    watch: Uri,
}

/// The messages of a response.
pub(crate) struct Responses {
    body: RecvStream,
    unread: BytesMut,
    /// Dropping it would cancel a call whose requests have not ended.
    _requests: SendStream<Bytes>,
}

fn frame(message: &impl Message) -> Result<Bytes> {
    let length = message.encoded_len();
    let mut frame = BytesMut::with_capacity(PREFIX_BYTES + length);
    frame.put_u8(0);
    frame.put_u32(u32::try_from(length)?);
    message.encode(&mut frame)?;
    Ok(frame.freeze())
}

fn put_op(key: Bytes, value: &Bytes) -> RequestOp {
    RequestOp { put: Some(PutRequest { key, value: value.clone() }), range: None }
}

impl Connection {
    /// Connects to `host:port`. The connection is driven by a task on the current `LocalSet`.
    pub(crate) async fn open(address: &str) -> Result<Self> {
        let stream = TcpStream::connect(address).await.with_context(|| format!("connect to {address}"))?;
        stream.set_nodelay(true)?;
        let socket = Socket::new(stream);
        let (sender, connection) = h2::client::Builder::new()
            .initial_window_size(WINDOW_BYTES)
            .initial_connection_window_size(WINDOW_BYTES)
            .enable_push(false)
            .handshake(socket.clone())
            .await
            .with_context(|| format!("HTTP/2 handshake with {address}"))?;
        tokio::task::spawn_local(async move {
            if let Err(error) = socket.drive(connection).await {
                eprintln!("connection lost: {error}");
            }
        });
        let uri = |method: &str| format!("http://{address}/etcdserverpb.{method}").parse();
        Ok(Self {
            sender,
            put: uri("KV/Put")?,
            range: uri("KV/Range")?,
            txn: uri("KV/Txn")?,
            watch: uri("Watch/Watch")?,
        })
    }

    /// Sets a key.
    pub(crate) async fn put(&self, key: Bytes, value: Bytes) -> Result<()> {
        self.unary::<PutResponse>(&self.put, &PutRequest { key, value }).await.map(drop)
    }

    /// Sets different keys to the same value, in one transaction.
    pub(crate) async fn put_all(&self, keys: impl Iterator<Item = Bytes>, value: &Bytes) -> Result<()> {
        let txn = TxnRequest { success: keys.map(|key| put_op(key, value)).collect(), ..TxnRequest::default() };
        let response: TxnResponse = self.unary(&self.txn, &txn).await?;
        ensure!(response.succeeded, "a transaction without comparisons did not succeed");
        Ok(())
    }

    /// Kubernetes' update: sets a key if it has this mod revision, and reads it otherwise. Returns whether the key was
    /// set, and its mod revision now.
    pub(crate) async fn compare_and_put(&self, key: Bytes, expected: i64, value: &Bytes) -> Result<(bool, i64)> {
        let read = RangeRequest { key: key.clone(), ..RangeRequest::default() };
        let txn = TxnRequest {
            compare: vec![Compare { target: TARGET_MOD, key: key.clone(), mod_revision: Some(expected) }],
            success: vec![put_op(key, value)],
            failure: vec![RequestOp { range: Some(read), put: None }],
        };
        let response: TxnResponse = self.unary(&self.txn, &txn).await?;
        if response.succeeded {
            return Ok((true, response.header.revision));
        }
        let range = response.responses.first().and_then(|op| op.range.as_ref()).context("no range in a failed txn")?;
        Ok((false, range.kvs.first().map_or(0, |record| record.mod_revision)))
    }

    pub(crate) async fn range(&self, request: &RangeRequest) -> Result<RangeResponse> {
        self.unary(&self.range, request).await
    }

    /// Opens a stream, and asks for `watchers` watchers of a range on it.
    pub(crate) async fn watch(&self, range: WatchCreateRequest, watchers: usize) -> Result<Responses> {
        let (response, mut requests) = self.call(&self.watch).await?;
        requests.send_data(frame(&WatchRequest { create: range })?.repeat(watchers).into(), false)?;
        Responses::open(response, requests).await
    }

    async fn call(&self, uri: &Uri) -> Result<(ResponseFuture, SendStream<Bytes>)> {
        let mut request = Request::new(());
        *request.method_mut() = Method::POST;
        *request.uri_mut() = uri.clone();
        request.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
        request.headers_mut().insert(header::TE, HeaderValue::from_static("trailers"));
        Ok(self.sender.clone().ready().await?.send_request(request, false)?)
    }

    async fn unary<R: Message + Default>(&self, uri: &Uri, message: &impl Message) -> Result<R> {
        let (response, mut requests) = self.call(uri).await?;
        requests.send_data(frame(message)?, true)?;
        let mut responses = Responses::open(response, requests).await?;
        let message = responses.next().await?.context("a response without a message")?;
        ensure!(responses.next::<R>().await?.is_none(), "a response with two messages");
        Ok(message)
    }
}

impl Responses {
    async fn open(response: ResponseFuture, requests: SendStream<Bytes>) -> Result<Self> {
        let response = response.await?;
        if let Some(status) = response.headers().get("grpc-status") {
            // A response without a body carries its status here.
            bail!("grpc-status {status:?}: {:?}", response.headers().get("grpc-message"));
        }
        Ok(Self { body: response.into_body(), unread: BytesMut::new(), _requests: requests })
    }

    /// The next message; `None` once the call has ended with the status OK.
    pub(crate) async fn next<R: Message + Default>(&mut self) -> Result<Option<R>> {
        loop {
            if let Some(mut prefix) = self.unread.get(..PREFIX_BYTES) {
                ensure!(prefix.get_u8() == 0, "a compressed message");
                let end = PREFIX_BYTES + prefix.get_u32() as usize;
                if self.unread.len() >= end {
                    return Ok(Some(R::decode(self.unread.split_to(end).freeze().slice(PREFIX_BYTES..))?));
                }
                self.unread.reserve(end - self.unread.len());
            }
            let Some(part) = self.body.data().await.transpose()? else { break };
            self.body.flow_control().release_capacity(part.len())?;
            self.unread.extend_from_slice(&part);
        }
        let trailers = self.body.trailers().await?.context("a response without trailers")?;
        let status = trailers.get("grpc-status").map(HeaderValue::as_bytes);
        ensure!(status == Some(b"0"), "grpc-status {status:?}: {:?}", trailers.get("grpc-message"));
        ensure!(self.unread.is_empty(), "a truncated message");
        Ok(None)
    }
}
