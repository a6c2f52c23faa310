//! Searches the audit logs of all members, and merges their records, newest first.
//!
//! For each page, every member examines a bounded part of its log. The page ends as soon as one member's part is used
//! up, so no later page has a newer record, as far as the members' clocks agree.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use serde::{Deserialize, Serialize};

use super::AuditService;
use crate::audit::{AuditFilter, AuditMatch, AuditMatches, MATCHED_BYTES_MAX, SearchPosition};
use crate::service::{Request, ServiceError};
use crate::types::NodeId;

/// Where a search continues.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct AuditCursor {
    /// The position in the log of each member that has more records. Empty after the last page.
    pub(crate) positions: BTreeMap<NodeId, SearchPosition>,
    /// The members that did not respond. They are not asked again, because their records would be out of order.
    silent: BTreeSet<NodeId>,
}

/// One page of a search.
pub(crate) struct AuditSearch {
    pub(crate) filter: AuditFilter,
    pub(crate) limit: usize,
    /// `None` for the first page.
    pub(crate) from: Option<AuditCursor>,
}

/// The result of an [`AuditSearch`].
#[derive(Debug, Default)]
pub(crate) struct AuditPage {
    /// The records, as they are stored.
    pub(crate) lines: Vec<String>,
    pub(crate) rest: AuditCursor,
    /// The names of the members that did not respond, for this page or an earlier one.
    pub(crate) silent: Vec<String>,
}

/// The matches of one member that are not in the page yet.
struct MemberMatches {
    id: NodeId,
    matches: VecDeque<AuditMatch>,
    reached: String,
    rest: Option<SearchPosition>,
}

impl MemberMatches {
    /// The latest time that the member's next match can have, and whether that match is known; `None` if there is none.
    fn next_time(&self) -> Option<(&str, bool)> {
        let unexamined = || self.rest.map(|_| (self.reached.as_str(), false));
        self.matches.front().map(|next| (next.time.as_str(), true)).or_else(unexamined)
    }
}

fn merge(found: Vec<(NodeId, AuditMatches)>, limit: usize) -> AuditPage {
    let member =
        |(id, AuditMatches { matches, reached, rest })| MemberMatches { id, matches: matches.into(), reached, rest };
    let mut members: Vec<MemberMatches> = found.into_iter().map(member).collect();
    let mut page = AuditPage::default();
    let mut bytes = 0;
    while page.lines.len() < limit && bytes < MATCHED_BYTES_MAX {
        let newest = members.iter_mut().max_by(|one, other| one.next_time().cmp(&other.next_time()));
        let Some(next) = newest.and_then(|member| member.matches.pop_front()) else { break };
        bytes += next.line.len();
        page.lines.push(next.line);
    }
    for member in members {
        let position = member.matches.front().map(|next| next.position).or(member.rest);
        page.rest.positions.extend(position.map(|position| (member.id, position)));
    }
    page
}

impl AuditService {
    /// One page of the records of all members that pass a filter.
    pub(crate) async fn search(&self, request: Request<AuditSearch>) -> Result<AuditPage, ServiceError> {
        let Request { caller, deadline, operation: AuditSearch { filter, limit, from } } = request;
        self.context.authorize_export(&caller, deadline).await?;
        let _permit = self.context.admission.streams.enter(1)?;
        let start = |id: NodeId| match &from {
            None => Some((id, None)),
            Some(cursor) => cursor.positions.get(&id).map(|position| (id, Some(*position))),
        };
        let members: Vec<_> = self.context.node.roster()?.members.into_keys().filter_map(start).collect();
        let responses = self.context.node.peer_queries()?.search_audit(&members, &filter, limit, deadline).await;
        // The caller may have lost the role while the members searched.
        self.context.check_admin(&caller)?;
        let mut found = Vec::new();
        let mut silent = from.unwrap_or_default().silent;
        for ((id, _), response) in members.into_iter().zip(responses) {
            match response {
                Some(matches) => found.push((id, matches)),
                None => drop(silent.insert(id)),
            }
        }
        let mut page = merge(found, limit);
        page.silent = silent.iter().map(|id| self.context.node.member(*id).name).collect();
        page.rest.silent = silent;
        Ok(page)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Simulates one member's search of `examined` records. `log` holds their times, oldest first; odd times match.
    fn step(log: &[u32], from: Option<SearchPosition>, examined: usize) -> AuditMatches {
        let end = from.map_or(log.len(), |from| from.offset as usize);
        let start = end.saturating_sub(examined);
        let position = |at: usize| SearchPosition { file: 1, offset: at as u64 };
        let time = |at| format!("{:03}", log[at]);
        let matching = (start..end).rev().filter(|at| log[*at] % 2 == 1);
        AuditMatches {
            matches: matching
                .map(|at| AuditMatch { time: time(at), line: time(at), position: position(at + 1) })
                .collect(),
            reached: if start < end { time(start) } else { String::new() },
            rest: (start > 0).then(|| position(start)),
        }
    }

    proptest! {
        #[test]
        fn pages_hold_every_match_once_and_newest_first(
            mut logs in prop::collection::vec(prop::collection::vec(0_u32..40, 0..30), 1..4),
            examined in 1_usize..8,
            limit in 1_usize..6,
        ) {
            logs.iter_mut().for_each(|log| log.sort_unstable());
            let mut from: Vec<_> = (0..logs.len() as u64).map(|id| (NodeId::new(id), None)).collect();
            let (mut lines, mut pages) = (Vec::new(), 0);
            while !from.is_empty() {
                let found = from.iter().map(|(id, from)| (*id, step(&logs[id.get() as usize], *from, examined)));
                let page = merge(found.collect(), limit);
                pages += 1;
                prop_assert!(page.lines.len() <= limit && pages <= 200);
                lines.extend(page.lines);
                from = page.rest.positions.into_iter().map(|(id, position)| (id, Some(position))).collect();
            }
            let mut expected: Vec<_> = logs.concat().into_iter().filter(|time| time % 2 == 1).collect();
            expected.sort_unstable();
            prop_assert_eq!(lines, expected.iter().rev().map(|time| format!("{time:03}")).collect::<Vec<_>>());
        }
    }
}
