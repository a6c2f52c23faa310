//! Sends a feed's events to its sink.
//!
//! The events of one key arrive in order, each at least once. A delivered event is not sent again because another one
//! failed. Retries are in `feed`.

mod kafka;
mod nats;
mod webhook;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use futures::StreamExt as _;
use futures::stream;

use self::kafka::Kafka;
use self::nats::Nats;
use self::webhook::Webhook;
pub(super) use self::webhook::key_of as webhook_key;
use super::EventSink;
use super::event::Event;
use super::files::SyncFiles;
use crate::types::{Sink, SinkKind};
use crate::wire::SyncDeclaration;

/// What an event is in, as the CloudEvents of all three name it.
const EVENT_TYPE: &str = "application/cloudevents+json; charset=UTF-8";

/// Somebody who takes events, as long as the connection holds.
pub(super) enum SinkClient {
    Webhook(Webhook),
    Nats(Nats),
    Kafka(Kafka),
    /// A function in place of the declared sink.
    Given(EventSink),
}

impl SinkClient {
    /// Reaches a sink. The files are read each time, so that new ones count.
    pub(super) async fn reach(declaration: &SyncDeclaration, files: &SyncFiles) -> Result<Self, String> {
        let sink: Sink = declaration.sink.as_deref().unwrap_or_default().parse().map_err(|error| format!("{error}"))?;
        Ok(match sink.kind() {
            SinkKind::Webhook => Self::Webhook(Webhook::new(sink.as_str(), declaration, files)?),
            SinkKind::Nats(brokers) => Self::Nats(Nats::reach(brokers, declaration, files).await?),
            SinkKind::Kafka(brokers) => Self::Kafka(Kafka::reach(brokers, declaration, files).await?),
        })
    }

    /// Has all of them arrive. Where that fails, those are left that may not have.
    pub(super) async fn take(&mut self, events: &mut Vec<Event>) -> Result<(), String> {
        match self {
            Self::Webhook(webhook) => webhook.take(events).await,
            Self::Nats(nats) => nats.take(events).await,
            Self::Kafka(kafka) => kafka.take(events).await,
            Self::Given(sink) => {
                while let Some(event) = events.first() {
                    sink(event.json.clone()).await?;
                    events.remove(0);
                }
                Ok(())
            }
        }
    }
}

/// Sends several at a time, but those of one key one behind the other. Ends with the first that fails, and leaves those that may not have
/// arrived.
async fn send_by_key<F: Future<Output = Result<(), String>>>(
    events: &mut Vec<Event>,
    at_once: usize,
    send: impl Fn(Event) -> F,
) -> Result<(), String> {
    let mut by_key = BTreeMap::<Option<Bytes>, Vec<Event>>::new();
    for event in events.drain(..) {
        by_key.entry(event.key.clone()).or_default().push(event);
    }
    let (send, has_failed) = (&send, &AtomicBool::new(false));
    let lane = |mut lane: Vec<Event>| async move {
        for at in 0..lane.len() {
            if has_failed.load(Ordering::Relaxed) {
                return (lane.split_off(at), None);
            }
            if let Err(why) = send(lane[at].clone()).await {
                has_failed.store(true, Ordering::Relaxed);
                return (lane.split_off(at), Some(why));
            }
        }
        (Vec::new(), None)
    };
    let mut trouble = None;
    let mut lanes = stream::iter(by_key.into_values().map(lane)).buffer_unordered(at_once);
    while let Some((left, why)) = lanes.next().await {
        events.extend(left);
        trouble = trouble.or(why);
    }
    trouble.map_or(Ok(()), Err)
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use proptest::prelude::*;

    use super::*;

    fn event(key: u8, number: usize) -> Event {
        Event { id: number.to_string(), key: Some(vec![key].into()), json: Bytes::new() }
    }

    proptest! {
        #[test]
        fn those_of_a_key_arrive_in_order_whatever_fails(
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
                        return Err("it fails".to_owned());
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
