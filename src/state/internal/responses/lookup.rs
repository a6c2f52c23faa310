//! Finds the stored response of a repeated request.
//!
//! A response is stored under the idempotency key, followed by a line feed and the user's name if there was a user.
//! Enabling or disabling authentication thus changes the name of a request between two attempts, so the lookup also
//! tries the other form. It never returns one user's response to another user.

use super::{NAME_BYTES_MAX, StoredResponse};
use crate::state::access::caller::Principal;
use crate::state::access::permissions::{KeySpan, Permission};
use crate::state::access::users::Users;
use crate::state::command::rejection::{Denial, Rejection, TxnAbort};
use crate::state::command::{OpReply, RequestId, TxnReply};
use crate::state::internal;
use crate::state::internal::internal_keys::InternalKey;
use crate::state::level::Level;
use crate::state::mvcc::schema::Applied;
use crate::state::mvcc::space::RecordSpace;
use crate::state::read::view::StateView;
use crate::storage::Error;
use crate::types::{InternalRevision, WallTime};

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
