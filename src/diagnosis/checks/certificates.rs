//! The warnings of `doctor` about certificates that expire soon.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::backup::plan::rfc3339;
use crate::diagnosis::report::{MemberReport, Warning};
use crate::types::WallTime;

/// Earlier than the alarm, because `doctor` is run only now and then.
const WARNING_TIME: Duration = Duration::from_hours(30 * 24);

pub(super) fn warnings(reports: &BTreeMap<u64, MemberReport>) -> Vec<Warning> {
    let renew = "run 'quorate init CLUSTER --renew', or see docs/operate/tls.md#renewing-a-certificate";
    let node = warning(reports, "certificate", |report| report.expiry.node, renew);
    let ca = warning(reports, "CA", |report| report.expiry.ca, "see docs/operate/tls.md#rotating-the-ca");
    node.into_iter().chain(ca).collect()
}

/// One warning for all members on which this kind of certificate expires soon.
fn warning(
    reports: &BTreeMap<u64, MemberReport>,
    kind: &str,
    expiry: impl Fn(&MemberReport) -> Option<WallTime>,
    remedy: &str,
) -> Option<Warning> {
    let describe = |report: &MemberReport| {
        let at = expiry(report)?;
        let left = Duration::from_millis(at.get()).saturating_sub(report.local_time);
        let verb = if left.is_zero() { "expired" } else { "expires" };
        (left < WARNING_TIME).then(|| format!("the {kind} of {} {verb} at {}", report.status.name, rfc3339(at)))
    };
    let found: Vec<String> = reports.values().filter_map(describe).collect();
    (!found.is_empty())
        .then(|| Warning { code: "certificate_expiring", text: format!("{}; {remedy}", found.join(", ")) })
}
