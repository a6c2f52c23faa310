//! A mirror and a feed.
//!
//! The feed is the product's, with a sink in memory that is slow and fails. The mirror's source is a function of the
//! revision: each leader proposes its steps, some twice, and some with keys that no store accepts. `standby` runs the
//! product's mirror.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt as _;
use parking_lot::Mutex;
use quorate::internals::host;
use quorate::internals::node::Node;
use quorate::internals::state::{MirrorChange, MirrorProgress, MirrorStep, Mirrors};
use quorate::types::limits::KEY_BYTES_MAX;
use quorate::types::{ClusterId, Revision};
use quorate::wire::SyncDeclaration;
use serde_json::json;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::sim::requests::PREFIXES;
use crate::sim::world::Planted;

pub(crate) const MIRROR: &str = "copy";
pub(crate) const MIRROR_PREFIX: &str = "copy/";
pub(crate) const FEED: &str = "feed";
pub(crate) const FEED_PREFIX: &str = PREFIXES[0];

/// The number of keys at the source.
pub(crate) const SOURCE_KEYS: u64 = 3;

/// The mirror's source and the feed's sink, which all machines share.
#[derive(Clone, Default)]
pub(crate) struct Outside {
    /// The events that the sink has received and that are not checked yet.
    pub(crate) events: Arc<Mutex<Vec<Bytes>>>,
    /// Set once the source no longer changes and the sink no longer fails.
    pub(crate) is_quiet: Arc<AtomicBool>,
    pub(crate) planted: Option<Planted>,
}

/// The one write of a revision of the source, under the key that it has in the mirror. `None` is a delete.
pub(crate) fn source_write(revision: u64) -> (Bytes, Option<Bytes>) {
    let key = format!("{MIRROR_PREFIX}{}", revision % SOURCE_KEYS);
    (key.into(), (!revision.is_multiple_of(5)).then(|| revision.to_string().into()))
}

/// The next change that the operator makes: declare a sync that is missing, or, if `resumes`, resume one that is
/// paused.
pub(crate) fn missing(mirrors: &Mirrors, resumes: bool) -> Option<MirrorChange> {
    // This URL is never contacted: `run` simulates both the source and the sink.
    let url = "http://127.0.0.1:9";
    let mirror = json!({ "source": [url], "data": [{ "from": "", "into": MIRROR_PREFIX }] });
    let feed = json!({ "sink": url, "changes_only": true, "data": [{ "from": FEED_PREFIX }] });
    [(MIRROR, mirror), (FEED, feed)].into_iter().find_map(|(name, declaration)| match mirrors.get(name) {
        Some(known) => {
            (known.is_paused && resumes).then(|| MirrorChange::Pause { name: name.into(), is_paused: false })
        }
        None => {
            let declaration: SyncDeclaration = serde_json::from_value(declaration).expect("a declaration");
            Some(declaration.add(&name.parse().expect("a name"), false, true).expect("a valid declaration"))
        }
    })
}

/// Runs the mirror and the feed on a node that has started.
pub(crate) async fn run(node: Node, outside: Outside) {
    let sink = outside.clone();
    let sink = Arc::new(move |event| take(sink.clone(), event).boxed());
    futures::join!(
        quorate::internals::sync::keep_feeds(node.clone(), sink, CancellationToken::new()),
        mirror(&node, &outside)
    );
}

/// The sink. It may fail before or after storing an event.
async fn take(outside: Outside, event: Bytes) -> Result<(), String> {
    sleep(Duration::from_millis(host::random() % 20)).await;
    let fate = if outside.is_quiet.load(Ordering::Relaxed) { u64::MAX } else { host::random() % 20 };
    // The planted bug picks events by checksum, because a randomly dropped event could arrive when it is resent.
    let checksum: u64 = event.iter().copied().map(u64::from).sum();
    let is_lost = checksum.is_multiple_of(20) && outside.planted == Some(Planted::LostEvent);
    if fate != 0 && !is_lost {
        outside.events.lock().push(event);
    }
    if fate <= 1 { Err("the simulated sink failed".into()) } else { Ok(()) }
}

async fn mirror(node: &Node, outside: &Outside) {
    while !outside.is_quiet.load(Ordering::Relaxed) {
        let progress = node.mirrors().get(MIRROR).filter(|_| node.leads()).map(|mirror| mirror.progress.clone());
        if let Some(was) = progress {
            let change = MirrorChange::Take { name: MIRROR.into(), steps: steps(&was, outside.planted), was };
            for _ in 0..=u64::from(host::random().is_multiple_of(4)) {
                // Ignore the result: the invariants see it in the committed log.
                drop(node.change_mirrors(change.clone(), Node::deadline_in(Duration::from_secs(1))).await);
            }
        }
        sleep(Duration::from_millis(50 + host::random() % 200)).await;
    }
}

fn steps(was: &MirrorProgress, planted: Option<Planted>) -> Vec<MirrorStep> {
    if host::random().is_multiple_of(8) {
        // The longest key of the source does not fit after the mirror's prefix.
        let key = format!("{MIRROR_PREFIX}{}", "x".repeat(KEY_BYTES_MAX));
        return vec![MirrorStep { now: was.clone(), writes: vec![(key.into(), Some(Bytes::new()))] }];
    }
    let step = |revision: u64| {
        let now =
            MirrorProgress { source: Some(ClusterId::new(7)), revision: Revision::new(revision), comparing: None };
        let is_lost = planted == Some(Planted::LostMirrorWrite) && revision.is_multiple_of(4);
        MirrorStep { now, writes: if is_lost { Vec::new() } else { vec![source_write(revision)] } }
    };
    (1..=1 + host::random() % 3).map(|ahead| step(was.revision.get() + ahead)).collect()
}
