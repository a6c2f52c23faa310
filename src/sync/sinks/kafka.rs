//! The sink for Kafka and compatible brokers. The topic must already exist.
//!
//! An event is delivered once all in-sync replicas have it. The events of a key go to one partition, chosen as Kafka's
//! own clients choose it. Status events go to every partition.
//!
//! The client cannot read a topic's settings, so it learns them from rejections. It splits a batch that is too large,
//! and replaces a value that is too large by itself with a `dataref`. It gives status events a key if the topic is
//! compacted.

mod relay;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use rskafka::BackoffConfig;
use rskafka::chrono::DateTime;
use rskafka::client::error::{Error, ProtocolError};
use rskafka::client::partition::{Compression, PartitionClient, UnknownTopicHandling};
use rskafka::client::{Client, ClientBuilder, Credentials, SaslConfig};
use rskafka::record::Record;

use self::relay::Relay;
use super::{EVENT_BYTES_MAX, EVENT_TYPE, server_of};
use crate::clock;
use crate::net::names::Names;
use crate::sync::event::{DELETE, Event, SPEC_VERSION};
use crate::sync::files::SyncFiles;
use crate::tls::ClientTls;
use crate::types::Brokers;
use crate::wire::{SaslMechanism, SyncDeclaration};

/// How long the client retries by itself.
const RETRY_TIME: Duration = Duration::from_secs(5);

/// The most bytes of events in one request: by default, `max.message.bytes` is 1 MiB.
const BATCH_BYTES_MAX: usize = 768 * 1024;
const RECORD_OVERHEAD_BYTES: usize = 100;

/// The client has no timeout of its own. A broker waits up to 30 seconds for the replicas.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(40);

/// The client of a topic.
pub(in crate::sync) struct Kafka {
    client: Client,
    topic: String,
    /// Whether a delete is a record without a value.
    tombstones: bool,
    partitions: Vec<Partition>,
    /// `None` if the client connects by itself.
    relay: Option<Relay>,
}

/// The client of a partition, and the topic's limits as learned from rejected batches.
struct Partition {
    client: PartitionClient,
    batch_bytes_max: usize,
    /// Whether status events get a key. Not by default: consumers may recognize them by the missing key.
    needs_keys: bool,
}

impl Kafka {
    pub(super) async fn connect(
        brokers: &Brokers,
        tombstones: bool,
        declaration: &SyncDeclaration,
        files: &SyncFiles,
    ) -> Result<Self, String> {
        let open = async |builder: ClientBuilder| -> Result<Self, String> {
            let client = with_timeout(builder.build()).await.map_err(|why| format!("Kafka can't be reached: {why}"))?;
            let topic = brokers.name.clone();
            let mut kafka = Self { client, topic, tombstones, partitions: Vec::new(), relay: None };
            kafka.find_partitions().await?;
            Ok(kafka)
        };
        let has_ipv6 = brokers.servers.iter().any(|server| server.host().starts_with('['));
        if !has_ipv6 && let Ok(relay) = Relay::start(Names::system().clone(), server_of(brokers)).await {
            let builder = client_builder(brokers, declaration, files)?.socks5_proxy(relay.address.to_string());
            match open(builder).await {
                Ok(kafka) => return Ok(Self { relay: Some(relay), ..kafka }),
                Err(_) if relay.may_need_ipv6() => {}
                Err(error) => return Err(give_up(&relay, error)),
            }
        }
        open(client_builder(brokers, declaration, files)?).await
    }

    /// Finds the partitions of the topic; there may be more than before.
    async fn find_partitions(&mut self) -> Result<(), String> {
        let wrong = |error: &dyn std::fmt::Display| format!("the Kafka topic {} can't be used: {error}", self.topic);
        let topics = with_timeout(self.client.list_topics()).await.map_err(|why| wrong(&why))?;
        let topic = topics.into_iter().find(|topic| topic.name == self.topic);
        let partitions = topic.map(|topic| topic.partitions).unwrap_or_default();
        if partitions.is_empty() {
            return Err(wrong(&"it does not exist; create it with any number of partitions"));
        }
        if partitions.len() != self.partitions.len() {
            let client = |partition| self.client.partition_client(&self.topic, partition, UnknownTopicHandling::Error);
            let clients = join_all(partitions.into_iter().map(|partition| with_timeout(client(partition)))).await;
            let clients: Vec<_> = clients.into_iter().collect::<Result<_, _>>().map_err(|why| wrong(&why))?;
            let needs_keys = self.tombstones;
            let partition = |client| Partition { client, batch_bytes_max: BATCH_BYTES_MAX, needs_keys };
            self.partitions = clients.into_iter().map(partition).collect();
        }
        Ok(())
    }

    pub(super) async fn send(&mut self, events: &mut Vec<Event>) -> Result<(), String> {
        let sent = self.send_to_partitions(events).await;
        match &self.relay {
            Some(relay) => sent.map_err(|error| give_up(relay, error)),
            None => sent,
        }
    }

    async fn send_to_partitions(&mut self, events: &mut Vec<Event>) -> Result<(), String> {
        if events.iter().any(|event| event.key.is_none()) {
            self.find_partitions().await?;
        }
        let mut queues = vec![Vec::new(); self.partitions.len()];
        for (index, event) in events.iter_mut().enumerate() {
            event.fit(EVENT_BYTES_MAX);
            let own = event.key.as_ref().map(|key| partition_of(key, queues.len()));
            for partition in own.map_or(0..queues.len(), |own| own..own + 1) {
                queues[partition].push((index, event.clone()));
            }
        }
        let mut appends = Vec::new();
        for (partition, queue) in self.partitions.iter_mut().zip(&mut queues) {
            appends.push(partition.append(queue, self.tombstones));
        }
        let results = join_all(appends).await;
        let undelivered: BTreeSet<usize> = queues.iter().flatten().map(|(index, _)| *index).collect();
        let mut indexes = 0_usize..;
        events.retain(|_| indexes.next().is_some_and(|index| undelivered.contains(&index)));
        results.into_iter().enumerate().try_for_each(|(partition, result)| {
            result.map_err(|why| {
                format!("partition {partition} of the topic {} does not accept events: {why}", self.topic)
            })
        })
    }
}

impl Partition {
    /// Appends events in order, in as few batches as possible. Leaves those that may not have been appended in `queue`.
    async fn append(&mut self, queue: &mut Vec<(usize, Event)>, tombstones: bool) -> Result<(), String> {
        while !queue.is_empty() {
            let mut records = Vec::new();
            let mut bytes = 0;
            for (_, event) in queue.iter() {
                let record = record(event, tombstones, self.needs_keys);
                let size = record.approximate_size() + RECORD_OVERHEAD_BYTES;
                if !records.is_empty() && bytes + size > self.batch_bytes_max {
                    break;
                }
                bytes += size;
                records.push(record);
            }
            let count = records.len();
            let lacks_key = records.iter().any(|record| record.key.is_none());
            // A rejected batch is not appended in part, so sending it in another form creates no duplicates.
            match with_timeout(self.produce(records)).await? {
                None => drop(queue.drain(..count)),
                Some(ProtocolError::MessageTooLarge | ProtocolError::RecordListTooLarge) => {
                    if count > 1 {
                        self.batch_bytes_max = bytes / 2;
                    } else if !queue[0].1.use_dataref() {
                        return Err(format!("a record of about {bytes} bytes is too large; raise max.message.bytes"));
                    }
                }
                // Older brokers report a missing key as a corrupt message.
                Some(ProtocolError::InvalidRecord | ProtocolError::CorruptMessage) if lacks_key => {
                    self.needs_keys = true;
                }
                Some(error) => return Err(format!("the broker answered {error}")),
            }
        }
        Ok(())
    }

    /// Sends one batch. Returns the broker's error code if it rejects the batch.
    async fn produce(&self, records: Vec<Record>) -> Result<Option<ProtocolError>, Error> {
        match self.client.produce(records, Compression::NoCompression).await {
            Ok(_) => Ok(None),
            Err(Error::ServerError { protocol_error, .. }) => Ok(Some(protocol_error)),
            Err(error) => Err(error),
        }
    }
}

fn client_builder(
    brokers: &Brokers,
    declaration: &SyncDeclaration,
    files: &SyncFiles,
) -> Result<ClientBuilder, String> {
    let backoff = BackoffConfig { deadline: Some(RETRY_TIME), ..BackoffConfig::default() };
    let servers = brokers.servers.iter().map(ToString::to_string).collect();
    let mut builder = ClientBuilder::new(servers).client_id("quorate").backoff_config(backoff);
    if brokers.is_encrypted {
        let tls = match files.tls(declaration)? {
            Some(tls) => tls,
            None => ClientTls::new(None, None).map_err(|error| error.to_string())?,
        };
        builder = builder.tls_config(Arc::new(tls.config()));
    }
    if let (Some(user), Some(password)) = (declaration.user.clone(), files.sink_token(declaration)?) {
        let credentials = Credentials::new(user, password);
        builder = builder.sasl_config(match declaration.sasl.unwrap_or_default() {
            SaslMechanism::Plain => SaslConfig::Plain(credentials),
            SaslMechanism::ScramSha256 => SaslConfig::ScramSha256(credentials),
            SaslMechanism::ScramSha512 => SaslConfig::ScramSha512(credentials),
        });
    }
    Ok(builder)
}

/// The error with which a relay's client ends. The feed then connects again.
fn give_up(relay: &Relay, error: String) -> String {
    relay.demote_addresses();
    relay.explain(error)
}

async fn with_timeout<T, E: std::fmt::Display>(request: impl Future<Output = Result<T, E>>) -> Result<T, String> {
    match tokio::time::timeout(RESPONSE_TIMEOUT, request).await {
        Ok(response) => response.map_err(|error| error.to_string()),
        Err(_) => Err(format!("no response within {} s", RESPONSE_TIMEOUT.as_secs())),
    }
}

fn record(event: &Event, tombstones: bool, needs_key: bool) -> Record {
    // Status events get one record key per event type, so that Kafka's log compaction keeps the newest of each. The
    // cluster id in that key prevents collisions with data keys.
    let status_key = || needs_key.then(|| format!("{}/{}", event.source, event.kind).into_bytes());
    let (value, headers) = if tombstones && event.kind == DELETE {
        // The binary mode of CloudEvents: the attributes are headers, so the value can be null.
        let mut headers = vec![
            ("ce_specversion", SPEC_VERSION),
            ("ce_id", event.id.as_str()),
            ("ce_source", &*event.source),
            ("ce_type", event.kind),
        ];
        headers.extend(event.subject().map(|subject| ("ce_subject", subject)));
        (None, headers)
    } else {
        (Some(event.json.to_vec()), vec![("content-type", EVENT_TYPE)])
    };
    let header = |(name, value): (&str, &str)| (name.to_owned(), value.as_bytes().to_vec());
    Record {
        key: event.key.as_ref().map(|key| key.to_vec()).or_else(status_key),
        value,
        headers: headers.into_iter().map(header).collect(),
        timestamp: i64::try_from(clock::wall().get())
            .ok()
            .and_then(DateTime::from_timestamp_millis)
            .unwrap_or_default(),
    }
}

/// The partition that Kafka's own clients choose for a key, so that topics with the same keys can be joined.
fn partition_of(key: &[u8], partitions: usize) -> usize {
    (murmur2(key) & 0x7fff_ffff) as usize % partitions
}

/// The hash of Kafka's default partitioner.
fn murmur2(bytes: &[u8]) -> u32 {
    const M: u32 = 0x5bd1_e995;
    let mut hash = 0x9747_b28c ^ bytes.len() as u32;
    let (words, rest) = bytes.as_chunks::<4>();
    for word in words {
        let mut word = u32::from_le_bytes(*word).wrapping_mul(M);
        word ^= word >> 24;
        hash = hash.wrapping_mul(M) ^ word.wrapping_mul(M);
    }
    if !rest.is_empty() {
        for (at, byte) in rest.iter().enumerate() {
            hash ^= u32::from(*byte) << (8 * at);
        }
        hash = hash.wrapping_mul(M);
    }
    hash ^= hash >> 13;
    hash = hash.wrapping_mul(M);
    hash ^ (hash >> 15)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_hashed_as_kafkas_own_clients_hash_them() {
        for (key, hash) in [
            ("21", -973_932_308),
            ("foobar", -790_332_482),
            ("a-little-bit-long-string", -985_981_536),
            ("a-little-bit-longer-string", -1_486_304_829),
            ("lkjh234lh9fiuh90y23oiuhsafujhadof229phr9h19h89h8", -58_897_971),
            ("abc", 479_470_107),
        ] {
            assert_eq!(murmur2(key.as_bytes()).cast_signed(), hash, "{key}");
        }
    }
}
