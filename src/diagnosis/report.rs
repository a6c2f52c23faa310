//! What a member reports to `doctor`, and the diagnosis that results. The diagnosis is also its JSON output.

use std::time::Duration;

use serde::Serialize;

use crate::types::WallTime;
use crate::wire::{CopiedCounts, SettingsReply, StatusReply, Timers};

/// The status that a member reported, and when.
pub(super) struct MemberReport {
    pub(super) status: StatusReply,
    /// `None` without the admin permission.
    pub(super) settings: Option<SettingsReply>,
    pub(super) expiry: CertificateExpiry,
    /// This machine's time since the Unix epoch, halfway between the request and the response.
    pub(super) local_time: Duration,
    /// Half the request's duration, which bounds the error of the clock offset.
    pub(super) clock_error: Duration,
}

/// The state of the cluster, as far as its members reported it.
#[derive(Debug, Serialize)]
pub(crate) struct Diagnosis {
    pub(crate) cluster_id: u64,
    pub(crate) term: u64,
    pub(crate) leader: Option<u64>,
    pub(crate) members: Vec<MemberDiagnosis>,
    /// Round-trip times in milliseconds: a row for each member that measures, in the order of `members`.
    pub(crate) rtt_ms: Vec<Vec<Option<f64>>>,
    /// The Raft timers, if all members that responded use the same ones.
    pub(crate) timers: Option<Timers>,
    /// The status of the witness, as a sentence.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) witness: Option<String>,
    /// The mirrors that were checked as standbys.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) mirrors: Vec<MirrorDiagnosis>,
    pub(crate) warnings: Vec<Warning>,
}

/// Whether a mirror copies users.
#[derive(Debug, Serialize)]
pub(crate) struct MirrorDiagnosis {
    pub(crate) name: String,
    /// `null` unless it does.
    pub(crate) copied: Option<CopiedCounts>,
    /// The same as a sentence.
    #[serde(skip)]
    pub(crate) summary: String,
}

/// The diagnosis of one member.
#[derive(Debug, Serialize)]
pub(crate) struct MemberDiagnosis {
    pub(crate) id: u64,
    pub(crate) name: String,
    pub(crate) role: &'static str,
    pub(crate) zone: String,
    /// Whether the member responded.
    pub(crate) answers: bool,
    pub(crate) version: Option<String>,
    pub(crate) fsync_ms: Option<f64>,
    /// The member's clock minus this machine's, and the margin of error.
    pub(crate) clock_offset_ms: Option<f64>,
    pub(crate) clock_error_ms: Option<f64>,
    /// How long a write takes if this member leads; `null` for learners and where too little is known.
    pub(crate) commit_ms: Option<f64>,
    #[serde(flatten)]
    pub(crate) expiry: CertificateExpiry,
}

/// A problem that needs the operator's attention.
#[derive(Debug, PartialEq, Eq, Serialize)]
pub(crate) struct Warning {
    /// A stable identifier for scripts.
    pub(crate) code: String,
    /// The message for the operator.
    pub(crate) text: String,
    /// The name of the active alarm that reports this problem, if there is one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) alarm: Option<String>,
}

impl Warning {
    pub(super) fn new(code: &str, text: String) -> Self {
        Self { code: code.to_owned(), text, alarm: None }
    }
}

/// A certificate that is generated at each start reports this time, the end of the year 9999.
const NEVER_SECONDS: u64 = 253_402_300_799;

/// Each is `None` without TLS, and if it is unknown.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
pub(crate) struct CertificateExpiry {
    /// The earliest of the member's own certificates.
    #[serde(rename = "certificate_expires_unix_ms")]
    pub(crate) node: Option<WallTime>,
    /// The earliest of the CA certificates that they lead to.
    #[serde(rename = "ca_expires_unix_ms")]
    pub(crate) ca: Option<WallTime>,
}

impl CertificateExpiry {
    pub(super) fn from_metrics(metrics: &str) -> Self {
        let of = |link: &str| {
            let series = format!("quorate_certificate_chain_expires_timestamp_seconds{{link=\"{link}\"}} ");
            let seconds = metrics.lines().find_map(|line| line.strip_prefix(&series)?.trim().parse::<u64>().ok())?;
            (seconds < NEVER_SECONDS).then(|| WallTime::new(seconds * 1_000))
        };
        Self { node: of("node"), ca: of("ca") }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expiries_are_read_from_the_metrics() {
        let read = |metrics: &str| {
            let CertificateExpiry { node, ca } = CertificateExpiry::from_metrics(metrics);
            [node, ca].map(|time| time.map(WallTime::get))
        };
        let links = "quorate_certificate_chain_expires_timestamp_seconds{link=\"ca\"} 5\n\
                     quorate_certificate_chain_expires_timestamp_seconds{link=\"node\"} 7\n";
        assert_eq!(read(links), [Some(7_000), Some(5_000)]);
        assert_eq!(read(&links.replace(" 7", " 253402300799")), [None, Some(5_000)]);
    }
}
