//! The alarm for a certificate that expires soon: the node's own, an intermediate, or the root.
//!
//! It ends once the node has loaded a chain that lasts longer. Certificates of clients are not checked.

use std::time::{Duration, UNIX_EPOCH};

use super::cause::{Cause, Causes};
use super::{AlarmSource, Board, INTERVAL};
use crate::clock;
use crate::node::tasks::Tasks;
use crate::tls::{ChainLink, Expiry, NodeTls, TlsFiles};
use crate::types::WallTime;

/// Spawns the task that raises and clears the alarm `certificate_expiring`.
pub(in crate::node) fn spawn(tasks: &Tasks, board: Board, tls: NodeTls) {
    let stopping = tasks.stopping().clone();
    tasks.spawn(async move {
        while !stopping.is_cancelled() {
            board.update(AlarmSource::Certificates, causes(tls.expiry(), tls.files(), clock::wall()));
            stopping.run_until_cancelled(tokio::time::sleep(INTERVAL)).await;
        }
    });
}

fn causes(expiry: Expiry, files: &TlsFiles, now: WallTime) -> Causes {
    if !expiry.is_soon(now) {
        return Causes::new();
    }
    let (subject, file) = match expiry.link {
        ChainLink::Node => ("node", &files.certificate),
        ChainLink::Intermediate => ("intermediate", &files.certificate),
        ChainLink::Root => ("root", &files.authority),
    };
    let verb = if expiry.at < now.get() / 1_000 { "expired" } else { "expires" };
    let time = humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_secs(expiry.at));
    let cause = Cause {
        name: "certificate_expiring",
        since: None,
        detail: format!("the {subject} certificate in {} {verb} at {time}", file.display()),
        action: "replace the certificate before new connections fail; the node loads new files within ten seconds, or on SIGHUP",
    };
    vec![(subject.to_owned(), cause)]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_alarm_is_active_from_two_weeks_before_expiry_and_names_the_file() {
        const DAY: u64 = 24 * 60 * 60;
        let files =
            TlsFiles { certificate: "n1.crt".into(), key: "n1.key".into(), authority: "ca.crt".into(), clients: None };
        let details = |link, day: u64| {
            let found = causes(Expiry { at: 20 * DAY, link }, &files, WallTime::new(day * DAY * 1_000));
            found.into_iter().map(|(_, cause)| cause.detail).collect::<Vec<_>>()
        };
        assert_eq!(details(ChainLink::Node, 6), [""; 0]);
        assert_eq!(details(ChainLink::Node, 7), ["the node certificate in n1.crt expires at 1970-01-21T00:00:00Z"]);
        assert_eq!(details(ChainLink::Root, 21), ["the root certificate in ca.crt expired at 1970-01-21T00:00:00Z"]);
    }
}
