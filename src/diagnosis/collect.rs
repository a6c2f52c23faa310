//! Asks the cluster for what a diagnosis needs. Each member is asked directly, at an endpoint or at its advertised URL.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;

use super::checks;
use super::report::{CertificateExpiry, Diagnosis, MemberReport, MirrorDiagnosis, Warning};
use crate::client::{Client, Error};
use crate::clock;
use crate::node::StandbyWarning;
use crate::wire::{AlarmInfo, ClusterReply};

/// Diagnoses the cluster that `client` reaches. `connect` returns a client that tries one URL once.
pub(crate) async fn examine<E: From<Error>>(
    client: &Client,
    endpoints: &[String],
    connect: impl Fn(&str) -> Result<Client, E>,
) -> Result<Diagnosis, E> {
    let overview = client.cluster_overview().await?.value;
    let reports = collect_reports(&overview.cluster, endpoints, connect).await?;
    // Only an administrator gets settings. Another user's request for the backups would be denied and audited.
    let is_admin =
        |report: &MemberReport| report.status.cluster_id == overview.cluster.cluster_id && report.settings.is_some();
    let is_admin = reports.values().any(is_admin);
    let backups = if is_admin { Box::pin(client.backups()).await.ok() } else { None };
    let relayed = relayed_alarms(client, &overview.cluster, &reports).await;
    let mut diagnosis = checks::assemble(&overview, reports, backups.as_ref().map(|reply| &reply.value), &relayed);
    if is_admin {
        Box::pin(check_mirrors(client, &mut diagnosis)).await;
    }
    Ok(diagnosis)
}

/// The alarms of all members, if one of them does not respond to this machine. It may still respond to its peers.
///
/// A failure needs no warning of its own, because that member already has one.
async fn relayed_alarms(
    client: &Client,
    cluster: &ClusterReply,
    reports: &BTreeMap<String, MemberReport>,
) -> Vec<AlarmInfo> {
    let responded = responding_members(cluster, reports);
    if cluster.members.iter().all(|member| responded.contains(&member.id)) {
        return Vec::new();
    }
    Box::pin(client.alarms()).await.map(|reply| reply.value.alarms).unwrap_or_default()
}

fn responding_members(cluster: &ClusterReply, reports: &BTreeMap<String, MemberReport>) -> Vec<u64> {
    let of_cluster = reports.values().filter(|report| report.status.cluster_id == cluster.cluster_id);
    of_cluster.map(|report| report.status.id).collect()
}

/// The status of each node that responds at an endpoint or at a member's URL, by that URL.
async fn collect_reports<E>(
    cluster: &ClusterReply,
    endpoints: &[String],
    connect: impl Fn(&str) -> Result<Client, E>,
) -> Result<BTreeMap<String, MemberReport>, E> {
    let mut found = fetch_reports(endpoints.iter(), &connect).await?;
    let responded = responding_members(cluster, &found);
    let missing = cluster.members.iter().filter(|member| !responded.contains(&member.id));
    let urls = missing.map(|member| &member.client_url).filter(|url| !url.is_empty());
    found.extend(fetch_reports(urls, &connect).await?);
    Ok(found)
}

async fn fetch_reports<E>(
    urls: impl Iterator<Item = &String>,
    connect: impl Fn(&str) -> Result<Client, E>,
) -> Result<BTreeMap<String, MemberReport>, E> {
    let clients: Vec<_> = urls.map(|url| connect(url).map(|client| (url, client))).collect::<Result<_, _>>()?;
    let requests = clients.iter().map(|(url, client)| async move {
        // The first request opens the connection, so that the second measures only a round trip.
        client.status().await.ok()?;
        let sent = clock::now();
        let sent_wall = clock::wall();
        let status = client.status().await.ok()?.value;
        let took = sent.elapsed();
        let local_time = Duration::from_millis(sent_wall.get()) + took / 2;
        // A denied request would appear in the audit log.
        let is_admin = client.permissions().await.is_ok_and(|response| response.value.admin);
        let text = if is_admin { client.document("/v1/settings", |_| Ok(())).await.ok() } else { None };
        let settings = text.and_then(|text| serde_json::from_str(&text).ok());
        let metrics = client.document("/metrics", |_| Ok(())).await.unwrap_or_default();
        let expiry = CertificateExpiry::from_metrics(&metrics);
        Some(((*url).clone(), MemberReport { status, settings, expiry, local_time, clock_error: took / 2 }))
    });
    Ok(join_all(requests).await.into_iter().flatten().collect())
}

/// Adds the mirrors and their warnings. Needs the admin permission.
pub(super) async fn check_mirrors(client: &Client, diagnosis: &mut Diagnosis) {
    let unchecked = |text: String| Warning::new(StandbyWarning::UNCHECKED, text);
    let syncs = match client.syncs().await {
        Ok(reply) => reply.value.syncs,
        Err(error) => {
            diagnosis.warnings.push(unchecked(format!("the mirrors could not be listed: {error}")));
            return;
        }
    };
    let names: Vec<String> = syncs.into_iter().filter(|sync| sync.sink.is_none()).map(|sync| sync.name).collect();
    let requests: Vec<_> = names.iter().map(|name| client.standby(name)).collect();
    let results = join_all(requests).await;
    for (name, result) in names.into_iter().zip(results) {
        let reply = match result {
            Ok(reply) => reply,
            Err(error) => {
                let text =
                    format!("whether the applications of the source of {name} could use this cluster is unknown");
                diagnosis.warnings.push(unchecked(format!("{text}: {error}")));
                continue;
            }
        };
        let summary = reply.describe(&name);
        diagnosis.mirrors.push(MirrorDiagnosis { name, copied: reply.copied, summary });
        for warning in reply.warnings {
            let code = StandbyWarning::CODES.into_iter().find(|code| *code == warning.code);
            let warning = Warning::new(code.unwrap_or(StandbyWarning::UNCHECKED), warning.text);
            // Mirrors of one source share their users, and so their warnings.
            if !diagnosis.warnings.contains(&warning) {
                diagnosis.warnings.push(warning);
            }
        }
    }
}
