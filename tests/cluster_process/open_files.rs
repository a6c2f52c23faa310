//! With more clients than the open file limit allows, a node rejects clients and keeps its storage working.
//!
//! `disk_failures` covers a limit that is too low to start.

use std::collections::BTreeSet;

use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::cluster_process::process::{Cluster, Member, PATIENCE, Settings, files};

/// The soft limit is too low for the node's data, so the node has to raise it to the hard limit.
const FEW_FILES: &str = "ulimit -Sn 60; ulimit -Hn 256";

/// More clients than the hard limit.
const CLIENTS: usize = 300;

/// A quarter of a log file, which has 128 KiB here.
const VALUE_BYTES: usize = 32 * 1024;
const WRITES: usize = 60;

/// Requests `/healthz`. Returns the connection if the node keeps it open.
async fn idle_client(node: &Member) -> Option<TcpStream> {
    let mut stream = TcpStream::connect(&node.client_addr).await.ok()?;
    stream.write_all(b"GET /healthz HTTP/1.1\r\nhost: x\r\n\r\n").await.ok()?;
    let mut answer = [0; 1024];
    let read = tokio::time::timeout(PATIENCE, stream.read(&mut answer)).await.expect("an answer or an end").ok()?;
    let answer = String::from_utf8_lossy(&answer[..read]).to_lowercase();
    (answer.starts_with("http/1.1 200") && !answer.contains("connection: close")).then_some(stream)
}

fn log_files(node: &Member) -> BTreeSet<std::path::PathBuf> {
    files(&node.dir.join("log")).into_iter().collect()
}

#[apply(concurrent_test!)]
async fn idle_connections_do_not_exhaust_the_file_descriptors_that_storage_needs() {
    quorate::internals::host::files::raise_limit();
    let mut settings = Settings::flags(&["--snapshot-log-bytes", "512KiB"]);
    settings.prelude = Some(FEW_FILES.into());
    let mut cluster = Cluster::start(&settings).await;
    cluster.ready().await;
    assert!(cluster.nodes[0].logs().contains("LimitNOFILE"), "{}", cluster.nodes[0].logs());

    // An established client keeps its connection slot. Use one raw connection, because a pool may open a second one.
    let stream = TcpStream::connect(&cluster.nodes[0].client_addr).await.unwrap();
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await.unwrap();
    tokio::spawn(connection);
    let value = Bytes::from(vec![b'x'; VALUE_BYTES]);
    let mut put = async |number: usize| {
        let request = http::Request::put(format!("/v1/kv/many/{number}")).header("host", "x");
        sender.ready().await.unwrap();
        let answer = sender.send_request(request.body(Full::new(value.clone())).unwrap()).await.unwrap();
        let status = answer.status();
        let body = answer.into_body().collect().await.unwrap().to_bytes();
        assert_eq!(status, 201, "{}", body.escape_ascii());
    };
    put(0).await;
    let mut held = Vec::new();
    for node in &cluster.nodes {
        let before = held.len();
        for _ in 0..CLIENTS {
            held.extend(idle_client(node).await);
        }
        println!("{} holds {} idle clients", node.name, held.len() - before);
        assert!((8..CLIENTS).contains(&(held.len() - before)), "{}", held.len() - before);
    }
    let before: Vec<_> = cluster.nodes.iter().map(log_files).collect();
    for number in 1..WRITES {
        put(number).await;
    }
    for (node, before) in cluster.nodes.iter().zip(before) {
        assert!(log_files(node).difference(&before).count() >= 4, "{} began few files", node.name);
    }
    // Health checks still get through.
    cluster.ready().await;
    drop(held);
    cluster.converged().await;
    for node in &mut cluster.nodes {
        assert!(node.is_running(), "{}", node.logs());
    }
}
