//! Members with nearly full disks: writes that add data are rejected once no majority has free space.

use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use quorate::internals::transport::{BoxFuture, Channel};
use quorate::types::Selector;

use super::*;

/// The first byte of the peer echo request. Byte `IS_SHORT` of its response is the flag for a nearly full disk.
const ECHO: u8 = 0xF8;
const IS_SHORT: usize = 11;

/// A peer handler whose flag for a nearly full disk is set by the test.
struct Disk(Arc<dyn PeerHandler>, Arc<AtomicBool>);

impl PeerHandler for Disk {
    fn handle(&self, channel: Channel, request: Bytes) -> BoxFuture<'_, Option<Bytes>> {
        let is_echo = request.first() == Some(&ECHO);
        Box::pin(async move {
            let mut answer = self.0.handle(channel, request).await?.to_vec();
            if is_echo {
                answer[IS_SHORT] = self.1.load(Ordering::Relaxed).into();
            }
            Some(answer.into())
        })
    }
}

/// Repeats a put until its result is the wanted one, or the time is up.
async fn until(node: &Node, wanted: impl Fn(&Result<Revision, WriteError>) -> bool) -> Result<Revision, WriteError> {
    let deadline = Node::deadline_in(PATIENCE);
    loop {
        let written = put(node, "k", "v").await;
        if wanted(&written) || quorate::internals::clock::now() > deadline {
            return written;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

#[apply(concurrent_test!)]
async fn puts_stop_while_no_majority_has_disk_space_and_deletes_still_work() {
    let dir = tempfile::tempdir().unwrap();
    let names = ["n1", "n2", "n3"];
    let (sockets, first) = listeners(&names).await;
    let full = names.map(|_| Arc::new(AtomicBool::new(false)));
    let starting = names.iter().zip(sockets).zip(&full).map(|((name, socket), full)| {
        let full = full.clone();
        start_wrapped(config(dir.path(), name, &first), socket, |handler| Arc::new(Disk(handler, full)))
    });
    let nodes = futures::future::try_join_all(starting).await.unwrap();
    let node = &nodes[0].node;
    put(node, "k", "v").await.unwrap();

    full[1].store(true, Ordering::Relaxed);
    full[2].store(true, Ordering::Relaxed);
    let refused = until(node, Result::is_err).await.unwrap_err();
    assert!(matches!(refused, WriteError::NoRoom { .. }), "{refused}");
    assert!(refused.to_string().contains("n2, n3 have nearly full disks"), "{refused}");
    let delete = Txn { success: vec![TxnOp::Delete { selector: Selector::Key(key("k")) }], ..Txn::default() };
    node.write(delete, Principal::Anonymous, None, Node::deadline_in(PATIENCE)).await.unwrap();

    // One full disk alone does not stop writes.
    full[1].store(false, Ordering::Relaxed);
    until(node, Result::is_ok).await.unwrap();
    for node in nodes {
        node.stop().await;
    }
}
