//! The requests in a history.
//!
//! [`Operation::validate`](super::Operation::validate) rejects requests that the types allow but that are invalid in a
//! history.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

/// A client's request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Action {
    /// Write a value.
    Put(Put),
    /// Remove a key.
    Delete(Delete),
    /// Read a key.
    Get(Get),
    /// Read a page of the keys with a prefix.
    List(List),
    /// Run a transaction.
    Txn(Txn),
}

/// A write of one key.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Put {
    /// The key.
    pub key: String,
    /// The value. No other operation in the history writes the same value to this key.
    pub value: String,
    /// Only if the key is at this mod revision.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub if_revision: Option<u64>,
    /// Only if there is no such key.
    #[serde(default, skip_serializing_if = "is_default")]
    pub if_absent: bool,
}

/// A removal of one key.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Delete {
    /// The key.
    pub key: String,
    /// Only if the key is at this mod revision.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub if_revision: Option<u64>,
}

/// The consistency level of a read.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Consistency {
    /// Sees every write that was acknowledged before the read was sent.
    #[default]
    Linearizable,
    /// Sees every write that was acknowledged more than `max_staleness_ms` before the read was sent.
    Bounded,
    /// Sees any committed revision.
    Stale,
}

/// A read of one key.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Get {
    /// The key.
    pub key: String,
    /// The consistency level.
    #[serde(default, skip_serializing_if = "is_default")]
    pub consistency: Consistency,
    /// The staleness bound in milliseconds; only with [`Consistency::Bounded`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_staleness_ms: Option<u64>,
    /// The response must be from this revision or a later one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub min_revision: Option<u64>,
    /// Read at exactly this revision.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub at_revision: Option<u64>,
}

/// A read of one page of the keys with a prefix, in ascending order.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct List {
    /// The key prefix.
    pub prefix: String,
    /// The most records of the page.
    pub limit: u64,
    /// The id of the operation that read the previous page; `None` for the first page.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub continues: Option<u64>,
    /// As in [`Get`].
    #[serde(default, skip_serializing_if = "is_default")]
    pub consistency: Consistency,
    /// As in [`Get`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_staleness_ms: Option<u64>,
    /// As in [`Get`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub min_revision: Option<u64>,
    /// As in [`Get`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub at_revision: Option<u64>,
}

/// A transaction: comparisons, and the operations to run if all of them hold or not.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Txn {
    /// The comparisons, which must all hold for `success` to run.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub compare: Vec<Compare>,
    /// Runs if all comparisons hold. It writes each key at most once.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub success: Vec<TxnOp>,
    /// Runs if a comparison fails. It writes each key at most once.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub failure: Vec<TxnOp>,
}

/// A comparison: the property of a key on the left, the operand on the right.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Compare {
    /// The key. If it is absent, its version and revisions are 0, and every comparison of its value fails.
    pub key: String,
    /// Which property.
    pub target: Target,
    /// How it is compared.
    pub op: Comparison,
    /// The operand: a string for [`Target::Value`], and a number otherwise.
    pub value: Operand,
}

/// A property of a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Target {
    /// Its value.
    Value,
    /// How many revisions have written it since it was created.
    Version,
    /// The revision that created it.
    CreateRevision,
    /// The revision that wrote it last.
    ModRevision,
}

/// A comparison operator.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Comparison {
    /// Equal.
    #[serde(rename = "==")]
    Equal,
    /// Not equal.
    #[serde(rename = "!=")]
    NotEqual,
    /// Less.
    #[serde(rename = "<")]
    Less,
    /// Greater.
    #[serde(rename = ">")]
    Greater,
    /// Less or equal.
    #[serde(rename = "<=")]
    LessOrEqual,
    /// Greater or equal.
    #[serde(rename = ">=")]
    GreaterOrEqual,
}

impl Comparison {
    /// Whether the comparison holds for operands with this ordering.
    #[must_use]
    pub fn holds(self, ordering: std::cmp::Ordering) -> bool {
        match self {
            Self::Equal => ordering.is_eq(),
            Self::NotEqual => ordering.is_ne(),
            Self::Less => ordering.is_lt(),
            Self::Greater => ordering.is_gt(),
            Self::LessOrEqual => ordering.is_le(),
            Self::GreaterOrEqual => ordering.is_ge(),
        }
    }
}

/// The right-hand side of a comparison.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum Operand {
    /// A version or revision.
    Number(u64),
    /// A value.
    Text(String),
}

/// One step of a transaction.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum TxnOp {
    /// Write a value. No other operation in the history writes the same value to this key.
    Put {
        /// The key.
        key: String,
        /// The value.
        value: String,
    },
    /// Read a key; sees what the steps before it have done.
    Get {
        /// The key.
        key: String,
    },
    /// Remove a key.
    Delete {
        /// The key.
        key: String,
    },
}

impl TxnOp {
    /// The key of the operation.
    #[must_use]
    pub fn key(&self) -> &str {
        match self {
            Self::Put { key, .. } | Self::Get { key } | Self::Delete { key } => key,
        }
    }
}

/// The consistency options of a get or a list.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Freshness {
    /// The consistency.
    pub consistency: Consistency,
    /// The bound of a bounded read, in milliseconds.
    pub max_staleness_ms: Option<u64>,
    /// The minimum revision.
    pub min_revision: Option<u64>,
    /// The exact revision to read at.
    pub at_revision: Option<u64>,
}

impl Action {
    /// Its name in files and reports.
    #[must_use]
    pub const fn kind(&self) -> &'static str {
        match self {
            Self::Put(Put { if_revision: None, if_absent: false, .. }) => "put",
            Self::Put(_) => "conditional put",
            Self::Delete(Delete { if_revision: None, .. }) => "delete",
            Self::Delete(_) => "conditional delete",
            Self::Get(Get { at_revision: Some(_), .. }) => "get of the past",
            Self::Get(Get { consistency: Consistency::Linearizable, .. }) => "get",
            Self::Get(Get { consistency: Consistency::Bounded, .. }) => "bounded get",
            Self::Get(Get { consistency: Consistency::Stale, .. }) => "stale get",
            Self::List(_) => "list",
            Self::Txn(_) => "transaction",
        }
    }

    /// Whether it can change anything.
    #[must_use]
    pub fn writes(&self) -> bool {
        let writes = |ops: &[TxnOp]| ops.iter().any(|op| !matches!(op, TxnOp::Get { .. }));
        match self {
            Self::Put(_) | Self::Delete(_) => true,
            Self::Get(_) | Self::List(_) => false,
            Self::Txn(txn) => writes(&txn.success) || writes(&txn.failure),
        }
    }

    /// The consistency options, for a get or a list.
    #[must_use]
    pub fn freshness(&self) -> Option<Freshness> {
        match self {
            Self::Get(Get { consistency, max_staleness_ms, min_revision, at_revision, .. })
            | Self::List(List { consistency, max_staleness_ms, min_revision, at_revision, .. }) => Some(Freshness {
                consistency: *consistency,
                max_staleness_ms: *max_staleness_ms,
                min_revision: *min_revision,
                at_revision: *at_revision,
            }),
            Self::Put(_) | Self::Delete(_) | Self::Txn(_) => None,
        }
    }

    pub(super) fn validate(&self) -> Result<(), String> {
        if let Some(freshness) = self.freshness() {
            let bounded = freshness.consistency == Consistency::Bounded;
            if bounded != freshness.max_staleness_ms.is_some() {
                return Err("max_staleness_ms is required for a bounded read, and not allowed for any other".to_owned());
            }
        }
        match self {
            Self::Put(put) if put.if_absent && put.if_revision.is_some() => {
                Err("a put is either if_absent or if_revision, not both".to_owned())
            }
            Self::List(list) if list.limit == 0 => Err("a page has at least one record; limit is 0".to_owned()),
            Self::Txn(txn) => txn.validate(),
            Self::Put(_) | Self::Delete(_) | Self::Get(_) | Self::List(_) => Ok(()),
        }
    }
}

impl Txn {
    fn validate(&self) -> Result<(), String> {
        for branch in [&self.success, &self.failure] {
            let mut written = BTreeSet::new();
            for op in branch.iter().filter(|op| !matches!(op, TxnOp::Get { .. })) {
                if !written.insert(op.key()) {
                    return Err(format!("the key {} is written twice in one branch of a transaction", op.key()));
                }
            }
        }
        for compare in &self.compare {
            if (compare.target == Target::Value) != matches!(compare.value, Operand::Text(_)) {
                return Err("a value must be compared with a string, and any other field with a number".to_owned());
            }
        }
        Ok(())
    }
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}
