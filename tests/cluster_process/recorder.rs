//! Runs concurrent writers, tracks their progress, and classifies each response to a put as an [`Answer`].
//!
//! `load` decides what to write and checks the outcomes. `registers` records full histories.

use std::sync::Arc;
use std::time::Duration;

use quorate::wire::{OutcomeKind, Problem, PutReply};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

use crate::cluster_process::process::PATIENCE;

/// How much longer than its deadline a client waits for an answer; one that takes longer is a failure.
const ANSWER_SLACK: Duration = Duration::from_secs(5);

/// Running client tasks, each of which returns a `T`.
pub(crate) struct Clients<T> {
    handle: ClientHandle,
    stop: watch::Sender<bool>,
    tasks: JoinSet<T>,
    progress: watch::Receiver<Progress>,
}

/// A client's access to the stop signal and the shared progress.
#[derive(Clone)]
pub(crate) struct ClientHandle {
    stopped: watch::Receiver<bool>,
    progress: Arc<watch::Sender<Progress>>,
}

#[derive(Clone, Copy, Debug)]
struct Progress {
    acknowledged: u64,
    /// When the latest acknowledged put had been sent.
    sent: Instant,
    /// When it was acknowledged.
    answered: Instant,
}

impl<T: Send + 'static> Clients<T> {
    pub(crate) fn new() -> Self {
        let (stop, stopped) = watch::channel(false);
        let now = Instant::now();
        let (sender, progress) = watch::channel(Progress { acknowledged: 0, sent: now, answered: now });
        Self { handle: ClientHandle { stopped, progress: Arc::new(sender) }, stop, tasks: JoinSet::new(), progress }
    }

    /// Spawns another client.
    pub(crate) fn join<F: Future<Output = T> + Send + 'static>(&mut self, client: impl FnOnce(ClientHandle) -> F) {
        self.tasks.spawn(client(self.handle.clone()));
    }

    /// Waits until `more` further puts are acknowledged.
    pub(crate) async fn acknowledged(&mut self, more: u64) {
        let wanted = self.progress.borrow().acknowledged + more;
        let reached = timeout(PATIENCE, self.progress.wait_for(|progress| progress.acknowledged >= wanted)).await;
        assert!(reached.is_ok(), "puts are not acknowledged within {PATIENCE:?}");
    }

    /// Waits for the acknowledgement of a put that was sent after `moment`; returns how long after it that was.
    pub(crate) async fn resumed_after(&mut self, moment: Instant) -> Duration {
        let resumed = timeout(PATIENCE, self.progress.wait_for(|progress| progress.sent > moment)).await;
        let progress = *resumed.expect("puts resume in time").expect("the handle keeps the sender alive");
        progress.answered - moment
    }

    /// Stops the clients and returns their results.
    pub(crate) async fn stop(mut self) -> Vec<T> {
        self.stop.send_replace(true);
        let mut results = Vec::new();
        while let Some(result) = self.tasks.join_next().await {
            results.push(result.unwrap());
        }
        results
    }
}

impl ClientHandle {
    /// Whether the client should keep running.
    pub(crate) fn is_open(&self) -> bool {
        !*self.stopped.borrow()
    }

    /// Records the acknowledgement of a put that was sent at `sent`.
    pub(crate) fn acknowledged(&self, sent: Instant) {
        let answered = Instant::now();
        self.progress.send_modify(|progress| {
            progress.acknowledged += 1;
            if sent > progress.sent {
                (progress.sent, progress.answered) = (sent, answered);
            }
        });
    }
}

/// The outcome of a put, as the client sees it.
#[derive(Debug)]
pub(crate) enum Answer {
    Done(PutReply),
    Refused,
    Unknown,
    /// No client should see this.
    Unexpected(String),
}

/// Puts a value, without retries.
pub(crate) async fn put(
    client: &reqwest::Client,
    endpoint: &str,
    key: &str,
    value: String,
    deadline: Duration,
) -> Answer {
    let request = client.put(format!("{endpoint}/v1/kv/{key}"));
    let request = request.header("quorate-timeout", format!("{}ms", deadline.as_millis()));
    let answer = match request.body(value).timeout(deadline + ANSWER_SLACK).send().await {
        Ok(answer) => answer,
        Err(error) if error.is_timeout() => {
            return Answer::Unexpected(format!("{key} at {endpoint}: no answer {ANSWER_SLACK:?} after its deadline"));
        }
        Err(error) if error.is_connect() => return Answer::Refused,
        Err(_) => return Answer::Unknown,
    };
    let status = answer.status().as_u16();
    let Ok(body) = answer.bytes().await else { return Answer::Unknown };
    let unexpected = || Answer::Unexpected(format!("{key} at {endpoint}: {status} {}", String::from_utf8_lossy(&body)));
    if status == 200 || status == 201 {
        return serde_json::from_slice::<PutReply>(&body).map_or_else(|_| unexpected(), Answer::Done);
    }
    let problem = serde_json::from_slice::<Problem>(&body);
    match problem.as_ref().map(|problem| (status, problem.code.as_str(), problem.outcome)) {
        Ok((503, "no_leader" | "no_quorum" | "not_ready", OutcomeKind::NotApplied)) => Answer::Refused,
        Ok((504, "outcome_unknown", OutcomeKind::Unknown)) => Answer::Unknown,
        _ => unexpected(),
    }
}
