//! Watchers of one prefix. Each writer has one key there, and writes it again once every watcher has received the change.

use std::cell::Cell;

use anyhow::{Context, Result, ensure};
use etcd_client::{Client, KvClient, WatchOptions, WatchStream};
use tokio::sync::Notify;

const PREFIX: &str = "watched/";

/// Opens a stream with one watcher.
pub(crate) async fn open(connection: &Client) -> Result<WatchStream> {
    let mut stream = connection.watch_client().watch(PREFIX, Some(WatchOptions::new().with_prefix())).await?;
    let response = stream.message().await?.context("a watch stream ended")?;
    ensure!(response.created() && !response.canceled(), "a watcher was not created: {}", response.cancel_reason());
    Ok(stream)
}

/// Counts the deliveries of each writer's latest change.
pub(crate) struct Watchers {
    count: usize,
    deliveries: Vec<(Cell<usize>, Notify)>,
}

impl Watchers {
    pub(crate) fn new(count: usize, writers: usize) -> Self {
        Self { count, deliveries: (0..writers).map(|_| Default::default()).collect() }
    }

    /// Writes the key of a writer, and waits until every watcher has received the change. Returns their number.
    pub(crate) async fn put(&self, kv: &mut KvClient, writer: usize, value: Vec<u8>) -> Result<usize> {
        kv.put(format!("{PREFIX}{writer}"), value, None).await?;
        self.deliveries[writer].1.notified().await;
        Ok(self.count)
    }

    pub(crate) async fn receive(&self, mut stream: WatchStream) -> Result<()> {
        let mut last_revision = 0;
        loop {
            let response = stream.message().await?.context("a watch stream ended")?;
            ensure!(!response.canceled(), "a watcher was canceled: {}", response.cancel_reason());
            for event in response.events() {
                let record = event.kv().context("an event has no key")?;
                ensure!(record.mod_revision() > last_revision, "an event was repeated or out of order");
                last_revision = record.mod_revision();
                let writer: usize = record.key_str()?.trim_start_matches(PREFIX).parse()?;
                let (received, complete) = self.deliveries.get(writer).context("an event of an unknown key")?;
                received.set((received.get() + 1) % self.count);
                if received.get() == 0 {
                    complete.notify_one();
                }
            }
        }
    }
}
