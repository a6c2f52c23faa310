//! The warnings of `doctor` about an unfinished production setup: backups, their retention, and advertised URLs.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use crate::diagnosis::report::{MemberReport, Warning};
use crate::types::HostPort;
use crate::wire::{BackupsReply, ClusterReply, MemberInfo};

/// `reports` are keyed by the URL at which the node responded. `backups` is absent if it could not be read.
pub(super) fn warnings(
    cluster: &ClusterReply,
    reports: &BTreeMap<String, MemberReport>,
    backups: Option<&BackupsReply>,
) -> Vec<Warning> {
    let own = || reports.iter().filter(|(_, report)| report.status.cluster_id == cluster.cluster_id);
    let has_tls = |id: u64| own().any(|(url, report)| report.status.id == id && serves_tls(url, report));
    let mut warnings: Vec<Warning> =
        cluster.members.iter().filter(|member| has_tls(member.id)).filter_map(plaintext_url).collect();
    let settings: Vec<_> = own().filter_map(|(_, report)| report.settings.as_ref()).collect();
    // Without the settings, a target in a configuration file could be missed.
    if settings.is_empty() {
        return warnings;
    }
    warnings.extend(unknown_archives(backups));
    let Some(BackupsReply { backups: targets }) = backups else { return warnings };
    let configured = settings.iter().filter_map(|report| report.settings.get("backup")?.as_array()).flatten();
    let mut blocks: Vec<(&str, &Value)> =
        configured.filter_map(|block| Some((block["name"].as_str()?, block))).collect();
    blocks.extend(targets.iter().filter_map(|target| Some((target.name.as_str(), target.declared.as_ref()?))));
    let is_production =
        cluster.members.iter().any(|member| is_remote(&member.peer_addr) || is_remote(&member.client_url));
    if is_production && targets.is_empty() && blocks.is_empty() {
        let text =
            "the cluster has no backup target, so losing its disks loses all data; see 'quorate backup add --help'";
        warnings.push(Warning::new("no_backup", text.to_owned()));
    }
    let unlimited: BTreeSet<&str> =
        blocks.into_iter().filter(|(_, block)| block["keep"].is_null()).map(|(name, _)| name).collect();
    warnings.extend(unlimited.into_iter().map(no_retention));
    warnings
}

fn no_retention(name: &str) -> Warning {
    let text = format!(
        "the backup target {name} has no retention, so its archive grows without limit; run 'quorate backup set {name} \
         keep.window=7d', or set keep.window in its [[backup]] block"
    );
    Warning::new("no_retention", text)
}

/// Warns where the state of the archives could not be read, so that "no warnings" does not vouch for them.
fn unknown_archives(backups: Option<&BackupsReply>) -> Vec<Warning> {
    let warning = |text: String| Warning::new("backup_unknown", format!("{text}; see 'quorate backup status'"));
    let Some(reply) = backups else {
        return vec![warning("the backup targets could not be read, so they were not checked".to_owned())];
    };
    let failing = reply.backups.iter().filter(|target| target.active.is_none() && !target.troubles.is_empty());
    let text = |name: &str| format!("no node can use the backup target {name}, so the state of its archive is unknown");
    failing.map(|target| warning(text(&target.name))).collect()
}

/// Whether an address or URL is known, and is not on loopback.
fn is_remote(address: &str) -> bool {
    let address = address.split_once("://").map_or(address, |(_, rest)| rest);
    !address.is_empty() && !HostPort::names_loopback(address)
}

fn serves_tls(url: &str, report: &MemberReport) -> bool {
    let Some(reply) = &report.settings else { return url.starts_with("https:") };
    reply.settings.get("tls_cert").is_some_and(Value::is_string)
        || reply.settings.get("tls_auto") == Some(&Value::Bool(true))
}

fn plaintext_url(member: &MemberInfo) -> Option<Warning> {
    let name = &member.name;
    let address = member.client_url.strip_prefix("http://")?;
    let text = format!(
        "{name} serves TLS, but advertises http://{address} to clients; correct its advertise_client_url, and run \
         'quorate member set {name} --client-url https://{address}'"
    );
    Some(Warning::new("plaintext_client_url", text))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn archives_that_could_not_be_read_cause_a_warning() {
        let count = |active: Option<u64>, troubles: &Value| {
            let reply = json!({"backups": [{
                "name": "main", "url": "s3://bucket", "encrypted": true, "durable": true, "active": active,
                "candidates": [1, 2], "full_under_way": false, "objects": 0, "bytes": 0, "troubles": troubles,
                "origin": "api", "errors": 0,
            }]});
            let reply: BackupsReply = serde_json::from_value(reply).unwrap();
            unknown_archives(Some(&reply)).len()
        };
        let troubles = json!([{"node": 1, "since_unix_ms": 1, "error": "timeout"}]);
        assert_eq!(count(None, &troubles), 1);
        assert_eq!(count(Some(2), &troubles), 0, "another node archives");
        assert_eq!(count(None, &json!([])), 0, "the target is new");
        assert_eq!(unknown_archives(None)[0].code, "backup_unknown");
    }
}
