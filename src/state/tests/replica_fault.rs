//! Recording a replica's fault, and skipping its revisions.

use std::sync::Arc;

use super::super::*;
use super::harness::{Harness, operation, put};
use crate::state::command::{Command, Operation};
use crate::storage::MemoryEngine;
use crate::types::Revision;

fn after_skip(level: Level, principal: Principal, to: u64) -> Harness {
    let mut harness = Harness::new();
    harness.done(operation(Operation::Raise(level)));
    harness.done(put("a", "1"));
    harness.done(put("a", "2"));
    // Several members report one fault.
    let logged = Batch::new(&[Command { principal, ..Command::replica_fault(Revision::new(to), false) }]);
    for _ in 0..2 {
        let reply = harness.run(logged.commands().unwrap().remove(0));
        let revision = harness.machine.applied().revision;
        assert_eq!(reply, Ok(Reply::Txn(TxnReply { succeeded: false, revision, responses: Vec::new() })));
    }
    harness
}

#[test]
fn only_the_system_principal_can_skip_revisions_and_only_forward_by_a_bounded_amount() {
    let revision = |level, principal, to| after_skip(level, principal, to).machine.applied().revision.get();
    assert_eq!([1, 7, 1 << 40].map(|to| revision(Level::NEWEST, Principal::System, to)), [3, 8, 2]);
    assert_eq!(revision(Level::NEWEST, Principal::Anonymous, 7), 2);
    assert_eq!(revision(Level::CHECKED_APPLY, Principal::System, 7), 2);
}

#[test]
fn a_revision_skip_survives_a_state_copy_a_compaction_at_a_skipped_revision_and_a_restart() {
    let mut harness = after_skip(Level::NEWEST, Principal::System, 6);
    let pinned = harness.machine.pin();
    let engine = Arc::new(MemoryEngine::new());
    load(&*engine, pinned.applied(), pinned.records()).unwrap();
    assert_eq!(StateMachine::open(engine, StateConfig::default()).unwrap().applied().revision.get(), 7);
    drop(pinned);
    harness.done(operation(Operation::Compact(Revision::new(5))));
    harness.checkpoint().unwrap();
    harness.crash(0);
    harness.done(put("b", "1"));
    assert_eq!(harness.machine.applied().revision.get(), 8);
    assert_eq!(harness.machine.applied().mirrors.fault_revision().get(), 7);
}

#[test]
fn a_load_rejects_a_current_revision_without_a_record_unless_a_replica_fault_skipped_to_it() {
    let harness = after_skip(Level::NEWEST, Principal::System, 6);
    let pinned = harness.machine.pin();
    let applied = Applied { revision: Revision::new(8), ..pinned.applied().clone() };
    let loaded = load(&MemoryEngine::new(), &applied, pinned.records());
    assert!(matches!(loaded, Err(LoadError::Mismatch { .. })), "{loaded:?}");
}
