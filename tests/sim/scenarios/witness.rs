//! Directed runs for the witness. The invariants reject a lost write, a stale read, and a write that neither a majority
//! of the disks nor the witness's record protects.

use std::collections::BTreeSet;
use std::ops::Range;

use super::{RTT, Scenario};
use crate::sim::episodes::{Schedule, slow_disks};
use crate::sim::geography::Geography;
use crate::sim::measures::{Measures, latency};
use crate::sim::network::MachineIndex;
use crate::sim::plan::{Fault, MACHINES, Plan, archiving, random_for};
use crate::sim::run_through;
use crate::sim::store::StoreBehaviour;
use crate::sim::witness::{ADDED, ARMED, site, site_loss};

/// By this step, each member has read the leader's vote. A member that reads it later also campaigns later.
const VOTE_SEEN: u64 = ARMED + 2_000;

/// By this step, the leader has engaged the witness after a fault at [`ARMED`].
const ENGAGED: u64 = ARMED + 4_000;

/// The object of the first engagement. It follows object 0 and the leader's vote.
const ENGAGEMENT: u64 = 2;

/// A failover is over after this many steps.
const FAILOVER: u64 = 8_000;

/// Two sites, 50 ms apart, with read leases and local reads. Machine 0 leads.
fn plan(voters: usize, steps: u64, faults: Schedule) -> Plan {
    let mut scenario = Scenario::far(voters, &[0, 1], &[0, 1]);
    scenario.settings.geography = Geography::two_sites(|| RTT / 2 - 2);
    (scenario.settings.local_reads, scenario.settings.snapshot_log_bytes) = ([true; MACHINES], 24 << 10);
    let plan = scenario.plan(steps, [vec![(ADDED, Fault::SetWitness(true))], faults].concat());
    Plan { store: StoreBehaviour { delay: (10, 20), refused: 0, unanswered: 0 }, clients_from: ARMED - 200, ..plan }
}

fn measure(plan: &Plan) -> Measures {
    let report = run_through(plan);
    println!("{report}\nelections: {:?}\nvoters: {:?}", report.measures.elections, report.measures.voters);
    assert_eq!(report.measures.leader_at(ARMED), Some(0));
    assert_eq!(report.measures.voters_at(ARMED), Some(plan.settings.founders + 1));
    report.measures
}

fn run(voters: usize, steps: u64, faults: Schedule) -> Measures {
    measure(&plan(voters, steps, faults))
}

/// The machines that acknowledged a write within these steps.
fn serving(measures: &Measures, steps: Range<u64>) -> Vec<MachineIndex> {
    let writes = measures.writes.iter().filter(|write| steps.contains(&write.answered));
    writes.map(|write| write.place).collect::<BTreeSet<_>>().into_iter().collect()
}

fn cut(at: u64, steps: u64) -> (u64, Fault) {
    (at, Fault::Partition { side: site(1, MACHINES), steps })
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
fn one_site_is_lost_and_after_its_return_the_other() {
    let second = ENGAGED + 4_000;
    for voters in [2, 4] {
        let faults = [site_loss(ARMED, 1, voters, ENGAGED - ARMED), site_loss(second, 0, voters, FAILOVER)].concat();
        let measures = run(voters, second + FAILOVER, faults);
        assert_eq!(serving(&measures, ARMED + 100..ENGAGED), [0]);
        assert_eq!(serving(&measures, second + 100..second + FAILOVER), [1]);
        assert!(latency(&measures.reads, 1, second + 100..second + FAILOVER, 50) < RTT / 2);
    }
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
fn the_leaders_site_alone_serves_while_the_link_is_cut() {
    let healed = ARMED + FAILOVER;
    for voters in [2, 4] {
        let measures = run(voters, healed + 3_000, vec![cut(ARMED, FAILOVER)]);
        assert_eq!((serving(&measures, ARMED + 100..healed), measures.elections_in(ARMED..healed)), (vec![0], 0));
        assert!(latency(&measures.writes, 0, healed + 2_500..healed + 3_000, 0) >= RTT - 5);
    }
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
fn the_surviving_site_elects_a_leader_although_its_fsyncs_outlast_the_election_timeout() {
    let (lost, end) = (ARMED + 2_000, ARMED + 2_000 + 2 * FAILOVER);
    for voters in [2, 4] {
        let faults = [slow_disks(ARMED, 0..voters, 600, end - ARMED), site_loss(lost, 0, voters, end - lost)].concat();
        assert_eq!(serving(&run(voters, end, faults), lost + 1_500..end), [1]);
    }
}

#[apply(concurrent_test!)]
fn the_other_site_stays_down_until_the_engaged_site_restarts() {
    let back = ENGAGED + FAILOVER;
    let faults = [vec![cut(ARMED, 20_000)], site_loss(ENGAGED, 0, 2, FAILOVER)].concat();
    let measures = run(2, back + 3_000, faults);
    assert!(serving(&measures, ENGAGED + 100..back).is_empty() && serving(&measures, back..back + 3_000) == [0]);
}

#[apply(concurrent_test!)]
fn a_site_that_fails_two_seconds_after_its_link_does_not_engage_the_witness() {
    let faults = [vec![cut(ARMED, FAILOVER)], site_loss(ARMED + 2_000, 0, 2, FAILOVER)].concat();
    assert_eq!(serving(&run(2, ARMED + FAILOVER, faults), ARMED + 100..ARMED + FAILOVER), [1]);
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
fn a_healthy_cluster_serves_and_purges_its_log_without_the_store() {
    let (steps, end) = (7_000, ARMED + 7_000);
    let faults = (0..2).map(|place| (ARMED, Fault::StoreCut { place, steps }));
    let snapshots = (1..5).map(|nth| (ARMED + 1_000 * nth, Fault::Snapshot { place: 0 }));
    let report = run_through(&Plan { clients: 8, ..plan(2, end, faults.chain(snapshots).collect()) });
    assert!(report.measures.longest_outage(ARMED..end) < 3 * RTT && report.coverage.purges > 0, "{report}");
}

#[apply(concurrent_test!)]
fn a_leader_that_reaches_the_store_too_late_does_not_engage_it() {
    let end = ARMED + FAILOVER + 2_000;
    let faults = vec![cut(ARMED, end), (ARMED, Fault::StoreCut { place: 0, steps: FAILOVER })];
    assert_eq!(serving(&run(2, end, faults), ARMED + 100..end), [1]);
}

#[apply(concurrent_test!)]
fn an_engagement_without_a_response_is_not_counted_and_fails_when_it_lands() {
    let end = ARMED + FAILOVER + 2_000;
    let faults = vec![cut(ARMED, end), (ARMED, Fault::LateWrites { place: 0, delay: 6_000, steps: end })];
    assert_eq!(serving(&run(2, end, faults), ARMED + 100..end), [1]);
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
fn a_late_engagement_does_not_block_the_next_failover() {
    let (late, lost) = (Fault::LateWrites { place: 0, delay: 6_000, steps: 3_600 }, ENGAGED + 3_000);
    let faults = [vec![cut(ARMED, 3_400), (ARMED, late)], site_loss(lost, 0, 2, FAILOVER)].concat();
    assert_eq!(serving(&run(2, lost + FAILOVER, faults), lost + 100..lost + FAILOVER), [1]);
}

#[apply(concurrent_test!)]
fn a_release_without_a_response_ends_the_engagement_before_it_lands() {
    let (late, end) = (Fault::LateWrites { place: 0, delay: 2_000, steps: 20_000 }, ENGAGED + 5_000);
    let faults = vec![cut(ARMED, ENGAGED - ARMED), (ENGAGED, late), cut(ENGAGED + 2_500, end)];
    assert!(serving(&run(2, end, faults), ENGAGED + 2_600..end).is_empty());
}

/// Each request takes longer than openraft waits for a vote.
#[apply(long_tier!)]
#[apply(concurrent_test!)]
fn two_sites_without_a_leader_agree_through_a_slow_store() {
    let (behaviour, end) = (StoreBehaviour { delay: (400, 500), refused: 0, unanswered: 0 }, ARMED + 18_000);
    let restart = Fault::Kill { place: 0, back_after: 10 };
    let measures =
        run(2, end, vec![cut(ARMED, end), (ARMED, restart), (ARMED + 500, Fault::Store { behaviour, steps: end })]);
    assert_eq!((serving(&measures, ARMED + 100..end).len(), measures.elections_in(ARMED..end)), (1, 1));
}

/// The first run finds the election. In the second, the winner loses the store for a moment before it can engage it.
#[apply(long_tier!)]
#[apply(concurrent_test!)]
fn the_other_site_leaves_a_new_leader_time_to_engage_the_witness() {
    let end = ARMED + 9_000;
    let mut faults = vec![cut(ARMED, end), (ARMED, Fault::Kill { place: 0, back_after: 10 })];
    let idle = |faults| measure(&Plan { clients_from: end - 300, ..plan(2, end, faults) });
    let (at, place) = *idle(faults.clone()).elections.iter().find(|(at, _)| *at > ARMED).unwrap();
    faults.push((at + 1, Fault::StoreCut { place, steps: 2_000 }));
    let measures = idle(faults);
    assert_eq!((serving(&measures, at..end), measures.elections_in(ARMED..end)), (vec![place], 1));
}

/// The first run finds the election that follows the leader's yield. The others cut the link shortly before it, so both
/// sites compete for the witness, and the other site asks early.
#[apply(long_tier!)]
#[apply(concurrent_test!)]
fn one_site_serves_if_the_link_is_cut_after_a_yield_and_the_other_site_is_slow_too() {
    let (recovered, end) = (ARMED + 10_000, ARMED + 30_000);
    let fsync = plan(2, end, Vec::new()).settings.timers.election_max.as_millis() as u64 + 200;
    let yielding = slow_disks(ARMED, [0], fsync, recovered - ARMED);
    let elections = run(2, recovered, yielding.clone()).elections;
    let (elected, successor) = *elections.iter().find(|(at, _)| *at > ARMED).expect("the leader yields");
    assert_eq!(successor, 1);
    for at in [elected - 1_000, elected - 100] {
        let behaviour = StoreBehaviour { delay: (400, 500), refused: 0, unanswered: 0 };
        for slow in [vec![(at, Fault::Store { behaviour, steps: end })], slow_disks(at, [1], 600, end)] {
            let measures = run(2, end, [yielding.clone(), vec![cut(at, end)], slow].concat());
            // A write from before the cut may still wait for its fsyncs.
            let sites = serving(&measures, at + 3 * fsync..end);
            assert!(sites.len() == 1 && serving(&measures, end - 4_000..end) == sites, "cut at {at}: {sites:?}");
        }
    }
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
fn an_idle_engaged_site_resumes_after_a_cut_between_its_members() {
    let end = ENGAGED + 3_500;
    let mut faults = site_loss(ARMED, 1, 4, end);
    faults.extend([0, 2].map(|place| (ENGAGED, Fault::StoreCut { place, steps: end })));
    faults.push((ENGAGED + 500, Fault::Partition { side: vec![2], steps: 1_500 }));
    assert_eq!(serving(&measure(&Plan { clients_from: end - 300, ..plan(4, end, faults) }), ENGAGED..end), [0]);
}

#[apply(concurrent_test!)]
fn a_deleted_series_gives_no_site_a_vote() {
    let end = ENGAGED + FAILOVER;
    let restart = Fault::Kill { place: 1, back_after: 10 };
    let measures =
        run(2, end, vec![cut(ARMED, end), (ENGAGED, Fault::DeleteWitnessObjects(0..u64::MAX)), (ENGAGED, restart)]);
    assert_eq!(serving(&measures, ENGAGED..end), [0]);
}

/// Cuts the link, and deletes objects after the engagement.
fn serving_after_deletion(voters: usize, numbers: Range<u64>, mut faults: Schedule) -> Vec<MachineIndex> {
    let end = ENGAGED + FAILOVER;
    faults.extend([cut(ARMED, end), (ENGAGED + 1_000, Fault::DeleteWitnessObjects(numbers))]);
    serving(&run(voters, end, faults), ENGAGED..end)
}

#[apply(concurrent_test!)]
fn a_member_that_missed_the_engagement_does_not_take_a_gap_for_the_end() {
    let unaware = (VOTE_SEEN, Fault::StoreCut { place: 1, steps: 3_500 });
    assert_eq!(serving_after_deletion(2, ENGAGEMENT..ENGAGEMENT + 1, vec![unaware]), [0]);
}

#[apply(concurrent_test!)]
fn a_restarted_member_remembers_that_the_series_was_longer() {
    let restart = (ENGAGED + 1_000, Fault::Kill { place: 1, back_after: 10 });
    assert_eq!(serving_after_deletion(2, ENGAGEMENT..u64::MAX, vec![restart]), [0]);
}

#[apply(concurrent_test!)]
fn a_member_learns_from_another_that_the_series_was_longer() {
    let unaware = (VOTE_SEEN, Fault::StoreCut { place: 1, steps: 4_500 });
    // Machine 3 then knows only the number, and not the floor, for which it would deny its vote anyway.
    let restart = (ENGAGED + 1_000, Fault::Kill { place: 3, back_after: 10 });
    assert_eq!(serving_after_deletion(4, ENGAGEMENT..u64::MAX, vec![unaware, restart]), [0]);
}

#[apply(concurrent_test!)]
fn the_witness_acknowledges_only_what_its_replicas_have_flushed() {
    for (voters, slow) in [(2, 0), (4, 2)] {
        let faults = [vec![cut(ARMED, ENGAGED - ARMED)], slow_disks(ENGAGED, [slow], 200, 2_000)].concat();
        let mut plan = plan(voters, ENGAGED + 2_000, faults);
        plan.settings.read_leases = false;
        assert!(serving(&measure(&plan), ENGAGED + 500..ENGAGED + 2_000).contains(&0));
    }
}

/// Each half has one replica and one member of the other site. Only the half without the leader reaches the store.
#[apply(concurrent_test!)]
fn the_witness_confirms_no_read_without_all_of_its_replicas() {
    let (steps, end) = (6_000, ENGAGED + 6_000);
    let halves = [Fault::Partition { side: vec![0, 1], steps }, Fault::StoreCut { place: 0, steps }];
    for is_far in [true, false] {
        let faults = halves.iter().map(|fault| (ENGAGED, fault.clone())).chain([cut(ARMED, ENGAGED - ARMED)]);
        let mut plan = Plan { writers: vec![2], ..plan(4, end, faults.collect()) };
        if !is_far {
            (plan.settings.timers, plan.settings.geography) = (<_>::default(), Geography::two_sites(|| 0));
        }
        assert_eq!(serving(&measure(&plan), ENGAGED + 100..end), [2]);
    }
}

#[apply(concurrent_test!)]
fn a_member_that_was_replaced_while_it_was_cut_off_gets_no_vote() {
    let end = ENGAGED + 14_000;
    let faults =
        vec![cut(ARMED, end), (ENGAGED, Fault::Join { place: 2 }), (ENGAGED + 3_000, Fault::Remove { place: 1 })];
    let measures = run(2, end, faults);
    assert_eq!((serving(&measures, ENGAGED..end), measures.voters_at(end)), (vec![0], Some(3)));
    assert_eq!(measures.voters_at(ENGAGED + 3_000), Some(4));
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
fn a_rolling_restart_stalls_writes_for_less_than_two_seconds() {
    let restart = |place| Fault::Restart { place, back_after: 2_500 };
    let measures = run(2, ARMED + 13_000, vec![(ARMED, restart(1)), (ARMED + 7_000, restart(0))]);
    assert!(measures.longest_outage(ARMED..ARMED + 13_000) < 2_000);
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
fn a_planned_stop_of_the_leaders_site_stalls_writes_for_less_than_two_seconds() {
    let stops = [0, 2].map(|place| (ARMED, Fault::Restart { place, back_after: 4_000 }));
    assert!(run(4, ARMED + 4_000, stops.into()).longest_outage(ARMED..ARMED + 4_000) < 2_000);
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
fn an_idle_cluster_serves_after_its_link_became_too_slow_for_heartbeats() {
    let end = ARMED + FAILOVER;
    let plan = plan(2, end, vec![(ARMED, Fault::SlowLink { from: 1, to: 0, delay: 500, steps: end })]);
    let mut plan = Plan { clients_from: end - 1_000, ..plan };
    // A reader beyond the link gets grants until the first write shows its lag.
    for (has_readers, delay) in [(false, 0), (true, 500)] {
        plan.settings.local_reads = [has_readers; MACHINES];
        assert!(measure(&plan).longest_outage(end - 1_000..end) < delay + 3 * RTT);
    }
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
fn a_flapping_link_stops_stalling_writes() {
    for (down, up, settled) in [(4_000, 3_000, 14_000), (2_000, 2_000, 24_000)] {
        let calm = ARMED + settled..ARMED + settled + down + up;
        let flaps = (ARMED..calm.end).step_by((down + up) as usize).map(|at| cut(at, down));
        let mut plan = Plan { writers: vec![0], readers: Vec::new(), ..plan(2, calm.end, flaps.collect()) };
        plan.settings.read_leases = false;
        let outage = measure(&plan).longest_outage(calm);
        assert!(outage < 3 * RTT, "{outage} steps with cuts of {down}");
    }
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
fn a_returning_reader_stalls_no_write_while_it_catches_up() {
    let (back, end) = (ENGAGED + 500, ENGAGED + 4_000);
    let measures = run(2, end, [vec![cut(ARMED, back - ARMED)], slow_disks(back, [1], 3_000, 3_000)].concat());
    assert!(measures.longest_outage(back..end) < 3 * RTT);
}

/// Machine 1 is no replica, and has entries that the replica at machine 2 lacks.
#[apply(long_tier!)]
#[apply(concurrent_test!)]
fn one_member_of_each_site_elects_the_longer_log_if_the_other_is_a_replica() {
    let (lost, end) = (ENGAGED + 2_000, ENGAGED + 2_000 + FAILOVER);
    let faults = vec![
        cut(ARMED, ENGAGED - ARMED),
        (ARMED, Fault::Kill { place: 3, back_after: end }),
        (ENGAGED, Fault::StoreCut { place: 0, steps: end }),
        (lost - 200, Fault::OneWay { from: 0, to: 2, steps: 200 }),
        (lost, Fault::Kill { place: 0, back_after: end }),
    ];
    let measures = run(4, end, faults);
    assert_eq!((measures.leader_at(end), serving(&measures, lost + 200..end)), (Some(1), vec![1]));
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
fn an_engaged_site_without_the_store_keeps_its_leader() {
    let end = ENGAGED + 3_000;
    let mut faults = site_loss(ARMED, 1, 4, end);
    faults.extend([0, 2].map(|place| (ENGAGED, Fault::StoreCut { place, steps: end })));
    faults.push((ENGAGED + 2_000, Fault::Transfer { to: 2 }));
    assert!(run(4, end, faults).longest_outage(ENGAGED..end) < 3 * RTT);
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
fn leadership_moves_within_the_engaged_site() {
    let end = ENGAGED + 1_500;
    let measures = run(4, end, [site_loss(ARMED, 1, 4, end), vec![(ENGAGED, Fault::Transfer { to: 2 })]].concat());
    assert_eq!((measures.leader_at(ENGAGED + 500), serving(&measures, end - 300..end)), (Some(2), vec![0]));
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
fn a_leader_is_elected_again_if_the_target_of_its_transfer_is_lost() {
    let end = ARMED + 10_000;
    let mut plan = plan(2, end, [vec![(ARMED, Fault::Transfer { to: 1 })], site_loss(ARMED + 40, 1, 2, end)].concat());
    plan.settings.read_leases = false;
    let measures = measure(&plan);
    assert_eq!((serving(&measures, ARMED + 200..end), measures.elections_in(ARMED..end)), (vec![0], 1));
}

/// The first engagement is never released, because no member reaches the store while the link is up.
#[apply(concurrent_test!)]
fn a_new_leader_does_not_count_the_engagement_of_its_predecessor() {
    let (second, end) = (ENGAGED + 4_000, ENGAGED + 9_000);
    let faults = vec![
        cut(ARMED, ENGAGED - ARMED),
        (ENGAGED, Fault::StoreCut { place: 0, steps: end }),
        (ENGAGED, Fault::StoreCut { place: 1, steps: 5_000 }),
        (ENGAGED + 3_000, Fault::Transfer { to: 1 }),
        cut(second, end),
    ];
    assert_eq!(serving(&run(2, end, faults), second + 100..end), [1]);
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
fn a_replaced_witness_decides_the_next_failover_of_an_archived_cluster() {
    let lost = ARMED + 2_500;
    let replace = vec![(ARMED, Fault::DeleteWitnessObjects(0..u64::MAX)), (ARMED + 1, Fault::SetWitness(true))];
    let mut plan = plan(2, lost + FAILOVER, [replace, site_loss(lost, 0, 2, FAILOVER)].concat());
    plan.settings.archive = Some(archiving(&mut random_for(0, 0)));
    assert_eq!(serving(&measure(&plan), lost + 100..lost + FAILOVER), [1]);
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
fn the_invariants_hold_in_random_runs_with_a_witness() {
    let engagements =
        [1_007, 1_017].map(|seed| run_through(&crate::sim::witness::plan(seed).unwrap()).measures.engagements);
    assert_ne!(engagements, [0, 0]);
}
