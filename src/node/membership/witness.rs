//! Adds and replaces the witness, on the leader. It is removed as a member is, by its id.
//!
//! Between members, the request is a [`NewMember`] with the witness's reserved name.

use super::adding::{NO_ID, id_of};
use super::plan::{Plan, name_of};
use super::{Change, ChangeOptions, ChangeOutcome, MemberError, MemberRef, Membership, NewMember, outcome_of};
use crate::backup::store::address;
use crate::clock::{self, Instant};
use crate::host;
use crate::raft::{Roster, WitnessLocation};
use crate::types::{Member, NodeId};

impl Change {
    /// Adds the witness at `url`. `declaration` has the store's settings, in the JSON form of a backup target.
    pub(crate) fn add_witness(url: String, declaration: String, replaces: Option<NodeId>) -> Self {
        let name = Member::WITNESS_NAME.to_owned();
        let replaces = replaces.map(MemberRef::Id);
        Self::Add(NewMember { name, peer_addr: url, client_url: Some(declaration), replaces, ..NewMember::default() })
    }
}

fn conflict(why: impl std::fmt::Display) -> MemberError {
    MemberError::Conflict(format!("{why}; nothing was changed"))
}

fn invalid_url(error: impl std::fmt::Display) -> MemberError {
    conflict(format!("a witness takes the same URLs as a backup target: {error}"))
}

impl Membership {
    pub(super) async fn add_witness(
        &self,
        roster: &Roster,
        new: &NewMember,
        options: ChangeOptions,
        deadline: Instant,
    ) -> Result<ChangeOutcome, MemberError> {
        let raft = self.raft();
        let url = address::parse(&new.peer_addr).map_err(invalid_url)?.into();
        let folder = format!("witness-{}-{:016x}", self.peers.cluster, host::random());
        let location = WitnessLocation { url, declaration: new.client_url.clone().unwrap_or_default(), folder };
        let mut reachable = self.reachable(roster, &Plan::unchanged(roster));
        let mut voters = roster.voters.clone();
        match raft.witness() {
            Some((id, _)) if new.replaces == Some(MemberRef::Id(id)) => drop(voters.remove(&id)),
            Some((id, current)) if current.declaration == location.declaration => {
                return Ok(outcome_of(roster, &Plan::unchanged(roster), Some(id), &reachable));
            }
            Some((_, WitnessLocation { url, .. })) => {
                return Err(conflict(format!("{url} is the witness already; to replace it, add '--replaces witness'")));
            }
            None => {}
        }
        if !matches!(voters.len(), 2 | 4) {
            let count = voters.len();
            return Err(conflict(format!("a witness needs 2 or 4 voters, half in each site, but there are {count}")));
        }
        if let Some(id) = voters.difference(&reachable).next() {
            let name = name_of(&roster.members, *id);
            return Err(conflict(format!("each voter must check the store, but {name} is down; start or replace it")));
        }
        if raft.witness_report().is_some_and(|(_, report)| report.is_counted) {
            return Err(conflict("writes still need the old witness; wait until the other site has caught up"));
        }
        self.prepare_witness(roster, &location, options, deadline).await?;

        let id = if options.dry_run { NO_ID } else { id_of(raft.fresh_index(deadline).await?) };
        let mut plan = Plan::with(roster.members.clone(), &voters | &[id].into());
        reachable.insert(id);
        let mut outcome = outcome_of(roster, &plan, (!options.dry_run).then_some(id), &reachable);
        if options.dry_run {
            return Ok(outcome);
        }
        // A membership never has two witnesses, so a replacement takes two changes.
        let mut position = roster.position;
        let replaces = voters != roster.voters;
        if replaces {
            position = raft.change_members(position, roster.members.clone(), voters, deadline).await?;
        }
        plan.members.insert(id, location.to_member());
        outcome.position = match raft.change_members(position, plan.members, plan.voters, deadline).await {
            Err(error) if replaces => {
                return Err(MemberError::Unknown(format!("the old witness was removed, and then {error}")));
            }
            result => result?,
        };
        tracing::info!(url = location.url, id = id.get(), "added a witness");
        Ok(outcome)
    }

    async fn prepare_witness(
        &self,
        roster: &Roster,
        location: &WitnessLocation,
        options: ChangeOptions,
        deadline: Instant,
    ) -> Result<(), MemberError> {
        // Leave time for the change, or to report the error.
        let url = &location.url;
        let timeout = deadline.saturating_duration_since(clock::now()) * 3 / 4;
        match tokio::time::timeout(timeout, self.raft().prepare_witness(location, options.dry_run)).await {
            Ok(Ok(())) => Ok(()),
            Ok(Err((id, why))) => Err(conflict(format!("{} can't use {url}: {why}", name_of(&roster.members, id)))),
            Err(_) => Err(conflict(format!(
                "{url} did not respond to every voter in time; check its endpoint and credentials, or allow more time"
            ))),
        }
    }
}
