//! Tests of the lease timers: alone, and on a whole node with paused time.

use futures::future::join_all;
use tokio::time::sleep;

use super::*;
use crate::host::SimulatedHost;
use crate::node::{ArchiveConfig, MemberPolicy, Node, NodeConfig, Origin};
use crate::raft::{Engines, LogConfig, MemoryLog, RaftConfig};
use crate::state::{Principal, Txn, TxnOp};
use crate::storage::MemoryEngines;
use crate::telemetry::Metrics;
use crate::transport::memory::Network;
use crate::types::{KeyRange, Member, Selector};

const TTL: Duration = Duration::from_secs(2);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

const SECOND: Duration = Duration::from_secs(1);

fn lease(seconds: u64) -> Lease {
    Lease { ttl_ms: seconds * 1_000, ..Lease::default() }
}

fn id(id: u64) -> LeaseId {
    LeaseId::new(id)
}

#[test]
fn each_part_of_a_revocation_postpones_the_next_by_a_pause() {
    let mut table = LeaseTable { part_pause: 2 * SECOND, ..LeaseTable::default() };
    let start = clock::now();
    table.set(id(1), &lease(0), start);
    table.set(id(1), &lease(0), start + SECOND);
    assert_eq!(table.ask(id(1), true, start + SECOND), None, "the lease has ended");
    assert_eq!(table.take_due(start + 2 * SECOND), []);
    assert_eq!(table.take_due(start + 3 * SECOND), [id(1)]);
}

#[test]
fn a_lease_expires_one_ttl_after_its_last_keepalive() {
    let mut table = LeaseTable::default();
    let start = clock::now();
    table.begin(Term::new(1), InternalRevision::ZERO, vec![(id(1), lease(10)), (id(2), lease(20))], start);
    assert_eq!(table.take_due(start + 9 * SECOND), []);
    assert!(table.ask(id(1), true, start + 9 * SECOND).is_some());
    // A keepalive with an earlier arrival time does not shorten the lease.
    assert!(table.ask(id(1), true, start + 5 * SECOND).is_some());
    assert_eq!(table.take_due(start + 18 * SECOND), []);
    assert_eq!(table.take_due(start + 19 * SECOND), [id(1)]);
    assert_eq!(table.ask(id(1), true, start + 19 * SECOND), None, "its revocation is proposed");
    table.retry_expiry(id(1), start + 20 * SECOND);
    assert_eq!(table.take_due(start + 20 * SECOND), [id(1), id(2)]);
    table.forget(id(1));
    table.retry_expiry(id(1), start);
    assert_eq!(table.take_due(start + 99 * SECOND), []);
}

#[test]
fn slow_revocations_extend_the_other_leases_but_not_for_ever() {
    let slow = 5 * SECOND;
    let start = clock::now();
    for (revocations, extension) in [(1, slow), (100, EXTENSION_MAX)] {
        let mut table = LeaseTable::default();
        table.begin(Term::new(1), InternalRevision::ZERO, vec![(id(1), lease(10))], start);
        (0..revocations).for_each(|_| table.compensate(slow, Duration::ZERO, slow));
        assert_eq!(table.take_due(start + 9 * SECOND + extension), []);
        assert_eq!(table.take_due(start + 10 * SECOND + extension), [id(1)]);
    }
}

#[test]
fn a_lease_renewed_while_its_revocation_is_proposed_gets_its_full_ttl() {
    let mut table = LeaseTable::default();
    let start = clock::now();
    table.begin(Term::new(1), InternalRevision::ZERO, vec![(id(1), lease(10))], start);
    assert_eq!(table.take_due(start + 10 * SECOND), [id(1)]);
    table.set(id(1), &lease(10), start + 10 * SECOND);
    table.retry_expiry(id(1), start + 11 * SECOND);
    assert_eq!(table.take_due(start + 19 * SECOND), []);
    assert_eq!(table.take_due(start + 20 * SECOND), [id(1)]);
}

#[test]
fn time_in_which_the_leader_was_paused_does_not_count_against_a_ttl() {
    let mut table = LeaseTable::default();
    let start = clock::now();
    table.begin(Term::new(1), InternalRevision::ZERO, vec![(id(1), lease(10))], start);
    table.delay(5 * SECOND);
    assert_eq!(table.take_due(start + 14 * SECOND), []);
    assert_eq!(table.take_due(start + 15 * SECOND), [id(1)]);
}

#[test]
fn an_abandoned_lease_expires_although_apply_never_catches_up() {
    let mut table = LeaseTable::default();
    let start = clock::now();
    table.begin(Term::new(1), InternalRevision::ZERO, vec![(id(1), lease(3)), (id(2), lease(3))], start);
    let mut expired = Vec::new();
    for second in (5..200).step_by(5) {
        table.extend(5 * SECOND);
        expired.extend(table.take_due(start + second * SECOND).into_iter().map(|lease| (lease, second)));
        table.ask(id(2), true, start + second * SECOND);
    }
    assert_eq!(expired, [(id(1), 65)]);
}

#[tokio::test(start_paused = true)]
async fn leases_that_are_kept_alive_outlast_an_apply_that_takes_longer_than_their_ttl() {
    let host = SimulatedHost::new(1);
    let dir = crate::test_support::files::store_dir().unwrap();
    let _host = host.enter();
    let log = LogConfig { medium: MemoryLog::new().medium(), ..LogConfig::default() };
    let config = NodeConfig {
        member: Member { name: "a".into(), peer_addr: "a".into(), ..Member::default() },
        origin: Origin::FirstMembers([("a".into(), "a".into())].into_iter().collect()),
        rejoins: false,
        policy: MemberPolicy::default(),
        raft: RaftConfig {
            log,
            engines: Engines::Memory(Arc::new(MemoryEngines::default())),
            ..RaftConfig::small(dir.path())
        },
        archive: ArchiveConfig::default(),
        data_dir: dir.path().to_owned(),
    };
    let node = Node::open(&config, Arc::new(Network::new().endpoint("a"))).unwrap();
    node.start(&config, &Metrics::new()).await.unwrap();
    sleep(Duration::from_secs(5)).await;
    let write = async |success| {
        let txn = Txn { success, ..Txn::default() };
        node.write(txn, Principal::Anonymous, None, clock::now() + REQUEST_TIMEOUT).await.unwrap();
    };
    let leases = || (1..=20).map(LeaseId::new);
    write(leases().map(|lease| TxnOp::Grant { lease, ttl_ms: TTL.as_millis() as u64 }).collect()).await;

    // The keepalives are staggered, so that they need more rounds than can be in flight.
    let keep = async |lease: LeaseId| {
        sleep(Duration::from_millis(20 * lease.get())).await;
        loop {
            node.keep_lease_alive(lease, clock::now() + REQUEST_TIMEOUT).await.unwrap();
            sleep(TTL / 3).await;
        }
    };
    let delete_slowly = async {
        let mut took = Duration::ZERO;
        while took < 2 * TTL {
            let began = clock::now();
            host.set_pause(4 * TTL);
            let delete = write(vec![TxnOp::Delete { selector: Selector::Range(KeyRange::all()) }]);
            tokio::join!(delete, async {
                sleep(Duration::from_millis(50)).await;
                host.set_pause(Duration::ZERO);
            });
            took = began.elapsed();
            sleep(2 * TTL).await;
        }
    };
    tokio::select! {
        _ = join_all(leases().map(keep)) => {}
        () = delete_slowly => {}
    }

    sleep(TTL + Duration::from_secs(1)).await;
    for lease in leases() {
        assert!(node.lease_time(lease, clock::now() + REQUEST_TIMEOUT).await.is_err(), "lease {lease} does not expire");
    }
}
