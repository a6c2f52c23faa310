//! The checks before a sync is added or switched, and the periodic check of this node's files. None of them changes anything.

use std::collections::BTreeMap;
use std::pin::pin;
use std::time::Duration;

use futures::{FutureExt as _, StreamExt as _};

use super::files::SyncFiles;
use super::mirror::check_source_identity;
use super::runner::{Interrupt, covering_range, range};
use super::source::Source;
use super::standby;
use super::switchover::{Phase, ReverseMirror, is_denied};
use super::user_copier::{export_failure, refuse_loop};
use crate::client::{Client, ReadOptions, WatchOptions};
use crate::clock;
use crate::host;
use crate::node::{Node, SyncCheck};
use crate::state::{Mirror, MirrorProgress};
use crate::types::{ClusterId, Selector, redact_urls};
use crate::wire::{SyncDeclaration, SyncInfo, SyncPart, SyncState};

/// How long a mirror gets to finish its first copy, or to recover from a problem, before its switchover is refused.
const SETTLE_TIME: Duration = Duration::from_secs(2);
const SETTLE_POLL: Duration = Duration::from_millis(50);

/// How often every node checks the files of all syncs.
const FILES_INTERVAL: Duration = Duration::from_secs(2);

/// Registers the sync checks with the node. They read tokens and certificates from `files`.
pub(super) fn install(node: &Node, files: SyncFiles) {
    let for_standby = files.clone();
    node.syncs().set_checkers(
        Box::new(move |node, check| {
            let checked = run(node, files.clone(), check);
            checked.map(|checked| checked.map_err(|stop| redact_urls(&stop.into_reason()))).boxed()
        }),
        Box::new(move |node, name, deadline| standby::check(node, for_standby.clone(), name, deadline).boxed()),
    );
}

/// Periodically checks the token and certificate files of all syncs, and reports unusable ones. Never returns.
pub(super) async fn watch_files(node: Node, files: SyncFiles) {
    loop {
        let mirrors = node.mirrors();
        let files = files.clone();
        let check = move || {
            let problem = |(name, mirror): (&str, &Mirror)| {
                let declaration = serde_json::from_slice(&mirror.declaration).ok()?;
                Some((name.to_owned(), files.check(&declaration).err()?))
            };
            mirrors.iter().filter_map(problem).collect::<BTreeMap<_, _>>()
        };
        let has_syncs = node.mirrors().iter().next().is_some();
        let problems = if has_syncs { host::blocking(check).await.unwrap_or_default() } else { BTreeMap::new() };
        node.syncs().set_sync_file_problems(problems);
        tokio::time::sleep(FILES_INTERVAL).await;
    }
}

async fn run(node: Node, files: SyncFiles, check: SyncCheck) -> Result<(), Interrupt> {
    match check {
        SyncCheck::Files(declaration) => check_files(&files, &parse(&declaration)?),
        SyncCheck::Source(declaration) => {
            let declaration = parse(&declaration)?;
            check_files(&files, &declaration)?;
            if declaration.source.is_empty() {
                Ok(())
            } else {
                Box::pin(check_source(&node, &files, &declaration)).await
            }
        }
        SyncCheck::Switch(name) => Box::pin(check_switch(&node, &files, &name)).await,
        SyncCheck::Users { declaration, allows_loop } => {
            Box::pin(check_export(&node, &files, &parse(&declaration)?, allows_loop)).await
        }
    }
}

fn parse(declaration: &[u8]) -> Result<SyncDeclaration, Interrupt> {
    serde_json::from_slice(declaration)
        .map_err(|error| Interrupt::Failed(format!("the declaration is invalid: {error}")))
}

fn check_files(files: &SyncFiles, declaration: &SyncDeclaration) -> Result<(), Interrupt> {
    let remedy = "put the sync's files on every member first";
    files.check(declaration).map_err(|problem| Interrupt::Failed(format!("{problem}; {remedy}")))
}

/// Connects to the source, and checks that it is the cluster recorded in `progress`.
async fn connect(
    node: &Node,
    files: &SyncFiles,
    declaration: &SyncDeclaration,
    progress: &MirrorProgress,
) -> Result<Source, Interrupt> {
    let mut source = Source::connect(Client::builder(), files, declaration, 0).await.map_err(Interrupt::Failed)?;
    if let Some(why) = source.unreachable.take() {
        return Err(Interrupt::Failed(why));
    }
    let (cluster, newest) = source.identify(&declaration.data).await?;
    check_source_identity(progress, node.status_without_sizes().cluster_id, cluster, newest)
        .map_err(Interrupt::Failed)?;
    Ok(source)
}

/// Checks that this node can read and watch all keys of a mirror.
async fn check_source(node: &Node, files: &SyncFiles, declaration: &SyncDeclaration) -> Result<(), Interrupt> {
    let source = connect(node, files, declaration, &MirrorProgress::default()).await?;
    for part in &declaration.data {
        source.client.digest(&range(&part.from, None)?, 0, 1, ReadOptions::default()).await?;
    }
    let selector = Selector::Range(covering_range(declaration.data.iter().map(|part| part.from.as_str()))?);
    let mut messages = pin!(source.client.watch_once(&selector, WatchOptions::default()));
    messages.next().await.transpose()?;
    Ok(())
}

/// Checks that the source exports its users to this node.
async fn check_export(
    node: &Node,
    files: &SyncFiles,
    declaration: &SyncDeclaration,
    allows_loop: bool,
) -> Result<(), Interrupt> {
    let failed = |why: String| Interrupt::Failed(format!("users can't be copied: {why}"));
    if declaration.source.is_empty() {
        return Err(failed("a feed has no source".to_owned()));
    }
    let mut source = Source::connect(Client::builder(), files, declaration, 0).await.map_err(failed)?;
    if let Some(why) = source.unreachable.take() {
        return Err(failed(why));
    }
    let reply = source.client.export_users(None).await.map_err(|error| failed(export_failure(&error)))?;
    let own = node.status_without_sizes().cluster_id;
    let cluster = ClusterId::new(reply.value.cluster_id);
    check_source_identity(&MirrorProgress::default(), own, cluster, reply.revision).map_err(failed)?;
    if allows_loop { Ok(()) } else { refuse_loop(&reply.value, own).map_err(failed) }
}

/// Checks before a switchover that this mirror works, and that the source could run the reverse mirror.
async fn check_switch(node: &Node, files: &SyncFiles, name: &str) -> Result<(), Interrupt> {
    // Skip the checks if the sync is unknown or already switching. The switchover command then fails or is a no-op.
    let Some(mirror) = wait_until_healthy(node, name).await?.filter(|mirror| !mirror.is_switching) else {
        return Ok(());
    };
    let declaration = parse(&mirror.declaration)?;
    let reverse = ReverseMirror::new(node, name, &declaration).map_err(Interrupt::Failed)?;
    let source = connect(node, files, &declaration, &mirror.progress).await?;
    let syncs = source.current_syncs().await.map_err(|error| match is_denied(&error) {
        true => Interrupt::Failed(format!("the mirror's user must have the role admin at the source: {error}")),
        false => error.into(),
    })?;
    check_no_conflict(&reverse, &syncs).map_err(Interrupt::Failed)?;
    let tried = source.dry_run(&reverse.name, &reverse.declaration, reverse.copies_users).await;
    tried.map_err(|error| Interrupt::Failed(format!("the source could not mirror this cluster afterwards: {error}")))
}

/// Waits up to [`SETTLE_TIME`] for the mirror to be healthy, and returns it; `None` if it does not exist.
async fn wait_until_healthy(node: &Node, name: &str) -> Result<Option<Mirror>, Interrupt> {
    let began = clock::now();
    loop {
        let Some(mirror) = node.mirrors().get(name).cloned() else { return Ok(None) };
        let obstacle = match node.syncs().source_status(name).and_then(|status| status.trouble) {
            _ if mirror.is_switching => return Ok(Some(mirror)),
            _ if mirror.is_paused => {
                return Err(Interrupt::Failed(format!("it is paused; run 'quorate sync resume {name}' first")));
            }
            Some(trouble) => format!("it is stuck: {trouble}"),
            None if mirror.compared.is_none() => {
                "its first copy is not finished; wait until it is following".to_owned()
            }
            None if awaits_users(node, name) => "its first copy of users is not finished; try again".to_owned(),
            None => return Ok(Some(mirror)),
        };
        if began.elapsed() >= SETTLE_TIME {
            return Err(Interrupt::Failed(obstacle));
        }
        tokio::time::sleep(SETTLE_POLL).await;
    }
}

fn awaits_users(node: &Node, name: &str) -> bool {
    let users = node.users();
    users.copying_sync() == Some(name) && !users.has_copied()
}

/// Checks that no sync at the source conflicts with the reverse mirror.
fn check_no_conflict(reverse: &ReverseMirror, syncs: &[SyncInfo]) -> Result<(), String> {
    if reverse.phase(syncs) == Phase::NameTaken {
        return Err(reverse.name_taken());
    }
    check_source_not_switching(reverse.name.as_str(), syncs)?;
    let overlaps = |theirs: &SyncPart| {
        let overlap = |ours: &SyncPart| ours.into.starts_with(&theirs.into) || theirs.into.starts_with(&ours.into);
        reverse.declaration.data.iter().any(overlap)
    };
    let conflicts =
        |sync: &&SyncInfo| sync.name != reverse.name.as_str() && sync.sink.is_none() && sync.data.iter().any(overlaps);
    match syncs.iter().find(conflicts) {
        Some(sync) => {
            Err(format!("the source mirrors these keys from elsewhere, by its sync {}; switch that first", sync.name))
        }
        None => Ok(()),
    }
}

/// Fails while the source is itself switching this sync over. With two opposite switchovers, each cluster would mistake
/// the other's mirror for its own committed reverse mirror, and both would become writable.
fn check_source_not_switching(name: &str, syncs: &[SyncInfo]) -> Result<(), String> {
    if syncs.iter().any(|sync| sync.name == name && sync.state == SyncState::Switching) {
        return Err(format!("the source is still switching its sync {name}; wait until that is complete"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_switchover_back_is_refused_until_the_first_switchover_completes() {
        let sync = |name: &str, state: &str| -> SyncInfo {
            let json = serde_json::json!({ "name": name, "source": [], "data": [], "state": state, "revision": 1 });
            serde_json::from_value(json).unwrap()
        };
        let refused = check_source_not_switching("dr", &[sync("dr", "switching")]).unwrap_err();
        assert!(refused.contains("still switching its sync dr"), "{refused}");
        assert_eq!(check_source_not_switching("dr", &[sync("dr", "following"), sync("other", "switching")]), Ok(()));
    }
}
