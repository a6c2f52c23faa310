//! A TCP proxy between clients and a node, with which a test can delay, split or drop responses.

use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};

/// Starts a proxy and returns its URL. `answer` relays the node's responses; the connection closes when it returns.
pub(crate) async fn proxy<F, W>(node: &str, answer: F) -> String
where
    F: Fn(OwnedReadHalf, OwnedWriteHalf) -> W + Send + 'static,
    W: Future<Output = ()> + Send + 'static,
{
    let node = node.trim_start_matches("http://").to_owned();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    tokio::spawn(async move {
        while let Ok((from, _)) = listener.accept().await {
            let to = TcpStream::connect(&node).await.unwrap();
            let ((mut reader, writer), (back, mut there)) = (from.into_split(), to.into_split());
            let answering = answer(back, writer);
            tokio::spawn(async move {
                tokio::select! {
                    _ = tokio::io::copy(&mut reader, &mut there) => {}
                    () = answering => {}
                }
            });
        }
    });
    url
}
