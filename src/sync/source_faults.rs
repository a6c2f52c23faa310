//! Keeps a mirror from inheriting the fault of one replica of its source.
//!
//! A comparison writes only keys that a majority of the source has confirmed. Watch events come from one member without
//! confirmation. So the mirror compares all keys whenever the source has had a corrupt replica, or has lost a member
//! whose corruption may have gone undetected.

use std::collections::BTreeSet;
use std::time::Duration;

use super::runner::{Interrupt, SyncRunner};
use super::source::Source;
use super::switchover::is_denied;
use crate::clock;
use crate::state::{Digest, MirrorProgress};
use crate::types::fencing::UNSEEN_REVISIONS;
use crate::types::{AlarmName, KeyRange, Revision};
use crate::wire::{AlarmInfo, AlarmsReply, Code, ReplicaInfo, ReplicaState, ScrubResult};

/// How often the source's alarms are read, and the status of its scrub.
const ALARMS_INTERVAL: Duration = Duration::from_secs(10);
const SCRUB_POLL: Duration = Duration::from_millis(250);

/// A scrub that takes longer shows in the status of the mirror.
const SCRUB_TIMEOUT: Duration = Duration::from_secs(60);

/// A reason to compare all keys.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum SourceFault {
    /// The source has recorded a fault at this revision.
    Recorded(u64),
    /// A source member has an alarm because its replica was quarantined.
    Quarantine { member: u64, since_unix_ms: u64 },
    /// A member has not responded to the source's leader since this time, so its replica is no longer compared.
    Unreachable { since_unix_ms: u64 },
    /// The source's membership changed at this log index. A removed or replaced member may have been corrupt.
    MembershipChange(u64),
}

impl SourceFault {
    /// Whether a replica is known to have been corrupt, rather than only suspected.
    fn is_proven(&self) -> bool {
        matches!(self, Self::Recorded(_) | Self::Quarantine { .. })
    }
}

pub(super) type SourceFaults = BTreeSet<SourceFault>;

/// The faults that need no further comparison.
pub(super) struct HandledFaults {
    faults: SourceFaults,
    /// The source's revision at the last comparison.
    compared: u64,
}

/// A page of keys that one member of the source has returned.
pub(super) struct PageDigest {
    /// The range from the start of the page to the end of the prefix.
    pub(super) range: KeyRange,
    pub(super) skip: usize,
    pub(super) digest: Digest,
    pub(super) has_more: bool,
    /// Whether the page corrects a local key, rather than only adding keys during the first copy.
    pub(super) repairs: bool,
}

/// The state of one comparison's fallback for pages that no majority confirms.
#[derive(Default)]
pub(super) struct Fallback {
    /// Whether the source completed a scrub of its replicas; `None` until it was asked for one.
    is_scrubbed: Option<bool>,
    has_warned: bool,
}

impl Source {
    /// The new faults that the source reports, if any.
    pub(super) async fn new_faults(&self, handled: &HandledFaults) -> Result<Option<SourceFaults>, Interrupt> {
        let AlarmsReply { alarms, fault_revision, membership_index, .. } = self.client.alarms().await?.value;
        let fault = |AlarmInfo { name, node_id: member, since_unix_ms, .. }| match AlarmName::parse(&name)? {
            AlarmName::ReplicaQuarantined | AlarmName::ReplicaRepaired => {
                Some(SourceFault::Quarantine { member, since_unix_ms })
            }
            AlarmName::MemberUnreachable => Some(SourceFault::Unreachable { since_unix_ms }),
            _ => None,
        };
        let mut faults: SourceFaults = alarms.into_iter().filter_map(fault).collect();
        faults.extend(membership_index.map(SourceFault::MembershipChange));
        faults.extend(fault_revision.filter(|revision| *revision > handled.compared).map(SourceFault::Recorded));
        faults.retain(|fault| !handled.faults.contains(fault));
        Ok((!faults.is_empty()).then_some(faults))
    }

    /// Whether the source has skipped from `revision` to `newest` because it was rolled back. The fault of a replica
    /// skips far less.
    pub(super) async fn was_rolled_back(&self, revision: Revision, newest: Revision) -> Result<bool, Interrupt> {
        let is_far = |later: u64| later.saturating_sub(revision.get()) > UNSEEN_REVISIONS / 2;
        if !is_far(newest.get()) {
            return Ok(false);
        }
        match self.client.alarms().await {
            Err(error) if is_denied(&error) => Ok(false),
            response => Ok(response?.value.fault_revision.is_some_and(is_far)),
        }
    }

    pub(super) async fn wait_for_fault(&self, handled: &HandledFaults) -> SourceFaults {
        loop {
            if let Ok(Some(faults)) = self.new_faults(handled).await {
                return faults;
            }
            tokio::time::sleep(ALARMS_INTERVAL).await;
        }
    }

    /// Has the source scrub its replicas. Returns `false` if it can't check everything, or does not allow it.
    async fn scrub(&self) -> Result<bool, Interrupt> {
        let mut members = match self.client.start_verify(false).await {
            Err(error) if is_denied(&error) => return Ok(false),
            started => started?.value.members,
        };
        let deadline = clock::now() + SCRUB_TIMEOUT;
        while members.iter().any(|member| member.pending) {
            if clock::now() > deadline {
                return Err(Interrupt::Failed(
                    "waiting for the source's scrub; see 'quorate verify --status' there".into(),
                ));
            }
            tokio::time::sleep(SCRUB_POLL).await;
            members = self.client.verify_status().await?.value.members;
        }
        let result = |member: &ReplicaInfo| member.last_scrub.as_ref().map(|scrub| scrub.result);
        for member in &members {
            let is_corrupt = result(member) == Some(ScrubResult::Corrupt);
            if is_corrupt || matches!(member.state, ReplicaState::Mismatch | ReplicaState::Quarantined) {
                return Err(Interrupt::Failed(format!(
                    "the member {} of the source has corrupt data, so no key was changed here; run 'quorate verify' there",
                    member.name
                )));
            }
        }
        // A member without a result has restarted, and is asked again.
        if members.iter().any(|member| member.state == ReplicaState::Ok && result(member).is_none()) {
            return Err(Interrupt::Changed);
        }
        Ok(members.iter().all(|member| result(member) == Some(ScrubResult::Ok)))
    }
}

impl SyncRunner {
    /// Fails unless a majority of the source's members confirm the page's digest. If no majority can be asked, the
    /// source must scrub its replicas instead, before the first page that repairs a key.
    pub(super) async fn confirm_page(
        &mut self,
        source: &Source,
        page: PageDigest,
        revision: Revision,
        fallback: &mut Fallback,
    ) -> Result<(), Interrupt> {
        let is_confirmed = self.check_digest(source, &page, revision).await?;
        if !is_confirmed && page.repairs && fallback.is_scrubbed.is_none() {
            fallback.is_scrubbed = Some(source.scrub().await?);
            // The source may have repaired itself since the page was read, and the scrub vouches only for the result.
            self.check_digest(source, &page, revision).await?;
        }
        if !is_confirmed && page.repairs && fallback.is_scrubbed != Some(true) {
            self.node.syncs().note_unconfirmed_repair(&self.name);
        }
        if !is_confirmed && fallback.is_scrubbed != Some(true) && !std::mem::replace(&mut fallback.has_warned, true) {
            tracing::warn!(sync = self.name, "copying keys from one replica of the source, which nothing confirms");
        }
        Ok(())
    }

    /// Fails if the source has another digest for the page. Returns whether a majority has confirmed it.
    async fn check_digest(
        &mut self,
        source: &Source,
        page: &PageDigest,
        revision: Revision,
    ) -> Result<bool, Interrupt> {
        // Ask for one more key on the last page, to detect a key that is missing from its end.
        let keys = (page.digest.keys as usize + usize::from(!page.has_more)).max(1);
        Ok(match source.client.confirmed_digest(&page.range, (page.skip, keys), revision.get()).await {
            Ok(there) if there.value.digest == page.digest.to_hex() => there.value.confirmed == Some(true),
            Ok(_) => {
                self.member += 1;
                let why = "the replicas of the source differ, so no key was changed here; run 'quorate verify' there";
                return Err(Interrupt::Failed(why.to_owned()));
            }
            Err(error) if error.code() == Some(Code::RevisionCompacted) => return Err(Interrupt::Compacted),
            Err(error) => return Err(error.into()),
        })
    }

    pub(super) fn handled_faults(&self) -> HandledFaults {
        let compared = self.node.mirrors().get(&self.name).and_then(|mirror| mirror.compared);
        HandledFaults { faults: self.source_faults.clone(), compared: compared.map_or(0, |last| last.revision.get()) }
    }

    /// Interrupts a switchover to compare all keys, if the source has found a corrupt replica since the last
    /// comparison.
    pub(super) async fn check_faults(&mut self, source: &Source) -> Result<(), Interrupt> {
        match source.new_faults(&self.handled_faults()).await? {
            Some(faults) if faults.iter().any(SourceFault::is_proven) => {
                Box::pin(self.compare_after_fault(faults)).await
            }
            // Ignore faults that are only suspected: the switchover compares all keys once anyway, and another
            // comparison could keep the source read-only for longer.
            _ => Ok(()),
        }
    }

    /// Starts a comparison, because the mirror may have copied from a corrupt replica. The next round runs it, after it
    /// has checked the source's identity.
    pub(super) async fn compare_after_fault(&mut self, faults: SourceFaults) -> Result<(), Interrupt> {
        let mut at = self.node.mirrors().get(&self.name).ok_or(Interrupt::Changed)?.progress.clone();
        if at.source.is_some() {
            // Keep the mirror's revision even if the source's is lower: the mirror may hold the only copy of data that
            // the source has lost.
            let now = MirrorProgress { comparing: Some(Default::default()), ..at.clone() };
            if faults.iter().any(SourceFault::is_proven) {
                tracing::warn!(sync = self.name, "the source has had a wrong replica; comparing all keys");
            } else {
                tracing::info!(sync = self.name, "the source may have lost a member; comparing all keys");
            }
            self.save_progress(&mut at, now).await?;
        }
        self.source_faults.extend(faults);
        Err(Interrupt::Changed)
    }
}
