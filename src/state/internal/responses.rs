//! Stored responses: a request that is repeated with the same idempotency key gets its first response and changes
//! nothing.
//!
//! A response is kept for at least [`RETENTION_MS`], across failover, restart and restore. A rejection changes nothing
//! and is not stored. Responses are bounded in number and size, and expired ones are removed as new ones arrive. From
//! [`Level::CHECKED_APPLY`] on, each user has a share of that capacity. Finding a response is in `lookup`.

mod lookup;

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

pub(in crate::state) use self::lookup::find_reply;
use super::internal_keys::{InternalChanges, InternalKey, ResponseShareKey};
use crate::codec::binary;
use crate::state::command::rejection::{Rejection, TxnAbort};
use crate::state::command::{Command, RequestId, TxnReply};
use crate::state::internal;
use crate::state::level::Level;
use crate::state::mvcc::schema::Applied;
use crate::state::mvcc::space::RecordSpace;
use crate::storage::Error;
use crate::types::limits::KEY_BYTES_MAX;
use crate::types::{InternalRevision, WallTime};

/// How long a response is kept at least, in milliseconds.
pub(in crate::state) const RETENTION_MS: u64 = 10 * 60 * 1_000;

/// The most that the expiry clock advances between two commands, in milliseconds. A clock jump, or the clock of a new
/// leader, must not expire responses.
const PASSED_MS_MAX: u64 = 10_000;

/// The most responses of one user; below [`Level::CHECKED_APPLY`], of all users together. Tests use a small limit.
pub(in crate::state) const RESPONSES_MAX: u64 = if cfg!(test) { 5 } else { 1_000_000 };

/// The largest response that is stored, in bytes.
pub(in crate::state) const RESPONSE_BYTES_MAX: usize = if cfg!(test) { 300 } else { 64 * 1024 };

/// Like [`RESPONSES_MAX`], in bytes.
const RESPONSES_BYTES_MAX: u64 = if cfg!(test) { 900 } else { 512 * 1024 * 1024 };

/// The longest name of a stored response (idempotency key and user). It must fit a record key, after the kind byte.
const NAME_BYTES_MAX: usize = KEY_BYTES_MAX - 1;

/// How many expired responses one command removes. More than one, so that removal outpaces new responses.
const REMOVED_AT_ONCE: usize = 2;

/// Replaces `REMOVED_AT_ONCE` while the new response does not fit, from [`Level::CHECKED_APPLY`] on.
const REMOVED_WHEN_FULL: usize = 256;

/// A stored response, with the fingerprint of its request and the time at which it was applied.
#[derive(Serialize, Deserialize)]
struct StoredResponse {
    fingerprint: u128,
    at: WallTime,
    reply: TxnReply,
}

/// The head of the index of responses, which are numbered in order of arrival.
#[derive(Default, Serialize, Deserialize)]
struct ResponseIndex {
    oldest: u64,
    next: u64,
    /// The size of all stored responses.
    bytes: u64,
    /// The time that counts towards expiry, in milliseconds, and the timestamp of the newest response.
    passed: u64,
    newest_at: WallTime,
}

/// The index entry of a stored response. From [`Level::CHECKED_APPLY`] on, its encoding ends with the user's name.
#[derive(Serialize, Deserialize)]
struct IndexEntry {
    at: WallTime,
    /// The value of `ResponseIndex::passed` when the response was stored.
    passed: u64,
    name: String,
    bytes: u64,
}

impl IndexEntry {
    fn decode(value: &[u8]) -> Result<(Self, Option<String>), Error> {
        let corrupt = |error| Error::Damaged(format!("the index entry of a stored response: {error}"));
        let (index_entry, rest) = binary::decode_prefix::<Self>(value).map_err(corrupt)?;
        let owner = (!rest.is_empty()).then(|| binary::decode(rest)).transpose().map_err(corrupt)?;
        Ok((index_entry, owner))
    }
}

/// The number and total size of the stored responses of one user, or of all users.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
struct ResponseShare {
    count: u64,
    bytes: u64,
}

impl ResponseShare {
    fn add(&mut self, bytes: u64) {
        self.count += 1;
        self.bytes += bytes;
    }

    fn remove(&mut self, bytes: u64) {
        self.count = self.count.saturating_sub(1);
        self.bytes = self.bytes.saturating_sub(bytes);
    }
}

/// The changes that one command makes to the index of responses.
struct IndexUpdate<'a> {
    space: &'a RecordSpace,
    internal_revision: InternalRevision,
    index: ResponseIndex,
    /// The user whose share the new response uses; empty without a user. `None` at levels without shares.
    owner: Option<&'a str>,
    /// The shares that were read, by user.
    shares: BTreeMap<String, ResponseShare>,
    /// The numbers and names of expired responses.
    removed: Vec<(u64, String)>,
}

impl IndexUpdate<'_> {
    fn share(&mut self, user: &str) -> Result<&mut ResponseShare, Error> {
        if !self.shares.contains_key(user) {
            let stored: Option<ResponseShare> =
                internal::get_as(self.space, ResponseShareKey(user), self.internal_revision)?;
            self.shares.insert(user.to_owned(), stored.unwrap_or_default());
        }
        Ok(self.shares.entry(user.to_owned()).or_default())
    }

    /// Whether a response of this size does not fit.
    ///
    /// With per-user shares, the total capacity is twice the limit, and a user may hold as much as remains free. The
    /// first user can thus reach the limit, and a second user half the limit.
    fn is_full(&mut self, bytes: u64) -> Result<bool, Error> {
        let all = ResponseShare { count: self.index.next - self.index.oldest, bytes: self.index.bytes };
        let own = match self.owner {
            Some(owner) => *self.share(owner)?,
            None => all,
        };
        Ok(all.count + own.count >= 2 * RESPONSES_MAX || all.bytes + own.bytes + 2 * bytes > 2 * RESPONSES_BYTES_MAX)
    }

    /// Removes expired responses, oldest first, to make space for one of this size.
    fn remove_expired(&mut self, at: WallTime, bytes: u64) -> Result<(), Error> {
        while self.index.oldest < self.index.next {
            let is_full = self.is_full(bytes)?;
            let limit = if is_full && self.owner.is_some() { REMOVED_WHEN_FULL } else { REMOVED_AT_ONCE };
            if self.removed.len() >= limit {
                break;
            }
            let oldest =
                internal::get(self.space, InternalKey::AnswerNumber(self.index.oldest), self.internal_revision)?;
            let oldest = oldest.ok_or_else(|| Error::Damaged("the oldest stored response is missing".to_owned()))?;
            let (oldest, owner) = IndexEntry::decode(&oldest)?;
            // `passed` stalls while new responses are rejected for lack of space, so compare timestamps then.
            let is_expired = self.index.passed - oldest.passed >= RETENTION_MS
                || is_full && at.get().abs_diff(oldest.at.get()) >= RETENTION_MS;
            if !is_expired {
                break;
            }
            if let Some(owner) = owner {
                self.share(&owner)?.remove(oldest.bytes);
            }
            self.removed.push((self.index.oldest, oldest.name));
            self.index.oldest += 1;
            self.index.bytes = self.index.bytes.saturating_sub(oldest.bytes);
        }
        Ok(())
    }

    fn add(&mut self, name: &str, at: WallTime, response: Bytes, changes: &mut InternalChanges) -> Result<(), Error> {
        let bytes = response.len() as u64;
        let index_entry = IndexEntry { at, passed: self.index.passed, name: name.to_owned(), bytes };
        let number = InternalKey::AnswerNumber(self.index.next);
        match self.owner {
            Some(owner) => {
                self.share(owner)?.add(bytes);
                changes.put(number, &(index_entry, owner));
            }
            None => changes.put(number, &index_entry),
        }
        changes.set(InternalKey::Answer(name), Some(response));
        self.index.next += 1;
        self.index.bytes += bytes;
        Ok(())
    }

    fn finish(self, changes: &mut InternalChanges) {
        for (number, name) in &self.removed {
            changes.set(InternalKey::AnswerNumber(*number), None);
            changes.set(InternalKey::Answer(name), None);
        }
        for (user, share) in &self.shares {
            match share.count {
                0 => changes.set(ResponseShareKey(user), None),
                _ => changes.put(ResponseShareKey(user), share),
            }
        }
        changes.put(InternalKey::Answers, &self.index);
    }
}

/// Adds the records that store a response to the `changes` of its command, or rejects the command.
pub(in crate::state) fn store(
    space: &RecordSpace,
    applied: &mut Applied,
    command: &Command,
    request: &RequestId,
    reply: &TxnReply,
    changes: &mut InternalChanges,
) -> Result<(), TxnAbort> {
    if applied.level < Level::STORED_RESPONSES {
        return Ok(());
    }
    let at = command.proposed_at;
    let internal_revision = applied.internal.turn;
    let response = StoredResponse { fingerprint: request.fingerprint, at, reply: reply.clone() };
    let response = postcard::to_vec(&response).expect("plain data is always serialized");
    if response.len() > RESPONSE_BYTES_MAX {
        return Err(Rejection::AnswerTooLarge { limit_bytes: RESPONSE_BYTES_MAX as u64 }.into());
    }
    let mut index: ResponseIndex =
        internal::get_as(space, InternalKey::Answers, internal_revision)?.unwrap_or_default();
    index.passed += at.get().saturating_sub(index.newest_at.get()).min(PASSED_MS_MAX);
    index.newest_at = at;
    let user = command.principal.user().filter(|_| applied.users.knows(&command.principal));
    let owner = (applied.level >= Level::CHECKED_APPLY).then(|| user.unwrap_or_default());
    let mut update =
        IndexUpdate { space, internal_revision, index, owner, shares: BTreeMap::new(), removed: Vec::new() };
    update.remove_expired(at, response.len() as u64)?;
    if update.is_full(response.len() as u64)? {
        if owner.is_some() && !update.removed.is_empty() {
            // Commit the removals despite the rejection, or every retry would find the same expired responses.
            let mut removal = InternalChanges::default();
            update.finish(&mut removal);
            internal::change(space, applied, removal)?;
        }
        return Err(Rejection::TooManyAnswers { limit: RESPONSES_MAX }.into());
    }
    if request.key.len() > NAME_BYTES_MAX {
        let why = format!("an idempotency key of {} bytes; at most {NAME_BYTES_MAX} are stored", request.key.len());
        return Err(Rejection::Malformed(why).into());
    }
    update.add(&request.key, at, response.into(), changes)?;
    update.finish(changes);
    Ok(())
}
