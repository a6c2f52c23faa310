//! A transaction as a replicated operation: retries, stored responses, and what a rejection may disclose. `txn`
//! executes it.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::txn::{self, commit_effects};
use crate::state::access::authorize::Authorizer;
use crate::state::access::caller::Principal;
use crate::state::command::rejection::TxnAbort;
use crate::state::command::replicated::{ApplyContext, Replicated};
use crate::state::command::{ChangeOrder, Command, CompareTarget, Reply, Txn, TxnOp, TxnReply};
use crate::state::disk::lost_values::LostValueCheck;
use crate::state::internal::responses;
use crate::state::level::Level;
use crate::state::mvcc::schema::Applied;
use crate::state::mvcc::store::Store;
use crate::types::Revision;

impl Replicated for Txn {
    const KIND: u32 = 5;

    fn kind(&self) -> u32 {
        if self.is_extended() { Self::KIND } else { 0 }
    }

    /// The level of an extended transaction is checked when it is executed.
    fn needed_level(&self) -> Level {
        Level::FIRST
    }

    fn apply(&self, context: ApplyContext<'_>) -> Result<Reply, TxnAbort> {
        apply_in_order(self, ChangeOrder::ByKey, context)
    }

    fn authorize(&self, authorizer: &Authorizer<'_>) -> Result<(), TxnAbort> {
        authorizer.txn(self)
    }

    fn cost(&self) -> usize {
        Txn::cost(self)
    }

    fn carried_values(&self) -> Vec<(&Bytes, &Bytes)> {
        let compared = self.all_compares().filter_map(|compare| match &compare.target {
            CompareTarget::Value(operand) => Some((&compare.key, operand)),
            _ => None,
        });
        let written = self.operations().filter_map(TxnOp::written_value);
        compared.chain(written).map(|(key, value)| (key.as_bytes(), value)).collect()
    }

    fn is_storable(&self, bytes_max: usize) -> bool {
        !self.has(&|operation| operation.written_value().is_some_and(|(_, value)| value.len() > bytes_max))
    }

    fn needs_lost_value(&self, lost: &LostValueCheck<'_>) -> bool {
        lost.is_any_read_by(self)
    }
}

/// A transaction whose changes are numbered in the order of its operations, not of their keys.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct OrderedTxn(pub Txn);

impl Replicated for OrderedTxn {
    const KIND: u32 = 10;

    fn needed_level(&self) -> Level {
        Level::ORDERED_TXNS
    }

    fn apply(&self, context: ApplyContext<'_>) -> Result<Reply, TxnAbort> {
        apply_in_order(&self.0, ChangeOrder::AsWritten, context)
    }

    fn authorize(&self, authorizer: &Authorizer<'_>) -> Result<(), TxnAbort> {
        self.0.authorize(authorizer)
    }

    fn cost(&self) -> usize {
        self.0.cost()
    }

    fn carried_values(&self) -> Vec<(&Bytes, &Bytes)> {
        self.0.carried_values()
    }

    fn is_storable(&self, bytes_max: usize) -> bool {
        self.0.is_storable(bytes_max)
    }

    fn needs_lost_value(&self, lost: &LostValueCheck<'_>) -> bool {
        self.0.needs_lost_value(lost)
    }
}

fn apply_in_order(txn: &Txn, order: ChangeOrder, context: ApplyContext<'_>) -> Result<Reply, TxnAbort> {
    let ApplyContext { store, applied, command, .. } = context;
    match write(store, applied, command, txn, order) {
        Err(TxnAbort::Rejected(rejection)) if applied.level >= Level::CHECKED_APPLY => {
            Err(applied.users.redact(&command.principal, rejection).into())
        }
        outcome => outcome.map(Reply::Txn),
    }
}

/// Whether a command moves an empty store from revision 0 to 1, where an empty etcd starts. From
/// [`Level::CHECKED_APPLY`] on, an empty transaction by the system principal without an idempotency key does so.
fn takes_first_revision(applied: &Applied, command: &Command, txn: &Txn) -> bool {
    applied.revision == Revision::ZERO
        && applied.level >= Level::CHECKED_APPLY
        && command.principal == Principal::System
        && command.request.is_none()
        && *txn == Txn::default()
}

/// Applies a transaction, unless it is a retry of one that was already applied.
fn write(
    store: &Store,
    applied: &mut Applied,
    command: &Command,
    txn: &Txn,
    order: ChangeOrder,
) -> Result<TxnReply, TxnAbort> {
    if takes_first_revision(applied, command, txn) {
        applied.revision = Revision::new(1);
    }
    let request = command.request.as_ref().map(|request| request.at_level(applied.level)).transpose()?;
    if let Some(request) = &request
        && let Some(stored) = responses::find_reply(&store.internal, applied, &command.principal, request)?
    {
        return Ok(stored);
    }
    let mut effects = txn::execute(store, txn, applied, &command.principal, order)?;
    if let Some(request) = request {
        if let Some(reads) = request.reads.clone() {
            effects.reply = reads.complete(effects.reply);
        }
        responses::store(&store.internal, applied, command, &request, &effects.reply, &mut effects.internal)?;
    }
    store.count_copies(command, &effects);
    Ok(commit_effects(store, applied, effects, command.proposed_at)?)
}
