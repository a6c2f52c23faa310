//! The sink for Kafka and compatible brokers. The topic must already exist.
//!
//! An event is delivered once all in-sync replicas have it. The events of a key go to one partition, chosen as Kafka's
//! own clients choose it. Status events go to every partition.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use rskafka::BackoffConfig;
use rskafka::chrono::DateTime;
use rskafka::client::partition::{Compression, PartitionClient, UnknownTopicHandling};
use rskafka::client::{Client, ClientBuilder, Credentials, SaslConfig};
use rskafka::record::Record;

use super::EVENT_TYPE;
use crate::clock;
use crate::sync::event::Event;
use crate::sync::files::SyncFiles;
use crate::tls::ClientTls;
use crate::types::Brokers;
use crate::wire::{SaslMechanism, SyncDeclaration};

/// How long the client tries by itself.
const PATIENCE: Duration = Duration::from_secs(5);

/// The most bytes of events in one request: brokers take batches of 1 MiB, unless told otherwise.
const BATCH_BYTES_MAX: usize = 768 * 1024;
const RECORD_OVERHEAD_BYTES: usize = 100;

/// The client waits for ever for a broker that does not answer. One that does has 30 seconds by itself to have all replicas follow.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(40);

/// See the module.
pub(in crate::sync) struct Kafka {
    client: Client,
    topic: String,
    partitions: Vec<PartitionClient>,
}

impl Kafka {
    pub(super) async fn reach(
        brokers: &Brokers,
        declaration: &SyncDeclaration,
        files: &SyncFiles,
    ) -> Result<Self, String> {
        let patience = BackoffConfig { deadline: Some(PATIENCE), ..BackoffConfig::default() };
        let servers = brokers.servers.iter().map(ToString::to_string).collect();
        let mut builder = ClientBuilder::new(servers).client_id("quorate").backoff_config(patience);
        if brokers.is_encrypted {
            let tls = match files.tls(declaration)? {
                Some(tls) => tls,
                None => ClientTls::new(None, None).map_err(|error| error.to_string())?,
            };
            builder = builder.tls_config(Arc::new(tls.config()));
        }
        if let (Some(user), Some(password)) = (declaration.user.clone(), files.token(declaration)?) {
            let credentials = Credentials::new(user, password);
            builder = builder.sasl_config(match declaration.sasl.unwrap_or_default() {
                SaslMechanism::Plain => SaslConfig::Plain(credentials),
                SaslMechanism::ScramSha256 => SaslConfig::ScramSha256(credentials),
                SaslMechanism::ScramSha512 => SaslConfig::ScramSha512(credentials),
            });
        }
        let client = in_time(builder.build()).await.map_err(|why| format!("Kafka can't be reached: {why}"))?;
        let mut kafka = Self { client, topic: brokers.name.clone(), partitions: Vec::new() };
        kafka.look().await?;
        Ok(kafka)
    }

    /// Finds the partitions of the topic; there may be more than before.
    async fn look(&mut self) -> Result<(), String> {
        let wrong = |error: &dyn std::fmt::Display| format!("the Kafka topic {} can't be used: {error}", self.topic);
        let topics = in_time(self.client.list_topics()).await.map_err(|why| wrong(&why))?;
        let topic = topics.into_iter().find(|topic| topic.name == self.topic);
        let partitions = topic.map(|topic| topic.partitions).unwrap_or_default();
        if partitions.is_empty() {
            return Err(wrong(&"it does not exist; create it with any number of partitions"));
        }
        if partitions.len() != self.partitions.len() {
            let client = |partition| self.client.partition_client(&self.topic, partition, UnknownTopicHandling::Error);
            let clients = join_all(partitions.into_iter().map(|partition| in_time(client(partition)))).await;
            self.partitions = clients.into_iter().collect::<Result<_, _>>().map_err(|why| wrong(&why))?;
        }
        Ok(())
    }

    pub(super) async fn take(&mut self, events: &mut Vec<Event>) -> Result<(), String> {
        if events.iter().any(|event| event.key.is_none()) {
            self.look().await?;
        }
        let mut by_partition = BTreeMap::<usize, Vec<usize>>::new();
        for (at, event) in events.iter().enumerate() {
            let own = event.key.as_ref().map(|key| partition_of(key, self.partitions.len()));
            for partition in own.map_or(0..self.partitions.len(), |own| own..own + 1) {
                by_partition.entry(partition).or_default().push(at);
            }
        }
        let (all, partitions, topic) = (&events[..], &self.partitions, &self.topic);
        let appended = join_all(by_partition.into_iter().map(|(partition, places)| async move {
            let (left, why) = append(&partitions[partition], all, places).await;
            (left, why.map(|why| format!("partition {partition} of the topic {topic} does not accept events: {why}")))
        }));
        let (left, troubles): (Vec<_>, Vec<_>) = appended.await.into_iter().unzip();
        let left: BTreeSet<usize> = left.into_iter().flatten().collect();
        let mut at = 0;
        events.retain(|_| {
            at += 1;
            left.contains(&(at - 1))
        });
        troubles.into_iter().flatten().next().map_or(Ok(()), Err)
    }
}

/// Appends events to a partition, in as few batches as it takes; returns the places of those that may not be there.
async fn append(partition: &PartitionClient, events: &[Event], mut places: Vec<usize>) -> (Vec<usize>, Option<String>) {
    while !places.is_empty() {
        let mut bytes = 0;
        let fits = |at: &&usize| {
            let event = &events[**at];
            bytes += event.json.len() + event.key.as_ref().map_or(0, Bytes::len) + RECORD_OVERHEAD_BYTES;
            bytes <= BATCH_BYTES_MAX
        };
        let count = places.iter().take_while(fits).count().max(1);
        let records = places[..count].iter().map(|at| record(&events[*at])).collect();
        if let Err(why) = in_time(partition.produce(records, Compression::NoCompression)).await {
            return (places, Some(why));
        }
        places.drain(..count);
    }
    (places, None)
}

async fn in_time<T, E: std::fmt::Display>(asked: impl Future<Output = Result<T, E>>) -> Result<T, String> {
    match tokio::time::timeout(ANSWER_TIMEOUT, asked).await {
        Ok(answer) => answer.map_err(|error| error.to_string()),
        Err(_) => Err(format!("no response within {} s", ANSWER_TIMEOUT.as_secs())),
    }
}

fn record(event: &Event) -> Record {
    Record {
        key: event.key.as_ref().map(|key| key.to_vec()),
        value: Some(event.json.to_vec()),
        headers: BTreeMap::from([("content-type".to_owned(), EVENT_TYPE.as_bytes().to_vec())]),
        timestamp: i64::try_from(clock::wall().get())
            .ok()
            .and_then(DateTime::from_timestamp_millis)
            .unwrap_or_default(),
    }
}

/// Where Kafka's own clients put a key, so that what they put under the same keys into other topics can be joined with it.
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
