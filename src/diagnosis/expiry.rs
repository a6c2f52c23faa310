//! When a member's certificates expire, read from its metrics.

use serde::Serialize;

use crate::types::WallTime;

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
