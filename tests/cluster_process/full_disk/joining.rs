//! Members that join by replaying the leader's log.

use std::time::Duration;

use rand::RngExt as _;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

use super::*;
use crate::cluster_process::process::address;

/// Passes 1.6 MB/s to `target`, so that a replay spans several measurements of the disk.
async fn relay_slowly(listener: TcpListener, target: String) {
    let mut connections = JoinSet::<std::io::Result<()>>::new();
    loop {
        let (mut caller, target) = (listener.accept().await.unwrap().0, target.clone());
        connections.spawn(async move {
            let mut callee = TcpStream::connect(target).await?;
            let ((mut requests, mut to_caller), (mut responses, mut to_callee)) = (caller.split(), callee.split());
            let forward = async {
                let mut chunk = vec![0; 16 * 1024];
                while let bytes @ 1.. = requests.read(&mut chunk).await? {
                    to_callee.write_all(&chunk[..bytes]).await?;
                    sleep(Duration::from_secs_f64(bytes as f64 / 1.6e6)).await;
                }
                to_callee.shutdown().await
            };
            tokio::try_join!(forward, tokio::io::copy(&mut responses, &mut to_caller)).map(drop)
        });
    }
}

fn reserves_catch_up(node: &Member) -> bool {
    node.dir.join("log/reserves-catch-up").exists()
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_joining_member_reserves_space_for_a_catch_up_only_if_all_the_data_is_small_for_its_disk() {
    let cluster = start(0).await;
    let mut value = vec![0; WRITE_BYTES];
    for number in 0..DISK_BYTES / 3 / WRITE_BYTES {
        SmallRng::seed_from_u64(number as u64).fill(&mut value[..]);
        let put = http().put(cluster.nodes[0].url(&format!("/v1/kv/{number}"))).body(value.clone());
        assert!(send_across_elections(put).await.0 < 300);
    }

    let (listener, mut small) = (TcpListener::bind(address()).await.unwrap(), cluster.later("small", &[]));
    small.advertised = listener.local_addr().unwrap().to_string();
    let mut relay = JoinSet::new();
    relay.spawn(relay_slowly(listener, small.peer_addr.clone()));
    // The replay starts below a sixteenth of this disk, and ends at a sixth.
    set_disk_size(&mut small, 2 * DISK_BYTES as u64);
    small.start();
    small.ready().await;

    let mut large = cluster.later("large", &[]);
    large.start();
    until("the reserve on a large disk", async || reserves_catch_up(&large).then_some(())).await;
    assert!(!reserves_catch_up(&small));
}
