//! Finds the audit records of the requests that created given revisions.

use serde::{Deserialize, Serialize};

use super::AuditService;
use super::search::{AuditCursor, AuditSearch};
use crate::audit::{AuditFilter, Record};
use crate::clock;
use crate::service::audit_trail::created_by;
use crate::service::{Freshness, Request, ServiceError};
use crate::types::Revision;
use crate::types::units::parse_time;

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

impl AuditService {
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
}
