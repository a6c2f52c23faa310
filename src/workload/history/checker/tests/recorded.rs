//! Valid histories of a sequential store, shaped like those that `quorate workload` records while nodes are paused,
//! killed and partitioned.
//!
//! Operations with unknown outcome are applied at once, up to 30 s later, or never. Reads are linearizable, bounded,
//! stale or historical, and listings are paginated. Transactions include the recorder's and harder ones, with several
//! comparisons of every kind and writes in both branches. `JUDGED_HISTORIES` sets the number of histories, which are
//! deterministic.

use std::collections::{BTreeMap, VecDeque};

use rand::rngs::SmallRng;
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{RngExt, SeedableRng};

use super::super::super::*;
use super::super::{Verdict, check_history};
use super::ms;
use super::store::Store;

/// The default number of histories to check.
const HISTORIES: u64 = 1_000;

/// The longest delay before an operation with unknown outcome is applied, in milliseconds.
const LATE_MAX: u64 = 30_000;

/// How many records and revisions a client remembers, as in the recorder.
const REMEMBERED: usize = 16;

/// The parameters of a history.
#[derive(Debug, Clone, Copy)]
struct Shape {
    operations: usize,
    clients: usize,
    groups: u64,
    keys: u64,
    /// The longest one-way network latency, and the longest pause of a client, in milliseconds.
    latency: u64,
    pause: u64,
    /// The probabilities that an operation has an unknown outcome, or is rejected, during a fault, in percent.
    unknown: u32,
    refused: u32,
    /// The probability that a transaction is harder than those of the recorder, in percent.
    hard: u32,
    /// The probability that a writer outside the history uses up a revision, in percent.
    others: u32,
    /// The length of the alternating periods with and without faults, in milliseconds.
    faults: u64,
}

impl Shape {
    fn drawn(random: &mut impl RngExt) -> Self {
        let most = *[30, 100, 300, 600].choose(random).unwrap();
        Self {
            operations: random.random_range(10..most),
            clients: random.random_range(2..=24),
            groups: random.random_range(1..=2),
            keys: random.random_range(1..=8),
            latency: random.random_range(2..50),
            pause: *[2, 20, 200, 2_000].choose(random).unwrap(),
            unknown: random.random_range(10..70),
            refused: random.random_range(0..20),
            hard: *[0, 0, 50].choose(random).unwrap(),
            others: *[0, 0, 5, 30].choose(random).unwrap(),
            faults: *[100, 1_000, 5_000].choose(random).unwrap(),
        }
    }
}

/// Where a listing continues.
#[derive(Debug, Clone)]
struct NextPage {
    list: List,
    revision: u64,
    after: String,
}

/// The records and revisions that a client has seen.
#[derive(Debug, Default)]
struct Client {
    records: VecDeque<(String, u64)>,
    revisions: VecDeque<u64>,
    newest: u64,
    next_page: Option<NextPage>,
}

impl Client {
    fn learn(&mut self, action: &Action, answer: &Response) {
        let revision = answer.revision().unwrap();
        self.newest = self.newest.max(revision);
        self.revisions.push_front(revision);
        self.revisions.truncate(REMEMBERED);
        let (key, at) = match (action, answer) {
            (Action::Put(Put { key, .. }), Response::Put(_)) => (key, Some(revision)),
            (Action::Put(Put { key, .. }) | Action::Delete(Delete { key, .. }), Response::Failed(failed)) => {
                (key, failed.mod_revision)
            }
            (Action::Get(get), Response::Get(found)) => {
                (&get.key, found.record.as_ref().and_then(|record| record.mod_revision))
            }
            _ => return,
        };
        self.records.extend(at.map(|at| (key.clone(), at)));
        self.records.drain(..self.records.len().saturating_sub(REMEMBERED));
    }
}

#[derive(Debug)]
enum Event {
    /// A client sends its next operation.
    Send(usize),
    /// The store executes an operation. `NextPage` is set if the operation continues a listing.
    Done(usize, Option<NextPage>),
}

/// A simulated recording. Times are in milliseconds.
struct Run {
    shape: Shape,
    random: SmallRng,
    store: Store,
    /// Pairs of a time and the store's revision from that time on.
    revisions: Vec<(u64, u64)>,
    clients: Vec<Client>,
    operations: Vec<Operation>,
    events: BTreeMap<(u64, u64), Event>,
    counted: u64,
}

impl Run {
    fn recorded(seed: u64) -> (Shape, Vec<Operation>) {
        let mut random = SmallRng::seed_from_u64(seed);
        let shape = Shape::drawn(&mut random);
        let revisions = vec![(0, 0)];
        let operations = Vec::new();
        let events = BTreeMap::new();
        let clients = (0..shape.clients).map(|_| Client::default()).collect();
        let mut run =
            Self { shape, random, store: Store::default(), revisions, clients, operations, events, counted: 0 };
        (0..shape.clients).for_each(|client| run.later(10 + client as u64, Event::Send(client)));
        let mut now = 0;
        while run.operations.len() < shape.operations {
            let ((moment, _), event) = run.events.pop_first().unwrap();
            now = moment;
            match event {
                Event::Send(client) => run.send(now, client),
                Event::Done(at, next_page) => run.done(now, at, next_page),
            }
        }
        run.finish(now);
        (shape, run.operations)
    }

    fn number(&mut self) -> u64 {
        self.counted += 1;
        self.counted
    }

    fn later(&mut self, moment: u64, event: Event) {
        let number = self.number();
        self.events.insert((moment, number), event);
    }

    fn with_probability(&mut self, percent: u32) -> bool {
        self.random.random_ratio(percent, 100)
    }

    /// The newest revision at a moment.
    fn revision_at(&self, moment: u64) -> u64 {
        let count = self.revisions.partition_point(|(since, _)| *since <= moment);
        self.revisions[count - 1].1
    }

    fn send(&mut self, now: u64, client: usize) {
        let next_page = self.clients[client].next_page.take();
        let action = match &next_page {
            Some(next_page) => Action::List(next_page.list.clone()),
            None => self.choose(client),
        };
        let broken = now / self.shape.faults % 2 == 1;
        let there = self.random.random_range(0..self.shape.latency);
        let back = self.random.random_range(0..self.shape.latency);
        let cause = || FailureCause { code: "timeout".into() };
        let at = self.operations.len();
        let (outcome, returned, next) = if broken && self.with_probability(self.shape.unknown) {
            let late = match self.random.random_range(0..4) {
                0 => None,
                1 => Some(there),
                2 => Some(self.random.random_range(0..1_000)),
                _ => Some(self.random.random_range(0..LATE_MAX)),
            };
            if let Some(late) = late.filter(|_| action.writes()) {
                self.later(now + late, Event::Done(at, None));
            }
            (Outcome::Unknown(cause()), None, now + self.random.random_range(10..500))
        } else if broken && self.with_probability(self.shape.refused) {
            (Outcome::Refused(cause()), Some(now + back), now + back)
        } else {
            self.later(now + there, Event::Done(at, next_page));
            let returned = now + there + back;
            // A placeholder, which is replaced when the operation is executed.
            (Outcome::Refused(cause()), Some(returned), returned)
        };
        let called = ms(now);
        let returned = returned.map(ms);
        self.operations.push(Operation {
            id: at as u64,
            client: client as u32,
            node: 0,
            called,
            returned,
            action,
            outcome,
        });
        let pause = self.random.random_range(1..=self.shape.pause);
        self.later(next + pause, Event::Send(client));
    }

    fn done(&mut self, now: u64, at: usize, next_page: Option<NextPage>) {
        if self.with_probability(self.shape.others) {
            self.store.revision += 1;
        }
        let Operation { action, client, .. } = self.operations[at].clone();
        let client = client as usize;
        if matches!(self.operations[at].outcome, Outcome::Unknown(_)) {
            self.store.apply(&action);
        } else {
            let answer = self.answer(at, &action, next_page.as_ref());
            self.clients[client].learn(&action, &answer);
            if let (Action::List(list), Response::List(page)) = (&action, &answer)
                && page.more
                && self.with_probability(80)
            {
                let list = List { continues: Some(at as u64), consistency: Consistency::default(), ..list.clone() };
                let after = page.records.last().unwrap().key.clone();
                self.clients[client].next_page = Some(NextPage { list, revision: page.revision, after });
            }
            self.operations[at].outcome = Outcome::Done(answer);
        }
        self.revisions.push((now, self.store.revision));
    }

    fn answer(&mut self, at: usize, action: &Action, next_page: Option<&NextPage>) -> Response {
        if let Some(next_page) = next_page {
            return self.store.read(action, next_page.revision, Some(&next_page.after));
        }
        let Some(freshness) = action.freshness() else { return self.store.apply(action) };
        let called = self.operations[at].called / ms(1);
        let newest = self.store.revision;
        let least = match (freshness.at_revision, freshness.max_staleness_ms) {
            (Some(at), _) => return self.store.read(action, at, None),
            (None, Some(bound)) => self.revision_at(called.saturating_sub(bound)),
            (None, None) if freshness.consistency == Consistency::Stale => 0,
            (None, None) => newest,
        };
        let revision = self.random.random_range(least.max(freshness.min_revision.unwrap_or(0))..=newest);
        let mut answer = self.store.read(action, revision, None);
        let age = [0, 10, 100, 1_000, 10_000].into_iter().find(|age| {
            let since = called.saturating_sub(*age);
            self.revision_at(since) <= revision
        });
        if let (
            Response::Get(GetResponse { staleness_ms, .. }) | Response::List(ListResponse { staleness_ms, .. }),
            true,
        ) = (&mut answer, self.random.random_bool(0.5))
        {
            *staleness_ms = age;
        }
        answer
    }

    /// Completes the operations that get a response, drops delayed writes, and then reads every key.
    fn finish(&mut self, now: u64) {
        let under_way = std::mem::take(&mut self.events);
        for ((moment, _), event) in under_way {
            if let Event::Done(at, next_page) = event
                && moment <= self.operations[at].returned.map_or(now, |returned| returned / ms(1))
            {
                self.done(moment, at, next_page);
            }
        }
        let now = now + 2 * self.shape.latency;
        for group in 0..self.shape.groups {
            for key in 0..self.shape.keys {
                let id = self.operations.len() as u64;
                let action = Action::Get(Get { key: format!("g{group}/{key}"), ..Get::default() });
                let outcome = Outcome::Done(self.store.apply(&action));
                let called = ms(now + 1);
                let returned = Some(ms(now + 2));
                self.operations.push(Operation { id, client: 1_000, node: 0, called, returned, action, outcome });
            }
        }
    }

    fn value(&mut self) -> String {
        format!("v{}", self.number())
    }

    /// A key of a group with a revision that it had, where the client knows one.
    fn remembered(&mut self, client: usize, keys: &[String]) -> (String, u64) {
        let known = &self.clients[client];
        let of_group = |record: &&(String, u64)| keys.contains(&record.0);
        let record = known.records.iter().rev().find(of_group).cloned();
        record.unwrap_or_else(|| (keys[0].clone(), known.newest.max(1)))
    }

    /// Chooses a client's next action, like the recorder.
    fn choose(&mut self, client: usize) -> Action {
        let prefix = format!("g{}/", self.random.random_range(0..self.shape.groups));
        let mut keys: Vec<String> = (0..self.shape.keys).map(|key| format!("{prefix}{key}")).collect();
        keys.shuffle(&mut self.random);
        let key = keys[0].clone();
        let value = self.value();
        let get = Get { key: key.clone(), ..Get::default() };
        match self.random.random_range(0..100) {
            0..20 => Action::Put(Put { key, value, ..Put::default() }),
            20..28 => {
                let (key, at) = self.remembered(client, &keys);
                Action::Put(Put { key, value, if_revision: Some(at), if_absent: false })
            }
            28..32 => Action::Put(Put { key, value, if_revision: None, if_absent: true }),
            32..38 => Action::Delete(Delete { key, if_revision: None }),
            38..40 => {
                let (key, at) = self.remembered(client, &keys);
                Action::Delete(Delete { key, if_revision: Some(at) })
            }
            40..56 if self.with_probability(self.shape.hard) => Action::Txn(self.hard_txn(&keys)),
            40..56 => {
                keys.truncate(3);
                Action::Txn(self.txn(client, &keys))
            }
            56..76 => Action::Get(get),
            76..82 => {
                let max_staleness_ms = [100, 500, 2_000].choose(&mut self.random).copied();
                Action::Get(Get { consistency: Consistency::Bounded, max_staleness_ms, ..get })
            }
            82..90 => {
                let min_revision = self.with_probability(50).then_some(self.clients[client].newest);
                Action::Get(Get { consistency: Consistency::Stale, min_revision, ..get })
            }
            90..94 => {
                let nth = self.random.random_range(0..REMEMBERED);
                let at_revision = self.clients[client].revisions.get(nth).copied().filter(|at| *at > 0);
                Action::Get(Get { at_revision, min_revision: at_revision, ..get })
            }
            _ => {
                let consistency =
                    if self.with_probability(50) { Consistency::Stale } else { Consistency::Linearizable };
                Action::List(List { prefix, limit: 3, consistency, ..List::default() })
            }
        }
    }

    fn puts(&mut self, keys: &[String]) -> Vec<TxnOp> {
        keys.iter().map(|key| TxnOp::Put { key: key.clone(), value: self.value() }).collect()
    }

    fn txn(&mut self, client: usize, keys: &[String]) -> Txn {
        let gets: Vec<TxnOp> = keys.iter().map(|key| TxnOp::Get { key: key.clone() }).collect();
        let first = &keys[..1];
        let last = &keys[keys.len() - 1];
        let compare = |key: &String, target, value| {
            vec![Compare { key: key.clone(), target, op: Comparison::Equal, value: Operand::Number(value) }]
        };
        match self.random.random_range(0..5) {
            0 => {
                let (key, at) = self.remembered(client, keys);
                Txn { compare: compare(&key, Target::ModRevision, at), success: self.puts(keys), failure: gets }
            }
            1 => Txn { compare: compare(&keys[0], Target::Version, 0), success: self.puts(keys), failure: gets },
            2 if keys.len() > 1 => {
                let mut success = self.puts(first);
                success.push(TxnOp::Delete { key: last.clone() });
                success.extend(gets);
                Txn { success, ..Txn::default() }
            }
            3 => Txn { success: gets, ..Txn::default() },
            _ => Txn { success: gets.into_iter().chain(self.puts(keys)).collect(), ..Txn::default() },
        }
    }

    fn hard_txn(&mut self, keys: &[String]) -> Txn {
        let compare = (0..self.random.random_range(0..=3)).map(|_| self.compare(keys)).collect();
        Txn { compare, success: self.branch(keys), failure: self.branch(keys) }
    }

    /// A random comparison whose operand is equal or close to the actual value.
    fn compare(&mut self, keys: &[String]) -> Compare {
        let key = keys[self.random.random_range(0..keys.len().min(3))].clone();
        let targets = [Target::Value, Target::Version, Target::CreateRevision, Target::ModRevision];
        let target = *targets.choose(&mut self.random).unwrap();
        let ops = [
            Comparison::Equal,
            Comparison::Equal,
            Comparison::NotEqual,
            Comparison::Less,
            Comparison::Greater,
            Comparison::LessOrEqual,
            Comparison::GreaterOrEqual,
        ];
        let op = *ops.choose(&mut self.random).unwrap();
        let revision = self.store.revision.saturating_sub(self.random.random_range(0..3));
        let record = self.store.found(&key, revision).cloned().unwrap_or_default();
        let number = match target {
            Target::Value => return Compare { key, target, op, value: Operand::Text(record.value) },
            Target::Version => record.version,
            Target::CreateRevision => record.create_revision,
            Target::ModRevision => record.mod_revision,
        };
        let value = Operand::Number(number.unwrap_or_default() + u64::from(self.with_probability(20)));
        Compare { key, target, op, value }
    }

    fn branch(&mut self, keys: &[String]) -> Vec<TxnOp> {
        let mut ops = Vec::new();
        for key in keys.iter().take(3).cloned() {
            match self.random.random_range(0..6) {
                0 | 1 => ops.push(TxnOp::Put { key, value: self.value() }),
                2 => ops.push(TxnOp::Delete { key }),
                3 => ops.push(TxnOp::Get { key }),
                4 => ops.extend([TxnOp::Put { key: key.clone(), value: self.value() }, TxnOp::Get { key }]),
                _ => {}
            }
        }
        ops
    }
}

#[test]
fn valid_histories_with_many_unknown_outcomes_pass() {
    let wanted = std::env::var("JUDGED_HISTORIES").map_or(HISTORIES, |count| count.parse().unwrap());
    let mut wrong = Vec::new();
    let mut undecided = Vec::new();
    let mut searched = 0;
    let mut tried = 0;
    for seed in 0..wanted {
        let (shape, history) = Run::recorded(seed);
        let result = check_history(&history);
        searched += result.summary.keys_by_search;
        tried += result.summary.search_tried;
        match result.verdict {
            Verdict::Right => {}
            // Many distinct transactions with unknown outcome on one key can exceed the lower search limit of tests.
            Verdict::Undecided if shape.hard > 0 => undecided.push(seed),
            _ => wrong.push((seed, shape, result.violations.first().map(ToString::to_string))),
        }
    }
    println!("{wanted} judged, {searched} keys searched, {tried} tried, {} undecided: {undecided:?}", undecided.len());
    assert!(wrong.is_empty(), "{wrong:#?}");
    assert!(undecided.len() as u64 <= wanted / 1_000, "{undecided:?}");
}
