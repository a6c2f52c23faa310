//! Tests of the in-memory transport: the common suite, and injected link faults.

use super::*;
use crate::transport::memory::{MemoryTransport, Network};

const CALLER: &str = "caller:1";
const CALLED: &str = "called:1";

struct MemoryRig {
    network: Network,
    transport: MemoryTransport,
    handler: Arc<ScriptedHandler>,
}

impl MemoryRig {
    fn new() -> Self {
        let network = Network::new();
        let handler = Arc::new(ScriptedHandler::default());
        network.serve(CALLED, Arc::clone(&handler) as Arc<dyn PeerHandler>);
        Self { transport: network.endpoint(CALLER), network, handler }
    }

    async fn call(&self, request: &'static [u8], limit: Duration) -> Result<Bytes, CallError> {
        self.transport.call(CALLED, Channel::Append, Bytes::from_static(request), clock::now() + limit).await
    }
}

impl Rig for MemoryRig {
    fn transport(&self) -> Arc<dyn Transport> {
        Arc::new(self.transport.clone())
    }

    fn address(&self) -> String {
        CALLED.to_owned()
    }

    fn unused_address(&self) -> OwnedFuture<'_, String> {
        Box::pin(async { "nobody:1".to_owned() })
    }

    fn handler(&self) -> Arc<ScriptedHandler> {
        Arc::clone(&self.handler)
    }

    fn restart(&mut self) -> OwnedFuture<'_, ()> {
        Box::pin(async {
            self.network.stop(CALLED);
            self.network.serve(CALLED, Arc::clone(&self.handler) as Arc<dyn PeerHandler>);
        })
    }
}

conformance!(async { super::MemoryRig::new() });

#[tokio::test]
async fn a_cut_link_is_unreachable_until_it_is_healed() {
    let rig = MemoryRig::new();
    rig.network.cut(CALLER, CALLED);
    assert!(matches!(rig.call(b"x", AMPLE).await, Err(CallError::Unreachable { .. })));
    assert_eq!(rig.handler.begun(), 0);
    rig.network.heal(CALLER, CALLED);
    assert_eq!(rig.call(b"x", AMPLE).await.unwrap(), "x");
}

#[tokio::test]
async fn a_cut_return_link_loses_the_response_of_a_handled_call() {
    let rig = MemoryRig::new();
    rig.network.cut(CALLED, CALLER);
    assert!(matches!(rig.call(b"x", BRIEF).await, Err(CallError::NoAnswer { .. })));
    assert_eq!(rig.handler.begun(), 1);
}

#[tokio::test]
async fn only_the_given_number_of_responses_is_dropped() {
    let rig = MemoryRig::new();
    rig.network.drop_answers(CALLER, CALLED, 2);
    for _ in 0..2 {
        assert!(matches!(rig.call(b"x", AMPLE).await, Err(CallError::NoAnswer { .. })));
    }
    assert_eq!(rig.call(b"x", AMPLE).await.unwrap(), "x");
    assert_eq!(rig.handler.begun(), 3);
}

#[tokio::test]
async fn a_delay_counts_against_the_deadline_each_way() {
    let rig = MemoryRig::new();
    for (there, back) in [(BRIEF, Duration::ZERO), (Duration::ZERO, BRIEF)] {
        rig.network.delay(CALLER, CALLED, there);
        rig.network.delay(CALLED, CALLER, back);
        let started = clock::now();
        assert_eq!(rig.call(b"x", AMPLE).await.unwrap(), "x");
        assert!(started.elapsed() >= BRIEF);
    }
    rig.network.delay(CALLED, CALLER, AMPLE);
    assert!(matches!(rig.call(b"x", BRIEF).await, Err(CallError::NoAnswer { .. })));
    assert_eq!(rig.handler.begun(), 3, "the request had arrived");
    rig.network.delay(CALLER, CALLED, AMPLE);
    assert!(matches!(rig.call(b"x", BRIEF).await, Err(CallError::Unreachable { .. })));
    assert_eq!(rig.handler.begun(), 3, "the request was still in transit");
}

#[tokio::test]
async fn a_partition_cuts_both_ways_between_groups_only() {
    let network = Network::new();
    let reaches = |from: &str, to: &str| {
        let transport = network.endpoint(from);
        let to = to.to_owned();
        async move { transport.call(&to, Channel::Control, Bytes::new(), clock::now() + AMPLE).await.is_ok() }
    };
    for member in ["a", "b", "c"] {
        network.serve(member, Arc::new(ScriptedHandler::default()));
    }
    network.partition(&["a"], &["b", "c"]);
    for (from, to, expected) in
        [("a", "b", false), ("b", "a", false), ("c", "a", false), ("b", "c", true), ("c", "b", true)]
    {
        assert_eq!(reaches(from, to).await, expected, "{from} to {to}");
    }
    network.heal_all();
    assert!(reaches("a", "c").await && reaches("c", "a").await);
}

#[tokio::test]
async fn stopping_a_member_cancels_its_running_requests() {
    let rig = MemoryRig::new();
    let (answer, ()) = tokio::join!(rig.call(b"wait", AMPLE), async {
        rig.handler.waiting.notified().await;
        rig.network.stop(CALLED);
    });
    assert!(matches!(answer, Err(CallError::NoAnswer { .. })));
    assert_eq!(rig.handler.ended.load(Ordering::SeqCst), 0);
    assert!(matches!(rig.call(b"x", AMPLE).await, Err(CallError::Unreachable { .. })));
}
