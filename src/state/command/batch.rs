//! The versioned encoding of commands, for the log and for messages between members. A batch is encoded once.
//!
//! A batch uses the oldest format that can hold it, so that older binaries can read everything they can apply. Decoding
//! distinguishes an unknown format from corruption.
//!
//! Three types have no encoding of their own. The log has them in forms that no client can send, and only this file
//! knows those forms:
//!
//! | type | form in the log |
//! |---|---|
//! | [`ReplicaFault`] | a transaction of the cluster itself, with only a comparison of [`FAULT_KEY`] |
//! | [`RequestId::reads`] | an idempotency key of [`READS_PREFIX`], the results as postcard in base64, a NUL, and the key |
//! | [`CompareTarget::UnchangedSince`] | a comparison of the key's range, which contains one with the end [`UNCHANGED_END`] |

use std::borrow::{Borrow, Cow};
use std::convert::Infallible;
use std::fmt;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::operations::KINDS;
use super::rejection::Rejection;
use super::replicated::KIND_OF_LEVEL_NINE;
use super::{Command, Compare, CompareOperator, CompareTarget, Operation, ReplicaFault, RequestId, Txn};
use crate::codec::{binary, shared};
use crate::state::access::caller::Principal;
use crate::state::access::users::UserChange;
use crate::state::disk::value_origins::ValueOrigins;
use crate::state::level::Level;
use crate::storage::{LINKED_BYTES_MIN, LogOrigin};
use crate::types::{Key, KeyRange, LogPosition, WallTime};

impl Command {
    /// The command kind that a decoder must know.
    fn kind(&self) -> u32 {
        let kind = self.operation.kind();
        if let Principal::Caller(_) = self.principal { kind.max(KIND_OF_LEVEL_NINE) } else { kind }
    }

    /// The oldest batch format that can hold this command.
    fn oldest_format(&self) -> u8 {
        match self.kind() {
            0 => BATCH_OF_TXNS,
            1 => BATCH_WITH_TARGETS,
            2 | 3 => BATCH_WITH_COMPACTION,
            4 => BATCH_WITH_QUOTAS,
            5.. => BATCH_OF_KINDS,
        }
    }
}

/// Batch formats. The first four are postcard of `Vec<Command>`.
const BATCH_OF_TXNS: u8 = 1;
const BATCH_WITH_TARGETS: u8 = 2;
const BATCH_WITH_COMPACTION: u8 = 3;
const BATCH_WITH_QUOTAS: u8 = 4;
/// The number of commands, then each command with its kind and length. This distinguishes an unknown kind from
/// corruption.
const BATCH_OF_KINDS: u8 = 5;
const BATCH_VERSION: u8 = BATCH_OF_KINDS;

const FAULT_KEY: &str = "\0replica fault\0";
/// No header can hold a NUL, so no client can send this.
const READS_PREFIX: &str = "\0past reads\0";
const UNCHANGED_END: Bytes = Bytes::from_static(b"unchanged");

/// Commands that are sent and logged together, encoded once: a version byte, then postcard.
///
/// Kept encoded so that replication, log and network only ever copy bytes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Batch(#[serde(deserialize_with = "shared::bytes")] Bytes);

/// Why a batch can't be decoded.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BatchError {
    /// Written by a newer program.
    #[error("command format {0} is newer than the newest this binary supports ({BATCH_VERSION}); upgrade it")]
    Newer(u8),
    /// One of the commands was written by a newer program.
    #[error("a command is of kind {0}, but this binary supports only kinds below {KINDS}; upgrade it")]
    NewerKind(u32),
    /// A command raises the format level beyond what this program supports.
    #[error("the cluster was raised to format level {0}, but this binary supports at most level {newest}; upgrade it", newest = Level::NEWEST)]
    NewerLevel(Level),
    /// The bytes are not a valid batch.
    #[error("the commands can't be decoded: {0}")]
    Malformed(String),
}

impl BatchError {
    /// Whether a newer program could decode it.
    pub(crate) fn is_newer(&self) -> bool {
        matches!(self, Self::Newer(_) | Self::NewerKind(_) | Self::NewerLevel(_))
    }
}

impl Batch {
    /// Encodes commands.
    pub fn new(commands: &[Command]) -> Self {
        Self::with_capacity(commands, 0)
    }

    /// Like [`Self::new`], with a buffer of `expected_bytes`. The buffer grows if necessary, at the cost of copies.
    pub(crate) fn with_capacity(commands: &[impl Borrow<Command> + Serialize], expected_bytes: usize) -> Self {
        let mut out = Vec::with_capacity(expected_bytes + 64);
        let formats = commands.iter().map(Borrow::borrow).map(Command::oldest_format);
        let format = formats.max().unwrap_or(BATCH_OF_TXNS);
        out.push(format);
        let encoded = if format < BATCH_OF_KINDS {
            postcard::serialize_with_flavor(commands, out)
        } else {
            encode_kinds(commands, out)
        };
        // No fallback to an empty batch: it would stop every replica that applies it.
        Self(Bytes::from(encoded.expect("plain data into a growing vector can't fail")))
    }

    /// Decodes the commands.
    ///
    /// # Errors
    /// [`BatchError`] if the bytes are not a valid batch, or have a newer format.
    pub fn commands(&self) -> Result<Vec<Command>, BatchError> {
        shared::from(&self.0, || self.parse())
    }

    /// Like [`Self::commands`], and returns the locations of long values in the log if the batch's `origin` is known.
    pub(crate) fn decode_logged(&self, origin: Option<LogOrigin>) -> Result<(Vec<Command>, ValueOrigins), BatchError> {
        let Some(origin) = origin else { return Ok((self.commands()?, ValueOrigins::default())) };
        let (commands, found) = shared::with_offsets(&self.0, LINKED_BYTES_MIN, || self.parse());
        Ok((commands?, ValueOrigins::new(&origin, found)))
    }

    fn parse(&self) -> Result<Vec<Command>, BatchError> {
        let commands: Vec<Command> = match self.0.split_first() {
            Some((&(BATCH_OF_TXNS..=BATCH_WITH_QUOTAS), body)) => binary::decode(body)?,
            Some((&BATCH_OF_KINDS, body)) => decode_kinds(body)?,
            Some((&version, _)) if version > BATCH_VERSION => return Err(BatchError::Newer(version)),
            _ => return Err(BatchError::Malformed("no version".into())),
        };
        for command in &commands {
            if let Operation::Raise(level) = command.operation
                && level > Level::NEWEST
            {
                return Err(BatchError::NewerLevel(level));
            }
        }
        Ok(commands)
    }

    /// When the first command was proposed, without decoding the batch; `None` if it is empty. A leader gives all
    /// commands of a batch the same time.
    pub fn proposed_at(&self) -> Option<WallTime> {
        let (version, body) = self.0.split_first()?;
        let (count, at) = match *version {
            BATCH_OF_TXNS..=BATCH_WITH_QUOTAS => binary::decode::<(usize, WallTime)>(body).ok()?,
            BATCH_OF_KINDS => {
                let (count, _kind, _len, at) = binary::decode::<(usize, u32, usize, WallTime)>(body).ok()?;
                (count, at)
            }
            _ => return None,
        };
        (count > 0).then_some(at)
    }

    /// Whether one of the commands enables authentication. Skips commands whose kind or length rules that out.
    pub(crate) fn enables_auth(&self) -> bool {
        self.auth_switches().any(|enables| enables)
    }

    /// For each command that enables or disables authentication, whether it enables it.
    pub(crate) fn auth_switches(&self) -> impl Iterator<Item = bool> {
        /// No valid command that switches authentication is longer.
        const COMMAND_BYTES_MAX: usize = 1_024;
        let users_kind = Operation::Users(UserChange::TurnOff).kind();
        let body = self.0.strip_prefix(&[BATCH_OF_KINDS]).unwrap_or_default();
        let mut rest = binary::decode_prefix::<usize>(body).map_or(&[][..], |(_count, rest)| rest);
        let commands = std::iter::from_fn(move || {
            let ((kind, len), after_head) = binary::decode_prefix::<(u32, usize)>(rest).ok()?;
            let (bytes, after) = after_head.split_at_checked(len)?;
            rest = after;
            Some((kind, bytes))
        });
        let candidates = commands.filter(move |(kind, bytes)| {
            (*kind == users_kind || *kind == KIND_OF_LEVEL_NINE) && bytes.len() <= COMMAND_BYTES_MAX
        });
        candidates.filter_map(|(_, bytes)| {
            let Operation::Users(change) = binary::decode::<Command>(bytes).ok()?.operation else { return None };
            if matches!(change, UserChange::TurnOff) { Some(false) } else { change.enables_auth().then_some(true) }
        })
    }

    /// The encoded size in bytes.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Whether the batch has no bytes, not even a version.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The encoded form.
    pub fn as_bytes(&self) -> &Bytes {
        &self.0
    }
}

fn encode_kinds(
    commands: &[impl Borrow<Command>],
    out: Vec<u8>,
) -> Result<Vec<u8>, postcard::SerializerError<Infallible, Infallible>> {
    commands.iter().try_fold(postcard::serialize_with_flavor(&commands.len(), out)?, |out, command| {
        let command: &Command = command.borrow();
        let head = (command.kind(), postcard::serialized_size(command)?);
        postcard::serialize_with_flavor(command, postcard::serialize_with_flavor(&head, out)?)
    })
}

fn decode_kinds(body: &[u8]) -> Result<Vec<Command>, BatchError> {
    let malformed = |what: &str| BatchError::Malformed(what.into());
    let (count, mut rest) = binary::decode_prefix::<usize>(body)?;
    let mut commands = Vec::new();
    for _ in 0..count {
        let ((kind, len), remaining) = binary::decode_prefix::<(u32, usize)>(rest)?;
        let (bytes, remaining) = remaining.split_at_checked(len).ok_or_else(|| malformed("a command is truncated"))?;
        if kind >= KINDS {
            return Err(BatchError::NewerKind(kind));
        }
        let (command, left) = binary::decode_prefix::<Command>(bytes)?;
        if !left.is_empty() || command.kind() != kind {
            return Err(malformed("a command does not match its declared kind or length"));
        }
        commands.push(command);
        rest = remaining;
    }
    if rest.is_empty() { Ok(commands) } else { Err(malformed("trailing bytes after the last command")) }
}

impl From<binary::DecodeError> for BatchError {
    fn from(error: binary::DecodeError) -> Self {
        Self::Malformed(error.to_string())
    }
}

/// Shows only the size, so that keys and values never reach a log line.
impl fmt::Display for Batch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes", self.0.len())
    }
}

impl From<Bytes> for Batch {
    fn from(bytes: Bytes) -> Self {
        Self(bytes)
    }
}

impl Serialize for Command {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Self { proposed_at, principal, request, operation } = self;
        if let Operation::ReplicaFault(fault) = operation {
            return (proposed_at, principal, request, &Operation::Txn(Txn::from(*fault))).serialize(serializer);
        }
        (proposed_at, principal, request, operation).serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Command {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let (proposed_at, principal, request, operation) = Deserialize::deserialize(deserializer)?;
        let mut command = Self { proposed_at, principal, request, operation };
        if let Self { principal: Principal::System, request: None, operation: Operation::Txn(txn), .. } = &command
            && let [Compare { key, target: CompareTarget::ModRevision(returned), operator }] = &txn.compares[..]
            && key.as_bytes() == FAULT_KEY
            && txn.success.is_empty()
            && txn.failure.is_empty()
        {
            let is_lost = *operator != CompareOperator::Equal;
            command.operation = Operation::ReplicaFault(ReplicaFault { returned: *returned, is_lost });
        }
        Ok(command)
    }
}

impl From<ReplicaFault> for Txn {
    fn from(ReplicaFault { returned, is_lost }: ReplicaFault) -> Self {
        let key = Key::new(FAULT_KEY).expect("it is short and not empty");
        let operator = if is_lost { CompareOperator::Greater } else { CompareOperator::Equal };
        Self {
            compares: vec![Compare { key, target: CompareTarget::ModRevision(returned), operator }],
            ..Self::default()
        }
    }
}

impl RequestId {
    /// The idempotency key in the log, which includes the past reads.
    pub(crate) fn logged_key(&self) -> Cow<'_, str> {
        let Some(reads) = &self.reads else { return Cow::Borrowed(&self.key) };
        let encoded = postcard::to_vec(reads).expect("plain data is always serialized");
        Cow::Owned(format!("{READS_PREFIX}{}\0{}", BASE64_STANDARD.encode(encoded), self.key))
    }

    /// The request as a format level understands it. Below [`Level::CARRIED_READS`], the logged key has no parts.
    pub(in crate::state) fn at_level(&self, level: Level) -> Result<Cow<'_, Self>, Rejection> {
        match (&self.reads, level >= Level::CARRIED_READS) {
            (Some(_), false) => Ok(Cow::Owned(Self::new(self.logged_key(), self.fingerprint))),
            (None, true) if self.key.starts_with(READS_PREFIX) => {
                Err(Rejection::Malformed("the results of its past ranges can't be decoded".to_owned()))
            }
            _ => Ok(Cow::Borrowed(self)),
        }
    }
}

impl Serialize for RequestId {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        (self.logged_key(), self.fingerprint).serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for RequestId {
    /// Invalid past reads stay in the key, so that only their command is rejected.
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let (logged, fingerprint) = <(String, u128)>::deserialize(deserializer)?;
        let with_reads = logged.strip_prefix(READS_PREFIX).and_then(|rest| {
            let (encoded, key) = rest.split_once('\0')?;
            let reads = binary::decode(&BASE64_STANDARD.decode(encoded).ok()?).ok()?;
            Some(Self { key: key.to_owned(), fingerprint, reads: Some(reads) })
        });
        Ok(with_reads.unwrap_or_else(|| Self::new(logged, fingerprint)))
    }
}

impl Serialize for Compare {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Self { key, target, operator } = self;
        if let CompareTarget::UnchangedSince(revision) = *target {
            let every = |end, target| CompareTarget::Every { end, target: Box::new(target) };
            let marked = every(Some(UNCHANGED_END), CompareTarget::ModRevision(revision));
            return (key, &every(KeyRange::single(key).end().cloned(), marked), operator).serialize(serializer);
        }
        (key, target, operator).serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Compare {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let (key, mut target, operator) = <(Key, CompareTarget, CompareOperator)>::deserialize(deserializer)?;
        if let CompareTarget::Every { end, target: outer } = &target
            && let CompareTarget::Every { end: Some(mark), target: inner } = &**outer
            && let CompareTarget::ModRevision(revision) = **inner
            && *mark == UNCHANGED_END
            && end.as_ref() == KeyRange::single(&key).end()
        {
            target = CompareTarget::UnchangedSince(revision);
        }
        Ok(Self { key, target, operator })
    }
}

/// A log entry in the form in which it is applied, archived, and replayed by a restore.
///
/// Applying the same entries in order gives the same state on every machine, without a clock or a cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogEntry {
    /// Its index, and the leader that created it.
    pub position: LogPosition,
    /// The payload.
    pub content: LogContent,
}

/// The content of an entry. The order of the variants is stored in files, so add new ones at the end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum LogContent {
    /// A no-op, with which a new leader begins its term.
    Blank,
    /// Sets the membership, in the encoding of `raft`.
    Membership(Bytes),
    /// Commands of clients.
    Commands(Batch),
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::command::{PastRead, PastReads};
    use crate::state::{
        Expiry, OpReply, Outcome, Principal, Query, QuotaChange, Record, RecordMeta, Reply, SortBy, Span, TargetChange,
        TxnOp, TxnReply,
    };
    use crate::test_support::golden;
    use crate::types::{InternalRevision, LeaseId, Revision, Selector, Term};

    fn key(text: &'static str) -> Key {
        Key::new(text).unwrap()
    }

    fn compare(target: CompareTarget, operator: CompareOperator) -> Compare {
        Compare { key: key("k"), target, operator }
    }

    /// Commands that use every variant and field of batch format 1, with non-zero values.
    fn commands() -> Vec<Command> {
        let range = KeyRange::new("a", Some(Bytes::from("b"))).unwrap();
        let open = KeyRange::new("a", None).unwrap();
        let txn = Txn {
            compares: vec![
                compare(CompareTarget::Value("v".into()), CompareOperator::Equal),
                compare(CompareTarget::Version(300), CompareOperator::NotEqual),
                compare(CompareTarget::CreateRevision(Revision::new(2)), CompareOperator::Less),
                compare(CompareTarget::ModRevision(Revision::new(3)), CompareOperator::Greater),
                compare(CompareTarget::Lease(LeaseId::new(4)), CompareOperator::LessOrEqual),
                compare(CompareTarget::Version(5), CompareOperator::GreaterOrEqual),
            ],
            success: vec![
                TxnOp::Put { key: key("k"), value: "value".into(), lease: LeaseId::new(6) },
                TxnOp::Get { selector: Selector::Key(key("k")), limit: 7, keys_only: true },
            ],
            failure: vec![
                TxnOp::Delete { selector: Selector::Range(range) },
                TxnOp::Get { selector: Selector::Range(open), limit: 1, keys_only: false },
            ],
        };
        let command = |principal, request, txn| Command {
            proposed_at: WallTime::new(1_700_000_000_000),
            principal,
            request,
            operation: Operation::Txn(txn),
        };
        let request = RequestId::new("id", u128::MAX - 1);
        vec![
            command(Principal::Anonymous, None, Txn::default()),
            command(Principal::System, None, Txn::default()),
            command(Principal::User("ada".into()), Some(request), txn),
        ]
    }

    fn outcomes() -> Vec<Outcome> {
        let meta = RecordMeta {
            create_revision: Revision::new(1),
            mod_revision: Revision::new(2),
            version: 3,
            lease: LeaseId::new(4),
        };
        let records = vec![Record { key: key("k"), value: "v".into(), meta }];
        let responses = vec![
            OpReply::Put { key: key("k"), meta },
            OpReply::Get { records, count: 5, keys_only: true },
            OpReply::Delete { deleted: 6 },
        ];
        vec![
            Ok(Reply::Txn(TxnReply { succeeded: true, revision: Revision::new(7), responses })),
            Err(Rejection::ReplyTooLarge { limit_bytes: 8 }),
            Err(Rejection::Malformed("why".into())),
            Err(Rejection::TooManyKeys { limit: 9 }),
        ]
    }

    #[test]
    fn the_bytes_of_batch_format_one_stay_readable() {
        let outcome_bytes = postcard::to_vec(&outcomes()).unwrap();
        let examples = [("batch", Batch::new(&commands()).as_bytes().to_vec()), ("outcomes", outcome_bytes)];
        let stored = golden::check("commands-v1", examples);
        assert_eq!(Batch::from(Bytes::from(stored["batch"].clone())).commands(), Ok(commands()));
        assert_eq!(postcard::from_bytes(&stored["outcomes"]), Ok(outcomes()));
    }

    fn target_commands() -> Vec<Command> {
        let command = |change| Command {
            proposed_at: WallTime::new(1_700_000_000_000),
            principal: Principal::Anonymous,
            request: None,
            operation: Operation::Target(change),
        };
        let name = || "off-site".to_owned();
        vec![
            command(TargetChange::Add { name: name(), declaration: "first".into() }),
            command(TargetChange::Replace { name: name(), was: "first".into(), declaration: "second".into() }),
            command(TargetChange::Remove { name: name() }),
        ]
    }

    fn target_outcomes() -> Vec<Outcome> {
        let name = || "off-site".to_owned();
        vec![
            Ok(Reply::Done),
            Err(Rejection::TargetExists { name: name() }),
            Err(Rejection::NoSuchTarget { name: name() }),
            Err(Rejection::TargetChanged { name: name() }),
            Err(Rejection::TooManyTargets { limit: 10 }),
            Err(Rejection::TargetTooLarge { limit_bytes: 11 }),
        ]
    }

    #[test]
    fn the_bytes_of_batch_format_two_stay_readable() {
        let commands: Vec<Command> = commands().into_iter().chain(target_commands()).collect();
        let outcome_bytes = postcard::to_vec(&target_outcomes()).unwrap();
        let examples = [("batch", Batch::new(&commands).as_bytes().to_vec()), ("outcomes", outcome_bytes)];
        let stored = golden::check("commands-v2", examples);
        assert_eq!(Batch::from(Bytes::from(stored["batch"].clone())).commands(), Ok(commands));
        assert_eq!(postcard::from_bytes(&stored["outcomes"]), Ok(target_outcomes()));
    }

    fn maintenance_commands() -> Vec<Command> {
        let command = |operation| Command {
            proposed_at: WallTime::new(1_700_000_000_000),
            principal: Principal::System,
            request: None,
            operation,
        };
        vec![command(Operation::Raise(Level::COMPACTION)), command(Operation::Compact(Revision::new(300)))]
    }

    fn maintenance_outcomes() -> Vec<Outcome> {
        vec![
            Err(Rejection::LevelTooLow { level: Level::FIRST, needed: Level::COMPACTION }),
            Err(Rejection::NotWritten { requested: Revision::new(12), newest: Revision::new(11) }),
        ]
    }

    #[test]
    fn the_bytes_of_batch_format_three_stay_readable() {
        let commands: Vec<Command> = target_commands().into_iter().chain(maintenance_commands()).collect();
        let outcome_bytes = postcard::to_vec(&maintenance_outcomes()).unwrap();
        let examples = [("batch", Batch::new(&commands).as_bytes().to_vec()), ("outcomes", outcome_bytes)];
        let stored = golden::check("commands-v3", examples);
        assert_eq!(Batch::from(Bytes::from(stored["batch"].clone())).commands(), Ok(commands));
        assert_eq!(postcard::from_bytes(&stored["outcomes"]), Ok(maintenance_outcomes()));
    }

    fn quota_commands() -> Vec<Command> {
        let command = |change| Command {
            proposed_at: WallTime::new(1_700_000_000_000),
            principal: Principal::System,
            request: None,
            operation: Operation::Quota(change),
        };
        let prefix = Bytes::from("p/");
        let since = Revision::new(300);
        vec![
            command(QuotaChange::Set { prefix: prefix.clone(), limit_bytes: 1_000, force: true }),
            command(QuotaChange::Remove { prefix: prefix.clone() }),
            command(QuotaChange::Count { prefix, since, bytes: Some(700) }),
        ]
    }

    fn quota_outcomes() -> Vec<Outcome> {
        let prefix = || Bytes::from("p/");
        vec![
            Err(Rejection::QuotaExceeded { prefix: prefix(), limit_bytes: 9, used_bytes: 8, wanted_bytes: 10 }),
            Err(Rejection::QuotaTooLow { prefix: prefix(), limit_bytes: 9, used_bytes: 10 }),
            Err(Rejection::QuotaUncounted { prefix: prefix() }),
            Err(Rejection::NoSuchQuota { prefix: prefix() }),
            Err(Rejection::TooManyQuotas { limit: 11, limit_bytes: 12 }),
        ]
    }

    /// Commands that use every variant and field added in batch format 5, with non-zero values.
    fn extended_commands() -> Vec<Command> {
        let range = Selector::Range(KeyRange::new("a", Some(Bytes::from("b"))).unwrap());
        let every = |end, target| CompareTarget::Every { end, target: Box::new(target) };
        let span = |min| Span { min: Revision::new(min), max: Revision::new(min + 1) };
        let query = Query {
            selector: range.clone(),
            limit: 300,
            keys_only: true,
            revision: Revision::new(2),
            modified: span(3),
            created: span(5),
            sort: SortBy::Value,
            descending: true,
        };
        let txn = Txn {
            compares: vec![
                compare(every(Some(Bytes::from("l")), CompareTarget::Value("v".into())), CompareOperator::Equal),
                compare(every(None, CompareTarget::Version(7)), CompareOperator::Less),
            ],
            success: vec![TxnOp::Query(Box::new(query)), TxnOp::Take { selector: range }],
            failure: vec![
                TxnOp::Update { key: key("k"), value: None, lease: Some(LeaseId::new(8)), previous: true },
                TxnOp::Update { key: key("k"), value: Some("v".into()), lease: None, previous: false },
                TxnOp::Grant { lease: LeaseId::new(9), ttl_ms: 300 },
                TxnOp::Revoke { lease: LeaseId::new(10) },
                TxnOp::PutFor { key: key("k"), value: "v".into(), lease: LeaseId::new(11), ttl_ms: 300 },
            ],
        };
        let outer = Txn { success: vec![TxnOp::Txn(Box::new(txn))], ..Txn::default() };
        vec![Command {
            proposed_at: WallTime::new(1_700_000_000_000),
            principal: Principal::Anonymous,
            request: None,
            operation: Operation::Txn(outer),
        }]
    }

    fn expiry() -> Command {
        let leases = vec![LeaseId::new(1), LeaseId::new(300)];
        let operation = Operation::Expire(Expiry { leases, term: Term::new(2), turn: InternalRevision::new(3) });
        Command { principal: Principal::System, operation, ..extended_commands().remove(0) }
    }

    fn extended_outcomes() -> Vec<Outcome> {
        let meta = RecordMeta { mod_revision: Revision::new(2), version: 3, ..RecordMeta::default() };
        let record = || Record { key: key("k"), value: "v".into(), meta };
        let inner = vec![
            OpReply::Updated { key: key("k"), meta, previous: record() },
            OpReply::Found { records: vec![record()], count: 5, more: true, keys_only: true },
            OpReply::Taken { records: vec![record()] },
            OpReply::Granted { lease: LeaseId::new(9) },
            OpReply::Revoked { deleted: 300, more: true },
        ];
        let responses = vec![OpReply::Txn { succeeded: true, responses: inner }];
        vec![
            Ok(Reply::Txn(TxnReply { succeeded: true, revision: Revision::new(7), responses })),
            Err(Rejection::Compacted { requested: Revision::new(8), oldest: Revision::new(9) }),
            Err(Rejection::NothingToKeep { key: key("k") }),
            Err(Rejection::TooMuchRead { limit_bytes: 10 }),
            Err(Rejection::NoSuchLease { lease: LeaseId::new(11) }),
            Err(Rejection::LeaseExists { lease: LeaseId::new(12) }),
            Err(Rejection::LeaseOfKey { lease: LeaseId::new(13), key: key("k") }),
            Err(Rejection::RequestReused { key: "r".into() }),
            Err(Rejection::AnswerTooLarge { limit_bytes: 14 }),
            Err(Rejection::TooManyAnswers { limit: 15 }),
        ]
    }

    #[test]
    fn the_bytes_of_batch_format_four_stay_readable() {
        let commands: Vec<Command> = maintenance_commands().into_iter().chain(quota_commands()).collect();
        let outcome_bytes = postcard::to_vec(&quota_outcomes()).unwrap();
        let examples = [("batch", Batch::new(&commands).as_bytes().to_vec()), ("outcomes", outcome_bytes)];
        let stored = golden::check("commands-v4", examples);
        assert_eq!(Batch::from(Bytes::from(stored["batch"].clone())).commands(), Ok(commands));
        assert_eq!(postcard::from_bytes(&stored["outcomes"]), Ok(quota_outcomes()));
    }

    #[test]
    fn the_bytes_of_batch_format_five_stay_readable() {
        let older =
            commands().into_iter().chain(target_commands()).chain(maintenance_commands()).chain(quota_commands());
        let commands: Vec<Command> = older.chain(extended_commands()).chain([expiry()]).collect();
        let outcome_bytes = postcard::to_vec(&extended_outcomes()).unwrap();
        let examples = [("batch", Batch::new(&commands).as_bytes().to_vec()), ("outcomes", outcome_bytes)];
        let stored = golden::check("commands-v5", examples);
        let batch = Batch::from(Bytes::from(stored["batch"].clone()));
        assert_eq!(batch.proposed_at(), Some(commands[0].proposed_at));
        assert_eq!(batch.commands(), Ok(commands));
        assert_eq!(postcard::from_bytes(&stored["outcomes"]), Ok(extended_outcomes()));
    }

    /// Checks both directions, so that members of other releases read what this one writes.
    fn assert_logged_as(command: Command, bytes: &[u8]) {
        let commands = vec![command];
        assert_eq!(Batch::new(&commands).as_bytes(), bytes);
        assert_eq!(Batch::from(Bytes::copy_from_slice(bytes)).commands(), Ok(commands));
    }

    fn anonymous(txn: Txn) -> Command {
        Command::new(WallTime::ZERO, Operation::Txn(txn))
    }

    #[test]
    fn a_replica_fault_is_logged_as_a_comparison_of_a_reserved_key_by_the_cluster() {
        let fault = |is_lost| Command::replica_fault(Revision::new(300), is_lost);
        assert_logged_as(fault(false), b"\x01\x01\0\x01\0\0\x01\x0F\0replica fault\0\x03\xAC\x02\0\0\0");
        assert_logged_as(fault(true), b"\x01\x01\0\x01\0\0\x01\x0F\0replica fault\0\x03\xAC\x02\x03\0\0");
        // A client may use that key.
        let txn = Txn::from(ReplicaFault { returned: Revision::new(300), is_lost: false });
        assert_logged_as(anonymous(txn), b"\x01\x01\0\0\0\0\x01\x0F\0replica fault\0\x03\xAC\x02\0\0\0");
    }

    #[test]
    fn past_reads_are_logged_in_the_idempotency_key() {
        let count = OpReply::Found { records: Vec::new(), count: 5, more: false, keys_only: false };
        let nested = PastReads { success: Vec::new(), failure: vec![PastRead::Applied] };
        let success = vec![PastRead::Applied, PastRead::Read(count), PastRead::Txn(nested)];
        let request = PastReads { success, failure: Vec::new() }.attach(RequestId::new("name", 7));
        let with = |request| Command { request: Some(request), ..anonymous(Txn::default()) };
        assert_logged_as(with(request), b"\x01\x01\0\0\x01\x25\0past reads\0AwABBAAFAAACAAEAAA==\0name\x07\0\0\0\0");
        let truncated = RequestId::new("\0past reads\0AwAB\0name", 7);
        assert_logged_as(with(truncated), b"\x01\x01\0\0\x01\x15\0past reads\0AwAB\0name\x07\0\0\0\0");
    }

    #[test]
    fn a_guard_of_an_unchanged_key_is_logged_as_a_nested_range_comparison() {
        let compares = vec![Compare::unchanged_since(key("k"), Revision::new(7))];
        let bytes = b"\x05\x01\x05\x1D\0\0\0\0\x01\x01k\x05\x01\x02k\0\x05\x01\x09unchanged\x03\x07\x04\0\0";
        let txn = Txn { compares, ..Txn::default() };
        assert_logged_as(anonymous(txn.clone()), bytes);
        // A lower level rejects it like any nested range comparison.
        assert!(txn.check_at(Level::CHECKED_APPLY).unwrap_err().contains("another range comparison"));
        assert_eq!(txn.check_at(Level::UNCHANGED_GUARDS), Ok(()));
    }

    #[test]
    fn a_command_of_a_newer_program_is_distinguished_from_a_corrupt_one() {
        let whole = Batch::new(&extended_commands()).as_bytes().to_vec();
        let decode = |bytes: Vec<u8>| Batch::from(Bytes::from(bytes)).commands();
        // Version, number of commands, kind, length.
        assert_eq!(whole[..3], [5, 1, 5]);
        let with = |at: usize, byte: u8| {
            let mut bytes = whole.clone();
            bytes[at] = byte;
            decode(bytes)
        };
        let newer = with(2, 12).unwrap_err();
        assert_eq!((newer.is_newer(), &newer), (true, &BatchError::NewerKind(12)));
        assert!(newer.to_string().contains("upgrade it"), "{newer}");
        let cut = whole[..whole.len() - 1].to_vec();
        let longer = [&whole[..], b"x"].concat();
        for corrupt in [with(1, 2), with(2, 0), with(3, 1), decode(cut), decode(longer)] {
            assert!(matches!(corrupt, Err(BatchError::Malformed(_))), "{corrupt:?}");
        }
    }

    #[test]
    fn a_level_that_this_program_does_not_know_is_refused_before_anything_is_applied() {
        let mut commands = maintenance_commands();
        let level = Level::new(Level::NEWEST.get() + 1);
        commands[0].operation = Operation::Raise(level);
        let refused = Batch::new(&commands).commands().unwrap_err();
        assert_eq!(refused, BatchError::NewerLevel(level));
        assert!(refused.to_string().contains("upgrade it"), "{refused}");
    }

    #[test]
    fn a_batch_uses_the_oldest_format_that_can_hold_it() {
        assert_eq!(Batch::new(&commands()).as_bytes()[0], 1);
        assert_eq!(Batch::new(&[]).as_bytes()[0], 1);
        assert_eq!(Batch::new(&target_commands()[..1]).as_bytes()[0], 2);
        assert_eq!(Batch::new(&maintenance_commands()[1..]).as_bytes()[0], 3);
        assert_eq!(Batch::new(&quota_commands()[..1]).as_bytes()[0], 4);
        assert_eq!(Batch::new(&extended_commands()).as_bytes()[0], 5);
    }

    #[test]
    fn a_newer_batch_format_is_distinguished_from_invalid_bytes() {
        let decode = |bytes: &'static [u8]| Batch::from(Bytes::from_static(bytes)).commands();
        assert_eq!(decode(b"\x06whatever"), Err(BatchError::Newer(6)));
        for bad in [&b""[..], b"\0", b"\x01", b"\x01\x05", b"\x02\x01", b"\x05\x01"] {
            assert!(matches!(decode(bad), Err(BatchError::Malformed(_))), "{bad:?}");
        }
    }
}
