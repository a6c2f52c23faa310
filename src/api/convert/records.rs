//! Converts records, changes, key histories, digests and transaction results to JSON types.

use crate::state::{self, Change, VersionedRecord};
use crate::types::{Key, LeaseId, Revision, WallTime};
use crate::wire::{
    DeletedReply, DeletedWithPrevReply, GetReply, GrantedReply, HistoryPage, KeyVersion, NestedTxnReply, OlderVersions,
    PutReply, QueryReply, Record, TxnOpReply, TxnReply, UpdatedReply, VersionKind, WatchEvent,
};

impl PutReply {
    /// Converts the state machine's result of a put.
    pub(crate) fn from_state(key: Key, meta: state::RecordMeta) -> Self {
        Self {
            key: key.into_bytes(),
            create_revision: meta.create_revision.get(),
            mod_revision: meta.mod_revision.get(),
            version: meta.version,
            lease: meta.lease.get(),
        }
    }
}

impl Record {
    /// Converts a record of the state machine, with or without its value.
    pub(crate) fn from_state(record: state::Record, keys_only: bool) -> Self {
        Self {
            key: record.key.into_bytes(),
            value: (!keys_only).then_some(record.value),
            create_revision: record.meta.create_revision.get(),
            mod_revision: record.meta.mod_revision.get(),
            version: record.meta.version,
            lease: record.meta.lease.get(),
        }
    }
}

impl WatchEvent {
    /// Converts a change of the state machine, without the previous record.
    pub(crate) fn from_state(record: &VersionedRecord) -> Self {
        let key = record.key.as_bytes().clone();
        let mod_revision = record.revision.get();
        match &record.change {
            Change::Put { create_revision, version, lease, value } => {
                let create_revision = create_revision.get();
                let version = *version;
                let lease = lease.get();
                let value = Some(value.clone());
                Self::Put { record: Record { key, value, create_revision, mod_revision, version, lease }, prev: None }
            }
            Change::Delete => Self::Delete { key, mod_revision, prev: None },
        }
    }
}

impl KeyVersion {
    fn new(state::KeyVersion { revision, put, time }: state::KeyVersion) -> Self {
        let meta = put.as_ref().map(|put| put.meta);
        let lease = meta.map(|meta| meta.lease);
        Self {
            kind: if put.is_some() { VersionKind::Put } else { VersionKind::Delete },
            mod_revision: revision.get(),
            create_revision: meta.map(|meta| meta.create_revision.get()),
            version: meta.map(|meta| meta.version),
            lease: lease.map(LeaseId::get),
            lease_string: lease.filter(|lease| *lease != LeaseId::ZERO).map(|lease| lease.signed().to_string()),
            value_bytes: put.as_ref().map(|put| put.value_bytes),
            value: put.and_then(|put| put.value),
            time_min_unix_ms: time.earliest.map(WallTime::get),
            time_max_unix_ms: time.latest.map(WallTime::get),
        }
    }
}

impl HistoryPage {
    pub(crate) fn new(key: Key, revision: Revision, history: state::KeyHistory) -> Self {
        let (older, next_revision) = match history.older {
            state::OlderVersions::Kept(next) => (OlderVersions::Kept, Some(next.get())),
            state::OlderVersions::None => (OlderVersions::None, None),
            state::OlderVersions::Compacted => (OlderVersions::Compacted, None),
            state::OlderVersions::Unknown => (OlderVersions::Unknown, None),
        };
        Self {
            key: key.into_bytes(),
            revision: revision.get(),
            compacted_revision: history.compacted.get(),
            versions: history.versions.into_iter().map(KeyVersion::new).collect(),
            next_revision,
            older,
        }
    }
}

impl From<state::TxnReply> for TxnReply {
    fn from(reply: state::TxnReply) -> Self {
        Self {
            succeeded: reply.succeeded,
            revision: reply.revision.get(),
            responses: reply.responses.into_iter().map(Into::into).collect(),
        }
    }
}

impl From<state::OpReply> for TxnOpReply {
    fn from(reply: state::OpReply) -> Self {
        let items = |records: Vec<state::Record>, keys_only| {
            records.into_iter().map(|record| Record::from_state(record, keys_only)).collect::<Vec<_>>()
        };
        match reply {
            state::OpReply::Put { key, meta } => Self::Put(PutReply::from_state(key, meta)),
            state::OpReply::Get { records, count, keys_only } => {
                Self::Get(GetReply { count, items: items(records, keys_only) })
            }
            state::OpReply::Delete { deleted } => Self::Delete(DeletedReply { deleted }),
            state::OpReply::Updated { key, meta, previous } => {
                let prev = Record::from_state(previous, false);
                Self::Updated(UpdatedReply { put: PutReply::from_state(key, meta), prev })
            }
            state::OpReply::Found { records, count, more, keys_only } => {
                Self::Found(QueryReply { count, more, items: items(records, keys_only) })
            }
            state::OpReply::Taken { records } => {
                Self::Taken(DeletedWithPrevReply { deleted: records.len() as u64, prev: items(records, false) })
            }
            state::OpReply::Granted { lease } => Self::Grant(GrantedReply { lease: lease.get() }),
            state::OpReply::Revoked { deleted, .. } => Self::Revoke(DeletedReply { deleted }),
            state::OpReply::Txn { succeeded, responses } => {
                Self::Txn(NestedTxnReply { succeeded, responses: responses.into_iter().map(Into::into).collect() })
            }
        }
    }
}
