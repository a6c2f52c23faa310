//! One client: a loop that sends the next request when the last one was answered, and checks each response.

use std::hash::{BuildHasher, RandomState};
use std::rc::Rc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use etcd_client::{
    Client, Compare, CompareOp, GetOptions, KeyValue, KvClient, PutOptions, ResponseHeader, Txn, TxnOp, TxnOpResponse,
};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use tonic::Code;

use crate::{Kind, Load, objects};

/// One write for this many operations in the mixed load.
const MIXED_ONE_WRITE_IN: u32 = 10;
/// The objects in a page of a list: the default of Kubernetes' clients.
const PAGE_KEYS: i64 = 500;
const RETRY_PAUSE: Duration = Duration::from_millis(20);
/// How long a request is sent again.
const RETRY_TIME_MAX: Duration = Duration::from_secs(180);

/// Whether the server rejected the request for overload, or did not complete it in time.
pub(crate) fn is_transient(error: &anyhow::Error) -> bool {
    let Some(etcd_client::Error::GRpcStatus(status)) = error.downcast_ref() else { return false };
    let message = status.message();
    // A failed connection is `Unavailable` too, but has a source.
    let is_from_server = std::error::Error::source(status).is_none();
    is_from_server && matches!(status.code(), Code::Unavailable | Code::DeadlineExceeded)
        || message.contains("too many requests")
        || message.contains("deadline exceeded")
}

fn revision_of(header: Option<&ResponseHeader>) -> Result<i64> {
    Ok(header.context("a response has no header")?.revision())
}

/// The position of a list in progress.
struct Cursor {
    key: Vec<u8>,
    revision: i64,
    /// The objects that are left, if that is known.
    left: Option<i64>,
}

pub(crate) struct Worker {
    load: Rc<Load>,
    number: usize,
    kv: KvClient,
    random: SmallRng,
    cursor: Option<Cursor>,
}

impl Worker {
    pub(crate) fn new(load: Rc<Load>, number: usize, connection: &Client) -> Self {
        let options = &load.options;
        // Early pages count more keys. Clients start at different places, so that a short run has all kinds.
        let first = objects::NAMESPACES * (2 * number + 1) / (2 * options.clients.get());
        let key = objects::namespace(&options.prefix, first).into();
        let cursor = (!options.once).then_some(Cursor { key, revision: 0, left: None });
        // With a fixed seed, a run would read the keys that the previous run has left in the caches.
        let random = SmallRng::seed_from_u64(RandomState::new().hash_one(number));
        Self { load, number, kv: connection.kv_client().max_decoding_message_size(usize::MAX), random, cursor }
    }

    pub(crate) async fn run(mut self) -> Result<()> {
        let load = Rc::clone(&self.load);
        let clients = load.options.clients.get() as f64;
        let pause = load.options.rate.map(|rate| Duration::from_secs_f64(clients / f64::from(rate.get())));
        let mut due = Instant::now() + pause.unwrap_or_default().mul_f64(self.number as f64 / clients);
        while let Some(object) = self.next_object().filter(|_| !load.is_stopped.get()) {
            if let Some(pause) = pause {
                tokio::time::sleep_until(due.into()).await;
                due += pause;
            }
            self.complete(object, Instant::now()).await?;
            if load.options.once && self.cursor.is_none() {
                break;
            }
        }
        Ok(())
    }

    /// Sends the one request that arrived at `due`.
    pub(crate) async fn run_once(mut self, due: Instant) -> Result<()> {
        let object = self.next_object().context("the load has no object left")?;
        self.complete(object, due).await
    }

    /// Sends a request until it succeeds, and records the time since `started`.
    async fn complete(&mut self, object: usize, started: Instant) -> Result<()> {
        let items = loop {
            match self.request(object).await {
                Err(error) if is_transient(&error) && started.elapsed() < RETRY_TIME_MAX => {
                    self.load.tally.borrow_mut().retries += 1;
                    tokio::time::sleep(RETRY_PAUSE).await;
                }
                result => break result?,
            }
        };
        let endpoint = self.number % self.load.options.connections % self.load.options.endpoint.len();
        self.load.tally.borrow_mut().record(endpoint, started.elapsed(), items);
        Ok(())
    }

    /// The number of the object for the next request. `None` when all objects are filled.
    fn next_object(&mut self) -> Option<usize> {
        let Load { options, next_to_fill, .. } = &*self.load;
        let (keys, clients) = (options.keys.get(), options.clients.get());
        let object = match options.kind {
            Kind::Fill => next_to_fill.replace(next_to_fill.get() + options.batch.get()),
            // No two clients update the same object.
            Kind::Cas => self.number + clients * self.random.random_range(0..(keys - self.number).div_ceil(clients)),
            _ => self.random.random_range(0..keys),
        };
        (object < keys).then_some(object)
    }

    /// Returns the number of objects written, read or listed, or of events delivered.
    async fn request(&mut self, object: usize) -> Result<usize> {
        match self.load.options.kind {
            Kind::Fill => self.fill(object).await,
            Kind::Put => self.put(object).await,
            Kind::Mixed if self.random.random_ratio(1, MIXED_ONE_WRITE_IN) => self.put(object).await,
            Kind::Get | Kind::Mixed => self.get(object).await,
            Kind::Cas => self.update(object).await,
            Kind::List => self.next_page().await,
            Kind::Watch => {
                let value = self.value();
                self.load.watchers.put(&mut self.kv, self.number, value).await
            }
        }
    }

    fn key(&self, object: usize) -> String {
        objects::key(&self.load.options.prefix, object)
    }

    fn value(&mut self) -> Vec<u8> {
        let options = &self.load.options;
        let mut value = vec![0; options.value_size];
        self.random.fill(&mut value[options.value_size * usize::from(options.compressible) / 100..]);
        value
    }

    fn check_values(&self, records: &[KeyValue], count: usize) -> Result<usize> {
        let size = self.load.options.value_size;
        ensure!(records.len() == count, "a read returned {} objects instead of {count}", records.len());
        ensure!(records.iter().all(|record| record.value().len() == size), "a value does not have {size} bytes");
        Ok(count)
    }

    async fn fill(&mut self, first: usize) -> Result<usize> {
        let options = &self.load.options;
        let objects = first..options.keys.get().min(first + options.batch.get());
        let lease = PutOptions::new().with_lease(options.lease);
        let puts = objects.clone().map(|object| TxnOp::put(self.key(object), self.value(), Some(lease.clone())));
        let txn = Txn::new().and_then(puts.collect::<Vec<_>>());
        let revision = revision_of(self.kv.txn(txn).await?.header())?;
        objects.clone().for_each(|object| self.load.revisions.set(object, revision));
        Ok(objects.len())
    }

    async fn put(&mut self, object: usize) -> Result<usize> {
        let (key, value) = (self.key(object), self.value());
        let revision = revision_of(self.kv.put(key, value, None).await?.header())?;
        self.load.revisions.set(object, revision);
        Ok(1)
    }

    async fn get(&mut self, object: usize) -> Result<usize> {
        let response = self.kv.get(self.key(object), None).await?;
        self.check_values(response.kvs(), 1)
    }

    async fn update(&mut self, object: usize) -> Result<usize> {
        let key = self.key(object);
        loop {
            let expected = self.load.revisions.get(object);
            let txn = Txn::new()
                .when([Compare::mod_revision(&*key, CompareOp::Equal, expected)])
                .and_then([TxnOp::put(&*key, self.value(), None)])
                .or_else([TxnOp::get(&*key, None)]);
            let response = self.kv.txn(txn).await?;
            if response.succeeded() {
                self.load.revisions.set(object, revision_of(response.header())?);
                return Ok(1);
            }
            let Some(TxnOpResponse::Get(read)) = response.op_responses().pop() else {
                bail!("a failed comparison of {key} returned no read");
            };
            let current = read.kvs().first().map_or(0, KeyValue::mod_revision);
            ensure!(current != expected, "a comparison failed, although {key} has the mod revision {expected}");
            self.load.revisions.set(object, current);
            self.load.tally.borrow_mut().conflicts += 1;
        }
    }

    /// Reads the next page of a list as Kubernetes does: after the last key, at the revision of the first page.
    async fn next_page(&mut self) -> Result<usize> {
        let (prefix, keys) = (self.load.options.prefix.as_bytes(), self.load.options.keys.get() as i64);
        let start = Cursor { key: prefix.into(), revision: 0, left: Some(keys) };
        let cursor = self.cursor.as_ref().unwrap_or(&start);
        let range = GetOptions::new().with_range([prefix, b"\xff"].concat()).with_limit(PAGE_KEYS);
        let page = self.kv.get(cursor.key.clone(), Some(range.with_revision(cursor.revision))).await?;
        let left = cursor.left.unwrap_or(page.count());
        ensure!(page.count() == left, "a page counts {} objects instead of {left}", page.count());
        ensure!(page.more() == (left > PAGE_KEYS), "a page has more = {} with {left} objects left", page.more());
        let revision = if cursor.revision == 0 { revision_of(page.header())? } else { cursor.revision };
        let next_key = page.kvs().last().filter(|_| page.more()).map(|last| [last.key(), b"\0"].concat());
        self.cursor = next_key.map(|key| Cursor { key, revision, left: Some(left - PAGE_KEYS) });
        self.check_values(page.kvs(), left.min(PAGE_KEYS) as usize)
    }
}
