//! Directed runs over long links that no setting describes.

use std::ops::Range;
use std::time::Duration;

use quorate::internals::raft::Timers;

use super::{FORMED, LOCAL_RTT, ONE_ROUND_TRIP, READY, Scenario, hold};
use crate::sim::geography::Geography;
use crate::sim::measures::{Measures, latency};
use crate::sim::network::holds::RequestKind::FlushNotice;
use crate::sim::plan::{Fault, Plan};
use crate::sim::run_through;

/// The round trips are measured again, and the connections are open.
const SETTLED: Range<u64> = READY + 5_000..READY + 6_000;

fn run_at(rtt: u64) -> Measures {
    let links = (0..3).flat_map(|from| (0..3).map(move |to| (from, to))).filter(|(from, to)| from != to);
    let (delay, steps) = ((rtt - LOCAL_RTT) / 2, SETTLED.end);
    let slow = links.map(|(from, to)| (READY, Fault::SlowLink { from, to, delay, steps }));
    let tcp = [(FORMED, Fault::ModelTcp { round_trip: LOCAL_RTT }), (READY, Fault::ModelTcp { round_trip: rtt })];
    let scenario = Scenario::local(&[0, 0, 1, 1, 2, 2], &[0, 1]).without_leases();
    let plan = scenario.plan(SETTLED.end, slow.chain(tcp).collect());
    run_through(&Plan { clients_from: SETTLED.start - 1_000, ..plan }).measures
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
fn requests_take_one_round_trip_at_every_member_without_a_setting() {
    for rtt in [16, 100] {
        let measures = run_at(rtt);
        assert_eq!(measures.elections_in(READY..u64::MAX), 0);
        assert!((0..3).all(|place| latency(&measures.writes, place, SETTLED, 50) <= rtt + 6), "{rtt}");
        assert!((0..2).all(|place| latency(&measures.reads, place, SETTLED, 50) <= rtt * 3 / 2), "{rtt}");
    }
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
fn a_cluster_with_etcds_election_timeout_starts_and_keeps_its_leader_at_a_round_trip_of_600_ms() {
    // A write that is forwarded on a new connection takes longer than the simulated clients wait.
    let (mut scenario, calm) = (Scenario::far(3, &[0], &[]).without_leases(), 20_000..30_000);
    scenario.settings.timers = Timers::for_rtt(Duration::from_millis(100));
    scenario.settings.geography = Geography::zoned(|| 298);
    let mut plan = scenario.plan(calm.end, vec![(0, Fault::ModelTcp { round_trip: 600 })]);
    plan.clients_from = calm.start - 5_000;
    let measures = run_through(&plan).measures;
    assert_eq!(measures.elections_in(6_000..u64::MAX), 0, "{:?}", measures.elections);
    assert!(latency(&measures.writes, 0, calm, 100) < 700);
}

/// etcd's flags set no zones. Machines 0 and 3 share a site, as do 1 and 4.
#[apply(long_tier!)]
#[apply(concurrent_test!)]
fn five_voters_without_zones_commit_early_and_send_no_flush_notice_that_would_come_too_late() {
    let mut scenario = Scenario::far(5, &[1, 2], &[]).without_leases();
    scenario.settings.geography.zones.fill("");
    let (steps, detours) = (READY + 500..READY + 1_000, [(2, 1), (2, 4), (1, 2), (4, 2)]);
    let holds = detours.map(|(from, to)| hold(FlushNotice, from, &[to], steps.clone()));
    let measures = scenario.run(steps.end, holds.concat());
    for place in [1, 2] {
        assert!(latency(&measures.writes, place, steps.clone(), 90) < ONE_ROUND_TRIP);
    }
    for (from, to) in detours {
        assert!(!measures.holds.have_delayed(FlushNotice, from, to), "machine {from} notified machine {to}");
    }
}
