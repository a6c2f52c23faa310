//! The plan that a seed determines before anything runs: the kind of cluster, and all its faults.
//!
//! A seed and a number of steps always give the same plan, as long as this file does not change. Actions can be removed
//! one by one without changing the others, which is how a failure shrinks. The kinds of faults are also drawn at random
//! ("swarm testing"): a run with few kinds explores each more deeply. `world` executes the plan.

use std::fmt;
use std::time::Duration;

use quorate::internals::node::Consistency;
use quorate::internals::raft::Timers;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use crate::sim::episodes;
use crate::sim::geography::Geography;
use crate::sim::machine::{Archiving, Damage, DiskBehaviour, Settings};
use crate::sim::network::holds::Hold;
use crate::sim::network::{LinkConditions, MachineIndex};
use crate::sim::store::StoreBehaviour;

/// The number of machines that bootstrap the cluster.
const FOUNDERS: usize = 3;
/// The total number of machines.
pub(crate) const MACHINES: usize = 5;

/// Stands for the machine whose node leads when a fault begins.
pub(crate) const LEADER: MachineIndex = usize::MAX;

const DAMAGES: [Damage; 6] = [
    Damage::NoSnapshot,
    Damage::ShortSnapshot,
    Damage::FlippedSnapshot,
    Damage::NoState,
    Damage::NeitherStateNorSnapshots,
    Damage::NoLog,
];

/// The prefixes that get quotas: all keys, the most written keys, a few of those, and the register keys.
pub(crate) const PREFIXES: [&str; 4] = ["", "k", "k00", "h"];

/// The URLs under which the nodes know the simulated store.
pub(crate) const BUCKET: &str = "s3://simulated";
pub(crate) const DIRECTORY: &str = "file:///simulated";

/// An object store that rejects every request.
pub(crate) const AWAY: StoreBehaviour = StoreBehaviour { delay: (1, 5), refused: 1_000, unanswered: 0 };

/// Something that goes wrong, or that an operator does.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Fault {
    /// A process is killed, and restarted after `back_after` steps.
    Kill { place: MachineIndex, back_after: u64 },
    /// A process shuts down gracefully, with a leadership transfer, and is restarted.
    Restart { place: MachineIndex, back_after: u64 },
    /// A machine loses power. `kept` thousandths of its unsynced writes survive.
    PowerCut { place: MachineIndex, kept: u32, back_after: u64 },
    /// All machines lose power at once.
    Blackout { kept: u32, back_after: u64 },
    /// A process is paused.
    Pause { place: MachineIndex, steps: u64 },
    /// A machine is suspended: its process is paused, and its monotonic clock stops.
    Suspend { place: MachineIndex, steps: u64 },
    /// The serving runtime of a process hangs, and Raft's runs on. Random plans never use this.
    HangServing { place: MachineIndex, steps: u64 },
    /// All packets between `side` and the other machines are dropped.
    Partition { side: Vec<MachineIndex>, steps: u64 },
    /// All packets in one direction are dropped.
    OneWay { from: MachineIndex, to: MachineIndex, steps: u64 },
    /// The connections that one machine has opened to the other are reset, and so is each new one.
    Reset { from: MachineIndex, to: MachineIndex, steps: u64 },
    /// The requests of one machine to the other are dropped. Calls in the other direction still get their responses.
    BlockCalls { from: MachineIndex, to: MachineIndex, steps: u64 },
    /// One kind of request is delayed on one link. Random plans never use this.
    Hold(Hold),
    /// From now on, connections and retransmissions are modelled (`network`). Random plans never use this.
    ModelTcp { round_trip: u64 },
    /// A firewall forgets all connections, and resets each when it is next used. It needs [`Self::ModelTcp`].
    ResetOldConnections,
    /// Packets from one machine to the other take `delay` steps longer.
    SlowLink { from: MachineIndex, to: MachineIndex, delay: u64, steps: u64 },
    /// All links have these delays and fault rates.
    Storm { link_conditions: LinkConditions, steps: u64 },
    /// A disk has these latencies.
    SlowDisk { place: MachineIndex, behaviour: DiskBehaviour, steps: u64 },
    /// The next sync of a disk fails, or one of the next batches that the state writes.
    DiskFailure { place: MachineIndex, back_after: u64 },
    /// A process is killed, and its disk is corrupted while it is down. At most once per run.
    Damage { place: MachineIndex, what: Damage, back_after: u64 },
    /// A process is killed, a stored value changes, and it starts again. Only the plans of `corruption` have it.
    Corrupt { place: MachineIndex },
    /// A wall clock jumps.
    Clock { place: MachineIndex, by_ms: i64 },
    /// A leadership transfer is requested.
    Transfer { to: MachineIndex },
    /// A snapshot is requested.
    Snapshot { place: MachineIndex },
    /// A compaction keeps `kept` revisions before the newest one that any client has seen.
    Compact { place: MachineIndex, kept: u64 },
    /// An etcd client's request arrives, so an empty store takes revision 1. Random plans never use this.
    FirstRevision { place: MachineIndex },
    /// Sets the quota of the prefix with this index in [`PREFIXES`], or removes it if `limit` is `None`.
    Quota { place: MachineIndex, prefix: usize, limit: Option<u64>, force: bool },
    /// The object store has these delays and fault rates.
    Store { behaviour: StoreBehaviour, steps: u64 },
    /// A machine can't reach the object store.
    StoreCut { place: MachineIndex, steps: u64 },
    /// A machine's writes of the witness's record fail, and are executed `delay` steps later.
    LateWrites { place: MachineIndex, delay: u64, steps: u64 },
    /// The witness is added or replaced (`true`), or removed.
    SetWitness(bool),
    /// The objects of witnesses with these numbers are deleted. Random plans never use this.
    DeleteWitnessObjects(std::ops::Range<u64>),
    /// A machine with an empty disk joins.
    Join { place: MachineIndex },
    /// A member is removed, and its disk wiped.
    Remove { place: MachineIndex },
    /// A member is demoted to a learner, or promoted.
    Vote { place: MachineIndex, votes: bool },
    /// A member is demoted at once: the leader does not wait for responses from the remaining voters.
    ForceDemotion { place: MachineIndex },
}

impl Fault {
    /// The machines that the fault refers to.
    pub(crate) fn places(&mut self) -> Vec<&mut MachineIndex> {
        match self {
            Self::Kill { place, .. }
            | Self::Restart { place, .. }
            | Self::PowerCut { place, .. }
            | Self::Pause { place, .. }
            | Self::Suspend { place, .. }
            | Self::HangServing { place, .. }
            | Self::SlowDisk { place, .. }
            | Self::DiskFailure { place, .. }
            | Self::Damage { place, .. }
            | Self::Corrupt { place }
            | Self::Clock { place, .. }
            | Self::Transfer { to: place }
            | Self::Snapshot { place }
            | Self::Compact { place, .. }
            | Self::FirstRevision { place }
            | Self::Quota { place, .. }
            | Self::StoreCut { place, .. }
            | Self::LateWrites { place, .. }
            | Self::Join { place }
            | Self::Remove { place }
            | Self::ForceDemotion { place }
            | Self::Vote { place, .. } => vec![place],
            Self::OneWay { from, to, .. }
            | Self::Reset { from, to, .. }
            | Self::BlockCalls { from, to, .. }
            | Self::Hold(Hold { from, to, .. })
            | Self::SlowLink { from, to, .. } => {
                vec![from, to]
            }
            Self::Partition { side, .. } => side.iter_mut().collect(),
            Self::Blackout { .. }
            | Self::ModelTcp { .. }
            | Self::ResetOldConnections
            | Self::SetWitness(_)
            | Self::DeleteWitnessObjects(_)
            | Self::Storm { .. }
            | Self::Store { .. } => Vec::new(),
        }
    }
}

/// A fault, and the step at which it begins.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Action {
    pub(crate) at: u64,
    pub(crate) fault: Fault,
}

/// The origin of the cluster in a run that has users, a mirror and a feed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Access {
    NewCluster,
    /// The founders have the directories of the first release, so the format level is raised as that of older data.
    AfterUpgrade,
}

impl Access {
    /// Every fourth seed has users and syncs.
    fn of(seed: u64) -> Option<Self> {
        match seed % 16 {
            2 | 6 | 14 => Some(Self::NewCluster),
            10 => Some(Self::AfterUpgrade),
            _ => None,
        }
    }
}

/// The zone layout of a run that gets clock drift, read leases and episodes besides its other faults.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Layout {
    /// No zones, and any timers.
    Local,
    /// This many voters in three zones, with a different delay in each direction of each link.
    Zoned(usize),
}

impl Layout {
    /// Seven of every sixteen seeds have a layout. Those with `seed % 16 == 10` also have users.
    fn of(seed: u64) -> Option<Self> {
        match seed % 16 {
            1 | 9 | 10 => Some(Self::Zoned(FOUNDERS)),
            5 | 13 => Some(Self::Zoned(MACHINES)),
            4 | 12 => Some(Self::Local),
            _ => None,
        }
    }
}

/// Everything about a run that is determined before it starts.
#[derive(Debug, Clone)]
pub(crate) struct Plan {
    pub(crate) seed: u64,
    pub(crate) steps: u64,
    pub(crate) settings: Settings,
    pub(crate) link_conditions: LinkConditions,
    pub(crate) behaviour: DiskBehaviour,
    pub(crate) store: StoreBehaviour,
    pub(crate) clients: usize,
    /// The machines of further clients that only write, and of those that only read.
    pub(crate) writers: Vec<MachineIndex>,
    pub(crate) readers: Vec<MachineIndex>,
    pub(crate) reader_consistency: Consistency,
    /// A reader that learns of no new revision reads again after this many steps.
    pub(crate) read_interval: u64,
    /// The number of operations in each transaction of the `writers`.
    pub(crate) writer_operations: usize,
    /// Whether most random values are long enough for value files, which snapshots then share.
    pub(crate) long_values: bool,
    /// The step at which the clients begin.
    pub(crate) clients_from: u64,
    /// Replaces `clients_from` for the first clients, in the order: random clients, writers, readers.
    pub(crate) client_starts: Vec<u64>,
    pub(crate) keys: usize,
    /// The kinds of faults that are enabled.
    pub(crate) kinds: Vec<Kind>,
    pub(crate) actions: Vec<Action>,
    pub(crate) access: Option<Access>,
}

/// A kind of fault. Each seed enables a random subset of the kinds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    Kill,
    Restart,
    PowerCut,
    Blackout,
    Pause,
    Partition,
    OneWay,
    Storm,
    SlowDisk,
    DiskFailure,
    Clock,
    Transfer,
    Snapshot,
    Members,
    Store,
    Damage,
    Compact,
    Quota,
}

const KINDS: [Kind; 18] = [
    Kind::Kill,
    Kind::Restart,
    Kind::PowerCut,
    Kind::Blackout,
    Kind::Pause,
    Kind::Partition,
    Kind::OneWay,
    Kind::Storm,
    Kind::SlowDisk,
    Kind::DiskFailure,
    Kind::Clock,
    Kind::Transfer,
    Kind::Snapshot,
    Kind::Members,
    Kind::Store,
    Kind::Damage,
    Kind::Compact,
    Kind::Quota,
];

/// A separate generator for each purpose, so that an extra draw from one does not affect the others.
pub(crate) fn random_for(seed: u64, what: u64) -> SmallRng {
    SmallRng::seed_from_u64(seed.wrapping_mul(0x9E37_79B9_7F4A_7C15) ^ what.wrapping_mul(0xBF58_476D_1CE4_E5B9))
}

impl Plan {
    /// The plan of a seed.
    pub(crate) fn draw(seed: u64, steps: u64) -> Self {
        let mut random = random_for(seed, 1);
        let ms = Duration::from_millis;
        // Default timers, short timers, or long links.
        let (timers, near) = match random.random_range(0..3) {
            0 => (Timers::default(), 1),
            1 => (Timers { rtt: ms(10), heartbeat: ms(50), election_min: ms(200), election_max: ms(400) }, 1),
            _ => (Timers::for_rtt(ms(40)), 18),
        };
        let layout = Layout::of(seed);
        let (timers, near) =
            if let Some(Layout::Zoned(_)) = layout { (Timers::for_rtt(ms(50)), 1) } else { (timers, near) };
        let settings = Settings {
            script: None,
            timers,
            snapshot_log_bytes: *[24 << 10, 96 << 10, 1 << 20].choose(&mut random).expect("not empty"),
            overlay_bytes: *[32 << 10, 256 << 10].choose(&mut random).expect("not empty"),
            founders: FOUNDERS,
            archive: random.random_bool(0.5).then(|| archiving(&mut random)),
            geography: Geography::LOCAL,
            read_leases: false,
            local_reads: [false; MACHINES],
            has_serving_runtime: false,
        };
        let far = near + random.random_range(0..6);
        let link_conditions =
            LinkConditions { delay: (near, far), lost: 0, doubled: random.random_range(0..10), late: 2 };
        let behaviour = DiskBehaviour { sync: (0, random.random_range(0..=3)), work: random.random_range(0..=5) };
        let store = StoreBehaviour { delay: (1, random.random_range(1..40)), refused: 1, unanswered: 1 };
        let clients = random.random_range(2..=8);
        let keys = *[3, 8, 40].choose(&mut random).expect("not empty");
        let mut kinds: Vec<Kind> = KINDS.into_iter().filter(|_| random.random_bool(0.4)).collect();
        kinds.retain(|kind| *kind != Kind::Store || settings.archive.is_some());
        if kinds.contains(&Kind::Damage) {
            // With removals too, the remaining members might be too few to survive the loss of a disk.
            kinds.retain(|kind| *kind != Kind::Members);
        }
        if kinds.is_empty() {
            kinds.push(Kind::Kill);
        }
        let pace = Pace::draw(&mut random, &timers);
        let actions = actions(&mut random, &kinds, pace, steps);
        let (clients_from, access) = (600, Access::of(seed));
        let (writers, readers) = (Vec::new(), Vec::new());
        let mut plan = Self {
            seed,
            steps,
            settings,
            link_conditions,
            behaviour,
            store,
            clients,
            writers,
            readers,
            reader_consistency: Consistency::Linearizable,
            read_interval: 100,
            writer_operations: 1,
            long_values: seed % 4 == 1,
            clients_from,
            client_starts: Vec::new(),
            keys,
            kinds,
            actions,
            access,
        };
        if let Some(layout) = layout {
            plan.lay_out(layout);
        }
        plan
    }

    fn lay_out(&mut self, layout: Layout) {
        let mut random = random_for(self.seed, 20);
        let (voters, geography) = match layout {
            Layout::Local => (FOUNDERS, Geography::LOCAL),
            Layout::Zoned(voters) => (voters, Geography::zoned(|| random.random_range(3..28))),
        };
        let geography = geography.with_drift(&mut random);
        let read_leases = layout == Layout::Local || random.random_bool(0.6);
        // Four of the seven layouts have local reads, at most of their machines.
        let (has_readers, mut choices) = (self.seed % 16 > 8, random_for(self.seed, 21));
        let local_reads = std::array::from_fn(|_| has_readers && choices.random_bool(0.8));
        self.settings = Settings { founders: voters, geography, read_leases, local_reads, ..self.settings };
        self.clients = self.clients.min(3);
        self.writers = (0..2).map(|_| random.random_range(0..voters)).collect();
        self.readers = (0..voters).collect();
        let episodes = episodes::draw(&mut random, voters, self.steps, has_readers && read_leases);
        self.actions.extend(episodes.into_iter().map(|(at, fault)| Action { at, fault }));
        self.actions.sort_by_key(|action| action.at);
    }

    /// The plan with only the actions at these indexes.
    pub(crate) fn only(&self, kept: &[usize]) -> Self {
        let actions = kept.iter().filter_map(|number| self.actions.get(*number)).cloned().collect();
        Self { actions, ..self.clone() }
    }
}

pub(crate) fn archiving(random: &mut SmallRng) -> Archiving {
    Archiving {
        url: BUCKET,
        flush: random.random_range(100..1_500),
        flush_bytes: *[4 << 10, 64 << 10, 1 << 20].choose(random).expect("not empty"),
        full: ["* * * * *", "0 3 * * *"].choose(random).expect("not empty"),
    }
}

/// How close faults follow each other, and how long each lasts.
#[derive(Debug, Clone, Copy)]
struct Pace {
    /// The mean interval between faults, in steps.
    distance: u64,
    /// The maximum duration of a fault.
    lasts: u64,
    /// The maximum downtime of a process.
    gone: u64,
}

impl Pace {
    /// Scales with the election timeout: if every leader failed right after its election, nothing would be written.
    fn draw(random: &mut SmallRng, timers: &Timers) -> Self {
        let election = u64::try_from(timers.election_max.as_millis()).unwrap_or(u64::MAX);
        let distance = *[election / 2, election * 3 / 2, election * 4].choose(random).expect("not empty");
        Self { distance, lasts: (distance * 3).min(6_000), gone: (distance * 2).min(5_000) }
    }
}

/// Draws actions at random intervals.
fn actions(random: &mut SmallRng, kinds: &[Kind], pace: Pace, steps: u64) -> Vec<Action> {
    let mut actions = Vec::new();
    // Leave time for the bootstrap.
    let mut at = 800;
    loop {
        at += random.random_range(1..=2 * pace.distance);
        if at >= steps {
            return actions;
        }
        let kind = *kinds.choose(random).expect("there is one");
        actions.push(Action { at, fault: fault(random, kind, pace) });
    }
}

fn fault(random: &mut SmallRng, kind: Kind, pace: Pace) -> Fault {
    // Mostly target the leader or an initial member.
    let place = match random.random_range(0..20) {
        0..7 => LEADER,
        7..17 => random.random_range(0..FOUNDERS),
        _ => random.random_range(FOUNDERS..MACHINES),
    };
    let member = random.random_range(0..FOUNDERS);
    let steps = random.random_range(50..=pace.lasts);
    let back_after = random.random_range(1..=pace.gone);
    match kind {
        Kind::Kill => Fault::Kill { place, back_after },
        Kind::Restart => Fault::Restart { place, back_after },
        Kind::PowerCut => Fault::PowerCut { place, kept: random.random_range(0..=1_000), back_after },
        Kind::Blackout => Fault::Blackout { kept: random.random_range(0..=1_000), back_after },
        Kind::Pause => Fault::Pause { place, steps },
        Kind::Partition => {
            let mut side: Vec<MachineIndex> = (0..MACHINES).filter(|_| random.random_bool(0.25)).collect();
            if side.is_empty() {
                side.push(if random.random_bool(0.7) { LEADER } else { member });
            }
            Fault::Partition { side, steps }
        }
        Kind::OneWay => {
            // A machine has no link to itself.
            let (one, mut other) = (place, random.random_range(0..FOUNDERS));
            while other == one {
                other = random.random_range(0..FOUNDERS);
            }
            let (from, to) = if random.random_bool(0.5) { (one, other) } else { (other, one) };
            Fault::OneWay { from, to, steps }
        }
        Kind::Storm => {
            let delay = (1, random.random_range(2..60));
            let (lost, doubled) = (random.random_range(0..300), random.random_range(0..100));
            Fault::Storm {
                link_conditions: LinkConditions { delay, lost, doubled, late: random.random_range(0..100) },
                steps,
            }
        }
        Kind::SlowDisk => {
            let slow = random.random_range(10..400);
            let behaviour = DiskBehaviour { sync: (slow / 4, slow), work: random.random_range(0..300) };
            Fault::SlowDisk { place, behaviour, steps }
        }
        Kind::DiskFailure => Fault::DiskFailure { place, back_after },
        Kind::Damage => Fault::Damage { place: member, what: *DAMAGES.choose(random).expect("not empty"), back_after },
        Kind::Clock => Fault::Clock { place, by_ms: random.random_range(-100_000_000..100_000_000) },
        Kind::Transfer => Fault::Transfer { to: member },
        Kind::Snapshot => Fault::Snapshot { place },
        Kind::Compact => {
            // With few revisions kept, clients also read compacted ones.
            let most = *[20, 200].choose(random).expect("not empty");
            Fault::Compact { place, kept: random.random_range(0..most) }
        }
        Kind::Quota => {
            // Some limits are below the typical usage, and some above.
            let most = *[500, 5_000].choose(random).expect("not empty");
            let limit = random.random_bool(0.9).then(|| random.random_range(1..most));
            let (prefix, force) = (random.random_range(0..PREFIXES.len()), random.random_bool(0.5));
            Fault::Quota { place, prefix, limit, force }
        }
        Kind::Store if random.random_bool(0.5) => Fault::StoreCut { place, steps },
        Kind::Store => {
            let (refused, unanswered) = (random.random_range(0..400), random.random_range(0..200));
            let behaviour = StoreBehaviour { delay: (1, random.random_range(2..400)), refused, unanswered };
            Fault::Store { behaviour: *[behaviour, AWAY].choose(random).expect("not empty"), steps }
        }
        Kind::Members => match random.random_range(0..4) {
            0 => Fault::Remove { place },
            1 => Fault::Vote { place, votes: random.random_bool(0.6) },
            _ => Fault::Join { place: random.random_range(0..MACHINES) },
        },
    }
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Timers { election_min, election_max, .. } = self.settings.timers;
        write!(
            f,
            "seed {}: {} steps, {} clients on {} keys, elections {}-{} ms, links {:?}, disks {:?}, {} actions of {:?}{}",
            self.seed,
            self.steps,
            self.clients,
            self.keys,
            election_min.as_millis(),
            election_max.as_millis(),
            self.link_conditions.delay,
            self.behaviour.sync,
            self.actions.len(),
            self.kinds,
            if self.settings.archive.is_some() { ", archived" } else { "" }
        )?;
        if !self.readers.is_empty() {
            let Settings { founders, geography: Geography { zones, clock_rates, .. }, read_leases, .. } = self.settings;
            let leases = if read_leases { "on" } else { "off" };
            write!(f, ", episodes, zones {:?}, clock rates {clock_rates:?}, read leases {leases}", &zones[..founders])?;
            write!(f, ", local reads {:?}", self.settings.local_reads)?;
        }
        self.access.map_or(Ok(()), |access| write!(f, ", users and syncs ({access:?})"))
    }
}
