//! Calls with the invalid `:authority` of etcd's older Go clients. No HTTP/2 library sends it, so the frames are
//! written here.

use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::support;

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;

/// An HPACK reference to the newest dynamic table entry, which is the previous `:authority`.
const REPEATED_AUTHORITY: &[u8] = &[0x80 | 62];
/// `http://a`, `https://www.example.com` and `#i` in Huffman code, two values as text, and the socket
/// path `/a` as text and in Huffman code.
const INVALID_AUTHORITIES: [&[u8]; 7] = [
    b"\x41\x86\x9d\x29\xae\xe3\x0c\x0f",
    b"\x41\x91\x9d\x29\xad\x17\x18\x63\xc7\x8f\x0b\x97\xc8\xe9\xae\x82\xae\x43\xd3",
    b"\x41\x83\xff\xa3\x7f",
    b"\x41\x08http://a",
    b"\x41\x15#initially=[http://a]",
    b"\x41\x02/a",
    b"\x41\x82\x60\x7f",
];

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    [&(payload.len() as u32).to_be_bytes()[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

struct Connection {
    socket: TcpStream,
    next_stream: u32,
    /// How many bytes are written at a time.
    chunk_bytes: usize,
}

impl Connection {
    async fn open(url: &str, chunk_bytes: usize) -> Self {
        let mut socket = TcpStream::connect(url.trim_start_matches("http://")).await.unwrap();
        socket.set_nodelay(true).unwrap();
        socket.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").await.unwrap();
        socket.write_all(&frame(SETTINGS, 0, 0, &[])).await.unwrap();
        Self { socket, next_stream: 1, chunk_bytes }
    }

    /// Calls `Status` with this encoded field. Returns whether a message came back, instead of a reset.
    async fn is_served(&mut self, authority: &[u8]) -> bool {
        let stream = self.next_stream;
        self.next_stream += 2;
        let post_and_path = b"\x83\x86\x04\x20/etcdserverpb.Maintenance/Status";
        let block = [post_and_path, authority, b"\x0f\x10\x10application/grpc"].concat();
        let request = [frame(HEADERS, END_HEADERS, stream, &block), frame(DATA, END_STREAM, stream, &[0; 5])].concat();
        for chunk in request.chunks(self.chunk_bytes) {
            self.socket.write_all(chunk).await.unwrap();
            tokio::task::yield_now().await;
        }
        tokio::time::timeout(Duration::from_secs(60), self.response(stream)).await.expect("a response") == DATA
    }

    async fn response(&mut self, stream: u32) -> u8 {
        loop {
            let length_and_kind = self.socket.read_u32().await.unwrap();
            let (_flags, id) = (self.socket.read_u8().await.unwrap(), self.socket.read_u32().await.unwrap());
            self.socket.read_exact(&mut vec![0; (length_and_kind >> 8) as usize]).await.unwrap();
            if id == stream && [DATA, RST_STREAM].contains(&(length_and_kind as u8)) {
                return length_and_kind as u8;
            }
        }
    }
}

#[apply(one_worker_test!)]
async fn a_request_with_the_invalid_authority_header_of_an_older_go_client_is_served() {
    let node = support::single_node().await;
    for authority in INVALID_AUTHORITIES {
        for chunk_bytes in [1, 4_096] {
            let mut connection = Connection::open(&node.url, chunk_bytes).await;
            for field in [authority, REPEATED_AUTHORITY, authority] {
                assert!(connection.is_served(field).await, "{field:x?} in chunks of {chunk_bytes} bytes");
            }
        }
    }
}

#[apply(one_worker_test!)]
async fn a_stream_with_an_invalid_authority_header_not_known_from_go_clients_is_reset() {
    let node = support::single_node().await;
    let mut connection = Connection::open(&node.url, 4_096).await;
    assert!(connection.is_served(INVALID_AUTHORITIES[0]).await);
    assert!(!connection.is_served(b"\x41\x03a/b").await);
    assert!(connection.is_served(b"\x41\x09localhost").await);
}
