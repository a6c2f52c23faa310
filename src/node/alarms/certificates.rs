//! The alarms for a node certificate that expires soon or is rejected. Client certificates are not checked.
//!
//! Open connections outlive a change of certificates, so a mistake would show only at the next restart. Each node
//! therefore tries a new connection to every member regularly.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;

use super::cause::{Cause, Causes};
use super::{AlarmSource, Board, INTERVAL};
use crate::clock::{self, Instant};
use crate::host::tasks::Task;
use crate::node::cluster::probes::PROBE_REQUEST;
use crate::node::context::Context;
use crate::tls::{FileExpiry, NodeTls};
use crate::transport::Channel;
use crate::types::units::rfc3339_seconds;
use crate::types::{AlarmName, Member, WallTime};

/// The pause between two rounds of handshakes, and their timeout.
const HANDSHAKE_INTERVAL: Duration = Duration::from_secs(10);

/// How long a certificate rejection is remembered, unless a handshake succeeds. Later rejections may look like plain
/// connection resets, which must not clear the alarm.
const REJECTION_KEPT: Duration = Duration::from_mins(2);

/// Spawns the tasks that raise and clear the alarms `certificate_expiring` and `certificate_rejected`.
pub(in crate::node) fn spawn(context: &Arc<Context>, board: Board, tls: NodeTls) {
    if tls.secures_peers() {
        let inputs = (Arc::clone(context), board.clone());
        context.tasks.spawn_until_stopped(Task::restarting("handshakes", inputs, |(context, board)| {
            try_handshakes(context, board)
        }));
    }
    context.tasks.spawn_until_stopped(Task::restarting(
        "certificate alarms",
        (tls, board),
        |(tls, board)| async move {
            loop {
                let mut found = causes(tls.expiries(), clock::wall());
                let invalid =
                    |error| rejected(format!("this node would not start with its certificate files: {error}"));
                found.extend(tls.reload_error().map(|error| ("files".to_owned(), invalid(error))));
                board.update(AlarmSource::Certificates, found);
                tokio::time::sleep(INTERVAL).await;
            }
        },
    ));
}

async fn try_handshakes(context: Arc<Context>, board: Board) {
    let transport = &context.transport;
    let mut rejections = BTreeMap::<String, (Instant, String)>::new();
    loop {
        tokio::time::sleep(HANDSHAKE_INTERVAL).await;
        let Some(raft) = context.started() else { continue };
        let mut others = raft.roster().members;
        let deadline = clock::now() + HANDSHAKE_INTERVAL;
        others.remove(&raft.id());
        let connect = |Member { name, peer_addr, .. }| async move {
            (name, transport.ask_anybody(&peer_addr, Channel::Control, PROBE_REQUEST.into(), deadline).await.err())
        };
        for (name, error) in join_all(others.into_values().map(connect)).await {
            let Some(error) = error else {
                rejections.remove(&name);
                continue;
            };
            rejections.extend(error.certificate_rejection().map(|reason| (name, (clock::now(), reason.to_owned()))));
        }
        rejections.retain(|_, (at, _)| at.elapsed() < REJECTION_KEPT);
        let found = rejections
            .iter()
            .map(|(name, (_, reason))| (name.clone(), rejected(format!("new connections to {name} fail: {reason}"))));
        board.update(AlarmSource::Handshakes, found.collect());
    }
}

fn rejected(detail: String) -> Cause {
    let action = "restart no member until --tls-ca on every node has the CAs of all members' certificates; see \
        docs/runbooks.md#a-certificate-is-rejected";
    Cause { name: AlarmName::CertificateRejected, since: None, detail, action }
}

/// One cause per kind of certificate, which lists all files that must be replaced.
fn causes(expiries: Vec<FileExpiry>, now: WallTime) -> Causes {
    let mut details = BTreeMap::<&str, Vec<String>>::new();
    for FileExpiry { expiry, file } in expiries.into_iter().filter(|file| file.expiry.is_soon(now)) {
        let subject = expiry.link.name();
        let verb = if expiry.at < now.get() / 1_000 { "expired" } else { "expires" };
        let time = rfc3339_seconds(expiry.at);
        let detail = format!("the {subject} certificate in {} {verb} at {time}", file.display());
        details.entry(subject).or_default().push(detail);
    }
    let cause = |details: Vec<String>| Cause {
        name: AlarmName::CertificateExpiring,
        since: None,
        detail: details.join("; "),
        action: "replace the certificate before new connections fail; the node loads new files within ten seconds, or on SIGHUP",
    };
    details.into_iter().map(|(subject, details)| (subject.to_owned(), cause(details))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tls::{ChainLink, Expiry};

    #[test]
    fn the_certificate_alarm_starts_two_weeks_before_expiry_and_names_the_file() {
        const DAY: u64 = 24 * 60 * 60;
        let details = |link: ChainLink, day: u64| {
            let file = if link == ChainLink::Root { "ca.crt" } else { "n1.crt" };
            let expiry = FileExpiry { expiry: Expiry { at: 20 * DAY, link }, file: file.into() };
            let found = causes(vec![expiry], WallTime::new(day * DAY * 1_000));
            found.into_iter().map(|(_, cause)| cause.detail).collect::<Vec<_>>()
        };
        assert_eq!(details(ChainLink::Node, 6), [""; 0]);
        assert_eq!(details(ChainLink::Node, 7), ["the node certificate in n1.crt expires at 1970-01-21T00:00:00Z"]);
        assert_eq!(details(ChainLink::Root, 21), ["the root certificate in ca.crt expired at 1970-01-21T00:00:00Z"]);
    }
}
