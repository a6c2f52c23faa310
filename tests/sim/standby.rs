//! A single-node standby that mirrors the simulated cluster, in the runs that inject corruption.
//!
//! It runs the real mirror code. Its HTTP requests bypass the simulated network, and no faults are injected into it.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use futures::channel::{mpsc, oneshot};
use futures::{FutureExt as _, StreamExt as _};
use parking_lot::Mutex;
use quorate::internals::node::{Consistency, Node, ReadOptions};
use quorate::internals::state::{MirrorChange, Principal, RangeRead, StateView, Txn, TxnOp};
use quorate::types::{Key, KeyRange, LeaseId};
use quorate::wire::SyncDeclaration;
use serde_json::json;
use tokio_util::sync::CancellationToken;
use tower::ServiceExt as _;

use crate::sim::clients::everything;
use crate::sim::invariants::Violation;
use crate::sim::machine::{Machine, Settings};
use crate::sim::network::{MachineIndex, Network, place_of};
use crate::sim::plan::{Plan, random_for};
use crate::sim::store::Store;
use crate::sim::world::World;

const MIRROR: &str = "dr";
const TIMEOUT: Duration = Duration::from_secs(5);

/// The standby equals its source within this many steps after the faults: it reads the source's alarms every 10 s.
const EQUAL_WITHIN: u64 = 30_000;

pub(crate) type Requests = Arc<Mutex<Vec<(reqwest::Request, oneshot::Sender<reqwest::Response>)>>>;

pub(crate) struct Standby {
    machine: Machine,
    requests: Requests,
}

impl Standby {
    /// Starts the standby. Its mirror tries the source machine `first` before the others.
    pub(crate) fn start(plan: &Plan, home: &Path, store: &Store, first: MachineIndex) -> Self {
        let mut machine = Machine::new(0, &home.join("standby"), !plan.seed, plan.behaviour, store);
        let outbox = Network::new(random_for(plan.seed, 12), plan.link_conditions).outbox;
        machine.boot(0, &Settings { founders: 1, archive: None, ..plan.settings }, &outbox).expect("it starts");
        let founders = plan.settings.founders;
        let source: Vec<_> = (0..founders).map(|at| format!("http://n{}", (first + at) % founders + 1)).collect();
        let declaration = json!({ "source": source, "data": [{ "from": "", "into": "" }] });
        let declaration: SyncDeclaration = serde_json::from_value(declaration).expect("a declaration");
        let add = declaration.add(&MIRROR.parse().expect("a name"), false, true).expect("a valid declaration");
        let requests = Requests::default();
        machine.within(|node, runtime| runtime.spawn(mirror(node.clone(), add, Arc::clone(&requests))));
        Self { machine, requests }
    }

    /// Delivers the standby's requests to the source, and runs the standby for one step.
    pub(crate) fn step(&mut self, now: u64, source: &[Machine]) {
        for (request, reply) in std::mem::take(&mut *self.requests.lock()) {
            let address = format!("{}:1", request.url().host_str().expect("a host"));
            let machine = &source[place_of(&address).expect("a machine")];
            if let Some(router) = machine.router() {
                machine.within(|_, runtime| runtime.spawn(exchange(router, request, reply)));
            }
        }
        self.machine.run(now);
        drop(self.machine.log.take_records());
    }

    /// Like `quorate sync verify`.
    pub(crate) fn verify(&self) {
        self.machine.within(|node, runtime| {
            let (node, verify) = (node.clone(), MirrorChange::Compare { name: MIRROR.into() });
            runtime.spawn(async move { drop(node.change_mirrors(verify, Node::deadline_in(TIMEOUT)).await) });
        });
    }

    /// The standby's current state; `None` while it is starting.
    pub(crate) fn view(&self) -> Option<StateView> {
        let read = |node: &Node| {
            let (consistency, deadline) = (Consistency::Stale, Node::deadline_in(TIMEOUT));
            let options =
                ReadOptions { consistency, min_revision: None, at_revision: None, local_only: true, deadline };
            Some(node.read(options).now_or_never()?.ok()?.view)
        };
        self.machine.within(|node, _| read(node))?
    }

    /// Removes the mirror, and writes a key.
    fn promote(&self, key: Key) {
        self.machine.within(|node, runtime| {
            let (node, deadline) = (node.clone(), Node::deadline_in(TIMEOUT));
            runtime.spawn(async move {
                node.change_mirrors(MirrorChange::Remove { name: MIRROR.into() }, deadline).await.expect("no faults");
                let success = vec![TxnOp::Put { key, value: "".into(), lease: LeaseId::ZERO }];
                node.write(Txn { success, ..Txn::default() }, Principal::System, None, deadline)
                    .await
                    .expect("no faults");
            });
        });
    }
}

async fn mirror(node: Node, add: MirrorChange, requests: Requests) {
    while node.change_mirrors(add.clone(), Node::deadline_in(TIMEOUT)).await.is_err() {
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    let send = move |request| {
        let (reply, response) = oneshot::channel();
        requests.lock().push((request, reply));
        response.map(|response| response.map_err(|_| "the machine is down".to_owned())).boxed()
    };
    quorate::internals::sync::keep_mirrors(node, Arc::new(send), CancellationToken::new()).await;
}

/// Serves one request of the standby. Runs on the source machine, so a crash there aborts the response.
pub(crate) async fn exchange(router: Router, mut request: reqwest::Request, reply: oneshot::Sender<reqwest::Response>) {
    let host = request.url().authority().parse().expect("a header value");
    request.headers_mut().insert(http::header::HOST, host);
    let Ok(response) = router.oneshot(http::Request::try_from(request).expect("a valid request").map(Body::new)).await;
    let ((head, body), (sender, chunks)) = (response.into_parts(), mpsc::unbounded());
    if reply.send(http::Response::from_parts(head, reqwest::Body::wrap_stream(chunks)).into()).is_ok() {
        // Fails once the standby has dropped the response.
        let _ = body.into_data_stream().map(Ok).forward(sender).await;
    }
}

/// The keys and values that only one of two states has.
fn differences(views: [&StateView; 2]) -> Vec<String> {
    let [one, other] = views.map(|view| {
        let page = view.range(&RangeRead { range: KeyRange::all(), ..everything() }).expect("memory does not fail");
        assert!(!page.more);
        let records = page.records.into_iter().map(|record| format!("{:?}={:?}", record.key, record.value));
        records.collect::<std::collections::BTreeSet<_>>()
    });
    one.symmetric_difference(&other).cloned().collect()
}

impl World {
    /// Checks that the standby repairs itself, and after a promotion uses revisions above all those of its source.
    pub(crate) fn check_standby(&mut self) -> Result<(), Violation> {
        let (truth, enough) = (self.checks.true_state(), self.now + EQUAL_WITHIN);
        let (key, mut is_promoted) = (Key::new("~promoted").expect("a key"), false);
        while let Some(standby) = &self.standby {
            let view = standby.view().expect("it has started");
            if let Some(written) = view.get(&key).expect("memory does not fail") {
                if written.meta.mod_revision > truth.revision() {
                    break;
                }
                return Err(Violation::new(
                    "revisions never go back",
                    format!("{written:?} after {}", truth.revision()),
                ));
            }
            let differing = differences([&view, &truth]);
            if self.now >= enough {
                return Err(Violation::new("a standby ends with the true state", format!("{differing:?}")));
            }
            if differing.is_empty() && !std::mem::replace(&mut is_promoted, true) {
                standby.promote(key.clone());
            }
            (0..100).try_for_each(|_| self.step(false))?;
        }
        Ok(())
    }
}
