//! Generates a sequence from a seed while running it against etcd, whose replies guide the next requests.
//!
//! There are few keys and leases, so that requests often use the same ones. About a quarter of requests are invalid.

mod auth;
mod coordination;
mod kv;

use std::collections::BTreeMap;

use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};

use super::accepted::avoid_accepted;
use super::session::{Action, Session, Step};

/// The rounds of one sequence. Most rounds are one request.
const ROUNDS: usize = 200;

struct Generator {
    random: SmallRng,
    etcd: Session,
    steps: Vec<Step>,
    revision: i64,
    compacted: i64,
    /// The start revisions of the open watchers, by id.
    watchers: BTreeMap<i64, i64>,
    has_watch_stream: bool,
    has_users: bool,
    /// The key range of each permission granted so far, by role and start key.
    granted: BTreeMap<String, Value>,
}

/// Runs the sequence of this seed against an empty etcd. Every third seed is about authentication.
pub(super) async fn generate(seed: u64, url: &str) -> Vec<Step> {
    let mut generator = Generator {
        random: SmallRng::seed_from_u64(seed),
        etcd: Session::new(url),
        steps: Vec::new(),
        revision: 1,
        compacted: 0,
        watchers: BTreeMap::new(),
        has_watch_stream: false,
        granted: BTreeMap::new(),
        has_users: seed.is_multiple_of(3),
    };
    if generator.has_users {
        generator.with_authentication().await;
    } else {
        for _ in 0..ROUNDS {
            generator.round().await;
        }
    }
    generator.close_watch().await;
    generator.call("MemberList", json!({})).await;
    generator.call("Range", json!({"key": "\0", "range_end": "\0"})).await;
    generator.steps
}

impl Generator {
    async fn round(&mut self) {
        match self.random.random_range(0..100) {
            0..63 => self.key_value().await,
            63..66 => self.compact().await,
            66..77 => self.lease().await,
            77..91 => self.watch().await,
            91 => self.lock().await,
            92 => self.election().await,
            93..95 => self.limit().await,
            _ => self.maintenance().await,
        }
    }

    async fn maintenance(&mut self) {
        let (method, request) = match self.random.random_range(0..11) {
            0 => ("Status", json!({})),
            1 => ("MemberList", json!({})),
            2 => ("Alarm", json!({})),
            3 => ("Defragment", json!({})),
            4 => ("Hash", json!({})),
            5 => ("HashKV", json!({"revision": self.some_revision().max(0)})),
            6 => ("MoveLeader", json!({"targetID": 12_345})),
            7 => ("MemberRemove", json!({"ID": 12_345})),
            8 => ("MemberPromote", json!({"ID": 12_345})),
            9 => ("MemberUpdate", json!({"ID": 12_345, "peerURLs": ["http://127.0.0.1:1"]})),
            _ => (
                "MemberAdd",
                json!({"peerURLs": [self.pick(&["", "no url", "ftp://127.0.0.1:1", "http://127.0.0.1"])]}),
            ),
        };
        self.call(method, request).await;
    }

    async fn run(&mut self, action: Action) -> Value {
        let reply = self.etcd.run(&action, None).await;
        self.revision = self.revision.max(reply["header"].as_i64().unwrap_or(0));
        self.has_watch_stream |= matches!(action, Action::Watch(_) | Action::WatchSilently(_));
        self.steps.push(Step { action, reply: reply.clone() });
        reply
    }

    async fn call(&mut self, method: &str, mut request: Value) -> Value {
        avoid_accepted(method, &mut request);
        self.run(Action::Call(method.to_owned(), request)).await
    }

    fn pick<T: Clone>(&mut self, choices: &[T]) -> T {
        choices.choose(&mut self.random).unwrap().clone()
    }

    fn percent(&mut self, percent: u32) -> bool {
        self.random.random_ratio(percent, 100)
    }

    /// Sets a field with a probability of `percent` %.
    fn maybe(&mut self, percent: u32, request: &mut Value, field: &str, value: impl FnOnce(&mut Self) -> Value) {
        if self.percent(percent) {
            request[field] = value(self);
        }
    }

    /// Sets each flag with a probability of `percent` %.
    fn flags(&mut self, percent: u32, request: &mut Value, flags: &[&str]) {
        flags.iter().for_each(|flag| self.maybe(percent, request, flag, |_| json!(true)));
    }

    /// A revision, often at one of the ends of the history or just beyond.
    fn some_revision(&mut self) -> i64 {
        let (oldest, newest) = (self.compacted, self.revision);
        let kept = self.random.random_range(oldest..=newest);
        self.pick(&[
            -1,
            1,
            oldest - 1,
            oldest,
            oldest + 1,
            kept,
            kept,
            kept,
            newest - 1,
            newest,
            newest + 1,
            newest + 3,
        ])
    }
}
