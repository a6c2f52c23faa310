//! Stored responses: a request that is repeated with the same idempotency key gets its first response and changes
//! nothing.
//!
//! A response is kept for at least [`RETENTION_MS`], across failover, restart and restore. A rejection changes nothing
//! and is not stored. Responses are bounded in number and size, and expired ones are removed as new ones arrive. From
//! [`Level::CHECKED_APPLY`] on, each user has a share of that capacity.
//!
//! A response is stored under the idempotency key, followed by a line feed and the user's name if there was a user.
//! Enabling or disabling authentication thus changes the name of a request between two attempts, so the lookup also
//! tries the other form. It never returns one user's response to another user.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::internal_keys::{InternalChanges, InternalKey, ResponseShareKey};
use crate::codec::binary;
use crate::state::access::caller::Principal;
use crate::state::access::permissions::{KeySpan, Permission};
use crate::state::access::users::Users;
use crate::state::command::rejection::{Denial, Rejection, TxnAbort};
use crate::state::command::{Command, OpReply, RequestId, TxnReply};
use crate::state::internal;
use crate::state::level::Level;
use crate::state::mvcc::schema::Applied;
use crate::state::mvcc::space::RecordSpace;
use crate::state::read::view::StateView;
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

/// How many responses with the same idempotency key are examined for an anonymous request.
const SAME_KEY_RESPONSES_MAX: usize = 128;

/// Looks up stored responses for one caller, at one internal revision.
struct ResponseLookup<'a> {
    space: &'a RecordSpace,
    internal_revision: InternalRevision,
    users: &'a Users,
    principal: &'a Principal,
}

impl ResponseLookup<'_> {
    fn exact(&self, name: &str) -> Result<Option<StoredResponse>, Error> {
        stored(self.space, name, self.internal_revision)
    }

    /// The responses, with their names, stored under this idempotency key before authentication was enabled or
    /// disabled.
    fn across_auth_change(&self, name: &str) -> Result<Vec<(String, StoredResponse)>, Error> {
        if let Some(user) = self.principal.user() {
            let Some(key) = name.strip_suffix(user).and_then(|rest| rest.strip_suffix('\n')) else {
                return Ok(Vec::new());
            };
            return Ok(self.exact(key)?.map(|response| (key.to_owned(), response)).into_iter().collect());
        }
        // While authentication is disabled, any user's response may be returned. Skip the scan if there are no users.
        let has_users = self.users.users().next().is_some();
        if self.users.auth_enabled()
            || !has_users
            || *self.principal == Principal::System
            || name.len() >= NAME_BYTES_MAX
        {
            return Ok(Vec::new());
        }
        let prefix = InternalKey::Answer(&format!("{name}\n")).encode();
        let mut found = Vec::new();
        for (key, value) in internal::page(self.space, &prefix, None, self.internal_revision, SAME_KEY_RESPONSES_MAX)? {
            // Skip the later parts of a multi-part request, whose names also contain a part number.
            let user = String::from_utf8_lossy(&key[prefix.len()..]);
            if !user.contains('\n') {
                found.push((format!("{name}\n{user}"), internal::decode(&value)?));
            }
        }
        Ok(found)
    }

    /// The response to this same request from before authentication was enabled or disabled.
    fn earlier_attempt(&self, request: &RequestId) -> Result<Option<(String, StoredResponse)>, Error> {
        // A fingerprint is not a cryptographic hash, so it does not prove that the caller may read the response.
        let is_same = |(_, response): &(String, StoredResponse)| {
            response.fingerprint == request.fingerprint && self.check_readable(&response.reply.responses).is_ok()
        };
        Ok(self.across_auth_change(&request.key)?.into_iter().find(is_same))
    }

    /// Checks that the caller may read every record in a response, and may read or write every key that it names.
    fn check_readable(&self, responses: &[OpReply]) -> Result<(), Denial> {
        // The denial must not reveal the key.
        let check = |permissions: &[Permission], key: &[u8]| {
            self.users.check_any(self.principal, permissions, KeySpan::one(key)).map_err(|denial| match denial {
                Denial::NotAllowed { user, right, .. } => {
                    Denial::NotAllowed { user, right, what: "the keys in this response".to_owned() }
                }
                other => other,
            })
        };
        responses.iter().try_for_each(|response| match response {
            OpReply::Get { records, .. } | OpReply::Found { records, .. } | OpReply::Taken { records } => {
                records.iter().try_for_each(|record| check(&[Permission::Read], record.key.as_ref()))
            }
            OpReply::Updated { key, .. } => check(&[Permission::Read], key.as_ref()),
            OpReply::Put { key, .. } => check(&[Permission::Read, Permission::Lock], key.as_ref()),
            OpReply::Txn { responses, .. } => self.check_readable(responses),
            OpReply::Delete { .. } | OpReply::Granted { .. } | OpReply::Revoked { .. } => Ok(()),
        })
    }

    /// Whether a response may be shown to a caller who knows only its idempotency key and is not its recorded author.
    fn may_adopt(&self, reply: &TxnReply) -> bool {
        // Counts and comparison results name no keys, so they can't be authorized per key.
        let names_its_keys =
            !reply.responses.is_empty() && reply.responses.iter().all(|op| matches!(op, OpReply::Put { .. }));
        self.users.check(self.principal, Permission::Read, KeySpan::ALL).is_ok()
            || names_its_keys && self.check_readable(&reply.responses).is_ok()
    }
}

fn stored(space: &RecordSpace, name: &str, at: InternalRevision) -> Result<Option<StoredResponse>, Error> {
    if name.len() > NAME_BYTES_MAX { Ok(None) } else { internal::get_as(space, InternalKey::Answer(name), at) }
}

/// The response to a request that was applied before; a rejection if its idempotency key was used for another request.
pub(in crate::state) fn find_reply(
    space: &RecordSpace,
    applied: &Applied,
    principal: &Principal,
    request: &RequestId,
) -> Result<Option<TxnReply>, TxnAbort> {
    if applied.level < Level::STORED_RESPONSES {
        return Ok(None);
    }
    let lookup = ResponseLookup { space, internal_revision: applied.internal.turn, users: &applied.users, principal };
    Ok(match lookup.exact(&request.key)? {
        Some(response) if response.fingerprint == request.fingerprint => Some(response.reply),
        Some(_) => return Err(Rejection::RequestReused { key: request.key.clone() }.into()),
        None if applied.level < Level::CHECKED_APPLY => None,
        None => lookup.earlier_attempt(request)?.map(|(_, response)| response.reply),
    })
}

impl StateView {
    fn lookup<'a>(&'a self, users: &'a Users, principal: &'a Principal) -> ResponseLookup<'a> {
        ResponseLookup { space: &self.store.internal, internal_revision: self.internal_revision, users, principal }
    }

    /// The name of the stored response that `apply` would find for this request at [`Level::CHECKED_APPLY`].
    pub(crate) fn stored_name(
        &self,
        users: &Users,
        principal: &Principal,
        request: &RequestId,
    ) -> Result<Option<String>, Error> {
        let lookup = self.lookup(users, principal);
        if lookup.exact(&request.key)?.is_some() {
            return Ok(Some(request.key.clone()));
        }
        Ok(lookup.earlier_attempt(request)?.map(|(name, _)| name))
    }

    /// When the request with this name was applied, and its response; `None` if none was, or its response has expired.
    /// Finds it also across a change of authentication, and returns it only if the caller may still read it.
    pub(crate) fn stored_response_for(
        &self,
        users: &Users,
        principal: &Principal,
        name: &str,
    ) -> Result<Result<Option<(WallTime, TxnReply)>, Denial>, Error> {
        let lookup = self.lookup(users, principal);
        if let Some(response) = lookup.exact(name)? {
            let readable = lookup.check_readable(&response.reply.responses);
            return Ok(readable.map(|()| Some((response.at, response.reply))));
        }
        // If several users chose the same idempotency key, the lookup is ambiguous.
        let mut earlier = lookup.across_auth_change(name)?;
        let only = earlier.pop().filter(|(_, response)| earlier.is_empty() && lookup.may_adopt(&response.reply));
        Ok(Ok(only.map(|(_, response)| (response.at, response.reply))))
    }
}
