//! Prometheus metrics for backup targets.
//!
//! An unknown value is omitted, never reported as zero.

use std::fmt;

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::{Registry, Unit};

use super::Archiving;
use super::target::BackupTarget;
use crate::backup::archiver::{ArchiverStatus, EXPOSURE_BUCKETS, UploadStats};
use crate::clock;
use crate::node::scrape::Scrape;
use crate::types::{LogIndex, WallTime};

/// The metric label of a backup target.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(super) struct TargetLabel {
    target: String,
}

/// How long entries existed only on the nodes' disks. One histogram per target.
#[derive(Clone)]
pub(super) struct Exposure(Family<TargetLabel, Histogram, fn() -> Histogram>);

impl Exposure {
    pub(super) fn register(registry: &mut Registry) -> Self {
        let family: Family<TargetLabel, Histogram, fn() -> Histogram> =
            Family::new_with_constructor(|| Histogram::new(EXPOSURE_BUCKETS));
        let help = "Time that the oldest entry of each archived batch existed only on the nodes' disks";
        registry.register_with_unit("backup_exposure", help, Unit::Seconds, family.clone());
        Self(family)
    }

    pub(super) fn of(&self, target: &str) -> Histogram {
        self.0.get_or_create_owned(&TargetLabel { target: target.to_owned() })
    }
}

/// A gauge's name, its help text, and the function that gives its value for a target.
type Gauge = (&'static str, &'static str, fn(&Archiving, &BackupTarget, &ArchiverStatus) -> Option<f64>);

const GAUGES: &[Gauge] = &[
    (
        "backup_rpo_seconds",
        "Recovery point: writes of this many seconds may not be archived yet",
        |archiving, target, _| archiving.rpo(target).map(|behind| behind.as_secs_f64()),
    ),
    ("backup_archived_index", "Index of the last archived log entry", |archiving, target, _| {
        archiving.archived(target).map(|archived| archived.position.index.get() as f64)
    }),
    ("backup_archived_revision", "Highest revision known to be archived", |archiving, target, _| {
        archiving.archived(target).map(|archived| archived.revision.get() as f64)
    }),
    ("backup_active", "1 if this node archives to the target", |_, target, _| {
        Some(f64::from(u8::from(*target.active.borrow())))
    }),
    ("backup_healthy", "1 if this node's last request to the object store succeeded", |_, _, status| {
        Some(f64::from(u8::from(status.healthy)))
    }),
    ("backup_full_timestamp_seconds", "When the newest archived snapshot was taken", |_, _, status| {
        status.full.filter(|full| !clock::is_future(full.at)).map(|full| full.at.get() as f64 / 1e3)
    }),
    ("backup_last_verified_age_seconds", "Time since the last successful verification", |_, target, _| {
        target.health.borrow().as_ref().and_then(|health| health.verified).map(seconds_since)
    }),
    (
        "backup_last_read_age_seconds",
        "Time since the last successful verification that read everything",
        |_, target, _| target.health.borrow().as_ref().and_then(|health| health.read).map(seconds_since),
    ),
    ("backup_last_drill_age_seconds", "Time since the last successful restore drill", |_, target, _| {
        target.health.borrow().as_ref().and_then(|health| health.drilled).map(seconds_since)
    }),
    ("backup_held_entries", "Log entries that this node keeps until they are archived", |archiving, target, _| {
        let applied = archiving.0.peers.raft.applied().borrow().position.map_or(0, |position| position.index.get());
        let needed = archiving.log_archived_until(target).map_or(0, LogIndex::get);
        target.settings.log.then(|| applied.saturating_sub(needed) as f64)
    }),
    ("backup_objects", "Objects in the archive", |_, _, status| status.archived.map(|_| status.objects as f64)),
    ("backup_object_bytes", "Stored size of all objects in the archive", |_, _, status| {
        status.archived.map(|_| status.object_bytes as f64)
    }),
];

fn seconds_since(at: WallTime) -> f64 {
    clock::wall().get().saturating_sub(at.get()) as f64 / 1e3
}

/// A counter's name, its help text, and the function that reads its value from the upload statistics.
type Counter = (&'static str, &'static str, fn(&UploadStats) -> u64);

const COUNTERS: &[Counter] = &[
    ("backup_sent_objects", "Objects that this node uploaded", |sent| sent.objects),
    ("backup_sent_bytes", "Stored size of the objects that this node uploaded", |sent| sent.bytes),
    ("backup_sent_plain_bytes", "Uncompressed size of the objects that this node uploaded", |sent| sent.plain_bytes),
];

pub(super) fn write(scrape: &mut Scrape<'_>, archiving: &Archiving) -> fmt::Result {
    let list = archiving.list();
    let targets: Vec<_> = list.iter().map(|target| (target.settings.name.as_str(), target, target.status())).collect();
    for (metric, help, value) in GAUGES {
        let samples = targets
            .iter()
            .filter_map(|(name, target, status)| Some(([("target", *name)], value(archiving, target, status)?)));
        scrape.gauges(metric, help, samples)?;
    }
    let mut uploads = Vec::new();
    for (name, _, status) in &targets {
        let kinds = [("log", status.sent_log), ("merged", status.sent_merged), ("full", status.sent_full)];
        uploads.extend(kinds.map(|(kind, sent)| ([("target", *name), ("kind", kind)], sent)));
    }
    for (metric, help, value) in COUNTERS {
        scrape.counters(metric, help, uploads.iter().map(|(labels, sent)| (*labels, value(sent))))?;
    }
    let help = "When this node last archived log entries or a full snapshot";
    let successes = uploads.iter().filter(|([_, (_, kind)], _)| *kind != "merged");
    let times = successes.filter_map(|(labels, sent)| Some((*labels, sent.last_at?.get() as f64 / 1e3)));
    scrape.gauges("backup_last_success_timestamp_seconds", help, times)?;
    let errors = targets.iter().map(|(name, _, status)| ([("target", *name)], status.errors));
    scrape.counters("backup_errors", "Failed archiving attempts of this node", errors)
}
