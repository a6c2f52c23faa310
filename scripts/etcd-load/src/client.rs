//! One client: a loop that sends the next request when the last one was answered, and checks each response.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};

use crate::messages::RangeRequest;
use crate::rpc::Connection;
use crate::watch::Watchers;
use crate::{Kind, Options, Tally};

/// One write for this many operations in the mixed load.
const MIXED_ONE_WRITE_IN: u32 = 10;
/// The objects in a page of a list: the default of Kubernetes' clients.
const PAGE_KEYS: i64 = 500;
/// The keys that each client of the compare-and-put load updates.
const OWN_KEYS: usize = 16;

pub(crate) struct Client {
    options: Options,
    number: usize,
    connection: Connection,
    random: SmallRng,
    value: Bytes,
    /// For `Cas`: the mod revisions of this client's keys.
    revisions: [i64; OWN_KEYS],
    /// For `List`: the request for the next page, and the number of objects that are left.
    page: Option<(RangeRequest, i64)>,
    watchers: Option<Rc<Watchers>>,
}

fn key(number: u32) -> Bytes {
    format!("bench/{number:010}").into()
}

/// The request for the first page of a list, and the number of its objects.
fn list_from(first: u32, keys: u32) -> (RangeRequest, i64) {
    let request = RangeRequest { key: key(first), range_end: key(keys), limit: PAGE_KEYS, ..Default::default() };
    (request, (keys - first).into())
}

impl Client {
    pub(crate) fn new(options: Options, number: usize, connection: Connection, watchers: Option<Rc<Watchers>>) -> Self {
        let mut random = SmallRng::seed_from_u64(number as u64);
        let mut value = vec![0; options.value_size];
        random.fill(&mut value[..]);
        // Early pages count more keys. Clients start their first list at different places, so that a short run has all kinds.
        let skipped = u64::from(options.keys) * (2 * number as u64 + 1) / (2 * options.clients as u64);
        let page = Some(list_from(skipped as u32, options.keys));
        Self { options, number, connection, random, value: value.into(), revisions: [0; OWN_KEYS], page, watchers }
    }

    /// Reads the mod revisions that the compare-and-put load starts from.
    pub(crate) async fn prepare(&mut self) -> Result<()> {
        for index in (0..OWN_KEYS).filter(|_| self.options.kind == Kind::Cas) {
            let found = self.connection.range(&RangeRequest { key: self.own_key(index), ..Default::default() }).await?;
            self.revisions[index] = found.kvs.first().map_or(0, |record| record.mod_revision);
        }
        Ok(())
    }

    /// Runs until `end`. Requests that finish before `begin` are not counted.
    pub(crate) async fn run(mut self, begin: Instant, end: Instant, tally: Rc<RefCell<Tally>>) {
        let Options { kind, keys, batch, passes, clients, rate, .. } = self.options;
        let batches = (0..passes).flat_map(|_| (0..keys).step_by(batch as usize));
        let mut to_fill = batches.skip(self.number).step_by(clients);
        let pause = rate.map(|rate| Duration::from_secs_f64(clients as f64 / f64::from(rate)));
        let mut due = Instant::now() + pause.unwrap_or_default().mul_f64(self.number as f64 / clients as f64);
        loop {
            if let Some(pause) = pause {
                tokio::time::sleep_until(due.into()).await;
                due += pause;
            }
            let started = Instant::now();
            let result = match kind {
                Kind::Fill => match to_fill.next() {
                    Some(first) => self.fill(first..keys.min(first.saturating_add(batch))).await,
                    None => return,
                },
                _ if started >= end => return,
                _ => self.request().await,
            };
            let ended = Instant::now();
            match result {
                Ok(items) if (begin..=end).contains(&ended) => tally.borrow_mut().record(ended - started, items),
                Ok(_) => {}
                Err(error) => tally.borrow_mut().record_error(&error),
            }
        }
    }

    /// Sends one request. Returns the number of objects listed or of events delivered, and 1 for other loads.
    async fn request(&mut self) -> Result<u64> {
        if let Some(watchers) = &self.watchers {
            return watchers.put(&self.connection, self.number, &self.value).await;
        }
        let kind = self.options.kind;
        let is_write = kind == Kind::Put || kind == Kind::Mixed && self.random.random_ratio(1, MIXED_ONE_WRITE_IN);
        let number = self.random.random_range(0..self.options.keys);
        match kind {
            Kind::List => return self.next_page().await,
            Kind::Cas => self.compare_and_put().await?,
            _ if is_write => self.connection.put(key(number), self.value.clone()).await?,
            _ => {
                let request =
                    RangeRequest { key: key(number), serializable: kind == Kind::Stale, ..Default::default() };
                let found = self.connection.range(&request).await?.kvs.pop();
                ensure!(found.is_some_and(|found| found.value.len() == self.value.len()), "a read found no value");
            }
        }
        Ok(1)
    }

    async fn fill(&self, numbers: std::ops::Range<u32>) -> Result<u64> {
        match numbers.len() {
            1 => self.connection.put(key(numbers.start), self.value.clone()).await?,
            _ => self.connection.put_all(numbers.map(key), &self.value).await?,
        }
        Ok(1)
    }

    fn own_key(&self, index: usize) -> Bytes {
        key((self.number * OWN_KEYS + index) as u32)
    }

    async fn compare_and_put(&mut self) -> Result<()> {
        let index = self.random.random_range(0..OWN_KEYS);
        let (succeeded, revision) =
            self.connection.compare_and_put(self.own_key(index), self.revisions[index], &self.value).await?;
        self.revisions[index] = revision;
        ensure!(succeeded, "a comparison failed, although no other client writes the key");
        Ok(())
    }

    /// Reads the next page of a list as Kubernetes does: after the last key, at the revision of the first page.
    async fn next_page(&mut self) -> Result<u64> {
        let (mut request, left) = self.page.take().unwrap_or_else(|| list_from(0, self.options.keys));
        let page = self.connection.range(&request).await?;
        let listed = left.min(PAGE_KEYS);
        ensure!(page.count == left, "a page counts {} objects instead of {left}", page.count);
        ensure!(page.kvs.len() as i64 == listed && page.more == (left > listed), "a page has the wrong length");
        ensure!(page.kvs.iter().all(|record| record.value.len() == self.value.len()), "a page has a wrong value");
        if page.more {
            request.key = [&page.kvs.last().context("an empty page")?.key[..], b"\0"].concat().into();
            if request.revision == 0 {
                request.revision = page.header.revision;
            }
            self.page = Some((request, left - listed));
        }
        Ok(listed as u64)
    }
}
