//! The commands of 0.2.0, which programs build with struct literals and match exhaustively.

use serde::{Deserialize, Serialize};

use crate::clock::Instant;
use crate::raft::{ProposeError, RaftNode};
use crate::state::{
    Batch, BatchError, Level, MirrorChange, Outcome, Principal, QuotaChange, RequestId, StateMachine, TargetChange,
    Txn, UserChange, command,
};
use crate::storage::Error;
use crate::types::{InternalRevision, LeaseId, LogPosition, Revision, Term, WallTime};

#[deprecated = "use `state::command::Command`"]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Command {
    pub proposed_at: WallTime,
    pub principal: Principal,
    pub request: Option<RequestId>,
    pub operation: Operation,
}

#[deprecated = "use `state::command::Operation`"]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Operation {
    Txn(Txn),
    Target(TargetChange),
    Raise(Level),
    Compact(Revision),
    Quota(QuotaChange),
    Expire { leases: Vec<LeaseId>, term: Term, turn: InternalRevision },
    Users(UserChange),
    Mirror(MirrorChange),
}

fn to_current(Command { proposed_at, principal, request, operation }: Command) -> command::Command {
    let operation = match operation {
        Operation::Txn(txn) => command::Operation::Txn(txn),
        Operation::Target(change) => command::Operation::Target(change),
        Operation::Raise(level) => command::Operation::Raise(level),
        Operation::Compact(revision) => command::Operation::Compact(revision),
        Operation::Quota(change) => command::Operation::Quota(change),
        Operation::Expire { leases, term, turn } => command::Operation::Expire { leases, term, turn },
        Operation::Users(change) => command::Operation::Users(change),
        Operation::Mirror(change) => command::Operation::Mirror(change),
    };
    command::Command { proposed_at, principal, request, operation }
}

fn all_to_current(commands: &[Command]) -> Vec<command::Command> {
    commands.iter().cloned().map(to_current).collect()
}

impl Batch {
    #[doc(hidden)]
    #[deprecated = "use `new`"]
    #[must_use]
    pub fn encode(commands: &[Command]) -> Self {
        Self::new(&all_to_current(commands))
    }

    #[doc(hidden)]
    #[deprecated = "use `new`"]
    #[must_use]
    pub fn encode_sized(commands: &[Command], expected_bytes: usize) -> Self {
        Self::with_capacity(&all_to_current(commands), expected_bytes)
    }

    #[doc(hidden)]
    #[deprecated = "use `commands`"]
    pub fn decode(&self) -> Result<Vec<Command>, BatchError> {
        let mut commands = Vec::new();
        for command::Command { proposed_at, principal, request, operation } in self.commands()? {
            // For an operation that 0.2.0 lacks, return `BatchError::NewerKind`, as 0.2.0 does.
            let operation = match operation {
                command::Operation::Txn(txn) => Operation::Txn(txn),
                command::Operation::Target(change) => Operation::Target(change),
                command::Operation::Raise(level) => Operation::Raise(level),
                command::Operation::Compact(revision) => Operation::Compact(revision),
                command::Operation::Quota(change) => Operation::Quota(change),
                command::Operation::Expire { leases, term, turn } => Operation::Expire { leases, term, turn },
                command::Operation::Users(change) => Operation::Users(change),
                command::Operation::Mirror(change) => Operation::Mirror(change),
                newer @ (command::Operation::OrderedTxn(_) | command::Operation::BackupDirectory { .. }) => {
                    return Err(BatchError::NewerKind(newer.kind()));
                }
            };
            commands.push(Command { proposed_at, principal, request, operation });
        }
        Ok(commands)
    }
}

impl StateMachine {
    #[doc(hidden)]
    #[deprecated = "use `apply_entry`"]
    pub fn apply(&mut self, position: LogPosition, commands: &[Command]) -> Result<Vec<Outcome>, Error> {
        self.apply_entry(position, &all_to_current(commands))
    }
}

impl RaftNode {
    #[doc(hidden)]
    #[deprecated = "write through `client::Client`"]
    pub async fn propose(&self, command: Command, deadline: Instant) -> Result<Outcome, ProposeError> {
        self.submit(to_current(command), deadline).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_commands_of_0_2_0_convert_without_loss_and_keep_their_encoding() {
        let operations = [
            Operation::Txn(Txn::default()),
            Operation::Target(TargetChange::Remove { name: "target".into() }),
            Operation::Raise(Level::LEASES),
            Operation::Compact(Revision::new(7)),
            Operation::Quota(QuotaChange::Remove { prefix: "p/".into() }),
            Operation::Expire { leases: vec![LeaseId::new(1)], term: Term::new(2), turn: InternalRevision::new(3) },
            Operation::Users(UserChange::TurnOff),
            Operation::Mirror(MirrorChange::Remove { name: "mirror".into() }),
        ];
        let commands = operations.map(|operation| Command {
            proposed_at: WallTime::new(4),
            principal: Principal::User("user".into()),
            request: Some(RequestId { key: "request".into(), fingerprint: 5 }),
            operation,
        });
        let batch = Batch::encode(&commands);
        assert_eq!(batch.decode().unwrap(), commands);
        assert_eq!(postcard::to_stdvec(&batch.commands().unwrap()), postcard::to_stdvec(&commands[..]));
    }
}
