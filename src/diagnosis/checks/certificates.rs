//! The warnings of `doctor` about certificates that expire soon.

use std::collections::BTreeMap;
use std::time::Duration;

use super::alarms::UnreportedAlarms;
use crate::diagnosis::expiry::CertificateExpiry;
use crate::diagnosis::report::{MemberReport, Warning};
use crate::tls::ChainLink;
use crate::types::units::rfc3339;
use crate::types::{AlarmName, WallTime};
use crate::wire::AlarmInfo;

/// Earlier than the alarm, because `doctor` is run only now and then.
const WARNING_TIME: Duration = Duration::from_hours(30 * 24);

/// The certificates that share one warning.
struct CertificateKind {
    name: &'static str,
    expiry: fn(CertificateExpiry) -> Option<WallTime>,
    /// The subjects of the alarm for them.
    links: &'static [ChainLink],
    remedy: &'static str,
}

const CERTIFICATE_KINDS: [CertificateKind; 2] = [
    CertificateKind {
        name: "certificate",
        expiry: |expiry| expiry.node,
        links: &[ChainLink::Node],
        remedy: "run 'quorate init CLUSTER --renew', or see docs/operate/tls.md#renewing-a-certificate",
    },
    CertificateKind {
        name: "CA",
        expiry: |expiry| expiry.ca,
        links: &[ChainLink::Intermediate, ChainLink::Root],
        remedy: "see docs/operate/tls.md#rotating-the-ca",
    },
];

pub(super) fn certificate_warnings(
    reports: &BTreeMap<u64, MemberReport>,
    alarms: &mut UnreportedAlarms<'_>,
) -> Vec<Warning> {
    CERTIFICATE_KINDS.iter().filter_map(|kind| certificate_warning(reports, kind, alarms)).collect()
}

/// One warning for all members on which this kind of certificate expires soon.
fn certificate_warning(
    reports: &BTreeMap<u64, MemberReport>,
    kind: &CertificateKind,
    alarms: &mut UnreportedAlarms<'_>,
) -> Option<Warning> {
    let describe = |report: &MemberReport| {
        let at = (kind.expiry)(report.expiry)?;
        let left = Duration::from_millis(at.get()).saturating_sub(report.local_time);
        let verb = if left.is_zero() { "expired" } else { "expires" };
        (left < WARNING_TIME).then(|| format!("the {} of {} {verb} at {}", kind.name, report.status.name, rfc3339(at)))
    };
    let found: Vec<String> = reports.values().filter_map(describe).collect();
    if found.is_empty() {
        return None;
    }
    let is_same = |alarm: &AlarmInfo| {
        let is_listed = reports.get(&alarm.node_id).and_then(describe).is_some();
        is_listed && kind.links.iter().any(|link| link.name() == alarm.subject)
    };
    let name = AlarmName::CertificateExpiring;
    Some(alarms.merge(Warning::new(name.as_str(), format!("{}; {}", found.join(", "), kind.remedy)), name, is_same))
}
