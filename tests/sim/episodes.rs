//! Combinations of faults that are aimed at early commit, read leases and fast failover.
//!
//! Each such episode needs several faults at the right machines within a few hundred milliseconds, which independent
//! random faults rarely achieve. `plan` gives episodes random roles and times, and `scenarios` uses fixed ones.

use rand::RngExt;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;

use crate::sim::machine::DiskBehaviour;
use crate::sim::network::MachineIndex;
use crate::sim::plan::Fault;

/// Faults with the steps at which they begin.
pub(crate) type Schedule = Vec<(u64, Fault)>;

/// The steps from a leadership transfer until the new leader holds a lease.
const TRANSFER_STEPS: u64 = 350;

/// The further steps in which a transfer outwaits the grants of local reads, and readers get new ones.
const GRANT_STEPS: u64 = 800;

/// The steps after a failover in which the former leader catches up.
const RECOVERY_STEPS: u64 = 400;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Episode {
    /// The follower can commit early, and every other member learns of the commit much later.
    SlowAcknowledgement,
    /// Entries arrive at all followers long before they are flushed.
    SlowFollowerDisks,
    /// The follower flushes each entry long before any other member.
    FastFollowerDisk,
    /// The leader loses power while entries are committed early.
    LeaderLosesPower,
    /// The follower takes over while the other disks are too slow to record its vote.
    TransferWithSlowDisks,
    /// The follower gets early-commit flush notices for entries that a new leader then replaces. Needs five voters.
    LeaderInMinority,
    /// The leader is alive and serves reads, but all its connections are reset.
    LeaderIsReset,
    /// The followers' last read lease promises (not to vote for another member) reach the leader late.
    LatePromises,
    /// The leader's machine is suspended until another member leads.
    LeaderIsSuspended,
    /// The leader's read lease depends on one follower's promise not to vote, and that follower restarts.
    PromiserRestarts,
    /// The leader transfers its leadership, and learns late that the transfer has succeeded.
    UnnoticedTransfer,
    /// The follower has an up-to-date log and its read lease promise has expired. The other followers suspect the
    /// leader, but their promises still forbid them to vote.
    OnlyOnePromise,
    /// The leader responds to calls, but its own calls are dropped.
    LeaderCannotCall,
    /// The leader's calls arrive, but nothing arrives at the leader.
    LeaderHearsNothing,
    /// All links are cut. When they heal, the leader resumes while the others begin an election.
    AllLinksCut,
}

const EPISODES: [Episode; 15] = [
    Episode::SlowAcknowledgement,
    Episode::SlowFollowerDisks,
    Episode::FastFollowerDisk,
    Episode::LeaderLosesPower,
    Episode::TransferWithSlowDisks,
    Episode::LeaderInMinority,
    Episode::LeaderIsReset,
    Episode::LatePromises,
    Episode::LeaderIsSuspended,
    Episode::PromiserRestarts,
    Episode::UnnoticedTransfer,
    Episode::OnlyOnePromise,
    Episode::LeaderCannotCall,
    Episode::LeaderHearsNothing,
    Episode::AllLinksCut,
];

/// The machines of an episode. The first `voters` machines take part.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Roles {
    pub(crate) leader: MachineIndex,
    pub(crate) follower: MachineIndex,
    pub(crate) voters: usize,
}

impl Roles {
    fn followers(self) -> impl Iterator<Item = MachineIndex> {
        (0..self.voters).filter(move |place| *place != self.leader)
    }

    /// All but the leader and the follower.
    fn others(self) -> impl Iterator<Item = MachineIndex> {
        self.followers().filter(move |place| *place != self.follower)
    }
}

/// Every sync of these disks takes `sync` steps.
pub(crate) fn slow_disks(at: u64, places: impl IntoIterator<Item = MachineIndex>, sync: u64, steps: u64) -> Schedule {
    let behaviour = DiskBehaviour { sync: (sync, sync), work: 0 };
    places.into_iter().map(|place| (at, Fault::SlowDisk { place, behaviour, steps })).collect()
}

/// All connections between `one` and each of `others` are reset, whichever side opens them.
pub(crate) fn resets(
    at: u64,
    one: MachineIndex,
    others: impl IntoIterator<Item = MachineIndex>,
    steps: u64,
) -> Schedule {
    let directions = others.into_iter().flat_map(|other| [(one, other), (other, one)]);
    directions.map(|(from, to)| (at, Fault::Reset { from, to, steps })).collect()
}

/// Each of the first `voters` machines is cut off from all others.
pub(crate) fn all_links_cut(at: u64, voters: usize, steps: u64) -> Schedule {
    (0..voters).map(|place| (at, Fault::Partition { side: vec![place], steps })).collect()
}

impl Episode {
    /// The faults, from step 0 on, and the steps until the cluster is healthy again.
    fn faults(self, roles: Roles) -> (Schedule, u64) {
        let Roles { leader, follower, .. } = roles;
        let at_followers = |at: u64, fault: &dyn Fn(MachineIndex) -> Fault| -> Schedule {
            roles.followers().map(|place| (at, fault(place))).collect()
        };
        let isolate = |at, steps| (at, Fault::Partition { side: vec![leader], steps });
        let (parts, steps) = match self {
            Self::SlowAcknowledgement => {
                let link = Fault::SlowLink { from: follower, to: leader, delay: 40, steps: 500 };
                (vec![slow_disks(0, roles.others(), 90, 500), vec![(0, link)]], 550)
            }
            Self::SlowFollowerDisks => (vec![slow_disks(0, roles.followers(), 60, 300)], 350),
            Self::FastFollowerDisk => (vec![slow_disks(0, roles.others().chain([leader]), 60, 300)], 350),
            Self::LeaderLosesPower => {
                let cut = Fault::PowerCut { place: leader, kept: 0, back_after: 100 };
                (vec![Self::SlowAcknowledgement.faults(roles).0, vec![(250, cut)]], 950 + RECOVERY_STEPS)
            }
            Self::TransferWithSlowDisks => {
                (vec![slow_disks(0, roles.others(), 400, 400), vec![(50, Fault::Transfer { to: follower })]], 800)
            }
            Self::LeaderInMinority => {
                let minority = Fault::Partition { side: vec![leader, follower], steps: 700 };
                (vec![vec![(0, minority), isolate(650, 850)]], 1_500 + RECOVERY_STEPS)
            }
            Self::LeaderIsReset => (vec![resets(0, leader, roles.followers(), 800)], 800 + RECOVERY_STEPS),
            Self::LatePromises => {
                let late = at_followers(0, &|from| Fault::SlowLink { from, to: leader, delay: 300, steps: 200 });
                let unasked = at_followers(200, &|to| Fault::OneWay { from: leader, to, steps: 850 });
                let suspicious = at_followers(200, &|from| Fault::Reset { from, to: leader, steps: 850 });
                (vec![late, unasked, suspicious], 1_050 + RECOVERY_STEPS)
            }
            Self::LeaderIsSuspended => {
                let suspend = Fault::Suspend { place: leader, steps: 1_000 };
                (vec![vec![(0, suspend), isolate(0, 1_100)]], 1_100 + RECOVERY_STEPS)
            }
            Self::PromiserRestarts => {
                let restart = vec![(720, Fault::Kill { place: follower, back_after: 1 })];
                let parts =
                    vec![resets(0, leader, roles.others(), 1_500), resets(720, leader, [follower], 780), restart];
                (parts, 1_500 + RECOVERY_STEPS)
            }
            Self::UnnoticedTransfer => {
                let late = at_followers(10, &|from| Fault::SlowLink { from, to: leader, delay: 200, steps: 500 });
                let undelivered = at_followers(10, &|from| Fault::Reset { from, to: leader, steps: 500 });
                (vec![late, undelivered, vec![(10, Fault::Transfer { to: follower })]], 800)
            }
            Self::OnlyOnePromise => {
                // First stop the writes that the follower forwards, so that no log grows longer than the follower's.
                let undelivered = vec![(0, Fault::Reset { from: follower, to: leader, steps: 100 })];
                let parts =
                    vec![undelivered, resets(100, leader, [follower], 1_600), resets(850, leader, roles.others(), 850)];
                (parts, 1_700 + RECOVERY_STEPS)
            }
            Self::LeaderCannotCall => (
                vec![at_followers(0, &|to| Fault::BlockCalls { from: leader, to, steps: 1_200 })],
                1_200 + RECOVERY_STEPS,
            ),
            Self::LeaderHearsNothing => (
                vec![at_followers(0, &|from| Fault::OneWay { from, to: leader, steps: 2_000 })],
                2_000 + RECOVERY_STEPS,
            ),
            Self::AllLinksCut => (vec![all_links_cut(0, roles.voters, 900)], 1_200 + RECOVERY_STEPS),
        };
        (parts.concat(), steps)
    }

    /// Adds the faults to a schedule, from step `at` on; returns the step at which the next episode may begin.
    pub(crate) fn add(self, schedule: &mut Schedule, at: u64, roles: Roles) -> u64 {
        let (faults, steps) = self.faults(roles);
        schedule.extend(faults.into_iter().map(|(offset, fault)| (at + offset, fault)));
        at + steps
    }

    /// Like [`Self::add`], after a leadership transfer to the machine that is to lead.
    pub(crate) fn add_after_transfer(self, schedule: &mut Schedule, at: u64, roles: Roles) -> u64 {
        schedule.push((at, Fault::Transfer { to: roles.leader }));
        self.add(schedule, at + TRANSFER_STEPS, roles)
    }
}

/// Draws episodes, and single faults of links and machines between them. A longer run begins with the same faults.
pub(crate) fn draw(random: &mut SmallRng, voters: usize, steps: u64, has_grants: bool) -> Schedule {
    let (mut schedule, mut at) = (Schedule::new(), 1_800);
    while at < steps {
        let leader = random.random_range(0..voters);
        let follower = (leader + random.random_range(1..voters)) % voters;
        let episode = EPISODES.choose(random).expect("not empty");
        schedule.push((at, Fault::Transfer { to: leader }));
        at += TRANSFER_STEPS + if has_grants { GRANT_STEPS } else { 0 };
        at = episode.add(&mut schedule, at, Roles { leader, follower, voters });
        let (from, lasts) = (random.random_range(0..voters), random.random_range(1..1_000));
        let to = (from + random.random_range(1..voters)) % voters;
        let fault = match random.random_range(0..3) {
            0 => Fault::Reset { from, to, steps: lasts },
            1 => Fault::SlowLink { from, to, delay: random.random_range(10..300), steps: lasts },
            _ => Fault::Suspend { place: from, steps: lasts },
        };
        schedule.push((at, fault));
        at += random.random_range(1..1_500);
    }
    schedule.retain(|(at, _)| *at < steps);
    schedule
}
