//! Users: HTTP requests with tokens and slow bodies, while roles, users and tokens change.
//!
//! Requests go through the product's router and service layer, without a socket. Tokens are issued through `Node`,
//! because the API draws their secrets from the operating system. Leaves out: passwords, the expiry of JWTs,
//! certificates and locks. Requests on leases go through `Node` too, because only etcd's API shares leases.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use futures::stream;
use http_body_util::BodyExt as _;
use parking_lot::Mutex;
use quorate::internals::node::Node;
use quorate::internals::state::{self, Level, Principal, Token, Txn, TxnOp, UserChange};
use quorate::server::EtcdConfig;
use quorate::types::{Key, LeaseId, WallTime};
use quorate::wire::WatchMessage;
use rand::RngExt;
use rand::rngs::SmallRng;
use sha2::{Digest as _, Sha256};
use tokio::sync::oneshot;
use tower::ServiceExt as _;

use crate::sim::invariants::{Moment, Violation};
use crate::sim::machine::WALL_BEGIN;
use crate::sim::network::MachineIndex;
use crate::sim::plan::{Kind, MACHINES, random_for};
use crate::sim::requests::{self, Credential, PREFIXES, Request, USERS};
use crate::sim::world::{Planted, World};
use crate::sim::{jwt, syncs};

/// The step at which users begin: the cluster has had the time to form.
const BEGIN: u64 = 700;

/// A token without an expiry stays in use for long, and few session tokens would be extended.
const EXPIRING_SHARE: f64 = 0.9;

/// The mean number of steps between requests.
const REQUEST_INTERVAL: u32 = 12;

/// The interval in steps at which `set_up` runs.
const SETUP_INTERVAL: u64 = 100;

/// The timeout of requests.
const TIMEOUT: Duration = Duration::from_millis(1_500);

/// How long a watch stays open.
const WATCH_TIME: Duration = Duration::from_millis(1_200);

/// How long a session token stays valid after its last use.
pub(crate) const TOKEN_TTL_MS: u64 = 400;

/// The leases that users grant. They outlast a run.
pub(crate) const USER_LEASES: Range<u64> = 1 << 40..(1 << 40) + 2;
const USER_LEASE_MS: u64 = 86_400_000;

/// The interval in steps between requests on leases.
const LEASE_INTERVAL: u64 = 20;

/// The settings of a machine. One of them does not extend tokens.
pub(crate) fn etcd_config(place: MachineIndex) -> EtcdConfig {
    let mut config = EtcdConfig::default();
    config.token_ttl = (place != 2).then_some(Duration::from_millis(TOKEN_TTL_MS));
    config
}

/// What a user receives.
#[derive(Debug)]
pub(crate) enum Received {
    /// The response; without its body if it is a watch that began.
    Response { status: u16, body: Bytes },
    /// The changes of one revision, on a watch.
    Changes { revision: u64 },
}

/// The state of all users of a run.
pub(crate) struct Users {
    random: SmallRng,
    /// Every token that was issued. The first is root's.
    tokens: Vec<Credential>,
    /// Bodies that are held back: the step at which each is sent, and its request.
    bodies: Vec<(u64, Request, oneshot::Sender<Bytes>)>,
    received: Arc<Mutex<Vec<(u64, Received)>>>,
    /// Each machine's process count at the last check.
    lives: [u64; MACHINES],
    sent: u64,
}

fn secret(id: &str) -> String {
    URL_SAFE_NO_PAD.encode(Sha256::digest(id))
}

/// What a client sends as its bearer token.
pub(crate) fn bearer(credential: &Credential) -> String {
    if let Some(groups) = &credential.groups {
        return jwt::issue(credential.user, groups);
    }
    format!("quorate_{}_{}", credential.token, secret(&credential.token))
}

impl Users {
    pub(crate) fn new(seed: u64) -> Self {
        Self {
            random: random_for(seed, 6),
            tokens: vec![Credential::numbered(0, "root")],
            bodies: Vec::new(),
            received: Arc::default(),
            lives: [0; MACHINES],
            sent: 0,
        }
    }
}

impl World {
    /// Users send requests and the bodies that are due. `active` is false once the faults have ended.
    pub(crate) fn users_call(&mut self, active: bool) {
        if self.plan.access.is_none() || self.now < BEGIN {
            return;
        }
        if self.now.is_multiple_of(SETUP_INTERVAL) {
            self.set_up(active);
        }
        if active && self.now.is_multiple_of(LEASE_INTERVAL) {
            self.use_lease();
            if self.now.is_multiple_of(3 * LEASE_INTERVAL) {
                self.share_lease();
            }
        }
        let now = self.now;
        let due: Vec<_> = self.users.bodies.extract_if(.., |(at, ..)| *at <= now).collect();
        for (_, request, sender) in due {
            let moment = self.moment(request.place);
            if sender.send(request.body.clone().unwrap_or_default().into()).is_ok() {
                self.checks.body_sent(request.id, moment);
            }
        }
        for place in (0..MACHINES).filter(|_| active) {
            let lives = self.machines[place].lives;
            // A node that is starting does not know yet whether authentication is enabled.
            if std::mem::replace(&mut self.users.lives[place], lives) != lives {
                self.users.sent += 2;
                self.send(requests::anonymous_admin(self.users.sent - 1, place));
                self.send(requests::anonymous_stale_read(self.users.sent, place));
            }
        }
        if active && self.users.random.random_ratio(1, REQUEST_INTERVAL) {
            let running: Vec<MachineIndex> = (0..MACHINES).filter(|place| self.machines[*place].runs()).collect();
            let Users { random, tokens, sent, .. } = &mut self.users;
            let Some(&place) = running.get(random.random_range(0..running.len().max(1))) else { return };
            *sent += 1;
            let request = requests::with_ranges(requests::draw(random, *sent, place, tokens));
            let with_claims = random.random_bool(0.5).then(|| {
                *sent += 1;
                requests::draw_with_claims(random, *sent, place, tokens)
            });
            self.send(request);
            if let Some(request) = with_claims {
                self.send(request);
            }
        }
    }

    /// A user grants or revokes a lease, or attaches a key to it. The invariants see the result in the committed log.
    fn use_lease(&mut self) {
        let Users { random, tokens, .. } = &mut self.users;
        let user = ["root", USERS[0], USERS[1], USERS[0], USERS[1]][random.random_range(0..5)];
        let Some(credential) = tokens.iter().rfind(|token| token.user == user) else { return };
        let principal = Principal::authenticated(user, state::Credential::Token { id: credential.token.clone() });
        let principal = if random.random_bool(0.8) { principal.sharing_leases(Level::NEWEST) } else { principal };
        let lease = LeaseId::new(random.random_range(USER_LEASES));
        let key = Key::new(format!("{}leased-{lease}", PREFIXES[random.random_range(0..2)])).expect("a valid key");
        let op = match random.random_range(0..4) {
            0 => TxnOp::Grant { lease, ttl_ms: USER_LEASE_MS },
            1 => TxnOp::Revoke { lease },
            _ => TxnOp::Put { key, value: Bytes::new(), lease },
        };
        self.machines[random.random_range(0..MACHINES)].within(|node, runtime| {
            let (node, txn) = (node.clone(), Txn { success: vec![op], ..Txn::default() });
            runtime.spawn(async move { drop(node.write(txn, principal, None, Node::deadline_in(TIMEOUT)).await) });
        });
    }

    /// Root grants a new lease, and an ordinary user attaches a key and revokes it. Random requests rarely get that far.
    fn share_lease(&self) {
        let (tokens, permissions) = (&self.users.tokens, self.checks.permissions());
        let user = tokens.iter().rfind(|token| permissions.is_ordinary_user(token, WALL_BEGIN + self.now));
        let (Some(user), Some(machine)) = (user, self.machines.iter().find(|machine| machine.runs())) else { return };
        let [root, user] = [&tokens[0], user].map(|credential| {
            let token = state::Credential::Token { id: credential.token.clone() };
            Principal::authenticated(credential.user, token).sharing_leases(Level::NEWEST)
        });
        let lease = LeaseId::new(USER_LEASES.start);
        let key = Key::new(format!("{}leased-{lease}", PREFIXES[0])).expect("a valid key");
        let steps = vec![
            (root.clone(), TxnOp::Revoke { lease }),
            (root, TxnOp::Grant { lease, ttl_ms: USER_LEASE_MS }),
            (user.clone(), TxnOp::Put { key, value: Bytes::new(), lease }),
            (user, TxnOp::Revoke { lease }),
        ];
        machine.within(|node, runtime| {
            let node = node.clone();
            runtime.spawn(async move {
                let deadline = Node::deadline_in(TIMEOUT);
                for (principal, op) in steps {
                    drop(node.write(Txn { success: vec![op], ..Txn::default() }, principal, None, deadline).await);
                }
            });
        });
    }

    /// Does the operator's next pending task: declare or resume a sync, or issue a token.
    fn set_up(&mut self, active: bool) {
        let place = self.users.random.random_range(0..MACHINES);
        let sync = syncs::missing(self.checks.mirrors(), !active || self.now.is_multiple_of(5 * SETUP_INTERVAL));
        let token = if active { self.new_token() } else { None };
        self.machines[place].within(|node, runtime| {
            let node = node.clone();
            // Ignore the results: the invariants see them in the committed log.
            runtime.spawn(async move {
                let deadline = Node::deadline_in(TIMEOUT);
                if let Some(change) = token {
                    drop(node.change_users(change, deadline).await);
                }
                if let Some(change) = sync {
                    drop(node.change_mirrors(change, deadline).await);
                }
            });
        });
    }

    /// A token for a user who exists and has no valid one.
    fn new_token(&mut self) -> Option<UserChange> {
        let (wall, permissions) = (WALL_BEGIN + self.now, self.checks.permissions());
        let user = USERS.into_iter().find(|user| permissions.needs_token(user, wall))?;
        let Users { random, tokens, .. } = &mut self.users;
        // Where clocks jump, the members disagree on whether a token has expired.
        let expires = !self.plan.kinds.contains(&Kind::Clock) && random.random_bool(EXPIRING_SHARE);
        let expires = expires.then(|| WallTime::new(wall + random.random_range(300..2_000)));
        let mut credential = Credential::numbered(tokens.len(), user);
        if expires.is_some() && !tokens.len().is_multiple_of(4) {
            credential.token.insert_str(0, "session-");
        }
        let (id, digest) = (credential.token.clone(), Sha256::digest(secret(&credential.token)).into());
        tokens.push(credential);
        Some(UserChange::AddToken { id, token: Token { user: user.to_owned(), digest, expires, note: String::new() } })
    }

    fn moment(&self, place: MachineIndex) -> Moment {
        let applied = self.machines[place].within(|node, _| node.status().applied_index).flatten();
        let applied = applied.map_or(0, |index| index.get() + 1);
        Moment { step: self.now, committed: self.checks.committed(), applied }
    }

    fn send(&mut self, request: Request) {
        let Some(router) = self.machines[request.place].router() else { return };
        let is_unchecked = match self.options.planted {
            Some(Planted::UncheckedWrite) => request.effect.is_some(),
            Some(Planted::UncheckedRead) => request.effect.is_none(),
            _ => false,
        };
        let credential = if is_unchecked { self.users.tokens.first() } else { request.credential.as_ref() };
        let mut head = http::Request::builder().method(request.method).uri(&request.uri).header("host", "n");
        head = head.header("quorate-timeout", format!("{}ms", TIMEOUT.as_millis()));
        if let Some(credential) = credential {
            head = head.header("authorization", format!("Bearer {}", bearer(credential)));
        }
        if request.is_watch() {
            head = head.header("accept", "application/x-ndjson");
        }
        let moment = self.moment(request.place);
        self.checks.head_sent(&request, moment, self.machines[request.place].lost_data_at);
        let body = if request.body_delay == 0 {
            self.checks.body_sent(request.id, moment);
            Body::from(request.body.clone().unwrap_or_default())
        } else {
            let (sender, body) = oneshot::channel();
            self.users.bodies.push((self.now + request.body_delay, request.clone(), sender));
            Body::from_stream(stream::once(body))
        };
        let (message, received) = (head.body(body).expect("a valid request"), Arc::clone(&self.users.received));
        let (id, is_watch) = (request.id, request.is_watch());
        self.machines[request.place].within(|_, runtime| {
            runtime.spawn(exchange(router, message, is_watch, move |what| received.lock().push((id, what))));
        });
    }

    /// Checks what users have received since the last step.
    pub(crate) fn check_user_responses(&mut self) -> Result<(), Violation> {
        for (id, received) in std::mem::take(&mut *self.users.received.lock()) {
            // Keep response bodies out of the trace hash: their request ids are not determined by the seed.
            let number = match &received {
                Received::Response { status, .. } => u64::from(*status),
                Received::Changes { revision } => *revision,
            };
            self.trace.note(&[self.now, id, number], b"received");
            self.checks.received(id, &received, self.now)?;
        }
        Ok(())
    }
}

/// Sends a request, and reports all that comes back.
async fn exchange(
    router: Router,
    request: http::Request<Body>,
    is_watch: bool,
    report: impl Fn(Received) + Send + Sync,
) {
    let Ok(response) = router.oneshot(request).await;
    let (status, mut body) = (response.status().as_u16(), response.into_body());
    if !(is_watch && status == 200) {
        let body = body.collect().await.map(|all| all.to_bytes()).unwrap_or_default();
        return report(Received::Response { status, body });
    }
    report(Received::Response { status, body: Bytes::new() });
    let (until, mut pending) = (quorate::internals::clock::now() + WATCH_TIME, Vec::new());
    while let Ok(Some(Ok(frame))) = tokio::time::timeout_at(until, body.frame()).await {
        pending.extend_from_slice(&frame.into_data().unwrap_or_default());
        while let Some(end) = pending.iter().position(|byte| *byte == b'\n') {
            let line: Vec<u8> = pending.drain(..=end).collect();
            if let WatchMessage::Changes { revision, .. } = serde_json::from_slice(&line).expect("a watch message") {
                report(Received::Changes { revision });
            }
        }
    }
}
