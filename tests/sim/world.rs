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
use quorate::internals::node::{Node, NodeStatus, Role, WriteError};
use quorate::internals::state::{CheckpointWork, StateMachine};
use quorate::types::{NodeId, Revision};
use rand::rngs::SmallRng;
use tempfile::TempDir;

use crate::sim::admission::Admission;
use crate::sim::calls::Client;
use crate::sim::clients::{Ends, LEASE_MS};
use crate::sim::corruption::Corruption;
use crate::sim::faults::ActiveFault;
use crate::sim::invariants::{Checks, Events, Violation, check_converged, is_converged};
use crate::sim::machine::{Crash, Machine, WALL_BEGIN};
use crate::sim::measures::Measures;
use crate::sim::network::{Load, MachineIndex, Network};
use crate::sim::plan::{Access, DIRECTORY, Kind, MACHINES, Plan, random_for};
use crate::sim::standby::Standby;
use crate::sim::storage;
use crate::sim::store::Store;
use crate::sim::syncs::Outside;
use crate::sim::trace::Trace;
use crate::sim::unmounted::never_mounted;
use crate::sim::users::Users;
use crate::sim::watchdog::{CHECKS_MAX, Watchdog};
use crate::sim::watchers::Watcher;

/// How often nodes are asked for their status, in steps.
const STATUS_INTERVAL: u64 = 16;

/// The steps allowed for convergence in runs with membership changes, where a joining node retries only after a pause.
const CONVERGENCE_OF_MEMBERS: u64 = 60_000;

/// The time allowed for convergence in other runs, in maximum election timeouts.
const CONVERGENCE_ELECTIONS: u64 = 15;

/// Without faults, the bootstrap has finished by this step.
const FORMED: u64 = 1_500;

/// The steps between checks of the archive.
const ARCHIVE_INTERVAL: u64 = 512;

/// The steps allowed for the archive to catch up after the faults. Its backoff grows to half a minute.
const ARCHIVED_WITHIN: u64 = 150_000;

/// The steps allowed for watchers to catch up. They may try a node that is no longer a member.
const WATCHED_WITHIN: u64 = 20_000;

/// How long a feed may take to deliver everything, in steps: the pause between its attempts grows to five seconds.
const DELIVERED_WITHIN: u64 = 20_000;

/// How long it may take until quotas are counted, in steps.
const COUNTED_WITHIN: u64 = 5_000;

/// The steps allowed for members to remove compacted versions from disk.
const REMOVED_WITHIN: u64 = 5_000;

/// The result of a run that passed.
#[derive(Debug, Clone)]
pub(crate) struct Report {
    pub(crate) trace: u64,
    pub(crate) events: u64,
    pub(crate) steps: u64,
    pub(crate) entries: u64,
    pub(crate) writes: u64,
    pub(crate) reads: u64,
    pub(crate) crashes: u64,
    /// The faults that took effect, and all faults.
    pub(crate) struck: (u64, u64),
    pub(crate) coverage: Events,
    /// The steps from the end of the faults until convergence.
    pub(crate) converged_after: u64,
    pub(crate) measures: Measures,
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { trace, events, steps, entries, writes, reads, crashes, struck, coverage, converged_after, .. } =
            self;
        let Events { reigns, memberships, truncations, purges, installations, votes, archived, .. } = coverage;
        let Events { compactions, refused, compacted, quotas: (quotas, by_others, over), .. } = coverage;
        let Events { repeated, watched, leases, .. } = coverage;
        let (objects, archived, restored) = archived;
        write!(
            f,
            "trace {trace:016x} of {events} events in {steps} steps: {entries} entries, {writes} writes and {reads} reads \
             judged, {} of {} faults took effect, {crashes} crashes, {reigns} reigns, {memberships} memberships, {truncations} truncations, {purges} purges, \
             {installations} installations, {votes} votes and acceptances, {compactions} compactions on {compacted} machines, {refused} reads refused for them, {quotas} quotas counted, {by_others} of them by the next leader, {over} writes refused for them, {repeated} writes came again, {watched} changes watched, {leases} leases ended, {archived} entries archived in {objects} objects, {restored} points restored, the same everywhere after {converged_after} steps",
            struck.0, struck.1
        )?;
        write!(f, "; {:?}, {} engagements", self.measures.fast_paths, self.measures.engagements)?;
        let Events { access, delivered, mirrored, level, .. } = coverage;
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

/// Options that are not part of the plan.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Options {
    /// Prints what happens.
    pub(crate) verbose: bool,
    /// A bug to plant, to show that an invariant detects it.
    pub(crate) planted: Option<Planted>,
}

/// A bug that the simulation can plant without changing the product.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Planted {
    /// Some linearizable reads are served from local state.
    StaleRead,
    /// After the bootstrap, all fsyncs report success without syncing.
    LostWrite,
    /// Like `LostWrite`, but from the start.
    LostVote,
    /// A task mistakes a closed channel for a change, and never yields.
    SpinningTask,
    /// The object store drops some objects that it has acknowledged.
    LostObject,
    /// Clients retry a write with a different idempotency key.
    DoubleApply,
    /// Linearizable reads are served from local state on a machine whose wall clock has jumped.
    StaleReadAfterClockJump,
    /// Every write of a user is served as root's.
    UncheckedWrite,
    /// Every read of a user is served as root's.
    UncheckedRead,
    /// The sink of the feed acknowledges events that it drops.
    LostEvent,
    /// Some revisions of the mirror's source arrive without their write.
    LostMirrorWrite,
}

/// The requested revision and the response of each compaction.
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
    pub(crate) active_faults: Vec<ActiveFault>,
    /// How long each machine stays down after a graceful shutdown.
    pub(crate) back_after: Vec<u64>,
    /// The machine and old id of a node whose disk was wiped, until it has rejoined.
    pub(crate) lost: Option<(MachineIndex, NodeId)>,
    /// Set once a disk was corrupted, which happens at most once per run.
    pub(crate) was_damaged: bool,
    pub(crate) corruption: Corruption,
    pub(crate) standby: Option<Standby>,
    /// Whether each machine's node is a member or is joining.
    pub(crate) members: Vec<bool>,
    pub(crate) admissions: [Admission; MACHINES],
    pub(crate) crashes: u64,
    /// The faults that took effect, and all faults.
    pub(crate) struck: (u64, u64),
    pub(crate) clients: Vec<Client>,
    pub(crate) ends: Ends,
    pub(crate) watchers: Vec<Watcher>,
    pub(crate) users: Users,
    outside: Outside,
    /// The responses to compactions since the last step.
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

/// Records panics on this thread. Tokio reports a task's panic only through its handle, which may have been dropped.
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

/// A temporary directory, in memory if `/dev/shm` exists.
pub(crate) fn home() -> TempDir {
    let memory = std::path::Path::new("/dev/shm");
    let made = if memory.is_dir() { tempfile::tempdir_in(memory) } else { tempfile::tempdir() };
    made.expect("a folder for temporary files")
}

/// Runs a plan until its end or the first violation.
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
        let machine =
            |place| Machine::new(place, home.path(), plan.seed ^ (place as u64) << 48, plan.behaviour, &store);
        let mut machines: Vec<_> = (0..MACHINES).map(machine).collect();
        machines.iter_mut().for_each(|machine| machine.lies = options.planted == Some(Planted::LostVote));
        let outside = Outside { planted: options.planted, ..Outside::default() };
        for (machine, access) in machines.iter_mut().filter_map(|machine| Some((machine, plan.access?))) {
            machine.outside = Some(outside.clone());
            if access == Access::AfterUpgrade && machine.place < plan.settings.founders {
                machine.write_first_identity();
            }
        }
        machines.iter_mut().filter(|_| plan.settings.script.is_some()).for_each(Machine::add_disk);
        if plan.settings.archive.is_some_and(|archive| archive.url == DIRECTORY) {
            store.set_mounted(never_mounted(plan.seed), false);
        }
        store.set_forgets(options.planted == Some(Planted::LostObject));
        let wire =
            Network::new(random_for(plan.seed, 2), plan.link_conditions).with_delays(plan.settings.geography.delays);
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
            trace: Trace::new(options.verbose),
            checks,
            store,
            random: random_for(plan.seed, 3),
            options,
            active_faults: Vec::new(),
            back_after: vec![0; MACHINES],
            lost: None,
            was_damaged: false,
            members: (0..MACHINES).map(|place| place < founders).collect(),
            admissions: Default::default(),
            crashes: 0,
            struck: (0, 0),
            clients,
            ends: Ends::default(),
            // A corrupt replica delivers wrong events until it is found.
            watchers: if corruption.planned == 0 && plan.settings.script.is_none() {
                Watcher::all()
            } else {
                Vec::new()
            },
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
        let mut measures = Measures { engagements: self.store.engagements(), ..self.measures.clone() };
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
            coverage: self.checks.coverage(),
            converged_after,
            measures: Measures { holds: self.wire.holds.clone(), ..measures },
        }
    }

    /// The safety phase: injects the plan's faults.
    fn safety(&mut self) -> Result<(), Violation> {
        for place in 0..self.plan.settings.founders {
            self.boot(place)?;
        }
        let actions = std::mem::take(&mut self.plan.actions);
        let mut due = actions.iter().peekable();
        while self.now < self.plan.steps {
            while let Some(action) = due.next_if(|action| action.at <= self.now) {
                self.inject(&action.fault)?;
            }
            self.end_faults();
            self.step(true)?;
        }
        self.plan.actions = actions;
        self.plan.settings.script.map_or(Ok(()), |script| script(self))
    }

    /// The liveness phase: ends all faults and waits for convergence. Returns the steps that it took.
    fn liveness(&mut self) -> Result<u64, Violation> {
        self.heal_all()?;
        self.outside.is_quiet.store(true, Ordering::Relaxed);
        let from = self.now;
        let election = u64::try_from(self.plan.settings.timers.election_max.as_millis()).unwrap_or(u64::MAX);
        let members = self.plan.kinds.iter().any(|kind| matches!(kind, Kind::Members | Kind::Damage));
        let deadline = self.now + if members { CONVERGENCE_OF_MEMBERS } else { CONVERGENCE_ELECTIONS * election };
        while self.now < deadline {
            self.step(false)?;
            if self.now.is_multiple_of(STATUS_INTERVAL) && self.clients.iter().all(Client::is_idle) {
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
        self.watch_all()?;
        self.count_all()?;
        self.remove_all()?;
        self.archive_all()?;
        self.check_standby()?;
        // A script may leave the disks full, and a quarantine is a safety guard.
        if self.plan.settings.script.is_none() && self.corruption.planned == 0 {
            let write = storage::put(0, &"served".into());
            for (place, _) in &nodes {
                // A removal that was requested during the faults may take effect after the convergence.
                if self.members[*place] {
                    self.accepts(*place, &write, CONVERGENCE_ELECTIONS * election)?;
                }
            }
        }
        Ok(converged_after)
    }

    /// Runs until the feed has delivered every change.
    fn deliver_all(&mut self) -> Result<(), Violation> {
        let deadline = self.now + DELIVERED_WITHIN;
        while let Err(violation) = self.checks.all_delivered() {
            if self.now >= deadline {
                return Err(violation);
            }
            self.step(false)?;
        }
        Ok(())
    }

    /// Runs until the watchers have received every change.
    fn watch_all(&mut self) -> Result<(), Violation> {
        let deadline = self.now + WATCHED_WITHIN;
        while let Err(violation) = self.checks.all_watched(&self.watchers) {
            if self.now >= deadline {
                return Err(violation);
            }
            self.step(false)?;
        }
        Ok(())
    }

    /// Runs until the usage of every quota is counted.
    fn count_all(&mut self) -> Result<(), Violation> {
        let deadline = self.now + COUNTED_WITHIN;
        while let Err(violation) = self.checks.counted() {
            if self.now >= deadline {
                return Err(violation);
            }
            self.step(false)?;
        }
        Ok(())
    }

    /// Runs until all members have removed compacted versions, and checks that they kept the rest.
    fn remove_all(&mut self) -> Result<(), Violation> {
        let deadline = self.now + REMOVED_WITHIN;
        let has_work = |state: StateMachine| state.checkpointer().poll_work() == Some(Some(CheckpointWork::Compaction));
        while let Some(behind) = self.machines.iter().find(|machine| machine.states().any(has_work)) {
            if self.now >= deadline {
                let what =
                    format!("machine {} still has compacted versions after {REMOVED_WITHIN} steps", behind.place);
                return Err(Violation::new("compacted versions are removed", what));
            }
            self.step(false)?;
        }
        self.checks.kept(&self.machines, &mut self.random)
    }

    /// Runs until the archive is complete, and then restores from it.
    fn archive_all(&mut self) -> Result<(), Violation> {
        let deadline = self.now + ARCHIVED_WITHIN;
        while let Err(violation) = self.checks.all_archived() {
            if self.now >= deadline {
                return Err(violation);
            }
            self.step(false)?;
        }
        self.checks.restores(&mut self.random)?;
        if self.corruption.planned > 0 { self.checks.successors(&mut self.random) } else { Ok(()) }
    }

    fn members_all_run(&self, nodes: &[(MachineIndex, NodeStatus)]) -> bool {
        let expected = self.members.iter().filter(|member| **member).count();
        nodes.len() == expected && nodes.iter().all(|(place, _)| !self.machines[*place].is_stopping())
    }

    /// The status of each running member.
    fn statuses(&self) -> Vec<(MachineIndex, NodeStatus)> {
        let of = |machine: &Machine| machine.within(|node, _| (machine.place, node.status()));
        let reported = self.machines.iter().filter(|machine| self.members[machine.place]).filter_map(of);
        reported.filter(|(_, status)| status.role != Role::Removed).collect()
    }

    /// A millisecond passes.
    pub(crate) fn step(&mut self, clients_call: bool) -> Result<(), Violation> {
        self.now += 1;
        self.watchdog.begin_step(self.now);
        if self.options.planted == Some(Planted::SpinningTask) && self.now == FORMED {
            let spin = async {
                let (_, mut closed) = quorate::internals::latest_value::channel(());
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
        if self.options.verbose && self.now.is_multiple_of(500) {
            let entries = self.checks.committed();
            self.trace.log(self.now, format!("{entries} entries committed, {:?} judged", self.checks.judged()));
        }
        self.restart_due()?;
        self.note_rejoin();
        self.deliver();
        self.clients_call(clients_call);
        self.users_call(clients_call);
        self.use_corruptible_value();
        self.step_standby()?;
        for place in 0..self.machines.len() {
            self.machines[place].run(self.now);
            self.check_log(place)?;
        }
        if let Some(panic) = PANIC.with(|panic| panic.borrow_mut().take()) {
            return Err(Violation::new("no panic", panic));
        }
        self.checks.expired(self.now)?;
        self.collect_responses()?;
        self.check_compactions()?;
        self.check_user_responses()?;
        for event in std::mem::take(&mut *self.outside.events.lock()) {
            self.trace.note(&[self.now], &event);
            self.checks.delivered(&event)?;
        }
        self.watch()?;
        self.check_deadlines()?;
        self.check_processes()?;
        self.sample_quarantine();
        if self.now.is_multiple_of(STATUS_INTERVAL) {
            for place in 0..self.machines.len() {
                self.check_status(place)?;
            }
        }
        if self.now.is_multiple_of(ARCHIVE_INTERVAL) {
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

    pub(crate) fn check_log(&mut self, place: MachineIndex) -> Result<(), Violation> {
        let records = self.machines[place].log.take_records();
        records.iter().for_each(|record| self.trace.record(self.now, place as u64, record));
        self.checks.written(place, &records)?;
        if self.checks.reigns() > self.measures.elections.len() {
            self.measures.elections.push((self.now, place));
            self.measures.terms.push(self.machines[place].within(|node, _| node.status().term));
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

    fn check_status(&mut self, place: MachineIndex) -> Result<(), Violation> {
        self.machines[place].disk.iter().try_for_each(|disk| disk.check())?;
        let both = self.machines[place].within(|node, _| (node.status(), node.local_quotas()));
        let Some((status, quotas)) = both else { return Ok(()) };
        if status.role == Role::Removed && self.members[place] {
            self.checks.removed(place, &status)?;
            self.trace.log(self.now, format!("machine {place} knows that it was removed"));
            self.members[place] = false;
            self.note_removal(place, &status);
            self.crash(place, Crash::Kill, None)?;
            self.machines[place].wipe(self.now);
            self.checks.wiped(place);
            return Ok(());
        }
        self.admit(place, &status)?;
        // Until the start has finished, Raft's metrics still have their initial values.
        let started = matches!(self.machines[place].started(), Some(Ok(())));
        // A member without its state has applied nothing, although it has a snapshot.
        let is_unloaded = status.readiness.as_ref().is_err_and(|why| why.contains("no disk space to load its state"));
        if !started || is_unloaded || self.is_corrupt(place)? {
            return Ok(());
        }
        self.checks.status(place, &status)?;
        if self.corruption.planned == 0
            && self.corruption.quarantined != Some(place)
            && let Some(replica) = self.machines[place].node().and_then(Node::local_verification)
        {
            self.checks.verification(&self.machines[place], &status, &replica)?;
        }
        self.checks.quotas(place, &status, &quotas)
    }

    fn check_compactions(&mut self) -> Result<(), Violation> {
        for (asked, answer) in std::mem::take(&mut *self.compactions.lock()) {
            let reported = answer.as_ref().map_or_else(ToString::to_string, |oldest| format!("{oldest} is the oldest"));
            self.trace.log(self.now, format!("compaction to {asked}: {reported}"));
            self.checks.compaction_answered(asked, &answer)?;
        }
        Ok(())
    }
}
