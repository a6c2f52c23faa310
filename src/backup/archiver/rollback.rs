//! Detects a cluster that runs on older data than its archive, as after a data directory was restored from a copy.
//!
//! Such a cluster reuses archived indexes, and often their terms too. Archiving on would splice two histories, and
//! report new writes as off-site although the archive has other writes in their place.
//!
//! State hashes are not compared, because an archived hash may be wrong while the log is right.

use std::io;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;

use super::LogSource;
use crate::backup::format::catalogue::Catalogue;
use crate::backup::format::manifest::Object;
use crate::backup::restore::point_in_time;
use crate::types::{LogPosition, Revision, WallTime};
use crate::{clock, host};

/// How the error of a rolled-back cluster begins. A file without these words is corrupt.
const ROLLED_BACK: &str = "the cluster's data was rolled back to an earlier copy";

/// How that error ends once the revisions are skipped, or if it has appeared while the node was running.
const SKIPPED: &str = "; later revisions skip the lost ones";
const OR_CLONE: &str = "; or a clone of a member has written to the archive";

/// How much of the log is read at a time.
const READ_BYTES: u64 = 1 << 20;

/// Keeps a finding while the archive ends with the same object, because new writes and log purges erase the evidence.
#[derive(Default)]
pub(super) struct RollbackCheck {
    /// The name of that object, a line feed, and the error message.
    finding: Mutex<Option<String>>,
    /// Whether the cluster has agreed with the archive since the target was opened.
    has_passed: AtomicBool,
    /// The folder and the name of the file that keeps the finding across restarts.
    pub(super) file: Option<(PathBuf, String)>,
}

impl RollbackCheck {
    /// The error message if the archive has entries that the cluster lacks. If this node lags behind the archive, it
    /// waits for a quorum. A cluster that has started on an older copy then skips the revisions that it has lost.
    pub(super) async fn run(&self, source: &impl LogSource, chain: &Catalogue) -> Option<String> {
        let Some(last) = chain.objects().max_by_key(|object| object.last.index) else {
            self.has_passed.store(true, Ordering::Relaxed);
            return None;
        };
        let heading = format!("{}\n", last.name);
        let recorded = match self.load().await {
            Ok(recorded) => recorded,
            Err(message) => return Some(message),
        };
        let recorded = recorded.as_deref().and_then(|finding| finding.strip_prefix(&heading));
        let mut message = match recorded {
            Some(message) => message.to_owned(),
            None => {
                let found = detect(source, chain, last.last.index).await;
                let has_passed = self.has_passed.fetch_or(found.is_none(), Ordering::Relaxed);
                // A skip would stop the mirrors of a cluster that has lost nothing.
                let message = found? + if has_passed { OR_CLONE } else { "" };
                self.save(format!("{heading}{message}")).await;
                message
            }
        };
        if !message.ends_with(OR_CLONE) && !message.ends_with(SKIPPED) {
            let archived = chain.objects().filter_map(|object| object.state).map(|state| state.revision).max();
            // A skip that this node has begun may have been interrupted, so it goes on to the present.
            let written =
                chain.objects().filter_map(|object| Some(object.times?.1)).max().filter(|_| recorded.is_none());
            let written = written.map(WallTime::new).filter(|at| !clock::is_future(*at)).unwrap_or_else(clock::wall);
            if source.skip_lost_revisions(Revision::new(archived.unwrap_or_default()), written).await {
                message += SKIPPED;
                self.save(format!("{heading}{message}")).await;
            }
        }
        Some(message)
    }

    /// An unreadable file is an error, because it may be the only evidence of a rollback.
    async fn load(&self) -> Result<Option<String>, String> {
        let kept = self.finding.lock().clone();
        let Some((folder, name)) = self.file.as_ref().filter(|_| kept.is_none()) else { return Ok(kept) };
        let path = folder.join(name);
        let shown = folder.join(name);
        let why = match host::blocking(move || std::fs::read_to_string(path)).await {
            Ok(Ok(finding))
                if finding.split_once('\n').is_some_and(|(_, message)| message.starts_with(ROLLED_BACK)) =>
            {
                return Ok(Some(finding));
            }
            Ok(Err(error)) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Ok(Ok(_)) => "it is corrupt".to_owned(),
            Ok(Err(error)) => error.to_string(),
            Err(error) => error.to_string(),
        };
        Err(format!(
            "{ROLLED_BACK}, according to {}, which can't be read ({why}); make it readable, or delete it if the archive \
             has been replaced since",
            shown.display()
        ))
    }

    async fn save(&self, finding: String) {
        *self.finding.lock() = Some(finding.clone());
        let Some((folder, name)) = self.file.clone() else { return };
        if let Ok(Err(error)) = host::blocking(move || host::replace_file(&folder, &name, finding.as_bytes())).await {
            tracing::warn!(%error, "can't record the rollback; archiving may resume after a restart");
        }
    }
}

/// The error message if the archive, which ends at entry `end`, contradicts the cluster.
pub(super) async fn detect(source: &impl LogSource, chain: &Catalogue, end: u64) -> Option<String> {
    let applied = || source.reached().map(|reached| reached.position.index.get());
    if applied() < Some(end) && source.catch_up().await && applied()? < end {
        return Some(format!("{ROLLED_BACK}: the archive reaches entry {end}, which the cluster lacks"));
    }
    let segment = chain.segments().into_iter().rfind(|segment| segment.times.is_some())?;
    let index = segment.last.index;
    differs(source, segment)
        .await?
        .then(|| format!("{ROLLED_BACK}: the archived log up to entry {index} differs from the cluster's"))
}

/// Whether the node's log contradicts a segment; `None` if its entries are purged or unreadable. Only the manifest is
/// compared, because a node can't decrypt its archive.
async fn differs(source: &impl LogSource, segment: &Object) -> Option<bool> {
    let last = LogPosition::from(segment.last);
    let (_, latest) = segment.times?;
    let starts = segment.previous.map(LogPosition::from).into_iter().chain(source.log_begins_behind());
    let mut after = starts.max_by_key(|position| position.index);
    let mut proposed_at = None;
    while after.is_none_or(|after| after.index < last.index) {
        let entries = source.entries(after, last.index, READ_BYTES).await.ok()?;
        after = Some(entries.last()?.position);
        proposed_at = entries.iter().rev().find_map(point_in_time::proposed_at).or(proposed_at);
    }
    let own = after.filter(|own| own.index == last.index)?;
    Some(own != last || proposed_at.is_some_and(|at| at.get() > latest))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_record_of_a_rollback_that_cannot_be_read_does_not_count_as_absent() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("main.rolled-back");
        let check = RollbackCheck { file: Some((folder.path().into(), "main.rolled-back".into())), ..<_>::default() };
        assert_eq!(check.load().await, Ok(None));
        let finding = format!("object\n{ROLLED_BACK}: why");
        std::fs::write(&path, &finding).unwrap();
        assert_eq!(check.load().await, Ok(Some(finding)));
        for corrupt in [&b""[..], b"object\n", b"\xFF"] {
            std::fs::write(&path, corrupt).unwrap();
            assert!(check.load().await.unwrap_err().contains("main.rolled-back, which can't be read"));
        }
        std::fs::remove_file(&path).unwrap();
        std::fs::create_dir(&path).unwrap();
        assert!(check.load().await.unwrap_err().starts_with(ROLLED_BACK));
    }
}
