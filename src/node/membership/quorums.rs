//! The quorum of a set of voters, by zone, and its risks.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::types::{Member, NodeId};

/// The number and distribution of the voters, before or after a change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Quorums {
    /// How many members vote.
    pub voters: u64,
    /// How many of them must agree.
    pub needed: u64,
    /// How many of them are reachable now.
    pub reachable: u64,
    /// One entry per zone, by name. Members without a zone are listed under an empty name.
    pub zones: Vec<ZoneQuorum>,
}

/// One data centre.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ZoneQuorum {
    /// Its name.
    pub zone: String,
    /// Voters in it.
    pub voters: u64,
    /// Learners in it.
    pub learners: u64,
    /// Whether the voters elsewhere are a quorum without it.
    pub may_fail: bool,
}

pub(super) fn majority(voters: usize) -> usize {
    voters / 2 + 1
}

impl Quorums {
    pub(super) fn of(
        members: &BTreeMap<NodeId, Member>,
        voters: &BTreeSet<NodeId>,
        reachable: &BTreeSet<NodeId>,
    ) -> Self {
        let needed = majority(voters.len());
        let mut zones: BTreeMap<&str, (usize, usize)> = BTreeMap::new();
        for (id, member) in members {
            let (votes, learns) = zones.entry(&member.zone).or_default();
            *if voters.contains(id) { votes } else { learns } += 1;
        }
        let zones = zones.into_iter().map(|(zone, (votes, learners))| ZoneQuorum {
            zone: zone.to_owned(),
            voters: votes as u64,
            learners: learners as u64,
            may_fail: voters.len() - votes >= needed,
        });
        Self {
            voters: voters.len() as u64,
            needed: needed as u64,
            reachable: voters.intersection(reachable).count() as u64,
            zones: zones.collect(),
        }
    }

    /// The risks of this distribution of voters, one sentence each.
    pub(super) fn warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        let Self { voters, needed, reachable, zones } = self;
        let has_witness = zones.iter().map(|zone| zone.voters).sum::<u64>() < *voters;
        if has_witness && *voters == 2 {
            let advice = "add a voter, or run 'quorate member remove witness'";
            warnings.push(format!("the only voter can't restart without the witness's store: {advice}"));
        } else if has_witness && voters % 2 == 0 {
            warnings.push("a witness is for 2 or 4 voters: add a voter, or run 'quorate member remove witness'".into());
        } else if voters % 2 == 0 {
            warnings.push(format!(
                "{voters} voters survive no more failures than {} would: an odd number is better",
                voters - 1
            ));
        }
        if reachable <= needed && *voters > 1 {
            let one_more = format!("{reachable} of {voters} voters are reachable and {needed} are needed");
            warnings.push(format!("{one_more}: one more failure stops writes"));
        }
        let named = zones.iter().filter(|zone| !zone.zone.is_empty());
        if named.clone().count() > 1 {
            for zone in named.filter(|zone| !zone.may_fail) {
                warnings.push(format!("without {}, the other data centres have no quorum", zone.zone));
            }
        } else if has_witness && *voters > 2 {
            warnings.push(
                "the voters are not in two zones, so the status can't show which site can fail: set --zone".into(),
            );
        }
        warnings
    }
}
