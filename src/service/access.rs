//! Authentication of callers.
//!
//! A front end passes [`Credentials`] and gets a [`Caller`]. Permissions come from replicated state: a write is
//! authorized when it is applied, and a read after its consistency level is met.
//!
//! Secrets are compared in constant time, and an unknown user takes as long as a wrong password. Only a few passwords
//! are hashed at a time. Failed sign-ins delay the next one for that user or address. A token just created on another
//! node is valid here. A rejected JWT is logged with the reason; no secret is logged.

pub(super) mod extension;

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use argon2::{Argon2, PasswordHasher, PasswordVerifier};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use parking_lot::Mutex;
use rand::TryRng;
use rand::rngs::SysRng;
use sha2::{Digest, Sha256};
use subtle::ConstantTimeEq;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use self::extension::SessionExtender;
use super::context::Context;
use super::jwt::{JwtCheck, JwtRejection};
use super::overload::queue_deadline;
use super::{Caller, Credentials, EtcdConfig, EventThrottle, Freshness, JwtKeys, OverloadReason, ServiceError};
use crate::clock::{self, Instant};
use crate::host;
use crate::net::Limiter;
use crate::rate_limit::{KeyedRateLimiter, client_network};
use crate::state::{Credential, Denial, Principal, Token, Users};
use crate::types::{UserName, WallTime};

/// The prefix of this cluster's tokens. It lets secret scanners find them.
pub(super) const TOKEN_PREFIX: &str = "quorate_";

/// Every JWT begins with this: `{"` and a letter, in base64.
const JWT_PREFIX: &str = "eyJ";

/// How long a JWT or a certificate of an unknown user waits for this node to catch up.
const CATCH_UP_TIME: Duration = Duration::from_secs(1);

/// How long a request waits for the extension of a token that is about to expire.
const EXTENSION_TIME: Duration = Duration::from_secs(1);

/// How many passwords are hashed at a time: each takes 19 MiB and some tens of milliseconds.
const CONCURRENT_HASHES_MAX: usize = 2;

/// How many passwords may wait to be hashed. A flood of passwords thus leaves most request slots to other requests.
const WAITING_MAX: usize = 512;

/// After this many wrong passwords in a row, the next attempt must wait. The wait doubles each time.
const FREE_FAILURES: u32 = 3;
/// The longest wait that wrong passwords can impose on the next attempt.
const PAUSE_MAX: Duration = Duration::from_secs(30);

/// The burst of wrong passwords that one address may send, for all users together.
const ADDRESS_FAILURE_BURST: u32 = if cfg!(test) { 4 } else { 30 };
/// After the burst, an address may send one wrong password in this time.
const ADDRESS_FAILURE_INTERVAL: Duration = Duration::from_secs(2);

/// The most users whose failed attempts are tracked.
const FAILURES_MAX: usize = 10_000;

/// How long a verified password is cached.
pub(super) const CACHE_TTL: Duration = Duration::from_mins(5);

/// The most verified passwords in the cache, which holds their digests.
pub(super) const CACHE_ENTRIES_MAX: usize = 1_000;

/// The longest password that bcrypt does not truncate.
const BCRYPT_PASSWORD_BYTES_MAX: usize = 72;

/// Verifies passwords, with a cache and limits on attempts.
struct Passwords {
    hashers: Arc<Semaphore>,
    queue: Limiter<OverloadReason>,
    verified: Mutex<HashMap<[u8; 32], Instant>>,
    failures: Mutex<HashMap<String, (u32, Instant)>>,
    address_failures: KeyedRateLimiter<IpAddr>,
}

impl Default for Passwords {
    fn default() -> Self {
        let hashers = Arc::new(Semaphore::new(CONCURRENT_HASHES_MAX));
        let queue = Limiter::new(WAITING_MAX, OverloadReason::SignIns);
        let address_failures = KeyedRateLimiter::new(ADDRESS_FAILURE_INTERVAL, ADDRESS_FAILURE_BURST);
        Self { hashers, queue, verified: Mutex::default(), failures: Mutex::default(), address_failures }
    }
}

/// A new token: its secret, and the record that the cluster stores.
pub(crate) struct NewToken {
    pub(crate) id: String,
    /// The token with its secret, which is shown once.
    pub(crate) text: String,
    pub(crate) token: Token,
}

impl NewToken {
    /// Generates a token for a user. Without a TTL it does not expire.
    ///
    /// `until` is the latest allowed expiry.
    pub(crate) fn new(
        user: &str,
        ttl: Option<Duration>,
        until: Option<WallTime>,
        note: String,
    ) -> Result<Self, ServiceError> {
        let mut bytes = [0_u8; 40];
        SysRng.try_fill_bytes(&mut bytes).map_err(|error| ServiceError::Internal(error.to_string()))?;
        let (id, secret) = bytes.split_at(8);
        let id = hex::encode(id);
        let secret = URL_SAFE_NO_PAD.encode(secret);
        let expires = ttl.map(|ttl| WallTime::new(clock::wall().get().saturating_add(ttl.as_millis() as u64)));
        let expires = expires.into_iter().chain(until).min();
        let token = Token { user: user.to_owned(), digest: Sha256::digest(&secret).into(), expires, note };
        Ok(Self { text: format!("{TOKEN_PREFIX}{id}_{secret}"), id, token })
    }

    /// A token without expiry that the client generated; `None` if it is malformed.
    pub(crate) fn given(user: &str, text: String, note: String) -> Option<Self> {
        let (id, secret) = text.strip_prefix(TOKEN_PREFIX)?.split_once('_')?;
        let is_well_formed =
            id.len() == 16 && hex::decode(id).is_ok() && URL_SAFE_NO_PAD.decode(secret).ok()?.len() == 32;
        let token = Token { user: user.to_owned(), digest: Sha256::digest(secret).into(), expires: None, note };
        let id = id.to_owned();
        is_well_formed.then_some(Self { id, text, token })
    }
}

/// The id and the record of a token whose secret is correct. The token may have expired.
pub(super) fn find_token<'a>(users: &'a Users, text: &'a str) -> Option<(&'a str, &'a Token)> {
    let (id, secret) = text.strip_prefix(TOKEN_PREFIX)?.split_once('_')?;
    let token = users.token(id)?;
    bool::from(Sha256::digest(secret).as_slice().ct_eq(&token.digest)).then_some((id, token))
}

/// The user of a token that [`find_token`] returned, unless the token has expired.
fn principal_of((id, token): (&str, &Token)) -> Option<Principal> {
    let principal = || Principal::authenticated(token.user.clone(), Credential::Token { id: id.to_owned() });
    token.is_valid_at(clock::wall()).then(principal)
}

/// The hash of a password, in its stored form.
fn hash(password: &str) -> Result<String, String> {
    let mut salt = [0_u8; 16];
    SysRng.try_fill_bytes(&mut salt).map_err(|error| error.to_string())?;
    let hash = Argon2::default().hash_password_with_salt(password.as_bytes(), &salt);
    Ok(hash.map_err(|error| error.to_string())?.to_string())
}

/// Like [`hash`], in etcd's form if bcrypt covers the whole password.
fn hash_for_etcd(password: &str, cost: u32) -> Result<String, String> {
    if password.len() > BCRYPT_PASSWORD_BYTES_MAX {
        return hash(password);
    }
    let parts = bcrypt::hash_with_result(password, cost).map_err(|error| error.to_string())?;
    Ok(parts.format_for_version(bcrypt::Version::TwoA))
}

/// Verified for a user without a password, so that the rejection takes as long as for a wrong one.
static DUMMY_HASH: LazyLock<String> = LazyLock::new(|| hash("").unwrap_or_default());

/// Replaces it if the user root has a bcrypt hash. The other users then usually have one with the same cost.
fn dummy_bcrypt_hash(roots_hash: &str) -> Option<String> {
    let (version_and_cost, salt_and_hash) = roots_hash.rsplit_once('$').filter(|_| is_supported_bcrypt(roots_hash))?;
    Some(format!("{version_and_cost}${}", ".".repeat(salt_and_hash.len())))
}

/// Whether this is a bcrypt hash, as etcd stores them, that a password can be verified against.
pub(crate) fn is_supported_bcrypt(hash: &str) -> bool {
    hash.is_ascii()
        && hash.parse::<bcrypt::HashParts>().is_ok_and(|parts| EtcdConfig::BCRYPT_COSTS.contains(&parts.get_cost()))
}

/// Identifies a user's password and its stored hash in the caches.
pub(super) fn cache_key(user: &str, password: &str, stored: Option<&str>) -> [u8; 32] {
    let add = |digest: Sha256, part: &str| digest.chain_update(part.len().to_le_bytes()).chain_update(part);
    [user, password, stored.unwrap_or_default()].into_iter().fold(Sha256::new(), add).finalize().into()
}

fn password_matches(password: &str, hash: &str) -> bool {
    if is_supported_bcrypt(hash) {
        return bcrypt::verify(password, hash).unwrap_or(false);
    }
    Argon2::default().verify_password(password.as_bytes(), hash).is_ok()
}

impl Passwords {
    /// Waits for the permit to compute a hash.
    async fn hasher(&self, deadline: Instant) -> Result<OwnedSemaphorePermit, OverloadReason> {
        let _queued = self.queue.enter(1)?;
        let permit = tokio::time::timeout_at(queue_deadline(deadline), Arc::clone(&self.hashers).acquire_owned()).await;
        permit.ok().and_then(Result::ok).ok_or(OverloadReason::SignIns)
    }

    /// Whether a password is the user's. Failures count against the user and the client's address.
    async fn check(
        &self,
        client: Option<IpAddr>,
        users: &Users,
        user: &str,
        password: String,
        deadline: Instant,
    ) -> Result<bool, ServiceError> {
        if UserName::of_etcd(user).is_err() {
            return Ok(false);
        }
        let stored = users.user(user).and_then(|user| user.password.clone()).filter(|hash| !hash.is_empty());
        let digest = cache_key(user, &password, stored.as_deref());
        let client = client.map(client_network);
        if self.is_verified(&digest, user, client)? {
            return Ok(true);
        }
        let hasher = self.hasher(deadline).await?;
        // Earlier requests in the queue may have had the same password, or too many wrong ones.
        if self.is_verified(&digest, user, client)? {
            return Ok(true);
        }
        let has_password = stored.is_some();
        let stored = stored.or_else(|| dummy_bcrypt_hash(users.user("root")?.password.as_deref()?));
        let matches = move || password_matches(&password, &stored.unwrap_or_else(|| DUMMY_HASH.clone()));
        let (is_match, _hasher) = run_hasher(hasher, matches).await?;
        let is_correct = is_match && has_password;
        let now = clock::now();
        if is_correct {
            self.failures.lock().remove(user);
            insert_bounded(&mut self.verified.lock(), CACHE_ENTRIES_MAX, digest, now + CACHE_TTL, |until| *until > now);
        } else {
            let mut failures = self.failures.lock();
            let count = failures.get(user).map_or(0, |(count, _)| *count) + 1;
            let pause = Duration::from_secs(1 << count.saturating_sub(FREE_FAILURES).min(5)).min(PAUSE_MAX);
            let until = if count < FREE_FAILURES { now } else { now + pause };
            insert_bounded(&mut failures, FAILURES_MAX, user.to_owned(), (count, until), |(_, until)| *until > now);
            client.map(|client| self.address_failures.take(client));
        }
        Ok(is_correct)
    }

    /// Whether the cache has this password. Otherwise fails if the user or the address must wait.
    fn is_verified(&self, digest: &[u8; 32], user: &str, client: Option<IpAddr>) -> Result<bool, OverloadReason> {
        let now = clock::now();
        if self.verified.lock().get(digest).is_some_and(|until| now < *until) {
            return Ok(true);
        }
        let must_wait = self.failures.lock().get(user).is_some_and(|(_, until)| now < *until);
        if must_wait || client.is_some_and(|client| !self.address_failures.allows(&client)) {
            return Err(OverloadReason::SignIns);
        }
        Ok(false)
    }
}

/// Runs a hash computation on a blocking thread. That thread holds the permit, because the request may be cancelled.
async fn run_hasher<T: Send + 'static>(
    hasher: OwnedSemaphorePermit,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<(T, OwnedSemaphorePermit), ServiceError> {
    host::spawn_blocking(move || (work(), hasher)).await.map_err(|error| ServiceError::Internal(error.to_string()))
}

/// Inserts into a map of at most `entries_max` entries. Evicts expired entries first, then an arbitrary one.
pub(super) fn insert_bounded<K: std::hash::Hash + Eq + Clone, V>(
    all: &mut HashMap<K, V>,
    entries_max: usize,
    key: K,
    value: V,
    is_live: impl Fn(&V) -> bool,
) {
    if all.len() >= entries_max && !all.contains_key(&key) {
        all.retain(|_, value| is_live(value));
        let one = all.keys().next().filter(|_| all.len() >= entries_max).cloned();
        one.map(|one| all.remove(&one));
    }
    all.insert(key, value);
}

/// Verifies tokens, JWTs and passwords.
pub(crate) struct Authenticator {
    context: Arc<Context>,
    passwords: Passwords,
    /// `None` unless use extends session tokens.
    pub(super) extender: Option<Arc<SessionExtender>>,
    jwts: Option<JwtKeys>,
    /// Limits the log lines about rejected JWTs.
    jwt_log_throttle: EventThrottle,
}

impl Authenticator {
    pub(super) fn new(context: Arc<Context>, jwts: Option<JwtKeys>) -> Self {
        Self {
            extender: context.etcd.token_ttl.map(|ttl| Arc::new(SessionExtender::new(context.node.clone(), ttl))),
            context,
            passwords: Passwords::default(),
            jwts,
            jwt_log_throttle: EventThrottle::default(),
        }
    }

    /// Authenticates a caller. Without credentials the caller stays anonymous; credentials that are sent must be valid.
    pub(super) async fn authenticate(
        &self,
        caller: &mut Caller,
        credentials: Credentials,
        deadline: Instant,
    ) -> Result<(), ServiceError> {
        caller.note_claimed_user(&self.context.node, &credentials);
        caller.principal = self.look_up(credentials, caller, deadline).await?;
        caller.note_user();
        Ok(())
    }

    async fn look_up(
        &self,
        credentials: Credentials,
        caller: &mut Caller,
        deadline: Instant,
    ) -> Result<Principal, ServiceError> {
        let users = self.context.node.applied_users()?;
        let client = caller.client();
        match credentials {
            Credentials::Nothing => Ok(Principal::Anonymous),
            Credentials::Malformed(why) => Err(Denial::Invalid(why).into()),
            Credentials::Token(text) if self.is_jwt(&text) => {
                let principal = Box::pin(self.authenticate_jwt(&text, &users, deadline)).await;
                Ok(principal.inspect_err(|rejection| self.log_jwt_rejection(rejection, client))?)
            }
            Credentials::Token(text) => {
                let (principal, needs_extension) = self.use_token(caller, &users, &text);
                match principal {
                    Some(principal) if !needs_extension => Ok(principal),
                    _ => Box::pin(self.await_token(caller, &text, principal.is_some(), deadline)).await,
                }
            }
            Credentials::Certificate(user) => {
                if users.user(&user).is_none() && !caller.needs_no_account {
                    Box::pin(self.await_new_users(deadline)).await?;
                }
                Ok(Principal::authenticated(user, Credential::Certificate))
            }
            Credentials::Password { user, password } => {
                let is_correct = Box::pin(self.passwords.check(client, &users, &user, password, deadline)).await?;
                let stored = users.user(&user).and_then(|user| user.password.as_deref()).filter(|_| is_correct);
                let credential = Credential::password(stored.ok_or(Denial::NotSignedIn)?);
                Ok(Principal::authenticated(user, credential))
            }
        }
    }

    /// Catches up before a certificate of an unknown user is denied. The user may have just been created through another
    /// node.
    async fn await_new_users(&self, deadline: Instant) -> Result<(), ServiceError> {
        let node = &self.context.node;
        if self.context.etcd.health_checks {
            // `etcdctl endpoint health` takes a denial as proof of a quorum.
            node.read(Freshness::default().options(deadline)).await?;
        } else if node.has_leader() {
            node.catch_up(deadline.min(clock::now() + CATCH_UP_TIME)).await;
        }
        Ok(())
    }

    /// Notes the use of a token. Returns its user if it is valid, and whether it must be extended at once.
    fn use_token(&self, caller: &mut Caller, users: &Users, text: &str) -> (Option<Principal>, bool) {
        let Some((id, token)) = find_token(users, text) else { return (None, false) };
        let needs_extension = self.extender.as_ref().is_some_and(|extender| {
            caller.session = extender.note_use(id, token);
            caller.session.is_some() && extender.is_urgent(token)
        });
        (principal_of((id, token)), needs_extension)
    }

    /// Authenticates a token that is not valid on this node, or is about to expire.
    async fn await_token(
        &self,
        caller: &mut Caller,
        text: &str,
        is_valid: bool,
        deadline: Instant,
    ) -> Result<Principal, ServiceError> {
        let node = &self.context.node;
        if !is_valid {
            // The token may have just been created or extended through another node, so catch up and look again.
            node.read(Freshness::default().options(deadline)).await?;
        }
        let (principal, needs_extension) = self.use_token(caller, &node.applied_users()?, text);
        let Some(extender) = self.extender.as_ref().filter(|_| needs_extension) else {
            return Ok(principal.ok_or(Denial::NotSignedIn)?);
        };
        // A valid token must also work without a quorum.
        let until = if principal.is_some() { deadline.min(clock::now() + EXTENSION_TIME) } else { deadline };
        let _ = extender.extend(until).await;
        let users = node.applied_users()?;
        // If the token still exists, the client must retry with it. Some clients never sign in again.
        principal_of(find_token(&users, text).ok_or(Denial::NotSignedIn)?).ok_or(ServiceError::DeadlinePassed)
    }

    fn is_jwt(&self, token: &str) -> bool {
        !token.starts_with(TOKEN_PREFIX) && (self.jwts.is_some() || token.starts_with(JWT_PREFIX))
    }

    async fn authenticate_jwt(&self, token: &str, users: &Users, deadline: Instant) -> Result<Principal, JwtRejection> {
        let keys = self.jwts.as_ref().ok_or_else(|| JwtCheck::Configuration.failed("--jwt-keys is not set"))?;
        let jwt = keys.check(token)?;
        match jwt.principal(users) {
            Err(rejection) if rejection.check == JwtCheck::UnknownUser => {
                // The user or the mapping may have been created a moment ago, through another node.
                self.context.node.catch_up(deadline.min(clock::now() + CATCH_UP_TIME)).await;
                jwt.principal(&self.context.node.users())
            }
            principal => principal,
        }
    }

    fn log_jwt_rejection(&self, rejection: &JwtRejection, client: Option<IpAddr>) {
        let Some(suppressed) = self.jwt_log_throttle.admit() else { return };
        let reason = rejection.check.name();
        let detail = &rejection.detail;
        let user = rejection.user.as_deref();
        let client = client.map(tracing::field::display);
        let left_out = Some(suppressed).filter(|count| *count > 0);
        tracing::warn!(reason, %detail, user, client, left_out, "rejected a JWT");
    }

    /// Hashes a password for storage.
    pub(super) async fn hash_password(
        &self,
        password: String,
        bcrypt_cost: Option<u32>,
    ) -> Result<String, ServiceError> {
        let hashing = move || bcrypt_cost.map_or_else(|| hash(&password), |cost| hash_for_etcd(&password, cost));
        self.compute_hash(hashing).await?.map_err(ServiceError::Internal)
    }

    /// Runs a hash computation within the concurrency limit.
    pub(super) async fn compute_hash<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, ServiceError> {
        let hasher = self.passwords.hasher(self.context.deadline(None)).await?;
        Ok(run_hasher(hasher, work).await?.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_hash_for_an_unknown_user_has_the_cost_of_roots_hash_and_does_not_match_its_password() {
        let dummy = dummy_bcrypt_hash(&hash_for_etcd("secret", 5).unwrap()).unwrap();
        assert_eq!(dummy.parse::<bcrypt::HashParts>().unwrap().get_cost(), 5);
        assert!(!bcrypt::verify("secret", &dummy).unwrap());
    }

    fn later() -> Instant {
        clock::now() + Duration::from_mins(10)
    }

    #[tokio::test]
    async fn many_password_checks_at_once_wait_for_each_other() {
        let passwords = Passwords::default();
        let checks = (0..100).map(async |_| passwords.hasher(later()).await.map(drop));
        let running = [passwords.hasher(later()).await.unwrap(), passwords.hasher(later()).await.unwrap()];
        let (results, ()) = tokio::join!(biased; futures::future::join_all(checks), async { drop(running) });
        assert_eq!(results, [Ok(()); 100]);
    }

    #[tokio::test(start_paused = true)]
    async fn repeated_wrong_passwords_block_only_that_user_for_a_while() {
        let passwords = Passwords::default();
        let users = Users::default();
        for _ in 0..FREE_FAILURES {
            assert!(!passwords.check(None, &users, "ada", "wrong".into(), later()).await.unwrap());
        }
        let busy = passwords.check(None, &users, "ada", "right".into(), later()).await;
        assert!(matches!(busy, Err(ServiceError::Busy(OverloadReason::SignIns))));
        assert!(!passwords.check(None, &users, "bob", "wrong".into(), later()).await.unwrap(), "others are served");
        tokio::time::sleep(PAUSE_MAX).await;
        assert!(!passwords.check(None, &users, "ada", "wrong".into(), later()).await.unwrap());
    }

    #[tokio::test(start_paused = true)]
    async fn password_spraying_is_throttled_per_address() {
        let passwords = Passwords::default();
        let users = Users::default();
        let tried = async |client: [u8; 4], user: u32| {
            let client = Some(client.into());
            let user = format!("user-{user}");
            let tried = passwords.check(client, &users, &user, "12345678".into(), later()).await;
            tried.map_err(|error| matches!(error, ServiceError::Busy(OverloadReason::SignIns)))
        };
        for user in 0..ADDRESS_FAILURE_BURST {
            assert_eq!(tried([10, 0, 0, 1], user).await, Ok(false));
        }
        assert_eq!((tried([10, 0, 0, 1], 99).await, tried([10, 0, 0, 2], 99).await), (Err(true), Ok(false)));
        tokio::time::advance(ADDRESS_FAILURE_INTERVAL).await;
        assert_eq!((tried([10, 0, 0, 1], 99).await, tried([10, 0, 0, 1], 99).await), (Ok(false), Err(true)));
    }

    #[test]
    fn a_password_is_stored_as_salted_argon2id_and_verifies() {
        let stored = hash("correct horse").unwrap();
        assert!(stored.starts_with("$argon2id$v=19$m=19456,t=2,p=1$"), "{stored}");
        assert!(
            password_matches("correct horse", &stored)
                && !password_matches("correct horsf", &stored)
                && !password_matches("", "")
        );
        assert_ne!(hash("correct horse").unwrap(), stored, "each has a salt of its own");
    }

    #[test]
    fn a_bcrypt_hash_is_verified_unless_its_cost_is_too_high() {
        let stored = bcrypt::hash_with_result("short", 4).unwrap().format_for_version(bcrypt::Version::TwoA);
        assert!(password_matches("short", &stored) && !password_matches("shore", &stored));
        // Verifying this one would take days.
        let costly = stored.replacen("$04$", "$31$", 1);
        assert!(!is_supported_bcrypt(&costly) && !password_matches("short", &costly));
        assert!(!is_supported_bcrypt("$2a$10$short") && !is_supported_bcrypt(&"ü".repeat(30)));
    }

    #[test]
    fn insert_bounded_evicts_entries_at_the_limit() {
        let mut all = HashMap::new();
        for number in 0..100 {
            insert_bounded(&mut all, 10, number, number, |value| value % 2 == 0);
        }
        assert!(all.len() <= 10 && all.contains_key(&99));
    }

    #[test]
    fn fuzzed_tokens_are_read_or_refused() {
        crate::test_support::fuzz::run([NewToken::new("ada", None, None, String::new()).unwrap().text], |bytes| {
            let text = String::from_utf8_lossy(bytes).into_owned();
            assert!(find_token(&Users::default(), &text).is_none());
            NewToken::given("ada", text, String::new()).is_some()
        });
    }
}
