//! Reads from an archive's manifests its restorable windows: the ranges in which point-in-time recovery is possible.
//!
//! The target's archiver thread reads them, so the serving thread neither waits for the store nor parses manifests. The
//! catalogue is kept for a while, so that a repeated request reads only the new manifests.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::sync::oneshot;

use super::Archiving;
use super::target::BackupTarget;
use super::window_requests::{ArchivePoint, ArchiveWindows};
use crate::backup::format::catalogue::Catalogue;
use crate::backup::format::layout::{cluster_name, is_encrypted};
use crate::backup::format::manifest::Object;
use crate::backup::format::marker::{self, MarkerError};
use crate::backup::restore::plan::{self, PointInfo};
use crate::backup::store::repository::Repository;
use crate::backup::store::target::Options;
use crate::clock::Instant;
use crate::types::{ClusterId, redact_urls};

/// The most windows, and the most full snapshots, that are reported.
const LISTED_MAX: usize = 1_000;

/// The most requests that wait for one read of the manifests.
const WAITING_MAX: usize = 64;

/// The catalogue is dropped after this time without a request.
const CATALOGUE_KEPT: Duration = Duration::from_mins(5);

/// The store options that a restore may need and that hold no secret, without the provider prefix (such as `aws_`).
const SHOWN_OPTIONS: [&str; 16] = [
    "account_name",
    "allow_http",
    "base_url",
    "default_region",
    "endpoint",
    "endpoint_url",
    "endpoint_url_s3",
    "region",
    "request_payer",
    "s3_express",
    "skip_signature",
    "storage_account",
    "storage_account_name",
    "use_emulator",
    "use_fabric_endpoint",
    "virtual_hosted_style_request",
];

fn shown_options(options: &Options) -> BTreeMap<String, String> {
    let is_shown = |name: &str| {
        let name = name.to_ascii_lowercase();
        let bare = ["aws_", "azure_", "google_"].iter().find_map(|cloud| name.strip_prefix(cloud));
        SHOWN_OPTIONS.contains(&bare.unwrap_or(&name))
    };
    options.iter().filter(|(name, _)| is_shown(name)).map(|(name, value)| (name.clone(), redact_urls(value))).collect()
}

fn summarize(target: &BackupTarget, options: &Options, catalogue: &Catalogue) -> ArchiveWindows {
    let point = |point: PointInfo| ArchivePoint {
        index: point.index.get(),
        revision: point.revision.map(|revision| revision.get()),
        time_unix_ms: point.at.map(|at| at.get()),
    };
    let full = |full: &&Object| {
        let revision = full.state.map(|state| state.revision);
        let time_unix_ms = full.times.map(|(at, _)| at);
        (ArchivePoint { index: full.last.index, revision, time_unix_ms }, full.bytes)
    };
    let windows = plan::windows(catalogue);
    let fulls = catalogue.fulls();
    let newest_windows = &windows[windows.len().saturating_sub(LISTED_MAX)..];
    ArchiveWindows {
        url: target.url.clone(),
        cluster: cluster_name(catalogue.cluster()),
        encrypted: catalogue.objects().any(|object| is_encrypted(&object.name)),
        store_options: shown_options(options),
        windows: newest_windows.iter().map(|window| (point(window.from), point(window.to))).collect(),
        fulls: fulls[fulls.len().saturating_sub(LISTED_MAX)..].iter().map(full).collect(),
        truncated: windows.len().max(fulls.len()) > LISTED_MAX,
    }
}

/// Updates the `known` catalogue with the new manifests if possible, and otherwise reads all manifests.
async fn current(known: Option<Catalogue>, repository: &Repository, id: ClusterId) -> Result<Catalogue, String> {
    if let Some(mut known) = known
        && known.head().is_some()
        && known.refresh(repository).await.is_ok()
    {
        return Ok(known);
    }
    // A directory whose disk is not mounted would read as an empty archive.
    marker::check(repository).await.map_err(|error| match error {
        MarkerError::Empty { url } => format!("{url} is missing or empty; check that its disk is mounted"),
        error => error.to_string(),
    })?;
    Catalogue::read(repository, id).await.map_err(|error| error.to_string())
}

/// Answers requests for a target's restorable windows until this future is dropped.
pub(super) async fn serve(target: &BackupTarget, cluster: ClusterId, repository: &Repository, options: &Options) {
    let requests = &target.window_requests;
    let mut known = None;
    loop {
        if known.is_none() {
            requests.arrived.notified().await;
        } else if tokio::time::timeout(CATALOGUE_KEPT, requests.arrived.notified()).await.is_err() {
            known = None;
            continue;
        }
        // A request that arrives during this read waits for the next, because its caller may expect newer manifests.
        let waiting = std::mem::take(&mut *requests.waiting.lock());
        let read = current(known.take(), repository, cluster).await;
        let result = read.as_ref().map(|read| summarize(target, options, read)).map_err(Clone::clone);
        known = read.ok();
        for request in waiting {
            let _ = request.send(result.clone());
        }
    }
}

impl Archiving {
    /// The windows of a target's archive as this node reads them, or the reason why it can't.
    pub(in crate::node) async fn windows(&self, name: &str, deadline: Instant) -> Result<ArchiveWindows, String> {
        let target = self.list().iter().find(|target| target.settings.name == name).cloned();
        let target = target.ok_or("the node does not have this backup target")?;
        if let Some(why) = target.open_error() {
            return Err(why);
        }
        let (request, response) = oneshot::channel();
        {
            let mut waiting = target.window_requests.waiting.lock();
            waiting.retain(|request| !request.is_closed());
            if waiting.len() >= WAITING_MAX {
                return Err("too many requests are waiting for the object store".to_owned());
            }
            waiting.push(request);
        }
        target.window_requests.arrived.notify_one();
        match tokio::time::timeout_at(deadline, response).await {
            Ok(Ok(result)) => result,
            Ok(Err(_)) => Err("the backup target is being reopened".to_owned()),
            Err(_) => Err("the object store did not respond in time".to_owned()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_options_that_hold_no_secret_are_shown() {
        let given = [
            ("aws_region", "eu-central-1"),
            ("AWS_ENDPOINT", "https://ada:hunter2@minio.test:9000"),
            ("aws_secret_access_key", "hunter2"),
            ("azure_storage_account_key", "hunter2"),
            ("google_service_account_key", "hunter2"),
            ("unknown", "hunter2"),
        ];
        let shown =
            shown_options(&given.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect());
        assert_eq!(shown.keys().collect::<Vec<_>>(), ["AWS_ENDPOINT", "aws_region"]);
        assert!(shown["AWS_ENDPOINT"].contains("minio.test") && !format!("{shown:?}").contains("hunter2"), "{shown:?}");
    }
}
