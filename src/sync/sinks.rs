//! Sends a feed's events to its sink.
//!
//! The events of one key arrive in order, each at least once. A delivered event is not sent again because another one
//! failed. Retries are in `feed`.

mod kafka;
mod nats;
mod signing;
mod webhook;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt as _;
use futures::stream;

use self::kafka::Kafka;
use self::nats::Nats;
pub(super) use self::signing::Signer;
use self::webhook::Webhook;
use super::EventSink;
use super::event::Event;
use super::files::SyncFiles;
use crate::net::names::Server;
use crate::types::{Brokers, Sink, SinkKind};
use crate::wire::SyncDeclaration;

/// The media type of an event in the structured mode of CloudEvents.
const EVENT_TYPE: &str = "application/cloudevents+json; charset=UTF-8";

/// The largest event with a value, for a sink that does not announce a limit.
const EVENT_BYTES_MAX: usize = 512 * 1024;

/// Why events were not delivered.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum DeliveryError {
    /// Retry with the usual backoff.
    #[error("{0}")]
    Failed(String),
    /// Retry no sooner than after the delay.
    #[error("{reason}; waiting {} s, as its Retry-After asks", .delay.as_secs())]
    RetryAfter { delay: Duration, reason: String },
    /// Do not retry: the receiver wants no more events.
    #[error("the webhook answered 410 Gone")]
    Gone,
}

impl DeliveryError {
    /// The least time until the next attempt.
    pub(super) fn delay(&self) -> Duration {
        match self {
            Self::Failed(_) => Duration::ZERO,
            Self::RetryAfter { delay, .. } => *delay,
            Self::Gone => Duration::MAX,
        }
    }
}

impl From<String> for DeliveryError {
    fn from(reason: String) -> Self {
        Self::Failed(reason)
    }
}

/// A connection to a sink.
pub(super) enum SinkClient {
    Webhook(Webhook),
    Nats(Nats),
    Kafka(Kafka),
    /// A function in place of the declared sink.
    Function(EventSink),
}

impl SinkClient {
    /// Connects to a sink. Reads the files again, so that new credentials take effect.
    pub(super) async fn connect(sink: &Sink, declaration: &SyncDeclaration, files: &SyncFiles) -> Result<Self, String> {
        Ok(match sink.kind() {
            SinkKind::Webhook => Self::Webhook(Webhook::new(sink.address(), declaration, files)?),
            SinkKind::Nats(brokers) => Self::Nats(Nats::connect(brokers, declaration, files).await?),
            SinkKind::Kafka(brokers) => {
                Self::Kafka(Kafka::connect(brokers, sink.has_option(Sink::TOMBSTONES), declaration, files).await?)
            }
        })
    }

    /// Sends all events. After a failure, `events` holds those that may not have been delivered.
    pub(super) async fn send(&mut self, events: &mut Vec<Event>) -> Result<(), DeliveryError> {
        match self {
            Self::Webhook(webhook) => webhook.send(events).await,
            Self::Nats(nats) => nats.send(events).await,
            Self::Kafka(kafka) => Ok(kafka.send(events).await?),
            Self::Function(sink) => {
                while let Some(event) = events.first_mut() {
                    event.fit(EVENT_BYTES_MAX);
                    sink(event.json.clone()).await?;
                    events.remove(0);
                }
                Ok(())
            }
        }
    }
}

fn server_of(brokers: &Brokers) -> Server {
    if brokers.is_encrypted { Server::Verified } else { Server::Unverified }
}

/// Sends events concurrently, but those of one key in order. Stops at the first failure, and leaves the events that may
/// not have been delivered. Of several failures, returns the one with the longest delay.
async fn send_by_key<F: Future<Output = Result<(), DeliveryError>>>(
    events: &mut Vec<Event>,
    concurrency: usize,
    send: impl Fn(Event) -> F,
) -> Result<(), DeliveryError> {
    let mut by_key = BTreeMap::<Option<Bytes>, Vec<Event>>::new();
    for event in events.drain(..) {
        by_key.entry(event.key.clone()).or_default().push(event);
    }
    let send = &send;
    let has_failed = &AtomicBool::new(false);
    let lane = |mut lane: Vec<Event>| async move {
        for at in 0..lane.len() {
            if has_failed.load(Ordering::Relaxed) {
                return (lane.split_off(at), None);
            }
            if let Err(error) = send(lane[at].clone()).await {
                has_failed.store(true, Ordering::Relaxed);
                return (lane.split_off(at), Some(error));
            }
        }
        (Vec::new(), None)
    };
    let mut errors = Vec::new();
    let mut lanes = stream::iter(by_key.into_values().map(lane)).buffer_unordered(concurrency);
    while let Some((undelivered, error)) = lanes.next().await {
        events.extend(undelivered);
        errors.extend(error);
    }
    errors.into_iter().max_by_key(DeliveryError::delay).map_or(Ok(()), Err)
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use proptest::prelude::*;

    use super::*;

    fn event(key: u8, number: usize) -> Event {
        Event::bare(number.to_string(), vec![key].into())
    }

    #[tokio::test]
    async fn concurrent_delivery_failures_return_the_longest_retry_delay() {
        let send = |event: Event| async move {
            tokio::task::yield_now().await;
            Err::<(), _>(DeliveryError::RetryAfter {
                delay: Duration::from_secs(event.id.parse().unwrap()),
                reason: String::new(),
            })
        };
        let mut events = vec![event(0, 1), event(1, 30), event(2, 2)];
        assert_eq!(send_by_key(&mut events, 3, send).await.unwrap_err().delay(), Duration::from_secs(30));
        assert_eq!(events.len(), 3);
    }

    proptest! {
        #[test]
        fn the_events_of_a_key_arrive_in_order_whatever_fails(
            keys in prop::collection::vec(0..4_u8, 0..30),
            fails in prop::collection::vec(any::<bool>(), 60),
            at_once in 1..5_usize,
        ) {
            let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
            let mut events: Vec<Event> = keys.iter().enumerate().map(|(number, key)| event(*key, number)).collect();
            let (arrived, fails) = (Mutex::new(Vec::new()), Mutex::new(fails.into_iter()));
            let send = |event: Event| {
                let fails = fails.lock().unwrap().next().unwrap_or(false);
                let arrived = &arrived;
                async move {
                    tokio::task::yield_now().await;
                    if fails {
                        return Err(DeliveryError::Failed("it fails".to_owned()));
                    }
                    arrived.lock().unwrap().push(event);
                    Ok(())
                }
            };
            while runtime.block_on(send_by_key(&mut events, at_once, send)).is_err() {
                prop_assert!(!events.is_empty());
            }
            prop_assert!(events.is_empty());
            let arrived = arrived.into_inner().unwrap();
            prop_assert_eq!(arrived.len(), keys.len());
            for key in 0..4_u8 {
                let of_key = arrived.iter().filter(|event| event.key.as_deref() == Some(&[key][..]));
                let numbers: Vec<usize> = of_key.map(|event| event.id.parse().unwrap()).collect();
                prop_assert!(numbers.is_sorted(), "{:?}", numbers);
            }
        }
    }
}
