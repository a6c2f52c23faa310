//! Sign-in for etcd's clients, which sign in once for each connection.
//!
//! All sign-ins of a user share one *session token*, on every node. They thus need no write, and never evict a token.
//! The token's secret is derived from the password and the token's id with argon2id. Only its digest is replicated, so
//! a snapshot discloses no token, and is no help in guessing the password.
//!
//! Sign-ins return the same token while it has at least [`SIGN_IN_TTL`] left. After that a sign-in adds the next one,
//! and the previous one stays valid until it expires. Where use extends tokens (`access::extension`), a sign-in is a
//! use, and returns the same token for as long as that is valid.

use std::collections::HashMap;
use std::sync::Arc;

use argon2::Argon2;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use parking_lot::Mutex;
use sha2::{Digest, Sha256};

use super::{SIGN_IN_TTL, UserService};
use crate::clock::{self, Instant};
use crate::service::access::extension::from_now;
use crate::service::access::{CACHE_ENTRIES_MAX, CACHE_TTL, TOKEN_PREFIX, cache_key, find_token, insert_bounded};
use crate::service::{Caller, Credentials, NewToken, Request, ServiceError};
use crate::state::{SESSION_PREFIX, Token, UserChange, UserEdit};
use crate::types::WallTime;

/// The id and the secret that were last derived from one password. Its lock makes concurrent sign-ins share that work.
type DerivedSecret = Arc<tokio::sync::Mutex<Option<(String, String)>>>;

/// The recently derived secrets, by the digest of user and password.
#[derive(Default)]
pub(super) struct Sessions(Mutex<HashMap<[u8; 32], (Instant, DerivedSecret)>>);

impl Sessions {
    fn entry(&self, key: [u8; 32]) -> DerivedSecret {
        let mut all = self.0.lock();
        let now = clock::now();
        if let Some((_, derived)) = all.get(&key).filter(|(until, _)| now < *until) {
            return Arc::clone(derived);
        }
        let derived = DerivedSecret::default();
        let entry = (now + CACHE_TTL, Arc::clone(&derived));
        insert_bounded(&mut all, CACHE_ENTRIES_MAX, key, entry, |(until, _)| *until > now);
        derived
    }
}

impl UserService {
    /// Exchanges a user name and a password for the user's session token; `None` while authentication is disabled.
    ///
    /// etcd's clients can't be given a token. So while authentication is disabled, the setup secret as the password is
    /// returned as the token.
    pub(crate) async fn open_session(
        &self,
        request: Request<(String, String)>,
    ) -> Result<Option<String>, ServiceError> {
        let Request { mut caller, deadline, operation: (user, password) } = request;
        if !self.is_auth_enabled(deadline).await? {
            return Ok(self.context.is_setup_secret(&Credentials::Token(password.clone())).then_some(password));
        }
        let users = self.context.node.applied_users()?;
        let stored = users.user(&user).and_then(|user| user.password.as_deref());
        let derived = self.sessions.entry(cache_key(&user, &password, stored));
        let derived = tokio::time::timeout_at(deadline, derived.lock()).await;
        let derived = &mut *derived.map_err(|_| ServiceError::DeadlinePassed)?;
        let credentials = Credentials::Password { user: user.clone(), password: password.clone() };
        self.authenticator.authenticate(&mut caller, credentials, deadline).await?;
        let wanted = if self.authenticator.extender.is_some() { clock::wall() } else { from_now(SIGN_IN_TTL) };
        if let Some(token) = self.newest_session(&user, &password, wanted, derived, deadline).await? {
            return Ok(Some(token));
        }
        self.add_session(&caller, &user, &password, derived, deadline).await?;
        // A sign-in through another node may have come first.
        let token = self.newest_session(&user, &password, clock::wall(), derived, deadline).await?;
        Ok(Some(token.ok_or(ServiceError::DeadlinePassed)?))
    }

    /// The user's newest session token, if it is derived from this password and is valid until `wanted`.
    async fn newest_session(
        &self,
        user: &str,
        password: &str,
        wanted: WallTime,
        derived: &mut Option<(String, String)>,
        deadline: Instant,
    ) -> Result<Option<String>, ServiceError> {
        let users = self.context.node.applied_users()?;
        let Some((id, _)) = users.newest_session(user).filter(|(_, token)| token.is_valid_at(wanted)) else {
            return Ok(None);
        };
        let text = format!("{TOKEN_PREFIX}{id}_{}", self.session_secret(id, password, derived).await?);
        let Some((_, token)) = find_token(&users, &text) else { return Ok(None) };
        if let Some(extender) = &self.authenticator.extender {
            let Some(_in_use) = extender.note_use(id, token) else { return Ok(None) };
            // The client counts on a full TTL, even if this member fails.
            if !token.is_valid_at(from_now(extender.ttl)) {
                Box::pin(extender.extend(deadline)).await?;
            }
        }
        Ok(Some(text))
    }

    async fn add_session(
        &self,
        caller: &Caller,
        user: &str,
        password: &str,
        derived: &mut Option<(String, String)>,
        deadline: Instant,
    ) -> Result<(), ServiceError> {
        let users = self.context.node.applied_users()?;
        caller.check(&users)?;
        let after = users.newest_session(user).map(|(id, _)| id.to_owned());
        let random = NewToken::new(user, None, None, "etcd clients".to_owned())?;
        let id = format!("{SESSION_PREFIX}{}", random.id);
        let digest = Sha256::digest(self.session_secret(&id, password, derived).await?).into();
        let ttl = self.authenticator.extender.as_ref().map_or(SIGN_IN_TTL, |extender| extender.ttl);
        let token = Token { digest, expires: Some(from_now(ttl.saturating_mul(2))), ..random.token };
        let change = UserChange::Edit(UserEdit::AddSession { id, token, after });
        Ok(self.context.node.on_behalf_of(caller.principal.clone()).change_users(change, deadline).await?)
    }

    async fn session_secret(
        &self,
        id: &str,
        password: &str,
        derived: &mut Option<(String, String)>,
    ) -> Result<String, ServiceError> {
        if let Some((_, secret)) = derived.as_ref().filter(|(known, _)| known == id) {
            return Ok(secret.clone());
        }
        let salt = id.to_owned();
        let password = password.to_owned();
        let derive = move || {
            let mut secret = [0; 32];
            Argon2::default().hash_password_into(password.as_bytes(), salt.as_bytes(), &mut secret).map(|()| secret)
        };
        let secret = self.authenticator.compute_hash(derive).await?;
        let secret = secret.map_err(|error| ServiceError::Internal(error.to_string()))?;
        Ok(derived.insert((id.to_owned(), URL_SAFE_NO_PAD.encode(secret))).1.clone())
    }
}
