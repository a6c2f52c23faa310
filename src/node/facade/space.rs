//! The methods of [`Node`] for the quota of the whole store, and for etcd's alarm `NOSPACE`.

use std::collections::BTreeSet;

use crate::node::kv::quotas::label;
use crate::node::{Alarm, Node, ReadError};
use crate::types::{AlarmName, NodeId};

/// Whether writes to all keys are, or are about to be, refused. One tenant's full prefix is no fault of a member.
fn is_store_full(alarm: &Alarm) -> bool {
    match AlarmName::parse(&alarm.name) {
        Some(AlarmName::DiskNearlyFull) => true,
        Some(AlarmName::QuotaFull) => alarm.subject == label(b""),
        _ => false,
    }
}

impl Node {
    /// Whether `NOSPACE` is active on this member.
    pub(crate) fn has_no_space(&self) -> bool {
        self.0.context.no_space.is_active(&self.local_quotas()) || self.local_alarms().iter().any(is_store_full)
    }

    /// The reachable members on which `NOSPACE` is active.
    pub(crate) async fn members_without_space(&self) -> Result<BTreeSet<NodeId>, ReadError> {
        let queries = self.peer_queries()?;
        let (mut members, alarms) = futures::join!(queries.space_refusals(None, false), self.alarms());
        let (alarms, _silent) = alarms.map_err(|error| ReadError::NotReady(error.to_string()))?;
        let full: BTreeSet<_> = alarms.iter().filter(|(_, alarm)| is_store_full(alarm)).map(|(id, _)| *id).collect();
        // Any alarm makes `etcdctl endpoint health` fail at all members, and a minority's disks refuse no write.
        let voters = self.0.context.started().map(|raft| raft.roster().voters).unwrap_or_default();
        if full.intersection(&voters).count() * 2 >= voters.len() {
            members.extend(full);
        }
        Ok(members)
    }
}
