//! A standby that copies the users of its source, while requests are lost and both clusters lose power.
//!
//! Each cluster has one node, and runs the real mirror and API. Requests bypass the simulated network, as in `standby`.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use futures::FutureExt as _;
use futures::channel::oneshot;
use quorate::internals::node::Node;
use quorate::internals::state::{Grant, MirrorChange, Token, UserChange, Users};
use quorate::wire::SyncDeclaration;
use rand::RngExt;
use rand::rngs::SmallRng;
use serde_json::json;
use sha2::{Digest as _, Sha256};
use tokio_util::sync::CancellationToken;
use tower::ServiceExt as _;

use crate::scale::short_or_long;
use crate::sim::machine::{Crash, Machine, Settings};
use crate::sim::network::Network;
use crate::sim::plan::{Plan, random_for};
use crate::sim::standby::{Requests, exchange};
use crate::sim::store::Store;

/// Changes and faults end at this step. The standby then has [`EQUAL_WITHIN`] steps to catch up.
const STEPS: u64 = 30_000;
const EQUAL_WITHIN: u64 = 30_000;

const TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// The clusters, by the id of the token of their own `root`.
const SITES: [&str; 2] = ["source", "standby"];

/// A token whose secret is its id.
fn token(id: &str, user: &str) -> Token {
    Token { user: user.to_owned(), digest: Sha256::digest(id).into(), expires: None, note: String::new() }
}

async fn enable_auth(node: Node, site: &str) {
    let turn_on = UserChange::TurnOn { id: site.to_owned(), token: token(site, "root") };
    while node.change_users(turn_on.clone(), Node::deadline_in(TIMEOUT)).await.is_err() {
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}

async fn run_standby(node: Node, router: Router, add: MirrorChange, requests: Requests) {
    Box::pin(enable_auth(node.clone(), SITES[1])).await;
    while node.change_mirrors(add.clone(), Node::deadline_in(TIMEOUT)).await.is_err() {
        tokio::time::sleep(RETRY_PAUSE).await;
    }
    loop {
        let request = http::Request::post("/v1/syncs/dr/copy-users").header("host", "n");
        let request = request.header("authorization", "Bearer quorate_standby_standby").body(Body::empty());
        let Ok(response) = router.clone().oneshot(request.expect("a valid request")).await;
        if response.status() == 200 {
            break;
        }
        tokio::time::sleep(RETRY_PAUSE).await;
    }
    let send = move |request| {
        let (reply, response) = oneshot::channel();
        requests.lock().push((request, reply));
        response.map(|response| response.map_err(|_| "the request was lost".to_owned())).boxed()
    };
    quorate::internals::sync::keep_mirrors(node, Arc::new(send), CancellationToken::new()).await;
}

/// A change at the source. A token's id is never used again.
fn draw_change(random: &mut SmallRng, users: &Users, now: u64) -> UserChange {
    let (name, role) = (format!("n{}", random.random_range(0..4)), format!("n{}", random.random_range(0..4)));
    let revocable = users.tokens().find(|(_, token)| token.user == name).map(|(id, _)| id.to_owned());
    match (random.random_range(0..10), revocable) {
        (0, _) => UserChange::RemoveRole { name },
        (1, _) => UserChange::RemoveUser { name },
        (2 | 3, _) => UserChange::SetRole { name, grants: Grant::parse(&format!("read:{now}")).into_iter().collect() },
        (4, _) => UserChange::SetUser { name, roles: Some(vec![role]), password: None },
        (5, _) => UserChange::SetUser { name, roles: None, password: Some(now.to_string()) },
        (6 | 7, Some(id)) => UserChange::RemoveToken { id },
        _ => UserChange::AddToken { id: format!("t{now}"), token: token("secret", &name) },
    }
}

/// All entries, without the standby's own token.
fn entries(users: &Users) -> String {
    let tokens: Vec<_> = users.tokens().filter(|(id, _)| *id != SITES[1]).collect();
    format!("{:?} {:?} {tokens:?}", Vec::from_iter(users.roles()), Vec::from_iter(users.users()))
}

/// Returns how many revocations of tokens have reached the standby.
fn run(seed: u64) -> usize {
    let (plan, home, mut random) = (Plan::draw(3, STEPS), tempfile::tempdir().unwrap(), random_for(seed, 30));
    let (store, settings) =
        (Store::new(random_for(seed, 4), plan.store), Settings { founders: 1, archive: None, ..plan.settings });
    let (outbox, requests) = (Network::new(random_for(seed, 2), plan.link_conditions).outbox, Requests::default());
    let token_file = home.path().join("token");
    std::fs::write(&token_file, "quorate_source_source").unwrap();
    let declaration = json!({ "source": ["http://n1"], "data": [{ "from": "k/" }], "token_file": token_file });
    let declaration: SyncDeclaration = serde_json::from_value(declaration).unwrap();
    let add = declaration.add(&"dr".parse().unwrap(), false, true).unwrap();
    let mut machines = [(SITES[0], seed), (SITES[1], !seed)]
        .map(|(site, seed)| Machine::new(0, &home.path().join(site), seed, plan.behaviour, &store));
    let users_of = |machine: &Machine| machine.within(|node, _| node.users()).unwrap_or_default();
    // The tokens that the standby's process has had at the last step, and those that it has lost.
    let (mut present, mut revoked, mut revocations) = (BTreeSet::<String>::new(), BTreeSet::<String>::new(), 0);
    for now in 0..STEPS + EQUAL_WITHIN {
        let is_active = now < STEPS;
        for (machine, site) in machines.iter_mut().zip(SITES) {
            if is_active && random.random_ratio(1, 10_000) {
                machine.crash(Crash::PowerCut(random.random_range(0..1_000)));
            }
            if !machine.runs() {
                machine.is_mirrored = true;
                machine.boot(now, &settings, &outbox).unwrap();
                if site == SITES[0] {
                    machine.within(|node, runtime| runtime.spawn(enable_auth(node.clone(), site)));
                } else {
                    let (router, add, requests) = (machine.router().unwrap(), add.clone(), Arc::clone(&requests));
                    machine.within(|node, runtime| runtime.spawn(run_standby(node.clone(), router, add, requests)));
                    // The new process replays its log.
                    (present, revoked) = (BTreeSet::new(), BTreeSet::new());
                }
            }
            machine.run(now);
            drop(machine.log.take_records());
        }
        let [source, standby] = &machines;
        for (request, reply) in std::mem::take(&mut *requests.lock()) {
            if !(is_active && random.random_ratio(1, 10)) {
                let router = source.router().unwrap();
                source.within(|_, runtime| runtime.spawn(exchange(router, request, reply)));
            }
        }
        let (theirs, ours) = (users_of(source), users_of(standby));
        if is_active && theirs.auth_enabled() && random.random_ratio(1, 100) {
            let change = draw_change(&mut random, &theirs, now);
            source.within(|node, runtime| {
                let node = node.clone();
                runtime.spawn(async move { drop(node.change_users(change, Node::deadline_in(TIMEOUT)).await) });
            });
        }
        let tokens: BTreeSet<String> = ours.tokens().map(|(id, _)| id.to_owned()).collect();
        assert!(!ours.auth_enabled() || tokens.contains(SITES[1]), "seed {seed}: the standby has lost its own token");
        assert!(tokens.is_disjoint(&revoked), "seed {seed}, step {now}: a revoked token is back");
        revocations += present.difference(&tokens).count();
        revoked.extend(present.difference(&tokens).cloned());
        present = tokens;
        if !is_active && theirs.auth_enabled() && entries(&ours) == entries(&theirs) {
            machines.iter_mut().for_each(|machine| machine.crash(Crash::Kill));
            return revocations;
        }
    }
    panic!("seed {seed}: the standby has {}", entries(&users_of(&machines[1])));
}

#[apply(concurrent_test!)]
fn a_standby_ends_with_the_users_of_its_source_and_never_takes_a_revoked_token_back() {
    let revocations: usize = (0..short_or_long(1, 8)).map(run).sum();
    assert!(revocations > 0, "no revocation has reached a standby");
}
