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
        let time = |series: &str| {
            let seconds = metrics.lines().find_map(|line| line.strip_prefix(series)?.trim().parse::<u64>().ok())?;
            (seconds < NEVER_SECONDS).then(|| WallTime::new(seconds * 1_000))
        };
        let of = |link: &str| time(&format!("quorate_certificate_chain_expires_timestamp_seconds{{link=\"{link}\"}} "));
        // An earlier release reports only the earliest time of the whole chain.
        Self { node: of("node").or_else(|| time("quorate_certificate_expires_timestamp_seconds ")), ca: of("ca") }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expiries_are_read_from_the_metrics_of_this_and_earlier_releases() {
        let read = |metrics: &str| {
            let CertificateExpiry { node, ca } = CertificateExpiry::from_metrics(metrics);
            [node, ca].map(|time| time.map(WallTime::get))
        };
        let earliest = "quorate_certificate_expires_timestamp_seconds 5\n";
        let links = "quorate_certificate_chain_expires_timestamp_seconds{link=\"ca\"} 5\n\
                     quorate_certificate_chain_expires_timestamp_seconds{link=\"node\"} 7\n";
        assert_eq!(read(&format!("{earliest}{links}")), [Some(7_000), Some(5_000)]);
        assert_eq!(read(earliest), [Some(5_000), None]);
        assert_eq!(read("quorate_certificate_expires_timestamp_seconds 253402300799\n"), [None, None]);
    }
}
