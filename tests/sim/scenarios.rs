//! Directed runs for early commit, read leases and fast failover.
//!
//! The invariants check their safety. The assertions here check their speed, and that each run has reached the state
//! that it is aimed at. A patch in `mutants/` names the test that must fail with it.

mod compaction;
mod distance;
mod early_commit;
mod elections;
mod large_txns;
mod liveness;
mod local_reads;
mod membership;
mod outcomes;
mod restarts;
mod stale_reads;
mod witness;

use std::ops::Range;
use std::time::Duration;

use quorate::internals::raft::Timers;

use crate::sim::episodes::{Episode, Roles, Schedule, all_links_cut, resets, slow_disks};
use crate::sim::geography::{Geography, RATE_MAX, TRUE_RATE};
use crate::sim::machine::{DiskBehaviour, Settings};
use crate::sim::measures::{Measures, Sample, latency};
use crate::sim::network::holds::{Hold, RequestKind};
use crate::sim::network::{LinkConditions, MachineIndex};
use crate::sim::plan::{Fault, LEADER, Plan};
use crate::sim::world::Report;
use crate::sim::{run_through, staged};

/// The round trip between two zones, in steps.
const RTT: u64 = 50;

/// The round trip without any delay of the links.
const LOCAL_RTT: u64 = 4;

/// A request that takes one round trip stays below this, and one that takes two does not.
const ONE_ROUND_TRIP: u64 = RTT * 3 / 2;

/// By this step the cluster has a leader, and the transfer to machine 0 has not begun.
const FORMED: u64 = 1_500;

/// By this step the cluster is at the newest format level, machine 0 leads, and the clients have begun.
const READY: u64 = 2_400;

const THREE: Roles = Roles { leader: 0, follower: 1, voters: 3 };

struct Scenario {
    settings: Settings,
    writers: Vec<MachineIndex>,
    readers: Vec<MachineIndex>,
}

impl Scenario {
    /// Voters in three zones, with read leases.
    fn far(founders: usize, writers: &[MachineIndex], readers: &[MachineIndex]) -> Self {
        let settings = Settings {
            timers: Timers::for_rtt(Duration::from_millis(RTT)),
            snapshot_log_bytes: 1 << 20,
            overlay_bytes: 256 << 10,
            founders,
            archive: None,
            // Each packet takes two more steps.
            geography: Geography::zoned(|| RTT / 2 - 2),
            read_leases: true,
            local_reads: Default::default(),
            has_serving_runtime: false,
            script: None,
        };
        Self { settings, writers: writers.to_vec(), readers: readers.to_vec() }
    }

    /// Three voters with the default timers on a local network, with read leases.
    fn local(writers: &[MachineIndex], readers: &[MachineIndex]) -> Self {
        let far = Self::far(3, writers, readers);
        Self { settings: Settings { timers: Timers::default(), geography: Geography::LOCAL, ..far.settings }, ..far }
    }

    /// Like [`Self::run`], with the model of TCP once the cluster has formed.
    fn run_over_tcp(self, steps: u64, faults: Schedule) -> Measures {
        let round_trip = if self.settings.timers.far() { RTT } else { LOCAL_RTT };
        self.run(steps, [vec![(FORMED, Fault::ModelTcp { round_trip })], faults].concat())
    }

    fn without_leases(self) -> Self {
        Self { settings: Settings { read_leases: false, ..self.settings }, ..self }
    }

    fn plan(self, steps: u64, faults: Schedule) -> Plan {
        let Self { settings, writers, readers } = self;
        let setup = [(1_200, Fault::FirstRevision { place: 0 }), (READY - 500, Fault::Transfer { to: 0 })];
        Plan {
            settings,
            link_conditions: LinkConditions { delay: (1, 1), lost: 0, doubled: 0, late: 0 },
            behaviour: DiskBehaviour { sync: (0, 1), work: 0 },
            clients: 0,
            clients_from: READY - 150,
            writers,
            readers,
            ..staged(steps, setup.into_iter().chain(faults))
        }
    }

    fn run(self, steps: u64, faults: Schedule) -> Measures {
        self.run_with_starts(&[], steps, faults).measures
    }

    /// `starts` has the step at which each writer begins, and then each reader.
    fn run_with_starts(self, starts: &[u64], steps: u64, faults: Schedule) -> Report {
        let report = run_through(&Plan { client_starts: starts.to_vec(), ..self.plan(steps, faults) });
        let measures = &report.measures;
        println!("{report}\nelections: {:?}\nvoters: {:?}", measures.elections, measures.voters);
        assert_eq!(measures.leader_at(READY), Some(0));
        report
    }
}

/// The requests of this kind that `from` sends within these steps arrive at their end.
fn hold(kind: RequestKind, from: MachineIndex, to: &[MachineIndex], steps: Range<u64>) -> Schedule {
    to.iter().map(|&to| (steps.start, Fault::Hold(Hold { kind, from, to, until: steps.end, skipped: 0 }))).collect()
}

#[apply(concurrent_test!)]
fn a_write_at_one_follower_and_a_read_at_another_each_take_one_round_trip() {
    let calm = READY..READY + 700;
    // Every read must find an entry that the leader has only just flushed, so the writers are spread over a round trip.
    let starts: Vec<u64> = (0..8).map(|nth| READY - 150 + 8 * nth).collect();
    let scenario = Scenario::far(3, &[1; 8], &[2]).without_leases();
    let measures = scenario.run_with_starts(&starts, calm.end, Vec::new()).measures;
    assert!(latency(&measures.writes, 1, calm.clone(), 50) < ONE_ROUND_TRIP);
    assert!(latency(&measures.reads, 2, calm, 75) < ONE_ROUND_TRIP);
}

#[apply(concurrent_test!)]
fn a_write_at_a_follower_takes_one_round_trip_again_soon_after_a_slow_commit() {
    let calm = READY + 1_700..READY + 2_400;
    let measures = Scenario::far(3, &[1], &[]).without_leases().run(calm.end, slow_disks(READY, [1, 2], 300, 100));
    assert!(latency(&measures.writes, 1, READY + 400..READY + 1_200, 50) > ONE_ROUND_TRIP);
    assert!(latency(&measures.writes, 1, calm, 50) < ONE_ROUND_TRIP);
}

#[apply(concurrent_test!)]
fn early_commits_are_durable_and_visible_at_every_member() {
    let (mut faults, mut at) = (Schedule::new(), READY);
    for episode in [
        Episode::SlowAcknowledgement,
        Episode::SlowFollowerDisks,
        Episode::FastFollowerDisk,
        Episode::TransferWithSlowDisks,
    ] {
        at = episode.add(&mut faults, at, THREE);
    }
    let end = Episode::LeaderLosesPower.add(&mut faults, at, Roles { leader: 1, follower: 0, voters: 3 });
    let measures = Scenario::far(3, &[0, 1], &[0, 1, 2]).run(end, faults);
    assert!(measures.fast_paths.early_commits >= 10 && measures.fast_paths.lease_reads >= 10);
    assert!(measures.leader_at(at) == Some(1) && measures.elections_in(at..end) > 0);
}

#[apply(concurrent_test!)]
fn five_voters_commit_early_with_the_leader_in_any_zone() {
    let (paired, roles) = (READY..READY + 500, Roles { leader: 2, follower: 1, voters: 5 });
    let mut faults = Schedule::new();
    let transfer = Episode::SlowAcknowledgement.add(&mut faults, paired.end, Roles { leader: 0, ..roles }) + 150;
    faults.push((transfer, Fault::Transfer { to: roles.leader }));
    let (lone, at) = (transfer + 400..transfer + 800, transfer + 900);
    let end = Episode::LeaderInMinority.add(&mut faults, at, roles);
    let measures = Scenario::far(5, &[1, 1, 2, 3], &[2]).run(end, faults);
    assert_eq!(measures.leader_at(lone.start), Some(roles.leader));
    assert!(latency(&measures.writes, 1, paired, 50) < ONE_ROUND_TRIP);
    assert!(latency(&measures.writes, 1, lone, 50) < ONE_ROUND_TRIP);
    assert!(measures.elections_in(at..end) > 0);
}

#[apply(concurrent_test!)]
fn early_commit_counts_the_voters_of_the_current_membership() {
    let (grown, shrunk) = (READY + 2_400, READY + 4_000);
    let changes = vec![
        (READY, Fault::Join { place: 3 }),
        (READY + 900, Fault::Join { place: 4 }),
        (grown + 400, Fault::Vote { place: 4, votes: false }),
        (grown + 1_000, Fault::Vote { place: 3, votes: false }),
    ];
    // Each time, only the leader and a machine with a writer flush quickly, and these two are no quorum.
    let disks = [slow_disks(grown, [2, 3, 4], 80, 400), slow_disks(shrunk, [1, 2, 4], 80, 400)];
    let measures = Scenario::far(3, &[1, 3], &[0]).run(shrunk + 400, [changes, disks.concat()].concat());
    assert_eq!((measures.voters_at(grown), measures.voters_at(shrunk)), (Some(5), Some(3)));
    assert!(measures.leader_at(shrunk) == Some(0) && measures.fast_paths.early_commits >= 10);
}

#[apply(concurrent_test!)]
fn an_admin_command_waits_for_the_leaders_response() {
    let quota = |prefix| Fault::Quota { place: 1, prefix, limit: Some(1_000), force: true };
    let faults = (0..3).map(|prefix| (READY + 300 * prefix as u64, quota(prefix))).collect();
    let (idle, with_quotas) = (Scenario::far(3, &[], &[]), Scenario::far(3, &[], &[]));
    let report = run_through(&with_quotas.plan(READY + 1_200, faults));
    assert_eq!(report.coverage.quotas.0, 3, "{report}");
    // The setup's own transaction may commit early, so compare with an idle run instead of zero.
    assert_eq!(report.measures.fast_paths.early_commits, idle.run(READY, Vec::new()).fast_paths.early_commits);
}

#[apply(concurrent_test!)]
fn slow_disks_delay_no_read_and_depose_no_leader() {
    let (all_slow, end) = (READY + 1_400, READY + 4_000);
    let faults = [slow_disks(READY, [1, 2], 400, 1_400), slow_disks(all_slow, 0..3, 1_500, end - all_slow)];
    let measures = Scenario::far(3, &[1], &[0, 2]).run(end, faults.concat());
    // Skip 600 steps: reads wait for the first entry offered for early commit, before the slow disks are noticed.
    assert!(latency(&measures.reads, 0, READY + 600..all_slow, 100) <= 2);
    assert!(latency(&measures.reads, 0, end - 1_000..end, 100) <= 2);
    assert!(latency(&measures.reads, 2, end - 1_000..end, 50) < ONE_ROUND_TRIP);
    assert_eq!(measures.elections_in(READY..u64::MAX), 0);
}

/// Runs episodes against the lease of machine 0. The links are short, so that a new leader commits a write as early as
/// possible, and the voters' clocks are as fast as allowed.
fn check_lease(episodes: &[Episode]) {
    let mut scenario = Scenario::far(3, &[2], &[0]);
    let clock_rates = [TRUE_RATE, RATE_MAX, RATE_MAX, RATE_MAX, RATE_MAX];
    scenario.settings.geography = Geography { clock_rates, ..Geography::LOCAL };
    scenario.settings.timers = Timers::default();
    let (mut faults, roles) = (Schedule::new(), Roles { follower: 2, ..THREE });
    let mut ends = vec![episodes[0].add(&mut faults, READY, roles)];
    for (number, episode) in episodes[1..].iter().enumerate() {
        ends.push(episode.add_after_transfer(&mut faults, ends[number], roles));
    }
    let measures = scenario.run(ends[ends.len() - 1], faults);
    assert!(ends.iter().all(|end| measures.leader_at(*end) != Some(0)), "an episode had no failover: {ends:?}");
    assert_eq!(measures.elections.iter().filter(|(at, place)| *at > READY && *place == 0).count(), ends.len() - 1);
    assert!(measures.fast_paths.lease_reads >= 10);
}

#[apply(concurrent_test!)]
fn a_leaders_read_lease_expires_before_its_followers_may_vote_for_a_new_leader() {
    check_lease(&[Episode::LeaderIsReset, Episode::LatePromises]);
}

#[apply(concurrent_test!)]
fn followers_that_suspect_the_leader_honour_its_read_lease_even_if_the_candidate_never_granted_it() {
    check_lease(&[Episode::OnlyOnePromise]);
}

#[apply(concurrent_test!)]
fn a_read_lease_expires_while_the_leader_is_suspended() {
    check_lease(&[Episode::LeaderIsSuspended]);
}

#[apply(concurrent_test!)]
fn a_read_lease_is_safe_across_a_leadership_transfer_and_the_restart_of_a_voter() {
    check_lease(&[Episode::UnnoticedTransfer, Episode::PromiserRestarts]);
}

/// The lease rests on machine 2 alone. No write is in flight at its restart, because reads would wait for that entry.
#[apply(concurrent_test!)]
fn a_restarted_voter_neither_votes_nor_campaigns_while_its_promise_may_last() {
    let [restart, released, end] = [800, 1_500, 2_000].map(|steps| READY + steps);
    let faults = [
        resets(READY, 0, [1], end - READY),
        resets(restart, 0, [2], end - restart),
        vec![(restart, Fault::Kill { place: 2, back_after: 1 })],
    ];
    let measures = Scenario::local(&[2], &[0]).run_with_starts(&[restart + 5], end, faults.concat()).measures;
    assert!(measures.reads.iter().any(|read| read.sent > restart + 100 && read.answered < released));
    assert!(measures.elections_in(READY..released) == 0 && measures.elections_in(released..end) > 0);
}

#[apply(concurrent_test!)]
fn a_failed_leader_is_replaced_without_waiting_for_the_election_timer() {
    let (killed, restarted, reset, frozen) = (READY + 300, READY + 1_500, READY + 2_400, READY + 3_500);
    let faults = [
        // This follower suspects the leader first, but its log is too short to win.
        resets(READY, 0, [2], 300),
        vec![
            (killed, Fault::Kill { place: LEADER, back_after: 300 }),
            (restarted, Fault::Kill { place: LEADER, back_after: 1 }),
            (frozen, Fault::Pause { place: LEADER, steps: 1_300 }),
        ],
        resets(reset, LEADER, 0..3, 600),
    ];
    let measures = Scenario::far(3, &[0, 1, 2], &[]).without_leases().run(frozen + 1_300, faults.concat());
    // openraft's own timer takes 1,500 steps at least. A silent leader is suspected after 700.
    for (at, limit) in [(killed, 10 * RTT), (restarted, 10 * RTT), (reset, 10 * RTT), (frozen, 700 + 10 * RTT)] {
        let outage = measures.longest_outage(at..at + limit + 100);
        println!("no write for {outage} steps after step {at}");
        assert!(outage < limit && measures.elections_in(at..at + limit) > 0, "{outage} steps after step {at}");
    }
    assert!(measures.fast_paths.fast_elections >= 4);
}

#[apply(concurrent_test!)]
fn the_bad_link_of_one_follower_never_deposes_a_healthy_leader() {
    let faults = [
        vec![(READY, Fault::Reset { from: 1, to: 0, steps: 300 })],
        // By now the first follower must have dropped its suspicion.
        resets(READY + 600, 0, [2], 400),
        vec![(READY + 1_400, Fault::OneWay { from: 1, to: 0, steps: 300 })],
        // Long enough for openraft's own election timer.
        vec![(READY + 1_700, Fault::OneWay { from: 0, to: 1, steps: 2_200 })],
    ];
    let end = READY + 4_300;
    let measures = Scenario::far(3, &[0], &[]).without_leases().run(end, faults.concat());
    assert_eq!((measures.elections_in(READY..u64::MAX), measures.fast_paths.fast_elections), (0, 0));
    assert!(measures.longest_outage(READY..end) < 3 * RTT);
}

/// Simulates a pause of a host that runs all members. The leader resumes last.
#[apply(concurrent_test!)]
fn a_pause_of_all_members_deposes_no_leader() {
    let pause = |at, place, steps| (READY + at, Fault::Pause { place, steps });
    let faults = vec![pause(300, 0, 1_000), pause(320, 1, 880), pause(320, 2, 880)];
    let measures = Scenario::local(&[], &[]).without_leases().run(READY + 1_800, faults);
    assert_eq!(measures.elections_in(READY..u64::MAX), 0);
}

#[apply(concurrent_test!)]
fn a_firewall_that_resets_old_connections_deposes_no_leader() {
    for scenario in [Scenario::local(&[], &[]), Scenario::far(3, &[], &[])] {
        let faults = (1..=3).map(|round| (READY + 530 * round, Fault::ResetOldConnections)).collect();
        let measures = scenario.without_leases().run_over_tcp(READY + 2_600, faults);
        assert_eq!(measures.elections_in(READY..u64::MAX), 0);
    }
}

/// The steps from `at` until a write is acknowledged at each of these machines.
fn writes_resume_after(measures: &Measures, at: u64, places: &[MachineIndex]) -> Vec<u64> {
    let first = |place| measures.writes.iter().find(|write| write.place == place && write.answered > at);
    places.iter().map(|place| first(*place).map_or(u64::MAX, |write| write.answered - at)).collect()
}

/// Applies cuts of these lengths one after the other. Every writer must succeed within a second of each. Returns
/// the steps that the slowest writer took after each.
fn check_cuts(scenario: Scenario, lengths: &[u64], cut: impl Fn(u64, u64) -> Schedule) -> Vec<u64> {
    let (mut faults, mut healed, mut at) = (Schedule::new(), Vec::new(), READY + 200);
    for steps in lengths {
        faults.extend(cut(at, *steps));
        healed.push(at + steps);
        at += steps + 1_200;
    }
    let (writers, measures) = (scenario.writers.clone(), scenario.run_over_tcp(at, faults));
    let resumed: Vec<_> = healed.iter().map(|at| writes_resume_after(&measures, *at, &writers)).collect();
    println!("after cuts of {lengths:?} steps, writes resumed within {resumed:?}");
    assert!(resumed.iter().flatten().all(|steps| *steps < 1_000), "{lengths:?}: {resumed:?}");
    resumed.into_iter().filter_map(|steps| steps.into_iter().max()).collect()
}

/// Cut lengths in steps. Each cut ends just after a TCP retransmission, so the next one comes as late as possible.
const CUTS: [u64; 4] = [250, 650, 1_450, 3_100];

#[apply(long_tier!)]
#[apply(concurrent_test!)]
fn writes_resume_within_a_second_after_all_links_were_cut() {
    let cut = |at, steps| all_links_cut(at, 3, steps);
    check_cuts(Scenario::local(&[0, 1, 2], &[]), &[&CUTS[..], &[6_300]].concat(), cut);
    check_cuts(Scenario::far(3, &[0, 1, 2], &[]).without_leases(), &CUTS, cut);
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
fn writes_resume_within_a_second_at_a_leader_or_a_follower_that_was_cut_off() {
    let lengths = [1_450, 4_600];
    // Machine 0 leads at first, and follows afterwards.
    let cut = |at, steps| vec![(at, Fault::Partition { side: vec![0], steps })];
    check_cuts(Scenario::local(&[0, 1, 2], &[]), &lengths, cut);
    check_cuts(Scenario::far(3, &[0, 1, 2], &[]), &lengths, cut);
}

/// Machine 2 is unreachable throughout, and machine 1 lacks an entry of the leader.
#[apply(long_tier!)]
#[apply(concurrent_test!)]
fn writes_resume_within_a_second_if_only_the_old_leader_can_lead() {
    let cut = |at, steps| {
        let away = Fault::Partition { side: vec![2], steps: steps + 1_200 };
        vec![(at, away), (at, Fault::Partition { side: vec![0], steps })]
    };
    let resumed = check_cuts(Scenario::local(&[0, 1], &[]), &[1_450, 3_100], cut);
    assert!(resumed[0] < 400, "an append that the cut has stranded waits for its timeout: {resumed:?}");
    // The only write outlasts this cut, so no new entry wakes the pipeline.
    let resumed = check_cuts(Scenario::local(&[0], &[]), &[800], cut);
    assert!(resumed[0] < 400, "an append that the cut has stranded waits for TCP: {resumed:?}");
}

/// No entry is in flight, and no follower can call another member, so only pings can end the outage.
#[apply(concurrent_test!)]
fn an_idle_leader_resumes_after_a_cut_without_an_election() {
    let (cut, healed) = (READY + 200, READY + 1_650);
    let mute = [(1, 0), (1, 2), (2, 0), (2, 1)].map(|(from, to)| (cut, Fault::BlockCalls { from, to, steps: 3_000 }));
    let faults = [all_links_cut(cut, 3, healed - cut), mute.to_vec()].concat();
    let plan = Scenario::local(&[0], &[]).without_leases().plan(healed + 1_000, faults);
    let measures = run_through(&Plan { clients_from: healed + 400, ..plan }).measures;
    assert!(writes_resume_after(&measures, healed, &[0])[0] < 500 && measures.elections_in(cut..healed + 500) == 0);
}

/// Machine 1 wins the pre-vote of machine 2, which then hears the leader again and refuses its vote.
#[apply(concurrent_test!)]
fn a_leader_that_a_losing_candidate_deposes_is_elected_again_at_once() {
    let (cut, healed) = (READY + 200, READY + 1_700);
    let faults = vec![
        (cut, Fault::Partition { side: vec![0], steps: healed - cut }),
        (cut, Fault::BlockCalls { from: 2, to: 1, steps: 3_000 }),
        (cut, Fault::BlockCalls { from: 1, to: 2, steps: healed - cut - 300 }),
        // Delay machine 1's vote requests: it sends them only after flushing its own vote.
        slow_disks(healed - 300, [1], 450, 250).remove(0),
    ];
    let measures = Scenario::local(&[0], &[]).without_leases().run_over_tcp(healed + 1_500, faults);
    let outage = measures.longest_outage(healed + 150..healed + 1_500);
    println!("no write for {outage} steps");
    assert!(measures.fast_paths.fast_elections == 1 && measures.elections_in(healed..u64::MAX) == 1);
    assert!(measures.leader_at(u64::MAX) == Some(0) && outage < 450, "{outage} steps");
}

#[apply(concurrent_test!)]
fn a_leader_whose_outgoing_rpcs_are_dropped_is_replaced_as_quickly_as_a_paused_leader() {
    let at = READY + 200;
    let elected_after = |faults: Schedule| {
        // Without the model of TCP, in which a leader that receives nothing soon has no connection left.
        let measures = Scenario::local(&[1], &[]).run(at + 2_000, faults);
        measures.elections.iter().find(|(step, _)| *step > at).expect("no election").0 - at
    };
    let episode = |episode: Episode| {
        let mut faults = Schedule::new();
        episode.add(&mut faults, at, THREE);
        elected_after(faults)
    };
    let frozen = elected_after(vec![(at, Fault::Pause { place: 0, steps: 1_200 })]);
    let (mute, deaf) = (episode(Episode::LeaderCannotCall), episode(Episode::LeaderHearsNothing));
    println!("elections after {frozen}, {mute} and {deaf} steps");
    // Followers measure the leader's silence in ticks of 50 ms, so allow one more tick.
    assert!(frozen < 800 && mute <= frozen + 50, "{frozen}, {mute}");
    // A leader that receives nothing keeps sending heartbeats until it notices that it has lost its quorum.
    assert!(deaf < 600 + 800, "{deaf}");
}

/// The median and the longest latency of the reads and of the writes at the leader and at a follower.
fn latencies(rtt: u64, read_leases: bool) -> Vec<[u64; 2]> {
    // A write that is forwarded on a new connection takes three round trips, and a client waits for 1,500 steps.
    let writers: &[MachineIndex] = if rtt < 500 { &[0, 1] } else { &[0] };
    let mut scenario = Scenario::far(3, writers, &[0, 1]);
    let timers = Timers::for_rtt(Duration::from_millis(rtt));
    scenario.settings = Settings { timers, read_leases, geography: Geography::zoned(|| 0), ..scenario.settings };
    // The cluster bootstraps with low latency. After the latency rises, members take two windows of 2 s to measure it,
    // and a few round trips for new connections.
    let start = READY + 4_000 + 5 * rtt;
    let measured = start..start + 12 * rtt + 300;
    let end = measured.end + 3 * rtt;
    let links = (0..3).flat_map(|from| (0..3).map(move |to| (from, to))).filter(|(from, to)| from != to);
    let slow = links.map(|(from, to)| (READY, Fault::SlowLink { from, to, delay: (rtt - LOCAL_RTT) / 2, steps: end }));
    let tcp = [(FORMED, Fault::ModelTcp { round_trip: LOCAL_RTT }), (READY, Fault::ModelTcp { round_trip: rtt })];
    let measures = scenario.run(end, slow.chain(tcp).collect());
    assert_eq!(measures.elections_in(READY..u64::MAX), 0);
    let of = |samples: &[Sample], place| [50, 100].map(|rank| latency(samples, place, measured.clone(), rank));
    let reads = [0, 1].map(|place| of(&measures.reads, place));
    reads.into_iter().chain(writers.iter().map(|place| of(&measures.writes, *place))).collect()
}

/// The read lease is always valid at an RTT of 50 ms, lapses at times at 400 ms, and is never valid at 640 ms.
#[apply(long_tier!)]
#[apply(concurrent_test!)]
fn read_leases_slow_down_no_read_and_no_write() {
    for rtt in [50, 400, 640] {
        let (with, without) = (latencies(rtt, true), latencies(rtt, false));
        println!("at {rtt} steps: {with:?} with leases, {without:?} without");
        // The two runs differ in how long a request waits for its batch.
        let slack = rtt / 6;
        let mut pairs = with.iter().flatten().zip(without.iter().flatten());
        assert!(pairs.all(|(with, without)| *with <= without + slack), "at {rtt} steps: {with:?}, {without:?}");
    }
}

#[apply(concurrent_test!)]
fn a_failover_over_high_latency_links_opens_no_new_connection_between_the_followers() {
    let killed = READY + 600;
    let faults = vec![(killed, Fault::Kill { place: 0, back_after: 1_200 })];
    let measures = Scenario::far(3, &[1, 2], &[]).without_leases().run_over_tcp(killed + 1_200, faults);
    let elected = measures.elections.iter().find(|(at, _)| *at > killed).expect("no election").0 - killed;
    println!("elected after {elected} steps");
    // Three round trips for the call on a new connection, one for the pre-vote, and one for the vote.
    assert!(elected < 7 * RTT, "{elected} steps");
    let resumed = writes_resume_after(&measures, killed + elected, &[1, 2]);
    assert!(resumed.iter().all(|steps| *steps < 4 * RTT), "{resumed:?}");
}
