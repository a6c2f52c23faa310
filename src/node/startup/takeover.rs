//! The first start after every member of an etcd has migrated its own data directory.
//!
//! Each copy lists all members, under a cluster id of its own, so none has a quorum yet. The node with the newest copy
//! records the choice once it has seen the records of *all* members. The others then discard their copies, take their
//! ids in its cluster, and receive its snapshot.
//!
//! A node records the choice last, and opens Raft only afterwards. So it can repeat every step after a crash.

use std::sync::Arc;

use futures::future::join_all;

use crate::host;
use crate::node::datadir::directory::Identity;
use crate::node::lifecycle::bootstrap::{
    ATTEMPTS_PER_NOTICE, BootstrapError, CALL_TIMEOUT, LocalIdentity, RETRY_PAUSE, Request, Response, ask,
};
use crate::node::lifecycle::etcd_origin::{CopyChoice, EtcdMember, EtcdOrigin, choose};
use crate::transport::Transport;
use crate::types::limits::FIRST_IDS;

/// Agrees with the other members on one copy. A node that is left without an identity must then join.
pub(super) async fn take_over(
    local: &Arc<LocalIdentity>,
    transport: &dyn Transport,
    mine: EtcdOrigin,
) -> Result<(), BootstrapError> {
    let refused = |why: String| BootstrapError::NotTaken { name: local.member().name.clone(), why };
    // A node that has joined on request has no log yet.
    let is_settled = |identity: &Identity| identity.has_log || identity.id.get() > FIRST_IDS;
    let own_cluster = local.identity().filter(is_settled).map(|identity| identity.cluster);
    let choice = match own_cluster {
        // The operator has chosen this copy with `quorate recover`, or another cluster.
        Some(cluster) if cluster != mine.copy => CopyChoice { cluster, applied: mine.applied, replaced: Vec::new() },
        _ => await_choice(transport, &mine).await.map_err(refused)?,
    };
    let keeps_copy = own_cluster == Some(choice.cluster);
    if choice.cluster == mine.copy && !keeps_copy {
        return Err(refused("its migrated data is corrupt or missing; run 'quorate migrate' again".into()));
    }
    tracing::info!(cluster = choice.cluster.get(), keeps_copy, "the newest copy of etcd's data was chosen");
    let node = local.clone();
    let record = move || {
        if !keeps_copy {
            node.discard_data().map_err(|error| error.to_string())?;
        }
        if choice.replaced.contains(&mine.copy) {
            let name = mine.me.member.name.clone();
            node.adopt(Identity { cluster: choice.cluster, id: mine.me.id, name, has_log: false })?;
        }
        EtcdOrigin { choice: Some(choice), ..mine }.write(node.directory().path()).map_err(|error| error.to_string())
    };
    host::blocking(record).await.map_err(|error| refused(error.to_string()))?.map_err(refused)
}

/// Waits until another member has recorded a choice, or this node's copy is known to be the newest.
async fn await_choice(transport: &dyn Transport, mine: &EtcdOrigin) -> Result<CopyChoice, String> {
    for attempt in 1_u32.. {
        let mut all = vec![mine.clone()];
        let mut waiting = Vec::new();
        let mut calls = Vec::new();
        for other in mine.others() {
            calls.push(origin_of(transport, mine, other));
        }
        for response in join_all(calls).await {
            match response {
                Ok(theirs) => all.push(theirs),
                Err(reason) => waiting.push(reason),
            }
        }
        if let Some(choice) = all.iter().find_map(|origin| origin.choice.clone()) {
            return check_not_outdated(choice, mine);
        }
        if waiting.is_empty() {
            match choose(&all) {
                Ok(choice) if choice.cluster == mine.copy => return Ok(choice),
                Ok(_) => waiting.push("the member with the newest copy, which must reach all others".into()),
                Err(reason) => {
                    // Stay up for the next requests of the others, so that they report the reason too.
                    tokio::time::sleep(CALL_TIMEOUT + RETRY_PAUSE).await;
                    return Err(reason);
                }
            }
        }
        if attempt % ATTEMPTS_PER_NOTICE == 1 {
            tracing::warn!(
                waiting_for = waiting.join("; "),
                "the first start after a migration or restore needs all members"
            );
        }
        tokio::time::sleep(RETRY_PAUSE).await;
    }
    unreachable!("the range of attempts has no end")
}

fn check_not_outdated(choice: CopyChoice, mine: &EtcdOrigin) -> Result<CopyChoice, String> {
    if mine.applied <= choice.applied {
        return Ok(choice);
    }
    Err(format!(
        "the cluster took over at etcd's index {}, but etcd has since reached {} on this member. To keep etcd's data, \
         stop all members, move their folders 'quorate' away, and migrate again. To keep the cluster's data, replace \
         this member",
        choice.applied, mine.applied
    ))
}

async fn origin_of(transport: &dyn Transport, mine: &EtcdOrigin, other: &EtcdMember) -> Result<EtcdOrigin, String> {
    let reason = match ask(transport, &other.member.peer_addr, &Request::EtcdOrigin).await {
        Ok(Response::EtcdOrigin(theirs))
            if (theirs.etcd_cluster, theirs.me.etcd_id) == (mine.etcd_cluster, other.etcd_id) =>
        {
            let omits_mine = |choice: &CopyChoice| choice.cluster != mine.copy && !choice.replaced.contains(&mine.copy);
            // Joining that cluster would silently drop this restore.
            if !(mine.is_adopted() && theirs.choice.as_ref().is_some_and(omits_mine)) {
                return Ok(*theirs);
            }
            "it has served since an earlier restore of this snapshot; restore that member again too, or let this \
             node join with an empty directory"
                .to_owned()
        }
        Ok(Response::Refused(reason)) | Err(reason) => reason,
        Ok(Response::EtcdOrigin(theirs)) if theirs.is_adopted() != mine.is_adopted() => {
            "one of these two members was migrated, and the other was restored; to restore, do so on all members, and \
             start them without 'quorate migrate'"
                .to_owned()
        }
        Ok(_) if mine.is_adopted() => "it has other data; restore the same file on all members, with the same \
            --initial-cluster, --initial-cluster-token and --bump-revision"
            .to_owned(),
        Ok(_) => "it has the data of another etcd member or cluster".to_owned(),
    };
    Err(format!("{} at {}: {reason}", other.member.name, other.member.peer_addr))
}
