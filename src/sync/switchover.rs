//! The switchover of a mirror, and its rollback.
//!
//! 1. The mirror compares all keys and catches up, while the source still accepts writes.
//! 2. It *fences* the source: it adds the reverse mirror there, paused, which makes the keys read-only. If the mirror
//!    copies users, so does the reverse mirror, which makes the source's users read-only too.
//! 3. It applies the last changes.
//! 4. It resumes the reverse mirror. This is the commit point.
//! 5. It removes itself, and clients write here.
//!
//! A rollback removes the reverse mirror only if that is still paused. The source's log therefore decides between commit and rollback,
//! and the two sides are never both writable. Every round reads the phase from the source, so that a new leader, or a round after a
//! lost response, continues correctly.
//!
//! An operator may resume the reverse mirror before step 3 is done. So the reverse mirror copies nothing until step 5,
//! and a mirror that finds it resumed still applies the last changes.

use super::runner::{COMMAND_TIMEOUT, Interrupt, SyncRunner};
use super::source::Source;
use crate::client::{Error, SyncAction};
use crate::clock;
use crate::host::tasks::Task;
use crate::node::Node;
use crate::state::{Mirror, MirrorChange, MirrorProgress};
use crate::types::{Name, Revision};
use crate::wire::{Code, SyncDeclaration, SyncInfo, SyncPart, SyncState};

/// After this many failed rounds the switchover is rolled back. A round retries transient errors itself.
const FAILURES_MAX: u32 = 3;

/// What this leader knows about the switchover that it runs.
#[derive(Debug)]
pub(super) struct SwitchoverAttempt {
    /// Whether the source may be fenced, by this leader or an earlier one.
    may_be_fenced: bool,
    has_compared: bool,
    failures: u32,
    /// The reason for the last failure.
    reason: String,
}

impl SwitchoverAttempt {
    /// The state of a new leader, which does not know what its predecessor did.
    pub(super) fn inherited() -> Self {
        Self { may_be_fenced: true, ..Self::none() }
    }

    /// The state while the mirror is not switching.
    pub(super) fn none() -> Self {
        Self { may_be_fenced: false, has_compared: false, failures: 0, reason: String::new() }
    }
}

/// The phase of a switchover, as the source's state shows it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Phase {
    /// The source accepts writes.
    Open,
    /// The reverse mirror is paused.
    Fenced,
    /// The reverse mirror runs.
    Committed,
    /// The source has an unrelated sync of the same name.
    NameTaken,
}

/// The mirror that the source runs after the switchover.
pub(super) struct ReverseMirror {
    pub(super) name: Name,
    pub(super) declaration: SyncDeclaration,
    pub(super) copies_users: bool,
    own_cluster: u64,
}

impl ReverseMirror {
    pub(super) fn new(node: &Node, name: &str, declaration: &SyncDeclaration) -> Result<Self, String> {
        let source = node.client_urls();
        if source.is_empty() {
            return Err("no member of this cluster advertises a client URL; set --advertise-client-url".to_owned());
        }
        let back = |part: &SyncPart| SyncPart { from: part.into.clone(), into: part.from.clone() };
        let declaration =
            SyncDeclaration { source, data: declaration.data.iter().map(back).collect(), ..declaration.clone() };
        let copies_users = node.users().copying_sync() == Some(name);
        let name = name.parse().map_err(|error| format!("the name of the sync is invalid: {error}"))?;
        Ok(Self { name, declaration, copies_users, own_cluster: node.status_without_sizes().cluster_id.get() })
    }

    /// The phase that the source's syncs show.
    pub(super) fn phase(&self, syncs: &[SyncInfo]) -> Phase {
        let Some(sync) = syncs.iter().find(|sync| sync.name == self.name.as_str()) else { return Phase::Open };
        let reads_from_here = match sync.source_cluster_id {
            Some(cluster) => cluster == self.own_cluster,
            None => sync.source.iter().any(|url| self.declaration.source.contains(url)),
        };
        match sync.state {
            _ if !reads_from_here || sync.data != self.declaration.data => Phase::NameTaken,
            SyncState::Paused => Phase::Fenced,
            _ => Phase::Committed,
        }
    }

    pub(super) fn name_taken(&self) -> String {
        format!(
            "the source has another sync named {}; remove it there, or add this mirror under another name",
            self.name
        )
    }
}

/// Whether the source refused a request for lack of valid credentials or permissions.
pub(super) fn is_denied(error: &Error) -> bool {
    matches!(error.code(), Some(Code::Unauthenticated | Code::PermissionDenied))
}

impl SyncRunner {
    /// Runs one round of a switchover or of its rollback.
    pub(super) async fn switch(&mut self, mirror: Mirror, declaration: &SyncDeclaration) -> Result<(), Interrupt> {
        if self.attempt.failures < FAILURES_MAX {
            self.node.syncs().set_failed_switch(&self.name, None);
            let round = Box::pin(self.switch_forward(mirror, declaration)).await;
            let Err(Interrupt::Failed(reason)) = &round else { return round };
            self.attempt.failures += 1;
            self.attempt.reason.clone_from(reason);
            if self.attempt.failures < FAILURES_MAX {
                return round;
            }
        }
        Box::pin(self.roll_back(declaration)).await
    }

    async fn switch_forward(&mut self, mirror: Mirror, declaration: &SyncDeclaration) -> Result<(), Interrupt> {
        let reverse = ReverseMirror::new(&self.node, &self.name, declaration).map_err(Interrupt::Failed)?;
        let source = self.connect(declaration).await?;
        let parts = &declaration.data;
        // Check only the source's cluster id: `complete_switch` may have raised the mirror's revision above the
        // source's.
        let identity = MirrorProgress { revision: Revision::ZERO, ..mirror.progress.clone() };
        self.verify_source(&source, parts, &identity).await?;
        let phase = reverse.phase(&source.current_syncs().await?);
        match phase {
            Phase::NameTaken => return Err(Interrupt::Failed(reverse.name_taken())),
            Phase::Committed => return Box::pin(self.catch_up_and_complete(&source, parts)).await,
            Phase::Open | Phase::Fenced => self.attempt.may_be_fenced |= phase == Phase::Fenced,
        }
        let mut at = mirror.progress;
        let newest = self.verify_source(&source, parts, &at).await?;
        // A comparison in progress counts as done, because no round gets past `finish_copy` until it is complete.
        self.attempt.has_compared |= at.comparing.is_some();
        self.finish_copy(&source, parts, &at, newest).await?;
        if phase == Phase::Open {
            self.check_faults(&source).await?;
            // Always compare once: the mirror may have copied from a source member whose corruption was never detected.
            if !self.attempt.has_compared {
                return self.begin_comparing(&at, at.revision).await.map(drop);
            }
            // Catch up before fencing, so that a stuck or lagging mirror does not make the source read-only.
            at = self.replicate(&source, parts, at, Some(newest), true).await?;
            self.catch_up_users(&source).await?;
        }
        let skipped = last_skipped_revision(&source).await?;
        self.attempt.may_be_fenced = true;
        let fence = source.client.declare_sync(&reverse.name, &reverse.declaration, true, true, reverse.copies_users);
        if Box::pin(fence).await?.value.state == SyncState::Paused {
            // Read the source's revision after fencing, so that it includes the source's last write.
            let last = self.verify_source(&source, parts, &at).await?;
            self.replicate(&source, parts, at, Some(last), true).await?;
            self.catch_up_users(&source).await?;
            // Check for corruption a last time: once resumed, the reverse mirror would copy wrong keys to the source.
            self.check_faults(&source).await?;
            source.client.control_sync(&reverse.name, SyncAction::Resume).await?;
        }
        self.complete_switch(skipped).await
    }

    /// Completes a switchover whose reverse mirror was resumed, either by an earlier round or too early by an operator.
    async fn catch_up_and_complete(&mut self, source: &Source, parts: &[SyncPart]) -> Result<(), Interrupt> {
        let at = self.node.mirrors().get(&self.name).ok_or(Interrupt::Changed)?.progress.clone();
        let identity = MirrorProgress { revision: Revision::ZERO, ..at.clone() };
        let last = self.verify_source(source, parts, &identity).await?;
        // A reverse mirror that can't list this cluster's syncs does not wait. Its writes must not be replicated back.
        let syncs = source.current_syncs().await?;
        let has_begun = syncs.iter().any(|sync| sync.name == self.name && sync.source_cluster_id.is_some());
        if !has_begun && (at.revision < last || at.comparing.is_some()) {
            self.finish_copy(source, parts, &at, last).await?;
            self.replicate(source, parts, at, Some(last), true).await?;
        }
        if !has_begun {
            self.catch_up_users(source).await?;
        }
        self.complete_switch(last_skipped_revision(source).await?).await
    }

    /// Copies every change of users that the source has acknowledged, if this mirror copies users.
    async fn catch_up_users(&mut self, source: &Source) -> Result<(), Interrupt> {
        if self.node.users().copying_sync() == Some(self.name.as_str()) {
            let mut copier = self.user_copier.lock().await;
            Box::pin(copier.copy_last_changes(&source.client)).await?;
        }
        Ok(())
    }

    /// Makes the keys writable, at revisions above the source's newest and above `skipped`.
    async fn complete_switch(&mut self, skipped: Revision) -> Result<(), Interrupt> {
        let mut at = self.node.mirrors().get(&self.name).ok_or(Interrupt::Changed)?.progress.clone();
        if skipped > at.revision {
            // After promotion, revisions continue above the saved progress, so raise it to `skipped`. This is safe
            // because the mirror never reads from the source again.
            let now = MirrorProgress { revision: skipped, ..at.clone() };
            self.save_progress(&mut at, now).await?;
        }
        let name = self.name.clone();
        self.node.change_mirrors(MirrorChange::CompleteSwitch { name }, clock::now() + COMMAND_TIMEOUT).await?;
        tracing::info!(
            sync = self.name,
            "switchover complete; this cluster accepts writes, and the old source mirrors it"
        );
        Ok(())
    }

    /// Makes the source writable again and returns to following, unless the switchover is past its commit point.
    async fn roll_back(&mut self, declaration: &SyncDeclaration) -> Result<(), Interrupt> {
        let name = self.name.clone();
        let reason = self.attempt.reason.clone();
        let remedy = format!("if the source refuses writes, run 'quorate sync promote {name}' there");
        let mut outcome = "the switchover failed and was rolled back".to_owned();
        if self.attempt.may_be_fenced {
            match self.unfence(declaration).await {
                Ok(Some(Phase::Committed)) => {
                    let source = self.connect(declaration).await?;
                    return Box::pin(self.catch_up_and_complete(&source, &declaration.data)).await;
                }
                Ok(Some(_)) => {}
                Ok(None) => outcome = format!("the switchover failed, and the source denies access ({remedy})"),
                Err(Interrupt::Failed(why)) => {
                    let state =
                        "the switchover failed, and both clusters may refuse writes until the rollback succeeds";
                    return Err(Interrupt::Failed(format!("{state} ({why}). The cause: {reason}")));
                }
                Err(stop) => return Err(stop),
            }
        }
        tracing::warn!(sync = name, reason, "switchover failed; the mirror follows its source again");
        self.node.syncs().set_failed_switch(&name, Some(format!("{outcome}: {reason}")));
        // Only a pause clears the switching state, and a pause stops this runner, so another task must resume the mirror.
        let inputs = (self.node.clone(), name);
        let resume = Task::restarting("switchover rollback", inputs, |(node, name)| pause_and_resume(node, name));
        let _ = self.tasks.spawn_until_stopped(resume).await;
        self.attempt = SwitchoverAttempt::none();
        Ok(())
    }

    /// Removes the fence if there is one. Returns the phase that the source is left in, or `None` if it denies access.
    async fn unfence(&mut self, declaration: &SyncDeclaration) -> Result<Option<Phase>, Interrupt> {
        // A reverse mirror needs this cluster's client URLs. Without them, the source can't have been fenced.
        let Ok(reverse) = ReverseMirror::new(&self.node, &self.name, declaration) else { return Ok(Some(Phase::Open)) };
        let source = self.connect(declaration).await?;
        match remove_fence(&source, &reverse).await {
            Err(error) if is_denied(&error) => Ok(None),
            phase => Ok(Some(phase?)),
        }
    }
}

/// The last revision that the source's next write would skip, or zero. Its clients may have seen that revision before
/// the source was promoted or migrated.
async fn last_skipped_revision(source: &Source) -> Result<Revision, Error> {
    let next = source.client.alarms().await?.value.next_revision;
    Ok(Revision::new(next.unwrap_or(0).saturating_sub(1)))
}

async fn remove_fence(source: &Source, reverse: &ReverseMirror) -> Result<Phase, Error> {
    let phase = reverse.phase(&source.current_syncs().await?);
    if phase != Phase::Fenced {
        return Ok(phase);
    }
    source.client.remove_paused_sync(&reverse.name).await?;
    Ok(Phase::Open)
}

/// Clears the switching state by pausing and resuming the mirror. If the node stops in between, the mirror stays
/// paused, and the alarm `sync_paused` reports it.
async fn pause_and_resume(node: Node, name: String) {
    let pause = |is_paused| {
        node.change_mirrors(MirrorChange::Pause { name: name.clone(), is_paused }, clock::now() + COMMAND_TIMEOUT)
    };
    // An operator's own pause stays in force.
    if node.mirrors().get(&name).is_none_or(|mirror| !mirror.is_switching) {
        return;
    }
    // Resumed even after an error, because the pause may have been applied.
    let _ = pause(true).await;
    for _ in 0..FAILURES_MAX {
        if pause(false).await.is_ok() {
            return;
        }
    }
}
