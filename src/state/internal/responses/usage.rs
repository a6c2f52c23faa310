//! Each user's share of the stored responses below [`Level::CHECKED_APPLY`](crate::state::Level::CHECKED_APPLY).
//!
//! At those levels `apply` has one limit for all users and does not count per user. A node therefore counts from the
//! index of responses, and checks before it proposes. Counting starts only when the store is nearly full.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use super::{IndexEntry, RESPONSES_BYTES_MAX, RESPONSES_MAX, RETENTION_MS, ResponseIndex, ResponseShare};
use crate::state::command::rejection::Rejection;
use crate::state::internal;
use crate::state::internal::internal_keys::{self, InternalKey};
use crate::state::read::view::StateView;
use crate::storage::Error;
use crate::types::WallTime;

/// A user's stored responses may take this multiple of the free capacity. The free part must absorb writes in flight.
const HELD_PER_FREE: u64 = 4;

/// The index is read in pages of this many entries.
const PAGE: usize = 10_000;

#[derive(Debug)]
struct CountedResponse {
    at: WallTime,
    user: Arc<str>,
    bytes: u64,
}

/// The responses that have not expired, by user.
#[derive(Debug, Default)]
pub(crate) struct ResponseUsage {
    /// The number of the next response to read.
    next: u64,
    /// The responses just before `next`, oldest first.
    responses: VecDeque<CountedResponse>,
    all: ResponseShare,
    by_user: BTreeMap<Arc<str>, ResponseShare>,
}

impl ResponseUsage {
    /// Rejects a new response of a user who has used up their share. Blocks on the disk.
    pub(crate) fn check(
        &mut self,
        view: &StateView,
        user: &str,
        now: WallTime,
    ) -> Result<Result<(), Rejection>, Error> {
        let index = view.response_index()?;
        if self.next < index.oldest {
            *self = Self { next: index.oldest, ..Self::default() };
        }
        self.read_up_to(view, index.next)?;
        self.drop_expired(index.oldest, now);
        let is_over = |own: u64, all: u64, limit: u64| own >= HELD_PER_FREE * limit.saturating_sub(all);
        let is_used_up = self.by_user.get(user).is_some_and(|own| {
            is_over(own.count, self.all.count, RESPONSES_MAX) || is_over(own.bytes, self.all.bytes, RESPONSES_BYTES_MAX)
        });
        Ok(if is_used_up { Err(Rejection::TooManyAnswers { limit: RESPONSES_MAX }) } else { Ok(()) })
    }

    fn read_up_to(&mut self, view: &StateView, end: u64) -> Result<(), Error> {
        while self.next < end {
            let after = self.next.checked_sub(1).map(InternalKey::AnswerNumber);
            let page = internal::page(
                &view.store.internal,
                &[internal_keys::RESPONSE_NUMBER],
                after,
                view.internal_revision,
                PAGE,
            )?;
            if page.is_empty() {
                return Err(Error::Damaged(format!("the stored response {} is missing", self.next)));
            }
            for (_, value) in page {
                let (IndexEntry { at, name, bytes, .. }, _) = IndexEntry::decode(&value)?;
                let user = name.rsplit_once('\n').map_or("", |(_, user)| user);
                let user = self.by_user.get_key_value(user).map_or_else(|| user.into(), |(known, _)| Arc::clone(known));
                self.by_user.entry(Arc::clone(&user)).or_default().add(bytes);
                self.all.add(bytes);
                self.responses.push_back(CountedResponse { at, user, bytes });
                self.next += 1;
            }
        }
        Ok(())
    }

    /// Expired responses count as free: `apply` removes them only when it stores new ones.
    fn drop_expired(&mut self, oldest: u64, now: WallTime) {
        while let Some(first) = self.responses.front() {
            let is_removed = self.next - (self.responses.len() as u64) < oldest;
            if !is_removed && now.get().saturating_sub(first.at.get()) < RETENTION_MS {
                break;
            }
            self.all.remove(first.bytes);
            if let Some(share) = self.by_user.get_mut(&first.user) {
                share.remove(first.bytes);
            }
            self.responses.pop_front();
        }
        self.by_user.retain(|_, share| share.count > 0);
    }
}

impl StateView {
    fn response_index(&self) -> Result<ResponseIndex, Error> {
        Ok(internal::get_as(&self.store.internal, InternalKey::Answers, self.internal_revision)?.unwrap_or_default())
    }

    /// Whether so many responses are stored that a user may have used up their share.
    pub(crate) fn are_responses_nearly_full(&self) -> Result<bool, Error> {
        let index = self.response_index()?;
        let is_near = |all: u64, limit: u64| all * (HELD_PER_FREE + 1) >= limit * HELD_PER_FREE;
        Ok(is_near(index.next - index.oldest, RESPONSES_MAX) || is_near(index.bytes, RESPONSES_BYTES_MAX))
    }
}
