//! Decides when and where each client sends its next operation, and hands the responses to the invariants.
//!
//! A response is known to every client from the next step on. A reader then asks at once, so it finds any member that
//! does not show an acknowledged write yet.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate::types::Revision;
use rand::RngExt;

use crate::sim::clients::{self, End, Op};
use crate::sim::invariants::Violation;
use crate::sim::measures::Sample;
use crate::sim::network::MachineIndex;
use crate::sim::plan::{MACHINES, Plan};
use crate::sim::world::World;

/// The deadline of a client's operation.
const PATIENCE: Duration = Duration::from_millis(1_500);

/// How many milliseconds a response may exceed its deadline, as when a node works through its queue on a slow disk.
const ANSWER_SLACK: u64 = 1_000;

/// What a client sends, and to which machine.
#[derive(Clone, Copy)]
enum Habit {
    /// Any operation to any machine.
    Random,
    Writer(MachineIndex),
    Reader(MachineIndex),
}

pub(crate) struct Client {
    pub(crate) busy: Option<Op>,
    /// The operation to retry.
    retry: Option<Op>,
    next_at: u64,
    habit: Habit,
    /// The step of its last operation, and the newest revision known then.
    last: (u64, Revision),
}

impl Client {
    /// The clients of a plan.
    pub(crate) fn all(plan: &Plan) -> Vec<Self> {
        let pinned =
            plan.writers.iter().copied().map(Habit::Writer).chain(plan.readers.iter().copied().map(Habit::Reader));
        let starts = plan.client_starts.iter().copied().chain(std::iter::repeat(plan.clients_from));
        let client = |(habit, next_at)| Self { busy: None, retry: None, next_at, habit, last: (0, Revision::ZERO) };
        std::iter::repeat_n(Habit::Random, plan.clients).chain(pinned).zip(starts).map(client).collect()
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.busy.is_none() && self.retry.is_none()
    }

    /// Abandons the pending operation, which will get no response. Returns it unless it will be retried.
    pub(crate) fn give_up(&mut self) -> Option<Op> {
        let op = self.busy.take()?;
        if !op.is_open(None) {
            return Some(op);
        }
        self.retry = Some(op);
        None
    }
}

impl World {
    /// Checks that every request to a running process gets a response in time.
    pub(crate) fn check_deadlines(&self) -> Result<(), Violation> {
        let patience = u64::try_from(PATIENCE.as_millis()).unwrap_or(u64::MAX) + ANSWER_SLACK;
        for op in self.clients.iter().filter_map(|client| client.busy.as_ref()) {
            let machine = &self.machines[op.place];
            // Count from the end of a pause: a paused process can't meet its deadline.
            let asked = op.asked.max(machine.paused_until).max(machine.hung_until);
            if machine.runs() && self.now > asked + patience {
                let what = format!("{op:?} is not answered after {} ms", self.now - op.asked);
                return Err(Violation::new("every request is answered", what));
            }
        }
        Ok(())
    }

    /// Idle clients send their next operation. Without `may_start`, they only retry.
    pub(crate) fn clients_call(&mut self, may_start: bool) {
        for number in 0..self.clients.len() {
            let client = &mut self.clients[number];
            if client.busy.is_some() || client.next_at > self.now || !(may_start || client.retry.is_some()) {
                continue;
            }
            let place = match client.habit {
                Habit::Random => self.random.random_range(0..MACHINES),
                Habit::Writer(place) | Habit::Reader(place) => place,
            };
            if let Some(op) = client.retry.take() {
                let op = Op { place, asked: self.now, repeats: op.repeats + 1, ..op };
                self.call(number, op);
                continue;
            }
            let (floor, oldest) = (self.checks.floor(), self.checks.oldest());
            let has_news = floor > client.last.1 || self.now >= client.last.0 + self.plan.read_interval;
            if matches!(client.habit, Habit::Reader(_)) && !has_news {
                continue;
            }
            client.last = (self.now, floor);
            self.ops += 1;
            let what = match client.habit {
                Habit::Random => clients::draw(&mut self.random, self.ops, &self.plan, floor, self.checks.lease()),
                Habit::Writer(_) => clients::put(self.ops, self.plan.writer_operations),
                Habit::Reader(_) => clients::get(self.plan.reader_consistency),
            };
            let suspended = self.machines[place].suspended;
            let called = self.now;
            let op = Op { id: self.ops, place, what, called, asked: called, repeats: 0, floor, oldest, suspended };
            self.call(number, op);
        }
    }

    fn call(&mut self, number: usize, op: Op) {
        let client = &mut self.clients[number];
        if clients::call(&self.machines[op.place], &op, PATIENCE, &self.ends, self.options.planted) {
            client.busy = Some(op);
        } else {
            client.next_at = self.now + 5;
            if op.repeats > 0 {
                // No process runs on that machine, so this attempt does not count.
                client.retry = Some(Op { repeats: op.repeats - 1, ..op });
            }
        }
    }

    pub(crate) fn collect_responses(&mut self) -> Result<(), Violation> {
        let ends: BTreeMap<u64, End> = std::mem::take(&mut *self.ends.lock()).into_iter().collect();
        for (id, end) in ends {
            let Some(number) =
                self.clients.iter().position(|client| client.busy.as_ref().is_some_and(|op| op.id == id))
            else {
                continue;
            };
            let Some(op) = self.clients[number].busy.take() else { continue };
            let habit = self.clients[number].habit;
            let pause = if let Habit::Reader(_) = habit { 1 } else { self.random.random_range(1..25) };
            self.clients[number].next_at = self.now + pause;
            let sample = Sample { place: op.place, sent: op.called, answered: self.now };
            match (habit, &end) {
                (Habit::Writer(_), End::Written(_)) => self.measures.writes.push(sample),
                (Habit::Reader(_), End::Found { .. }) => self.measures.reads.push(sample),
                _ => {}
            }
            self.trace.note(&[self.now, id], end.to_string().as_bytes());
            if op.is_open(Some(&end)) {
                self.clients[number].retry = Some(op);
                continue;
            }
            let end = match end {
                End::Refused(why) if op.repeats > 0 => End::Unknown(why),
                end => end,
            };
            self.checks.ended(&op, &end, self.now, &self.machines)?;
        }
        Ok(())
    }
}
