//! The list of all operations. [`Operation`], [`KINDS`] and the calls of [`Replicated`] are generated from it.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::rejection::{Rejection, TxnAbort};
use super::replica_fault::ReplicaFault;
use super::replicated::{ApplyContext, Replicated};
use super::txn_limits::STORABLE_BYTES_MAX;
use super::{Command, Reply, Txn};
use crate::state::access::authorize::Authorizer;
use crate::state::access::caller::Principal;
use crate::state::access::users::UserChange;
use crate::state::apply::txn_command::OrderedTxn;
use crate::state::disk::lost_values::LostValueCheck;
use crate::state::internal::backup_directories::BackupDirectory;
use crate::state::internal::backup_targets::TargetChange;
use crate::state::internal::leases::Expiry;
use crate::state::internal::mirrors::MirrorChange;
use crate::state::internal::quotas::QuotaChange;
use crate::state::level::Level;
use crate::state::mvcc::schema::Applied;
use crate::types::limits::REQUEST_BYTES_CEILING;
use crate::types::{Revision, WallTime};

macro_rules! operations {
    (pub enum Operation { $($(#[$doc:meta])* $variant:ident($payload:ty),)+ }) => {
        /// What a command does.
        #[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
        pub enum Operation {
            $($(#[$doc])* $variant($payload),)+
            /// Records that a replica has served wrong data. It has no encoding of its own (`batch`), and serde needs
            /// such a variant to be the last.
            #[serde(skip)]
            ReplicaFault(ReplicaFault),
        }

        /// The newest kind of each operation.
        const NEWEST_KINDS: &[u32] = &[$(<$payload>::KIND),+];

        /// Evaluates an expression on the payload of an operation, whichever type it has.
        macro_rules! dispatch {
            ($operation:expr, $name:ident => $expression:expr) => {
                match $operation {
                    $(Operation::$variant($name) => $expression,)+
                    Operation::ReplicaFault($name) => $expression,
                }
            };
        }
    };
}

// The position of a variant is stored in the log, so add new ones at the end.
operations! {
    pub enum Operation {
        /// Atomic reads and writes of keys. A single put or delete is a transaction with one operation.
        Txn(Txn),
        /// Changes the declared backup targets.
        Target(TargetChange),
        /// Raises the format level.
        Raise(Level),
        /// Compacts history below a revision.
        Compact(Revision),
        /// Changes quotas.
        Quota(QuotaChange),
        /// Removes expired leases.
        Expire(Expiry),
        /// Changes users, roles and tokens.
        Users(UserChange),
        /// Changes a mirror or a feed.
        Mirror(MirrorChange),
        /// A transaction that keeps the order of its writes.
        OrderedTxn(OrderedTxn),
        /// Records the id of a directory that the cluster archives to.
        BackupDirectory(BackupDirectory),
    }
}

/// How many kinds of commands this program knows.
pub(super) const KINDS: u32 = {
    let mut kinds = 0;
    let mut rest = NEWEST_KINDS;
    while let [kind, others @ ..] = rest {
        kinds = if *kind < kinds { kinds } else { *kind + 1 };
        rest = others;
    }
    kinds
};

impl Operation {
    /// The transaction, if this is one.
    pub(crate) const fn txn(&self) -> Option<&Txn> {
        if let Self::Txn(txn) | Self::OrderedTxn(OrderedTxn(txn)) = self { Some(txn) } else { None }
    }

    pub(in crate::state) const fn txn_mut(&mut self) -> Option<&mut Txn> {
        if let Self::Txn(txn) | Self::OrderedTxn(OrderedTxn(txn)) = self { Some(txn) } else { None }
    }

    pub(in crate::state) fn kind(&self) -> u32 {
        dispatch!(self, payload => payload.kind())
    }

    pub(in crate::state) fn authorize(&self, authorizer: &Authorizer<'_>) -> Result<(), TxnAbort> {
        dispatch!(self, payload => payload.authorize(authorizer))
    }

    pub(in crate::state) fn needs_lost_value(&self, lost: &LostValueCheck<'_>) -> bool {
        dispatch!(self, payload => payload.needs_lost_value(lost))
    }

    /// Rejects a value that no snapshot could hold. Once applied, it would make every later snapshot fail on every
    /// replica.
    pub(in crate::state) fn check_storable(&self, level: Level) -> Result<(), Rejection> {
        let bytes_max = if level >= Level::LARGE_TXNS { REQUEST_BYTES_CEILING } else { STORABLE_BYTES_MAX };
        if !dispatch!(self, payload => payload.is_storable(bytes_max)) {
            return Err(Rejection::Malformed(format!("a value is longer than {bytes_max} bytes")));
        }
        Ok(())
    }

    /// Applies an operation that is authorized.
    pub(in crate::state) fn apply(&self, context: ApplyContext<'_>) -> Result<Reply, TxnAbort> {
        let level = context.applied.level;
        self.check_storable(level)?;
        let needed = dispatch!(self, payload => payload.needed_level());
        if level < needed {
            return Err(Rejection::LevelTooLow { level, needed }.into());
        }
        dispatch!(self, payload => payload.apply(context))
    }
}

impl Command {
    /// The command that records a [`ReplicaFault`].
    pub(crate) fn replica_fault(returned: Revision, is_lost: bool) -> Self {
        let operation = Operation::ReplicaFault(ReplicaFault { returned, is_lost });
        Self { principal: Principal::System, ..Self::new(WallTime::ZERO, operation) }
    }

    /// The revision that a state skips to, if this is a [`ReplicaFault`] that it has not recorded yet.
    pub(crate) fn fault_revision(&self, applied: &Applied) -> Option<Revision> {
        if let Operation::ReplicaFault(fault) = self.operation { fault.skips_to(applied) } else { None }
    }

    /// An upper estimate of the work to apply this command, in key lookups.
    pub(crate) fn cost(&self) -> usize {
        dispatch!(&self.operation, payload => Replicated::cost(payload))
    }

    /// The keys and values that this command may write or compare.
    pub(crate) fn carried_values(&self) -> Vec<(&Bytes, &Bytes)> {
        dispatch!(&self.operation, payload => payload.carried_values())
    }
}
