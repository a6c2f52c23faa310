//! A mirror: compares, follows, and switches over.
//!
//! Guarantees: a revision of the source is brought over whole, and behind the one before it. Leaves out: trying again (`keeper`), and
//! that each counts once (`state::mirrors`).

use std::collections::BTreeSet;
use std::pin::pin;
use std::time::Duration;

use futures::{FutureExt as _, StreamExt as _};

use super::keeper::{BYTES_AT_ONCE, COMMAND_TIMEOUT, KEYS_AT_ONCE, Keeper, Stop, covering};
use crate::api::model::{Record, SyncDeclaration, SyncInfo, SyncPart, SyncState, WatchEvent, WatchMessage};
use crate::client::{Client, ReadOptions, SyncOrder, WatchOptions};
use crate::clock;
use crate::state::{Comparing, Mirror, MirrorChange, MirrorStep, Progress};
use crate::types::limits::TXN_BYTES_MAX;
use crate::types::{ClusterId, Key, Name, Revision, Selector, WallTime};

/// A revision that is larger is not brought over as one: all is compared instead. Transactions are smaller, deletes of long ranges may
/// not be. Beside key and value each write counts for so much.
const STEP_BYTES_MAX: usize = 2 * TXN_BYTES_MAX;
const WRITE_OVERHEAD_BYTES: usize = 80;

/// How often it is noted how far a source has come that changes nothing under the prefixes: behind a restart it has to have the history
/// from there on.
const NOTE_INTERVAL: Duration = Duration::from_secs(60);

/// After so long it is looked again who the source is, and the files are read that say who this is.
const FOLLOW_TIME: Duration = Duration::from_secs(60);

/// How often everything is compared, unless told, in milliseconds.
const VERIFY_MS: u64 = 24 * 60 * 60 * 1_000;

impl Keeper {
    /// Does what comes next, until something else does.
    pub(super) async fn mirror(&mut self, mirror: Mirror, declaration: &SyncDeclaration) -> Result<(), Stop> {
        let source = self.source(declaration).map_err(Stop::Trouble)?;
        let parts = &declaration.data;
        let (cluster, newest) = self.look(&source, parts).await?;
        sound(&mirror.progress, self.node.status_without_sizes().cluster_id, cluster, newest).map_err(Stop::Trouble)?;
        if !mirror.is_switching {
            self.refuse_loop(declaration).await?;
        }
        let mut progress = mirror.progress.clone();
        if progress.source.is_none() {
            let now = Progress { source: Some(cluster), revision: newest, ..progress.clone() };
            return self.note(&mut progress, now).await;
        }
        if progress.comparing.is_some() {
            return self.compare(&source, parts, progress, newest).await;
        }
        if mirror.is_switching {
            return self.switch(&source, declaration, progress).await;
        }
        let compared_at = mirror.compared.map_or(WallTime::ZERO, |compared| compared.at);
        let verify_at = WallTime::new(compared_at.get() + declaration.verify_ms.unwrap_or(VERIFY_MS));
        if clock::wall() >= verify_at {
            // As of what is here: newer changes are no differences, and are still to come one by one.
            return self.begin_comparing(&progress, progress.revision).await.map(drop);
        }
        let Some(period) = declaration.period_ms.map(Duration::from_millis) else {
            return self.follow(&source, parts, progress, None, false).await.map(drop);
        };
        let at = self.follow(&source, parts, progress, Some(newest), false).await?;
        self.rest(period, &at).await
    }

    /// How the source is reached. The files are read each time, so that new ones count.
    fn source(&self, declaration: &SyncDeclaration) -> Result<Client, String> {
        let mut builder = Client::builder().endpoints(declaration.source.iter().cloned()).repeats_writes(true);
        if let Some(tls) = self.files.tls(declaration)? {
            builder = builder.tls(tls);
        }
        if let Some(token) = self.files.token(declaration)? {
            builder = builder.token(token);
        }
        builder.build().map_err(|error| error.to_string())
    }

    /// Who answers there, and how far that cluster is.
    async fn look(&mut self, source: &Client, parts: &[SyncPart]) -> Result<(ClusterId, Revision), Stop> {
        let cluster = ClusterId::new(source.status().await?.value.cluster_id);
        // Whatever stands under this key: the answer tells how far the store is, and a listing would count all keys.
        let key = Key::new(match parts[0].from.as_str() {
            // Not these themselves: no URL has them as a key.
            from @ ("" | "." | "..") => format!("{from}-"),
            from => from.to_owned(),
        });
        let key = key.map_err(|error| Stop::Trouble(error.to_string()))?;
        let newest = source.get(&key, ReadOptions::default()).await?.revision;
        self.saw(newest);
        Ok((cluster, newest))
    }

    /// Refuses a source that has these keys from here, itself or by way of others: nobody could write them then. Unless it lets nobody
    /// look.
    async fn refuse_loop(&mut self, declaration: &SyncDeclaration) -> Result<(), Stop> {
        let Ok(theirs) = self.their_syncs(declaration).await else { return Ok(()) };
        let own = self.node.status_without_sizes().cluster_id.get();
        let overlap = |one: &str, other: &str| one.starts_with(other) || other.starts_with(one);
        let is_of_it = |sync: &SyncInfo| {
            let is_active = !matches!(sync.state, SyncState::Paused | SyncState::Switching);
            let brings = |part: &SyncPart| declaration.data.iter().any(|own| overlap(&part.into, &own.from));
            is_active && sync.sink.is_none() && sync.data.iter().any(brings)
        };
        let (mut upstream, mut trouble) = (BTreeSet::new(), None);
        for sync in theirs.into_iter().filter(is_of_it) {
            let clusters: Vec<u64> = sync.source_cluster_id.into_iter().chain(sync.upstream).collect();
            if clusters.contains(&own) {
                trouble = Some(format!(
                    "the source has these keys from here, by its sync {}; one of them has to be promoted",
                    sync.name
                ));
            }
            upstream.extend(clusters);
        }
        self.seen.upstream = upstream.into_iter().collect();
        trouble.map_or(Ok(()), |why| Err(Stop::Trouble(why)))
    }

    /// What the source itself has from elsewhere, as its leader knows it.
    async fn their_syncs(&self, declaration: &SyncDeclaration) -> Result<Vec<SyncInfo>, Stop> {
        let source = self.source(declaration).map_err(Stop::Trouble)?;
        let leader = source.status().await?.value.leader.map(|leader| leader.client_url).filter(|url| !url.is_empty());
        if let Some(url) = leader {
            let leader = self.source(&SyncDeclaration { source: vec![url], ..declaration.clone() });
            // It may not be reached from here.
            if let Ok(leader) = leader
                && let Ok(syncs) = leader.syncs().await
            {
                return Ok(syncs.value.syncs);
            }
        }
        Ok(source.syncs().await?.value.syncs)
    }

    /// Has everything compared from the beginning, as of a revision of the source.
    pub(super) async fn begin_comparing(&mut self, at: &Progress, revision: Revision) -> Result<Progress, Stop> {
        let now = Progress { revision, comparing: Some(Comparing::default()), ..at.clone() };
        self.note(&mut at.clone(), now).await?;
        Err(Stop::Changed)
    }

    /// Brings over every change, as it comes: up to a revision if one is given, otherwise for a while. Returns how far it has come.
    /// `switches` is what the caller has acted on: a switch may have been ordered since.
    async fn follow(
        &mut self,
        source: &Client,
        parts: &[SyncPart],
        mut at: Progress,
        until: Option<Revision>,
        switches: bool,
    ) -> Result<Progress, Stop> {
        let options = WatchOptions { from_revision: Some(at.revision.next()), ..WatchOptions::default() };
        let mut messages =
            pin!(source.watch_once(&Selector::Range(covering(parts.iter().map(|part| part.from.as_str()))?), options));
        let (mut steps, mut told, mut noted): (Vec<MirrorStep>, _, _) = (Vec::new(), at.revision, clock::now());
        let (mut sizes, began) = ((0, 0), clock::now());
        loop {
            let is_over = match until {
                Some(until) => at.revision >= until,
                None => steps.is_empty() && began.elapsed() >= FOLLOW_TIME,
            };
            if is_over {
                return Ok(at);
            }
            let message = match messages.next().now_or_never() {
                Some(message) => message,
                None if !steps.is_empty() => {
                    at = self.bring(&at, &mut steps, &mut sizes).await?;
                    noted = clock::now();
                    continue;
                }
                None => tokio::select! {
                    message = messages.next() => message,
                    () = self.changed(&at, |mirror| mirror.is_switching != switches) => return Err(Stop::Changed),
                },
            };
            match message {
                Some(Ok(WatchMessage::Changes { revision, events })) => {
                    let step = step(&at, parts, revision, events);
                    if step.payload_len() + step.writes.len() * WRITE_OVERHEAD_BYTES > STEP_BYTES_MAX {
                        at = self.bring(&at, &mut steps, &mut sizes).await?;
                        return self.begin_comparing(&at, step.now.revision).await;
                    }
                    self.came(revision - told.get(), step.payload_len());
                    sizes = (sizes.0 + step.writes.len(), sizes.1 + step.payload_len());
                    told = step.now.revision;
                    steps.extend((!step.writes.is_empty()).then_some(step));
                }
                Some(Ok(WatchMessage::Progress { revision, .. })) => told = told.max(Revision::new(revision)),
                Some(Ok(WatchMessage::Compacted { .. })) => {
                    at = self.bring(&at, &mut steps, &mut sizes).await?;
                    return self.begin_comparing(&at, told).await;
                }
                Some(Ok(WatchMessage::Leader { .. } | WatchMessage::End { .. })) => {}
                Some(Err(error)) => return Err(error.into()),
                // Somebody else may answer there by now.
                None => return Err(Stop::Changed),
            }
            self.saw(told);
            if steps.is_empty() {
                self.seen.reached = told;
                self.tell(None);
            }
            let is_due = until.is_some() || noted.elapsed() >= NOTE_INTERVAL;
            if steps.is_empty() && told > at.revision && is_due {
                steps.push(MirrorStep { now: Progress { revision: told, ..at.clone() }, writes: Vec::new() });
            }
            if sizes.0 >= KEYS_AT_ONCE || sizes.1 >= BYTES_AT_ONCE {
                at = self.bring(&at, &mut steps, &mut sizes).await?;
                noted = clock::now();
            }
        }
    }

    /// Brings what was gathered into the state; returns how far it has come with it.
    async fn bring(
        &mut self,
        at: &Progress,
        steps: &mut Vec<MirrorStep>,
        sizes: &mut (usize, usize),
    ) -> Result<Progress, Stop> {
        *sizes = (0, 0);
        let Some(now) = steps.last().map(|step| step.now.clone()) else { return Ok(at.clone()) };
        self.take(at, std::mem::take(steps)).await?;
        match self.node.mirrors().get(&self.name) {
            // A quota may have refused what came behind the first.
            Some(mirror) if mirror.progress == now => Ok(now),
            _ => Err(Stop::Changed),
        }
    }

    /// The switchover: nobody writes there any more, the last changes come here, the source follows this cluster, and everybody may
    /// write here. Each step can be done again.
    async fn switch(&mut self, source: &Client, declaration: &SyncDeclaration, at: Progress) -> Result<(), Stop> {
        let urls = self.node.client_urls();
        if urls.is_empty() {
            return Err(Stop::Trouble(
                "no member here has told where clients reach it (--advertise-client-url)".to_owned(),
            ));
        }
        let back = |part: &SyncPart| SyncPart { from: part.into.clone(), into: part.from.clone() };
        let data = declaration.data.iter().map(back).collect();
        let reverse = SyncDeclaration { source: urls, data, ..declaration.clone() };
        let name: Name = self.name.parse().map_err(|_| Stop::Trouble("its name can't stand in a URL".to_owned()))?;
        source.put_sync(&name, &reverse, true, true).await?;
        // Asked behind that, since whoever answered may not know yet what was written last.
        let (_, last) = self.look(source, &declaration.data).await?;
        self.follow(source, &declaration.data, at, Some(last), true).await?;
        source.order_sync(&name, SyncOrder::Resume).await?;
        let promote = MirrorChange::Remove { name: self.name.clone() };
        self.node.change_mirrors(promote, clock::now() + COMMAND_TIMEOUT).await?;
        tracing::info!(sync = self.name, revision = last.get(), "the source is the mirror now, and clients write here");
        Ok(())
    }
}

/// Refuses a source that can't be what it was: what it lacks would be taken for deleted.
fn sound(at: &Progress, own: ClusterId, source: ClusterId, newest: Revision) -> Result<(), String> {
    if source == own {
        return Err("the source is this very cluster".to_owned());
    }
    let again = "if that is meant, promote it, and declare it anew with overwrite";
    if let Some(known) = at.source.filter(|known| *known != source) {
        return Err(format!("the source was cluster {known} and is {source} now; {again}"));
    }
    if newest < at.revision {
        let was = at.revision;
        return Err(format!("the source is at revision {newest} and was at {was}: it has lost data; {again}"));
    }
    Ok(())
}

/// What the changes of one revision of the source do here.
fn step(at: &Progress, parts: &[SyncPart], revision: u64, events: Vec<WatchEvent>) -> MirrorStep {
    let mut writes = Vec::new();
    for event in events {
        let (key, value) = match event {
            WatchEvent::Put { record: Record { key, value, .. }, .. } => (key, Some(value.unwrap_or_default())),
            WatchEvent::Delete { key, .. } => (key, None),
        };
        for part in parts {
            if let Some(rest) = key.strip_prefix(part.from.as_bytes()) {
                writes.push(([part.into.as_bytes(), rest].concat().into(), value.clone()));
            }
        }
    }
    MirrorStep { now: Progress { revision: Revision::new(revision), ..at.clone() }, writes }
}

#[cfg(test)]
mod tests;
