//! Size estimates of commands and their results, which keep entries and messages bounded.
//!
//! A command is never underestimated. Future results can only be guessed, so [`outcomes_that_fit`] bounds their actual
//! size.

use crate::state::command::Command;
use crate::state::{OpReply, Outcome, REPLY_OVERHEAD_BYTES, Record, Rejection, Reply, TXN_REPLY_BYTES_MAX, Txn, TxnOp};
use crate::types::Selector;

/// An upper bound for the bytes of a command, operation or comparison other than its keys, values and names. These are
/// tags and numbers, mostly of up to ten bytes each.
const PART_OVERHEAD_BYTES: usize = 80;

/// The expected response size of a get of one value, well above most values. The size of larger ones is known only
/// later, and limited by [`outcomes_that_fit`].
const GET_REPLY_BYTES: usize = 256 * 1024;

/// The weight of a range operation, in bytes. It covers the response and the time to apply it, so deletes count too.
const RANGE_REPLY_BYTES: usize = 2 * 1024 * 1024;

/// An upper bound for a command's encoded size. Every part whose length a client controls must be counted. Otherwise a
/// few commands could make an entry too large for a message or for the log.
pub(in crate::raft) fn payload_bytes(command: &Command) -> usize {
    let Some(txn) = command.operation.txn() else {
        return PART_OVERHEAD_BYTES + postcard::serialized_size(command).expect("plain data is always serialized");
    };
    let request = command.request.as_ref().map_or(0, |request| request.logged_key().len());
    let size = txn.size();
    command.principal.payload_len() + request + size.bytes + PART_OVERHEAD_BYTES * (1 + size.parts)
}

/// The expected maximum size of a command's response, in bytes, whichever branch runs. Commands that read large values
/// or ranges therefore fill an entry sooner.
pub(in crate::raft) fn reply_weight(command: &Command) -> usize {
    let Some(txn) = command.operation.txn() else { return REPLY_OVERHEAD_BYTES };
    (REPLY_OVERHEAD_BYTES + branch_weight(txn)).min(TXN_REPLY_BYTES_MAX)
}

fn branch_weight(txn: &Txn) -> usize {
    let of_value = |selector: &Selector| match selector {
        Selector::Range(_) => RANGE_REPLY_BYTES,
        Selector::Key(_) => GET_REPLY_BYTES,
    };
    let op_bytes = |op: &TxnOp| match op {
        TxnOp::Get { selector: Selector::Range(_), .. } | TxnOp::Delete { selector: Selector::Range(_) } => {
            RANGE_REPLY_BYTES
        }
        TxnOp::Get { keys_only: false, .. } => GET_REPLY_BYTES,
        TxnOp::Put { key, .. } | TxnOp::PutFor { key, .. } | TxnOp::Get { selector: Selector::Key(key), .. } => {
            key.as_bytes().len() + REPLY_OVERHEAD_BYTES
        }
        TxnOp::Delete { .. } | TxnOp::Grant { .. } | TxnOp::Revoke { .. } => REPLY_OVERHEAD_BYTES,
        TxnOp::Update { key, value: Some(_), previous: false, .. } => key.as_bytes().len() + REPLY_OVERHEAD_BYTES,
        TxnOp::Update { .. } => GET_REPLY_BYTES,
        TxnOp::Query(query) => of_value(&query.selector),
        TxnOp::Take { selector } => of_value(selector),
        TxnOp::Txn(txn) => REPLY_OVERHEAD_BYTES + branch_weight(txn),
    };
    let branch = |ops: &[TxnOp]| ops.iter().map(op_bytes).sum::<usize>();
    branch(&txn.success).max(branch(&txn.failure))
}

/// The outcomes that are returned to a follower, in order: as many as fit into one message of `bytes_max`. The largest
/// are omitted, so that the fewest commands lose their response.
pub(in crate::raft) fn outcomes_that_fit(outcomes: Vec<Outcome>, bytes_max: usize) -> Vec<Option<Outcome>> {
    let sizes: Vec<usize> = outcomes.iter().map(outcome_bytes).collect();
    let mut total: usize = sizes.iter().sum();
    let mut outcomes: Vec<Option<Outcome>> = outcomes.into_iter().map(Some).collect();
    if total > bytes_max {
        let mut by_size: Vec<usize> = (0..sizes.len()).collect();
        by_size.sort_by_key(|&at| std::cmp::Reverse(sizes[at]));
        for at in by_size {
            if total <= bytes_max {
                break;
            }
            // The tag of `None` still takes one byte.
            total -= sizes[at] - 1;
            outcomes[at] = None;
        }
    }
    outcomes
}

/// An upper bound for an outcome's encoded size, in bytes.
fn outcome_bytes(outcome: &Outcome) -> usize {
    REPLY_OVERHEAD_BYTES
        + match outcome {
            Ok(Reply::Done) => 0,
            Ok(Reply::Txn(reply)) => reply.responses.iter().map(response_bytes).sum(),
            Err(Rejection::Malformed(reason)) => reason.len(),
            Err(Rejection::NothingToKeep { key } | Rejection::LeaseOfKey { key, .. }) => key.as_bytes().len(),
            Err(Rejection::RequestReused { key }) => key.len(),
            Err(Rejection::Denied(denial)) => denial.to_string().len(),
            Err(Rejection::Mirror(refusal)) => refusal.to_string().len(),
            Err(
                Rejection::TargetExists { name } | Rejection::NoSuchTarget { name } | Rejection::TargetChanged { name },
            ) => name.len(),
            Err(
                Rejection::QuotaExceeded { prefix, .. }
                | Rejection::QuotaTooLow { prefix, .. }
                | Rejection::QuotaUncounted { prefix }
                | Rejection::NoSuchQuota { prefix },
            ) => prefix.len(),
            Err(
                Rejection::ReplyTooLarge { .. }
                | Rejection::TooManyKeys { .. }
                | Rejection::TooManyTargets { .. }
                | Rejection::TargetTooLarge { .. }
                | Rejection::LevelTooLow { .. }
                | Rejection::TooManyQuotas { .. }
                | Rejection::NotWritten { .. }
                | Rejection::Compacted { .. }
                | Rejection::TooMuchRead { .. }
                | Rejection::NoSuchLease { .. }
                | Rejection::LeaseExists { .. }
                | Rejection::AnswerTooLarge { .. }
                | Rejection::TooManyAnswers { .. },
            ) => 0,
        }
}

fn response_bytes(reply: &OpReply) -> usize {
    let record = |record: &Record| record.key.as_bytes().len() + record.value.len() + REPLY_OVERHEAD_BYTES;
    REPLY_OVERHEAD_BYTES
        + match reply {
            OpReply::Put { key, .. } => key.as_bytes().len(),
            OpReply::Get { records, .. } | OpReply::Found { records, .. } | OpReply::Taken { records } => {
                records.iter().map(record).sum()
            }
            OpReply::Delete { .. } | OpReply::Granted { .. } | OpReply::Revoked { .. } => 0,
            OpReply::Updated { key, previous, .. } => key.as_bytes().len() + record(previous),
            OpReply::Txn { responses, .. } => responses.iter().map(response_bytes).sum(),
        }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::state::command::Operation;
    use crate::state::{
        Batch, Compare, CompareOperator, CompareTarget, Principal, Query, RecordMeta, SortBy, Span, TxnReply,
    };
    use crate::types::{Key, KeyRange, LeaseId, Revision, WallTime};

    fn command(txn: Txn) -> Command {
        let principal = Principal::User("u".repeat(100));
        let request = None;
        Command { proposed_at: WallTime::ZERO, principal, request, operation: Operation::Txn(txn) }
    }

    #[test]
    fn the_size_estimate_of_a_command_is_never_below_its_encoded_size() {
        let key = || Key::new(vec![b'k'; 4_000]).unwrap();
        let big = Bytes::from(vec![1; 3_000_000]);
        let range = || Selector::Range(KeyRange::new(vec![1; 4_000], Some(Bytes::from(vec![2; 4_000]))).unwrap());
        let compare = |target| Compare { key: key(), target, operator: CompareOperator::Equal };
        let last = Revision::new(u64::MAX);
        let query = |selector| {
            let modified = Span { min: last, max: last };
            let created = Span { min: last, max: last };
            let sort = SortBy::Value;
            let descending = true;
            let query =
                Query { selector, limit: 10_000, keys_only: true, revision: last, modified, created, sort, descending };
            TxnOp::Query(Box::new(query))
        };
        let txns = [
            Txn::default(),
            Txn { compares: vec![compare(CompareTarget::Value(big.clone()))], ..Txn::default() },
            Txn { compares: vec![compare(CompareTarget::ModRevision(Revision::new(u64::MAX))); 9], ..Txn::default() },
            Txn { success: vec![TxnOp::Put { key: key(), value: big, lease: LeaseId::ZERO }], ..Txn::default() },
            Txn {
                failure: vec![TxnOp::Get { selector: range(), limit: 10_000, keys_only: false }; 9],
                ..Txn::default()
            },
            Txn { success: vec![TxnOp::Delete { selector: range() }; 9], ..Txn::default() },
            Txn {
                failure: vec![TxnOp::Txn(Box::new(Txn { success: vec![query(range()); 9], ..Txn::default() }))],
                ..Txn::default()
            },
        ];
        for command in txns.map(command) {
            let counted = payload_bytes(&command);
            let taken = Batch::new(std::slice::from_ref(&command)).len();
            assert!(counted >= taken && counted < taken + 2_000, "{counted} for {taken}");
        }
    }

    #[test]
    fn commands_with_potentially_large_responses_weigh_more() {
        let key = || Selector::Key(Key::new("k").unwrap());
        let get = |selector, keys_only| TxnOp::Get { selector, limit: 1, keys_only };
        let weight = |success, failure| reply_weight(&command(Txn { success, failure, ..Txn::default() }));
        let small = weight(vec![], vec![get(key(), true)]);
        let value = weight(vec![get(key(), false)], vec![]);
        let range = weight(vec![get(Selector::Range(KeyRange::all()), true)], vec![]);
        let emptying = weight(vec![TxnOp::Delete { selector: Selector::Range(KeyRange::all()) }], vec![]);
        assert!(small < 200 && value > 1_000 * small && range > value, "{small}, {value}, {range}");
        assert_eq!(emptying, range);
        assert_eq!(weight(vec![get(key(), false)], vec![get(key(), false)]), value, "only one branch is taken");
        assert_eq!(weight(vec![get(key(), false); 1_000], vec![]), TXN_REPLY_BYTES_MAX);
    }

    #[test]
    fn only_the_largest_outcomes_are_omitted_from_an_oversized_message() {
        let answer = |bytes: usize| -> Outcome {
            let meta = RecordMeta { version: u64::MAX, ..RecordMeta::default() };
            let record = Record { key: Key::new("k").unwrap(), value: vec![1; bytes].into(), meta };
            let responses = vec![OpReply::Get { records: vec![record], count: u64::MAX, keys_only: false }];
            Ok(Reply::Txn(TxnReply { succeeded: true, revision: Revision::new(u64::MAX), responses }))
        };
        let outcomes =
            vec![answer(10), answer(5_000), answer(20), answer(9_000), Err(Rejection::Malformed("x".repeat(50)))];
        for (bytes_max, kept) in [(20_000, [0, 1, 2, 3, 4].as_slice()), (10_000, &[0, 1, 2, 4]), (2_000, &[0, 2, 4])] {
            let carried = outcomes_that_fit(outcomes.clone(), bytes_max);
            assert_eq!(carried.len(), outcomes.len());
            for (at, (carried, outcome)) in carried.iter().zip(&outcomes).enumerate() {
                assert_eq!(carried.as_ref(), kept.contains(&at).then_some(outcome), "{at} in {bytes_max}");
            }
            assert!(postcard::to_vec(&carried).unwrap().len() <= bytes_max);
        }
    }
}
