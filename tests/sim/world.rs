//! One run: machines, network, clients and faults, step by step, with the invariants checked after each step.
//!
//! A step is one millisecond on every machine. In the safety phase the plan's faults are injected. In the liveness
//! phase all faults have ended, and every node must converge and serve. A run depends only on its plan, and ends at the
//! first violation. `plan` draws plans, and `shrink` minimizes one that fails.

use std::cell::RefCell;
use std::fmt;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Once};

use parking_lot::Mutex;
use quorate::node::{Node, NodeStatus, Role, WriteError};
use quorate::state::{StateMachine, Work};
use quorate::types::{NodeId, Revision};
use rand::rngs::SmallRng;
use tempfile::TempDir;

use crate::calls::Client;
use crate::clients::{Ends, LEASE_MS};
use crate::corruption::Corruption;
use crate::faults::ActiveFault;
use crate::invariants::{Checks, Events, Violation, check_converged, is_converged};
use crate::machine::{Crash, Machine, WALL_BEGIN};
use crate::measures::Measures;
use crate::network::{Load, MachineIndex, Network};
use crate::plan::{Kind, MACHINES, Plan, random_for};
use crate::standby::Standby;
use crate::store::Store;
use crate::syncs::Outside;
use crate::trace::Trace;
use crate::users::Users;
use crate::watchdog::{CHECKS_MAX, Watchdog};
use crate::watchers::Watcher;

/// How often nodes are asked for their status, in steps.
const LOOK: u64 = 16;

/// How long the cluster may take to come to the same, in steps, where members come and go: a node that joins asks again
/// only after a while.
const CONVERGENCE_OF_MEMBERS: u64 = 60_000;

/// How long it may take otherwise, in longest election timeouts.
const CONVERGENCE_ELECTIONS: u64 = 15;

/// By this step the cluster has formed where nothing hinders it.
const FORMED: u64 = 1_500;

/// How often it is looked what was archived, in steps.
const ARCHIVE_LOOK: u64 = 512;

/// How long it may take until all is archived, once nothing goes wrong any more, in steps: pauses between attempts grow to
/// half a minute.
const ARCHIVED_WITHIN: u64 = 150_000;

/// How long it may take until watchers have heard of everything, in steps: they may ask a node that is no member any more.
const TOLD_WITHIN: u64 = 20_000;

/// How long a feed may take to deliver everything, in steps: the pause between its attempts grows to five seconds.
const DELIVERED_WITHIN: u64 = 20_000;

/// How long it may take until quotas are counted, in steps.
const COUNTED_WITHIN: u64 = 5_000;

/// How long it may take until members have removed what can't be read any more, in steps.
const REMOVED_WITHIN: u64 = 5_000;

/// What a run came to.
#[derive(Debug, Clone)]
pub(crate) struct Report {
    pub(crate) trace: u64,
    pub(crate) events: u64,
    pub(crate) steps: u64,
    pub(crate) entries: u64,
    pub(crate) writes: u64,
    pub(crate) reads: u64,
    pub(crate) crashes: u64,
    /// Faults that had something to strike, of all.
    pub(crate) struck: (u64, u64),
    pub(crate) came_about: Events,
    /// Steps until all had come to the same.
    pub(crate) converged_after: u64,
    pub(crate) measures: Measures,
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { trace, events, steps, entries, writes, reads, crashes, struck, came_about, converged_after, .. } =
            self;
        let Events { reigns, memberships, truncations, purges, installations, votes, archived, .. } = came_about;
        let Events { compactions, refused, compacted, quotas: (quotas, by_others, over), .. } = came_about;
        let Events { repeated, watched, leases, .. } = came_about;
        let (objects, archived, restored) = archived;
        write!(
            f,
            "trace {trace:016x} of {events} events in {steps} steps: {entries} entries, {writes} writes and {reads} reads \
             judged, {} of {} faults took effect, {crashes} crashes, {reigns} reigns, {memberships} memberships, {truncations} truncations, {purges} purges, \
             {installations} installations, {votes} votes and acceptances, {compactions} compactions on {compacted} machines, {refused} reads refused for them, {quotas} quotas counted, {by_others} of them by the next leader, {over} writes refused for them, {repeated} writes came again, {watched} changes watched, {leases} leases ended, {archived} entries archived in {objects} objects, {restored} points restored, the same everywhere after {converged_after} steps",
            struck.0, struck.1
        )?;
        write!(f, "; {:?}", self.measures.fast_paths)?;
        let Events { access, delivered, mirrored, level, .. } = came_about;
        match access.changes {
            0 => Ok(()),
            _ => write!(f, "; level {level}, {access:?}, {delivered} events delivered, {mirrored} revisions mirrored"),
        }
    }
}

/// A run that failed.
#[derive(Debug, Clone)]
pub(crate) struct Failure {
    pub(crate) violation: Violation,
    pub(crate) step: u64,
    pub(crate) lines: Vec<String>,
}

/// How a run is looked at.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Options {
    /// Prints what happens.
    pub(crate) loud: bool,
    /// A bug that is put in, to see it found.
    pub(crate) planted: Option<Planted>,
}

/// A bug that the simulation itself can have.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Planted {
    /// Now and then a linearizable read is answered by what the node has.
    StaleRead,
    /// All disks say that they have synced, and have not, once the cluster has formed.
    LostWrite,
    /// The same from the beginning.
    LostVote,
    /// A task takes a closed channel for a change, and never yields.
    SpinningTask,
    /// The object store loses some of what it says it has stored.
    LostObject,
    /// Clients ask for a write again under another name.
    DoubleApply,
    /// Linearizable reads are answered by what the node has on a machine whose wall clock has jumped.
    StaleReadBehindJump,
    /// Every write of a user is served as root's.
    UncheckedWrite,
    /// Every read of a user is served as root's.
    UncheckedRead,
    /// The sink of the feed acknowledges events that it drops.
    LostEvent,
    /// Some revisions of the mirror's source arrive without their write.
    LostMirrorWrite,
}

/// Answers to orders to give up history before a revision.
pub(crate) type Compactions = Arc<Mutex<Vec<(Revision, Result<Revision, WriteError>)>>>;

/// One run.
pub(crate) struct World {
    pub(crate) plan: Plan,
    pub(crate) now: u64,
    pub(crate) machines: Vec<Machine>,
    pub(crate) wire: Network,
    pub(crate) store: Store,
    pub(crate) trace: Trace,
    pub(crate) checks: Checks,
    pub(crate) random: SmallRng,
    pub(crate) options: Options,
    /// Faults that end later.
    pub(crate) under: Vec<ActiveFault>,
    /// How long machines stay down whose process was told to end.
    pub(crate) back_after: Vec<u64>,
    /// A node whose disk was emptied, until a new one has taken its place on this machine.
    pub(crate) lost: Option<(MachineIndex, NodeId)>,
    /// Set once a disk was damaged: another one must not be.
    pub(crate) was_damaged: bool,
    pub(crate) corruption: Corruption,
    pub(crate) standby: Option<Standby>,
    /// Machines whose node is or was to be a member.
    pub(crate) members: Vec<bool>,
    pub(crate) crashes: u64,
    /// Faults that had something to strike, and all.
    pub(crate) struck: (u64, u64),
    pub(crate) clients: Vec<Client>,
    pub(crate) ends: Ends,
    pub(crate) watchers: Vec<Watcher>,
    pub(crate) users: Users,
    outside: Outside,
    /// What operators were told since the last step.
    pub(crate) compactions: Compactions,
    pub(crate) ops: u64,
    pub(crate) measures: Measures,
    watchdog: Watchdog,
    _home: TempDir,
}

thread_local! {
    /// The first panic of a task on this thread.
    static PANIC: RefCell<Option<String>> = const { RefCell::new(None) };
}

/// Has panics of this thread noted: Tokio keeps those of tasks for who waits for them, which may be nobody.
fn note_panics() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        let before = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |info| {
            PANIC.with(|panic| {
                panic.borrow_mut().get_or_insert_with(|| info.to_string());
            });
            before(info);
        }));
    });
    PANIC.with(|panic| panic.borrow_mut().take());
}

/// Where files lie: in memory, if the system has such a place.
fn home() -> TempDir {
    let memory = std::path::Path::new("/dev/shm");
    let made = if memory.is_dir() { tempfile::tempdir_in(memory) } else { tempfile::tempdir() };
    made.expect("a folder for temporary files")
}

/// Runs a plan.
///
/// # Errors
/// The first violation.
pub(crate) fn run(plan: &Plan, options: Options) -> Result<Report, Box<Failure>> {
    note_panics();
    let mut world = World::new(plan.clone(), options);
    let result = world.safety().and_then(|()| world.liveness());
    match result {
        Ok(converged_after) => Ok(world.report(converged_after)),
        Err(violation) => {
            let lines = world.trace.lines().cloned().collect();
            Err(Box::new(Failure { violation, step: world.now, lines }))
        }
    }
}

impl World {
    fn new(plan: Plan, options: Options) -> Self {
        let home = home();
        let store = Store::new(random_for(plan.seed, 4), plan.store);
        let machine = |place| Machine::new(place, home.path(), plan.seed ^ (place as u64) << 48, plan.mood, &store);
        let mut machines: Vec<_> = (0..MACHINES).map(machine).collect();
        machines.iter_mut().for_each(|machine| machine.lies = options.planted == Some(Planted::LostVote));
        let outside = Outside { planted: options.planted, ..Outside::default() };
        for (machine, access) in machines.iter_mut().filter_map(|machine| Some((machine, plan.access?))) {
            machine.outside = Some(outside.clone());
            machine.advertise_level(access.level);
        }
        store.set_forgets(options.planted == Some(Planted::LostObject));
        let wire = Network::new(random_for(plan.seed, 2), plan.weather).with_delays(plan.settings.geography.delays);
        let (clients, lease_steps) = (Client::all(&plan), plan.settings.geography.shortest(LEASE_MS));
        let founders = plan.settings.founders;
        let checks_max = if options.planted == Some(Planted::SpinningTask) { 30 } else { CHECKS_MAX };
        let corruption = Corruption::of(&plan);
        let standby = corruption.first.map(|first| Standby::start(&plan, home.path(), &store, first));
        machines.iter_mut().for_each(|machine| machine.is_mirrored = standby.is_some());
        let mut checks = Checks::new(MACHINES, plan.settings.archive.map(|_| &store), home.path(), lease_steps);
        if 2 * corruption.planned > founders {
            checks.allow_wrong_archived_hashes();
        }
        Self {
            now: 0,
            machines,
            wire,
            trace: Trace::new(options.loud),
            checks,
            store,
            random: random_for(plan.seed, 3),
            options,
            under: Vec::new(),
            back_after: vec![0; MACHINES],
            lost: None,
            was_damaged: false,
            members: (0..MACHINES).map(|place| place < founders).collect(),
            crashes: 0,
            struck: (0, 0),
            clients,
            ends: Ends::default(),
            // A corrupt replica delivers wrong events until it is found.
            watchers: if corruption.planned == 0 { Watcher::all() } else { Vec::new() },
            corruption,
            standby,
            users: Users::new(plan.seed),
            outside,
            compactions: Compactions::default(),
            ops: 0,
            measures: Measures::default(),
            watchdog: Watchdog::start(plan.seed, plan.steps, checks_max),
            _home: home,
            plan,
        }
    }

    fn report(&self, converged_after: u64) -> Report {
        let (writes, reads) = self.checks.judged();
        let mut measures = self.measures.clone();
        self.machines.iter().for_each(|machine| measures.fast_paths += machine.fast_paths());
        Report {
            trace: self.trace.hash(),
            events: self.trace.events(),
            steps: self.now,
            entries: self.checks.committed(),
            writes,
            reads,
            crashes: self.crashes,
            struck: self.struck,
            came_about: self.checks.came_about(),
            converged_after,
            measures,
        }
    }

    /// The faults have their time.
    fn safety(&mut self) -> Result<(), Violation> {
        for place in 0..self.plan.settings.founders {
            self.boot(place)?;
        }
        let actions = std::mem::take(&mut self.plan.actions);
        let mut due = actions.iter().peekable();
        while self.now < self.plan.steps {
            while let Some(action) = due.next_if(|action| action.at <= self.now) {
                self.strike(&action.fault)?;
            }
            self.end_faults();
            self.step(true)?;
        }
        self.plan.actions = actions;
        Ok(())
    }

    /// All is mended, and the nodes come to the same; returns after how many steps.
    fn liveness(&mut self) -> Result<u64, Violation> {
        self.mend()?;
        self.outside.is_quiet.store(true, Ordering::Relaxed);
        let from = self.now;
        let election = u64::try_from(self.plan.settings.timers.election_max.as_millis()).unwrap_or(u64::MAX);
        let members = self.plan.kinds.iter().any(|kind| matches!(kind, Kind::Members | Kind::Damage));
        let enough = self.now + if members { CONVERGENCE_OF_MEMBERS } else { CONVERGENCE_ELECTIONS * election };
        while self.now < enough {
            self.step(false)?;
            if self.now.is_multiple_of(LOOK) && self.clients.iter().all(Client::is_idle) {
                let nodes = self.statuses();
                if self.lost.is_none()
                    && self.members_all_run(&nodes)
                    && is_converged(&nodes)
                    && self.checks.all_applied(&nodes).is_ok()
                {
                    break;
                }
            }
        }
        let nodes = self.statuses();
        check_converged(&nodes, self.now - from)?;
        self.checks.all_applied(&nodes)?;
        if let Some(op) = self.clients.iter().find_map(|client| client.busy.as_ref()) {
            return Err(Violation::new("every request is answered", format!("{op:?} was not, at the end")));
        }
        if let Some((place, id)) = self.lost {
            let what = format!("node {id} of machine {place} is not replaced");
            return Err(Violation::new("a lost member is replaced", what));
        }
        if !self.members_all_run(&nodes) {
            return Err(Violation::new("convergence", "a member does not run"));
        }
        self.checks.settled()?;
        let converged_after = self.now - from;
        self.deliver_all()?;
        self.tell_all()?;
        self.count_all()?;
        self.remove_all()?;
        self.archive_all()?;
        self.check_standby()?;
        Ok(converged_after)
    }

    /// The feed delivers all that is left.
    fn deliver_all(&mut self) -> Result<(), Violation> {
        let enough = self.now + DELIVERED_WITHIN;
        while let Err(violation) = self.checks.all_delivered() {
            if self.now >= enough {
                return Err(violation);
            }
            self.step(false)?;
        }
        Ok(())
    }

    /// Watchers come to have heard of everything.
    fn tell_all(&mut self) -> Result<(), Violation> {
        let enough = self.now + TOLD_WITHIN;
        while let Err(violation) = self.checks.all_heard(&self.watchers) {
            if self.now >= enough {
                return Err(violation);
            }
            self.step(false)?;
        }
        Ok(())
    }

    /// What was there before quotas were declared is counted in the end.
    fn count_all(&mut self) -> Result<(), Violation> {
        let enough = self.now + COUNTED_WITHIN;
        while let Err(violation) = self.checks.counted() {
            if self.now >= enough {
                return Err(violation);
            }
            self.step(false)?;
        }
        Ok(())
    }

    /// What can't be read any more goes everywhere, and nothing else does.
    fn remove_all(&mut self) -> Result<(), Violation> {
        let enough = self.now + REMOVED_WITHIN;
        let has_work = |state: StateMachine| state.checkpointer().poll_work() == Some(Some(Work::Compaction));
        while let Some(behind) = self.machines.iter().find(|machine| machine.states().any(has_work)) {
            if self.now >= enough {
                let what = format!("machine {} still has some after {REMOVED_WITHIN} steps", behind.place);
                return Err(Violation::new("what can't be read any more is removed", what));
            }
            self.step(false)?;
        }
        self.checks.kept(&self.machines, &mut self.random)
    }

    /// The archive comes to hold all, and gives it back.
    fn archive_all(&mut self) -> Result<(), Violation> {
        let enough = self.now + ARCHIVED_WITHIN;
        while let Err(violation) = self.checks.all_archived() {
            if self.now >= enough {
                return Err(violation);
            }
            self.step(false)?;
        }
        self.checks.restores(&mut self.random)?;
        if self.corruption.planned > 0 { self.checks.successors(&mut self.random) } else { Ok(()) }
    }

    fn members_all_run(&self, nodes: &[(MachineIndex, NodeStatus)]) -> bool {
        let expected = self.members.iter().filter(|member| **member).count();
        nodes.len() == expected
    }

    /// What the nodes that are members say of themselves.
    fn statuses(&self) -> Vec<(MachineIndex, NodeStatus)> {
        let of = |machine: &Machine| machine.within(|node, _| (machine.place, node.status()));
        let told = self.machines.iter().filter(|machine| self.members[machine.place]).filter_map(of);
        told.filter(|(_, status)| status.role != Role::Removed).collect()
    }

    /// A millisecond passes.
    pub(crate) fn step(&mut self, clients_call: bool) -> Result<(), Violation> {
        self.now += 1;
        self.watchdog.begin_step(self.now);
        if self.options.planted == Some(Planted::SpinningTask) && self.now == FORMED {
            let spin = async {
                let (_, mut closed) = quorate::latest_value::channel(());
                loop {
                    let _ = closed.changed().await;
                }
            };
            self.machines[0].within(|_, _| drop(tokio::spawn(spin)));
        }
        self.store.set_now(WALL_BEGIN + self.now);
        if self.options.planted == Some(Planted::LostWrite) && self.now == FORMED {
            self.machines.iter_mut().for_each(|machine| machine.lies = true);
        }
        if self.options.loud && self.now.is_multiple_of(500) {
            let entries = self.checks.committed();
            self.trace.tell(self.now, format!("{entries} entries committed, {:?} judged", self.checks.judged()));
        }
        self.come_back()?;
        self.note_return();
        self.deliver();
        self.clients_call(clients_call);
        self.users_call(clients_call);
        self.use_corruptible_value();
        self.step_standby()?;
        for place in 0..self.machines.len() {
            self.machines[place].run(self.now);
            self.look_at_log(place)?;
        }
        if let Some(panic) = PANIC.with(|panic| panic.borrow_mut().take()) {
            return Err(Violation::new("no panic", panic));
        }
        self.checks.expired(self.now)?;
        self.hear_clients()?;
        self.hear_operators()?;
        self.hear_users()?;
        for event in std::mem::take(&mut *self.outside.events.lock()) {
            self.trace.note(&[self.now], &event);
            self.checks.delivered(&event)?;
        }
        self.watch()?;
        self.look_at_waiting()?;
        self.look_at_processes()?;
        if self.now.is_multiple_of(LOOK) {
            for place in 0..self.machines.len() {
                self.look_at_status(place)?;
            }
        }
        if self.now.is_multiple_of(ARCHIVE_LOOK) {
            self.checks.archived()?;
        }
        Ok(())
    }

    fn deliver(&mut self) {
        self.wire.post(self.now);
        while let Some(packet) = self.wire.next_due(self.now) {
            let (kind, bytes) = match &packet.load {
                Load::Request(channel, bytes) => (u64::from(channel.code()), &bytes[..]),
                Load::Answer(bytes) => (100, &bytes[..]),
                Load::NoAnswer(may_be_done) => (101 + u64::from(*may_be_done), &[][..]),
            };
            self.trace.note(&[self.now, packet.from as u64, packet.to as u64, kind, bytes.len() as u64], bytes);
            if !matches!(packet.load, Load::Request(..)) {
                self.wire.hand_over(packet);
            } else if !self.machines[packet.to].receive(&packet, &self.wire.outbox) {
                self.wire.refuse(self.now, &packet);
            }
        }
    }

    pub(crate) fn look_at_log(&mut self, place: MachineIndex) -> Result<(), Violation> {
        let records = self.machines[place].log.take_records();
        records.iter().for_each(|record| self.trace.record(self.now, place as u64, record));
        self.checks.written(place, &records)?;
        if self.checks.reigns() > self.measures.elections.len() {
            self.measures.elections.push((self.now, place));
        }
        if self.checks.memberships() > self.measures.voters.len() {
            let voters = self.checks.members().map_or(0, |members| members.voter_ids().count());
            self.measures.voters.resize(self.checks.memberships(), (self.now, voters));
        }
        for (place, vote) in self.wire.outbox.take_given() {
            self.checks.given(place, vote, &self.machines[place].log)?;
        }
        Ok(())
    }

    fn look_at_status(&mut self, place: MachineIndex) -> Result<(), Violation> {
        let both = self.machines[place].within(|node, _| (node.status(), node.quotas_here()));
        let Some((status, quotas)) = both else { return Ok(()) };
        if status.role == Role::Removed && self.members[place] {
            self.checks.removed(place, &status)?;
            self.trace.tell(self.now, format!("machine {place} knows that it was removed"));
            self.members[place] = false;
            self.crash(place, Crash::Kill, None)?;
            self.machines[place].wipe(self.now);
            self.checks.wiped(place);
            return Ok(());
        }
        // Before, Raft's own figures are those of a node that knows nothing.
        let started = matches!(self.machines[place].started(), Some(Ok(())));
        if !started || self.is_corrupt(place)? {
            return Ok(());
        }
        self.checks.status(place, &status)?;
        if self.corruption.planned == 0
            && let Some(replica) = self.machines[place].node().and_then(Node::local_verification)
        {
            self.checks.verification(&self.machines[place], &status, &replica)?;
        }
        self.checks.quotas(place, &status, &quotas)
    }

    fn hear_operators(&mut self) -> Result<(), Violation> {
        for (asked, answer) in std::mem::take(&mut *self.compactions.lock()) {
            let told = answer.as_ref().map_or_else(ToString::to_string, |oldest| format!("{oldest} is the oldest"));
            self.trace.tell(self.now, format!("history before {asked} is to go: {told}"));
            self.checks.compaction_answered(asked, &answer)?;
        }
        Ok(())
    }
}
