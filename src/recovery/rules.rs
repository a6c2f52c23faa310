//! Decides whether a new cluster may be made from the old one's data. Does no I/O.
//!
//! Every command that replaces a cluster asks [`Findings::check`]. It refuses to make a second writer, or to lose
//! writes that can still be had. Each refusal names the option that overrides it.

use super::archive::catalogues::is_id_of;
use super::archive::comparison::Archives;
use super::archive::stores::MissedArchive;
use super::error::Error;
use super::fence::WitnessChoice;
use super::node::nodes::{self, Nodes};
use crate::node::{NodeDescription, Survivor};
use crate::raft::WitnessLocation;
use crate::types::{ClusterId, LogPosition, Member, NodeId};

/// What the new cluster is for.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// `recover` and `restore` also make copies. The new member's address shows which it is.
    #[default]
    Unstated,
    /// The command works on the configured node, so its result is never a copy.
    Replacement,
    Rehearsal,
}

/// The options that all these commands have.
#[derive(Debug, Clone, Default)]
pub(crate) struct Choices {
    pub(crate) purpose: Purpose,
    pub(crate) witness: WitnessChoice,
    pub(crate) ignores_members: bool,
    /// The id of the cluster to take, if an archive has several.
    pub(crate) cluster: Option<String>,
    /// Whether an earlier point gets its own users and barred members, instead of the newest.
    pub(crate) rewinds_access: bool,
}

/// The data that the new cluster starts from, as far as it is known yet.
#[derive(Debug, Clone, Default)]
pub(super) struct OldData {
    pub(super) cluster: ClusterId,
    pub(super) parent: Option<ClusterId>,
    /// Whether the operator has named a point, and so means to drop the later writes.
    pub(super) is_earlier_point: bool,
    /// The last entry that is kept, unless it is an earlier point.
    pub(super) end: Option<LogPosition>,
    /// The members, and whether each votes.
    pub(super) members: Vec<(NodeId, Member, bool)>,
    /// The stopped member that has this data, if it could be started as it is.
    pub(super) startable: Option<String>,
    pub(super) missed: Vec<MissedArchive>,
    /// An archived cluster that seems to have replaced this one.
    pub(super) successor: Option<ClusterId>,
}

impl OldData {
    /// The newest data that a stopped member or a snapshot file, and the archives have.
    pub(super) fn of_survivor(survivor: &Survivor, parent: Option<ClusterId>, archives: &Archives<'_>) -> Self {
        let survey = survivor.survey();
        let is_intact = survey.lost_end.is_none() && survivor.lost_values.is_empty();
        Self {
            cluster: survey.cluster,
            parent,
            is_earlier_point: false,
            end: Some(archives.end()),
            // The members in etcd's snapshot are no nodes.
            members: if survivor.is_from_etcd { Vec::new() } else { survey.members.clone() },
            startable: survivor.identity().filter(|_| is_intact).map(|identity| identity.name.clone()),
            missed: archives.missed(),
            successor: archives.successor(),
        }
    }
}

/// Whose peer address the new member gets.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) enum Address {
    /// That of no old member.
    #[default]
    Foreign,
    /// That of an old member that runs there.
    Taken,
    /// That of the old member with this name, which does not respond.
    Vacant(String),
}

/// Everything that the decision depends on.
pub(super) struct Findings<'a> {
    pub(super) choices: &'a Choices,
    pub(super) data: &'a OldData,
    pub(super) nodes: &'a Nodes,
    pub(super) address: &'a Address,
    pub(super) witness: Option<&'a WitnessLocation>,
    /// Whether the members have passed a check before. One that only restarts again and again must not discard the
    /// work since then.
    pub(super) is_recheck: bool,
}

impl Findings<'_> {
    pub(super) fn check(&self) -> Result<(), Error> {
        let is_copy = self.is_copy();
        if !is_copy && !self.choices.ignores_members {
            self.check_members()?;
        }
        let is_chosen = self.choices.cluster.as_deref().is_some_and(|text| is_id_of(text, self.data.cluster));
        if let Some(successor) = self.data.successor.filter(|_| !is_copy && !is_chosen) {
            let cluster = self.data.cluster;
            return Err(Error::refused(format!(
                "the archive also holds cluster {successor}, which may have replaced this node's cluster {cluster}; \
                 nothing was changed. If it has, let this node rejoin it, or restore it if it is lost. If it has not, \
                 as after a rehearsal, give --cluster {cluster}"
            )));
        }
        // An earlier point needs no later writes, and a copy loses none.
        let needs_all = !is_copy && !self.data.is_earlier_point;
        if let Some(archive) = self.data.missed.iter().find(|archive| needs_all || archive.failure.is_reachable) {
            return Err(archive.refusal());
        }
        self.check_witness(is_copy)
    }

    /// Whether the result is only a copy beside the cluster, which stays in use.
    pub(super) fn is_copy(&self) -> bool {
        match self.choices.purpose {
            Purpose::Rehearsal => true,
            Purpose::Replacement => false,
            Purpose::Unstated => {
                self.serves() && !matches!(self.address, Address::Vacant(_)) && !self.choices.ignores_members
            }
        }
    }

    /// Whether the cluster, or one that was recovered from it, has a quorum.
    pub(super) fn serves(&self) -> bool {
        self.nodes.has_quorum(self.data.cluster)
            || self.nodes.all.iter().any(|node| node.parent.is_some() && nodes::serves(node))
    }

    /// Whether any doubt remains that the quorum is lost. With the node's own certificate, a listener that does not
    /// respond hangs, and so serves no client.
    pub(super) fn may_have_quorum(&self) -> bool {
        self.serves() || self.quorum_finding(self.choices.purpose != Purpose::Replacement).is_some()
    }

    /// Whether the new cluster takes the place of the old one, as opposed to being a clone of a member that restarts.
    pub(super) fn takes_place(&self) -> bool {
        let name = match self.address {
            Address::Vacant(name) => name,
            // The old members hear of it through a survivor that joins it.
            Address::Foreign => return !self.is_copy(),
            Address::Taken => return false,
        };
        let voters = self.data.members.iter().filter(|(_, member, votes)| *votes && !member.is_witness());
        let others: Vec<&str> = voters.map(|(_, member, _)| &*member.name).filter(|other| other != name).collect();
        let runs = |name: &&str| self.nodes.of(self.data.cluster).any(|node| node.name == *name);
        !self.is_copy() && (others.is_empty() || !others.iter().all(runs))
    }

    fn check_members(&self) -> Result<(), Error> {
        const SECOND_CLUSTER: &str = "To create a second cluster anyway, give --ignore-members";
        let OldData { cluster, parent, .. } = *self.data;
        let is_recovered =
            |node: &&NodeDescription| node.parent.is_some() && node.cluster != Some(cluster) && node.cluster != parent;
        if let Some(node) = self.nodes.others().find(is_recovered) {
            return Err(Error::refused(format!(
                "{} already runs the recovered cluster {}; nothing was changed. Let this node join it, with 'quorate \
                 node rejoin' or an empty directory. To recover once more, first stop that cluster's members. \
                 {SECOND_CLUSTER}",
                node.name,
                node.cluster.unwrap_or_default()
            )));
        }
        // `node recover` checks afterwards that the old cluster has stopped serving.
        if self.data.is_earlier_point && self.choices.purpose == Purpose::Replacement {
            return Ok(());
        }
        if let Some(finding) = self.quorum_finding(true).filter(|_| !self.is_recheck || self.nodes.has_quorum(cluster))
        {
            return Err(Error::refused(format!("{finding}. {SECOND_CLUSTER}")));
        }
        match self.data.end.and_then(|end| Some((end, self.nodes.newer_than(cluster, end)?))) {
            Some((end, (last, name))) => Err(Error::refused(format!(
                "{name} has newer data (last_log {last}, here {end}); nothing was changed. Recover {name} instead. To \
                 lose the writes that only it has, give --ignore-members"
            ))),
            None => Ok(()),
        }
    }

    /// Why the quorum is not, or may not be, lost.
    fn quorum_finding(&self, counts_unidentified: bool) -> Option<String> {
        let cluster = self.data.cluster;
        let running = nodes::names(self.nodes.of(cluster)).join(", ");
        if self.nodes.has_quorum(cluster) {
            return Some(format!(
                "cluster {cluster} has not lost its quorum: {running} run; nothing was changed. If these members can't \
                 serve, see 'quorate doctor'. To replace the cluster, stop them first"
            ));
        }
        if let Some(node) = self.nodes.others().find(|node| node.cluster == Some(cluster) && node.state.is_none()) {
            return Some(format!(
                "{} runs cluster {cluster}, but is starting or has an older version, so the quorum may not be lost; \
                 nothing was changed. Wait for that node, or stop it",
                node.name
            ));
        }
        if counts_unidentified && !self.nodes.unidentified.is_empty() {
            return Some(format!(
                "a process listens at {}, but does not respond as a member, so the quorum may not be lost; nothing was \
                 changed. Stop it. If the members use TLS, this command needs the node's --config. For a copy, give \
                 --rehearse",
                self.nodes.unidentified.join(", ")
            ));
        }
        let is_enough = self.data.startable.as_deref().is_some_and(|name| self.nodes.has_majority(cluster, Some(name)));
        is_enough.then(|| {
            format!(
                "this node is stopped, and is a majority of cluster {cluster} together with {running}; nothing was \
                 changed. Start it. If it can't serve, stop those members, and run this command again"
            )
        })
    }

    fn check_witness(&self, is_copy: bool) -> Result<(), Error> {
        let Some(WitnessLocation { url, .. }) = self.witness else { return Ok(()) };
        match self.choices.witness {
            WitnessChoice::Unstated if !is_copy => Err(Error::usage(format!(
                "the cluster has the witness {url}, with which its other site could serve as a second cluster; nothing \
                 was changed. For a recovery, add --fence-witness. For a rehearsal, add --rehearse instead"
            ))),
            WitnessChoice::Fence if is_copy => Err(Error::refused(format!(
                "the old cluster still runs, so this is a copy, and a fence on the witness {url} would take that \
                 cluster's failover; nothing was changed. To fence it anyway, give --ignore-members"
            ))),
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests;
