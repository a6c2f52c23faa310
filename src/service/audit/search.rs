//! Reads audit logs for administrators: downloads this node's, and searches those of all members, newest record first.
//!
//! For each page, every member examines a bounded part of its log. The page ends as soon as one member's part is used
//! up, so no later page has a newer record, as far as the members' clocks agree.
//!
//! Several pages of such a search find the requests that created given revisions.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::AuditService;
use crate::audit::{
    AuditFilter, AuditLog, AuditMatch, AuditMatches, MATCHED_BYTES_MAX, ReadPosition, Record, SearchPosition,
};
use crate::clock;
use crate::node::{Node, ReadError};
use crate::service::audit_trail::created_by;
use crate::service::{Caller, Freshness, Permit, Request, ServiceError};
use crate::types::units::parse_time;
use crate::types::{NodeId, Revision};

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

    /// Continues a search.
    pub(crate) async fn writers(&self, request: Request<WriterSearch>) -> Result<WriterMatches, ServiceError> {
        let Request { caller, deadline, operation: WriterSearch { mut revisions, mut from } } = request;
        self.context.authorize_export(&caller, deadline).await?;
        let view = self.context.node.read(Freshness::default().options(deadline)).await?.view;
        let since = |revision: &Revision| view.time_of(*revision).earliest.map(|at| at.get().saturating_sub(SLACK_MS));
        let until = |revision: &Revision| view.time_of(*revision).latest.map(|at| at.get().saturating_add(SLACK_MS));
        let mut found = Vec::new();
        let halfway = deadline - deadline.saturating_duration_since(clock::now()) / 2;
        let mut silent = Vec::new();
        for _ in 0..STEPS_MAX {
            // The window shrinks with each step, so members do not send the records between two distant revisions.
            let since_ms = revisions.iter().min().and_then(since);
            let until_ms = revisions.iter().max().and_then(until);
            let filter = AuditFilter { since_ms, until_ms, ..AuditFilter::default() };
            let operation = AuditSearch { filter, limit: STEP_RECORDS, from: from.take() };
            let page = self.search(Request { caller: caller.clone(), deadline, operation }).await?;
            let mut reached = None;
            for record in page.lines.iter().filter_map(|line| serde_json::from_str::<Record>(line).ok()) {
                let created = created_by(&record);
                let matched = revisions.extract_if(.., |revision| created.contains(&revision.get()));
                found.extend(matched.map(|revision| (revision, record.clone())));
                reached = unix_ms(&record);
            }
            let has_more = !page.rest.positions.is_empty();
            revisions.retain(|revision| has_more && (reached.is_none() || since(revision) <= reached));
            from = Some(page.rest);
            silent = page.silent;
            if revisions.is_empty() || clock::now() >= halfway {
                break;
            }
        }
        Ok(WriterMatches { records: found, silent, rest: WriterSearch { revisions, from } })
    }

    /// Opens this node's audit log after the record with this sequence number.
    pub(crate) async fn read_audit_log(&self, request: Request<u64>) -> Result<AuditReader, ServiceError> {
        let Request { caller, deadline, operation: after } = request;
        self.context.authorize_export(&caller, deadline).await?;
        let permit = self.context.admission.streams.enter(1)?;
        let log = self.auditor.as_ref().ok_or_else(|| ReadError::NotReady("it keeps no audit log".into()))?.log.clone();
        let unreadable = |error: io::Error| ReadError::NotReady(format!("its audit log can't be read: {error}"));
        let next = log.position_after(after).await.map_err(unreadable)?;
        Ok(AuditReader { node: self.context.node.clone(), caller, log, next, _permit: permit })
    }
}

/// How far the time of a record may be from that of its revision, in milliseconds: latency and clock skew.
const SLACK_MS: u64 = 15_000;

/// One request makes at most this many search steps, of this many records each.
const STEPS_MAX: usize = 16;
const STEP_RECORDS: usize = 1_000;

/// The state of a search.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct WriterSearch {
    /// The revisions whose records may still be found. Empty once the search is complete.
    pub(crate) revisions: Vec<Revision>,
    pub(crate) from: Option<AuditCursor>,
}

/// The result of one request of a search.
pub(crate) struct WriterMatches {
    pub(crate) records: Vec<(Revision, Record)>,
    /// The names of the members that did not respond.
    pub(crate) silent: Vec<String>,
    pub(crate) rest: WriterSearch,
}

fn unix_ms(record: &Record) -> Option<u64> {
    parse_time(&record.time).ok().map(|time| time.get())
}

/// Reads the audit log page by page, for as long as its caller is an administrator.
pub(crate) struct AuditReader {
    node: Node,
    caller: Caller,
    log: AuditLog,
    next: ReadPosition,
    _permit: Permit,
}

impl AuditReader {
    /// The next page and the reader for the rest; `None` at the end.
    pub(crate) async fn next_page(self) -> io::Result<Option<(Bytes, Self)>> {
        let (page, next) = self.log.page(self.next).await?;
        self.node.check_permissions_current().map_err(io::Error::other)?;
        self.node.users().check_admin(&self.caller.principal, clock::wall()).map_err(io::Error::other)?;
        Ok((!page.is_empty()).then_some((page, Self { next, ..self })))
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
