//! Random histories of a sequential store must pass. Short, randomly mutated ones must get the same verdict as from the
//! brute-force checker.

use proptest::prelude::*;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::super::super::*;
use super::super::{Verdict, check_history};
use super::store::Store;
use super::{Script, brute, delete, get, ms, put};

/// The parameters of a random history.
#[derive(Debug, Clone, Copy)]
struct Shape {
    operations: usize,
    keys: usize,
    clients: usize,
    /// The probability that a write has an unknown outcome, in percent.
    unknown: u32,
    /// The probability that a writer outside the history uses up a revision, in percent.
    others: u32,
}

/// The response to a stale read, at a random past revision.
fn stale_response(store: &Store, get: &Get, random: &mut impl RngExt) -> Response {
    let revision = random.random_range(0..=store.revision);
    store.read(&Action::Get(get.clone()), revision, None)
}

fn action(shape: Shape, number: usize, store: &Store, random: &mut impl RngExt) -> Action {
    let key = |random: &mut SmallRng| format!("k{}", random.random_range(0..shape.keys));
    let mut own = SmallRng::seed_from_u64(random.random());
    let first = key(&mut own);
    let second = key(&mut own);
    let value = format!("v{number}");
    // The key's mod revision, or sometimes one more, so that some conditions fail.
    let at = store.at(&first).unwrap_or(0).saturating_add(u64::from(own.random_bool(0.3))).max(1);
    let txn_put = |key: &str, value: String| TxnOp::Put { key: key.to_owned(), value };
    match own.random_range(0..11) {
        0..=2 => put(&first, &value),
        3 => delete(&first),
        4 => Action::Put(Put { key: first, value, if_revision: Some(at), if_absent: false }),
        5 if own.random_bool(0.5) => Action::Delete(Delete { key: first, if_revision: Some(at) }),
        5 => Action::Put(Put { key: first, value, if_revision: None, if_absent: true }),
        6 => {
            let compare = own.random_bool(0.6).then(|| Compare {
                key: first.clone(),
                target: if own.random_bool(0.5) { Target::ModRevision } else { Target::Version },
                op: Comparison::Equal,
                value: Operand::Number(at),
            });
            let mut success = vec![TxnOp::Get { key: first.clone() }, txn_put(&first, value.clone())];
            if second != first {
                success.push(match own.random_range(0..3) {
                    0 => txn_put(&second, value + "b"),
                    1 => TxnOp::Delete { key: second },
                    _ => TxnOp::Get { key: second },
                });
            }
            let failure = vec![TxnOp::Get { key: first }];
            Action::Txn(Txn { compare: compare.into_iter().collect(), success, failure })
        }
        _ => Action::Get(get(&first)),
    }
}

/// A valid history of a sequential store with concurrent clients. Times are in milliseconds.
fn valid_history(shape: Shape, listings: bool, seed: u64) -> Vec<Operation> {
    let random = &mut SmallRng::seed_from_u64(seed);
    let mut store = Store::default();
    let mut script = Script::default();
    let mut free = vec![0_u64; shape.clients];
    // Writes that are applied after their clients have timed out.
    let mut late: Vec<Action> = Vec::new();
    let mut moment: u64 = 1;
    for number in 0..shape.operations {
        moment += random.random_range(0..4);
        if random.random_ratio(shape.others, 100) {
            store.revision += 1;
        }
        if !late.is_empty() && random.random_bool(0.3) {
            let action = late.swap_remove(random.random_range(0..late.len()));
            store.apply(&action);
        }
        let client = random.random_range(0..shape.clients);
        let called = free[client].max(moment.saturating_sub(random.random_range(0..8)));
        moment = moment.max(called);
        let returned = moment + random.random_range(0..8);
        free[client] = returned + 1;
        let mut action = action(shape, number, &store, random);
        if listings && random.random_ratio(1, 12) {
            action = Action::List(List { prefix: "k".into(), limit: 3, ..List::default() });
        }
        script = if action.writes() && random.random_ratio(shape.unknown, 100) {
            match random.random_range(0..3) {
                0 => drop(store.apply(&action)),
                1 => late.push(action.clone()),
                _ => {}
            }
            script.unknown(called, action)
        } else if let (Action::Get(get), true) = (&mut action, random.random_bool(0.3)) {
            get.consistency = Consistency::Stale;
            let answer = stale_response(&store, get, random);
            script.done(called, returned, action, answer)
        } else {
            let answer = store.apply(&action);
            script.done(called, returned, action, answer)
        };
    }
    script.0
}

/// Mutates one field of a random response, or the timing of an operation.
fn mutate(operations: &mut [Operation], random: &mut impl RngExt) {
    let at = random.random_range(0..operations.len());
    let other = random.random_range(0..operations.len());
    let step = |number: &mut Option<u64>, random: &mut dyn rand::Rng| {
        *number =
            number.map(|number| if random.random_bool(0.5) { number + 1 } else { number.saturating_sub(1).max(1) });
    };
    let records: Vec<Option<Record>> = operations
        .iter()
        .filter_map(|operation| match operation.response() {
            Some(Response::Get(answer)) => Some(answer.record.clone()),
            _ => None,
        })
        .chain([None])
        .collect();
    if random.random_bool(0.2) {
        let span = ms(random.random_range(0..10));
        let operation = &mut operations[at];
        operation.called += span;
        operation.returned = operation.returned.map(|returned| returned + span);
        return;
    }
    let borrowed = operations[other].response().and_then(Response::revision);
    let Outcome::Done(answer) = &mut operations[at].outcome else { return };
    match answer {
        Response::Put(answer) => match random.random_range(0..4) {
            0 => step(&mut answer.revision, random),
            1 => answer.revision = borrowed.filter(|revision| *revision > 0).or(answer.revision),
            2 => step(&mut answer.create_revision, random),
            _ => step(&mut answer.version, random),
        },
        Response::Delete(answer) if random.random_bool(0.5) => {
            answer.deleted = !answer.deleted && answer.revision > Some(0);
        }
        Response::Delete(answer) => step(&mut answer.revision, random),
        Response::Failed(answer) => step(&mut answer.mod_revision, random),
        Response::Get(answer) => match random.random_range(0..3) {
            0 => answer.revision = borrowed.or(answer.revision),
            1 => answer.record = records[random.random_range(0..records.len())].clone(),
            _ => {
                if let Some(record) = &mut answer.record {
                    step(&mut record.version, random);
                }
            }
        },
        Response::Txn(answer) => step(&mut answer.revision, random),
        Response::List(answer) => answer.revision = answer.revision.saturating_sub(1),
    }
}

/// Whether the checker must detect every violation in this history. It does not check an operation with unknown outcome
/// across keys, nor everything that responses imply about the revisions of several unobserved changes.
fn is_exact(history: &[Operation]) -> bool {
    let unknown = || history.iter().filter(|operation| matches!(operation.outcome, Outcome::Unknown(_)));
    let is_txn = |operation: &Operation| matches!(operation.action, Action::Txn(_));
    match unknown().count() {
        0 => true,
        1 => !unknown().any(is_txn) && !history.iter().any(is_txn),
        _ => false,
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(300))]

    #[test]
    fn histories_of_a_sequential_store_pass(
        seed in any::<u64>(), operations in 1..400_usize, keys in 1..6_usize, clients in 1..10_usize, unknown in 0..40_u32,
        others in 0..30_u32,
    ) {
        let history = valid_history(Shape { operations, keys, clients, unknown, others }, true, seed);
        let result = check_history(&history);
        // With many unknown outcomes, the search may reach its limit.
        let allowed: &[Verdict] = if unknown < 10 { &[Verdict::Right] } else { &[Verdict::Right, Verdict::Undecided] };
        prop_assert!(allowed.contains(&result.verdict), "{:#?}", result.violations);
    }

    #[test]
    fn short_histories_get_the_verdict_of_the_brute_force_checker(
        seed in any::<u64>(), operations in 1..8_usize, keys in 1..3_usize, unknown in 0..50_u32, others in 0..20_u32,
        changes in 0..3_usize,
    ) {
        let mut history = valid_history(Shape { operations, keys, clients: 4, unknown, others }, false, seed);
        let random = &mut SmallRng::seed_from_u64(seed);
        (0..changes).for_each(|_| mutate(&mut history, random));
        prop_assume!(history.iter().all(|operation| operation.validate().is_ok()));
        let (verdict, explained) = (check_history(&history).verdict, brute::explained(&history));
        if explained {
            prop_assert_eq!(verdict, Verdict::Right, "{:#?} {:#?}", history, check_history(&history).violations);
        } else if is_exact(&history) {
            prop_assert_eq!(verdict, Verdict::Violated, "{:#?}", history);
        }
    }
}
