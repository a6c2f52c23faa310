//! Watchers of one prefix. Each writer has one key there, and writes it again once every watcher has received the change.

use std::cell::Cell;
use std::collections::HashMap;
use std::rc::Rc;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use tokio::sync::Notify;

use crate::messages::{WatchCreateRequest, WatchResponse};
use crate::rpc::{Connection, Responses};

const PREFIX: &str = "watched/";
const PREFIX_END: &str = "watched0";

/// Counts the deliveries of each writer's latest change.
pub(crate) struct Watchers {
    count: usize,
    deliveries: Vec<(Cell<usize>, Notify)>,
}

impl Watchers {
    /// Creates `count` watchers, `per_stream` on each stream, with the streams spread over the connections.
    pub(crate) async fn start(
        connections: &[Connection],
        count: usize,
        per_stream: usize,
        writers: usize,
    ) -> Result<Rc<Self>> {
        let this = Rc::new(Self { count, deliveries: (0..writers).map(|_| Default::default()).collect() });
        for (first, connection) in (0..count).step_by(per_stream).zip(connections.iter().cycle()) {
            let watchers = per_stream.min(count - first);
            let range = WatchCreateRequest { key: PREFIX.into(), range_end: PREFIX_END.into() };
            let mut responses = connection.watch(range, watchers).await?;
            for _ in 0..watchers {
                let response: WatchResponse = responses.next().await?.context("a watch stream ended")?;
                ensure!(response.created && !response.canceled, "a watcher was not created");
            }
            let this = Rc::clone(&this);
            tokio::task::spawn_local(async move {
                // The writers then wait in vain, which fails the run.
                if let Err(error) = this.receive(responses).await {
                    eprintln!("a watch failed: {error:#}");
                }
            });
        }
        Ok(this)
    }

    /// Writes the key of a writer, and waits until every watcher has received the change. Returns their number.
    pub(crate) async fn put(&self, connection: &Connection, writer: usize, value: &Bytes) -> Result<u64> {
        connection.put(format!("{PREFIX}{writer}").into(), value.clone()).await?;
        self.deliveries[writer].1.notified().await;
        Ok(self.count as u64)
    }

    async fn receive(&self, mut responses: Responses) -> Result<()> {
        let mut revisions = HashMap::new();
        loop {
            let response: WatchResponse = responses.next().await?.context("the stream ended")?;
            ensure!(!response.canceled, "the watcher was canceled");
            let last = revisions.entry(response.watch_id).or_insert(0);
            for event in response.events {
                ensure!(event.kv.mod_revision > *last, "an event was repeated or out of order");
                *last = event.kv.mod_revision;
                let writer = std::str::from_utf8(&event.kv.key)?.trim_start_matches(PREFIX).parse::<usize>()?;
                let (received, complete) = self.deliveries.get(writer).context("an event of an unknown key")?;
                received.set((received.get() + 1) % self.count);
                if received.get() == 0 {
                    complete.notify_one();
                }
            }
        }
    }
}
