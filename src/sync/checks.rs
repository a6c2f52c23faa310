//! The checks before a sync is added or switched, and the periodic check of this node's files. None of them changes anything.

use std::collections::BTreeMap;
use std::pin::pin;
use std::time::Duration;

use futures::{FutureExt as _, StreamExt as _};

use super::files::SyncFiles;
use super::mirror::check_source_identity;
use super::runner::{Interrupt, covering_range, local_read_failed, local_view, range};
use super::source::Source;
use super::standby;
use super::switchover::{Phase, ReverseMirror, is_denied};
use super::user_copier::{export_failure, refuse_loop};
use crate::client::{Client, ListOptions, ReadOptions, WatchOptions};
use crate::clock;
use crate::host;
use crate::node::{Node, SyncCheck};
use crate::state::{Level, Mirror, MirrorProgress};
use crate::types::{ClusterId, Revision, Selector, redact_urls};
use crate::wire::{SyncDeclaration, SyncInfo, SyncPart, SyncState};

/// How long a mirror gets to finish its first copy, or to recover from a problem, before its switchover is refused.
const SETTLE_TIME: Duration = Duration::from_secs(2);
const SETTLE_POLL: Duration = Duration::from_millis(50);

/// How often every node checks the files of all syncs.
const FILES_INTERVAL: Duration = Duration::from_secs(2);

/// The page size, in keys, when the source is searched for keys with leases.
const PAGE_KEYS: u32 = 10_000;

/// Registers the sync checks with the node. They read tokens and certificates from `files`.
pub(super) fn install(node: &Node, files: SyncFiles) {
    let for_standby = files.clone();
    node.set_standby_checker(Box::new(move |node, name, deadline| {
        standby::check(node, for_standby.clone(), name, deadline).boxed()
    }));
    node.set_sync_checker(Box::new(move |node, check| {
        let checked = run(node, files.clone(), check);
        checked.map(|checked| checked.map_err(|stop| redact_urls(&stop.into_reason()))).boxed()
    }));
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
        node.set_sync_file_problems(problems);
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
        SyncCheck::Switch { name, force } => Box::pin(check_switch(&node, &files, &name, force)).await,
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

/// Connects to the source, checks that it is the cluster recorded in `progress`, and returns its newest revision.
async fn connect(
    node: &Node,
    files: &SyncFiles,
    declaration: &SyncDeclaration,
    progress: &MirrorProgress,
) -> Result<(Source, Revision), Interrupt> {
    let mut source = Source::connect(Client::builder(), files, declaration, 0).await.map_err(Interrupt::Failed)?;
    if let Some(why) = source.unreachable.take() {
        return Err(Interrupt::Failed(why));
    }
    let (cluster, newest) = source.identify(&declaration.data).await?;
    check_source_identity(progress, node.status_without_sizes().cluster_id, cluster, newest)
        .map_err(Interrupt::Failed)?;
    Ok((source, newest))
}

/// Checks that this node can read and watch all keys of a mirror.
async fn check_source(node: &Node, files: &SyncFiles, declaration: &SyncDeclaration) -> Result<(), Interrupt> {
    let (source, _) = connect(node, files, declaration, &MirrorProgress::default()).await?;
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
async fn check_switch(node: &Node, files: &SyncFiles, name: &str, force: bool) -> Result<(), Interrupt> {
    // Skip the checks if the sync is unknown or already switching. The switchover command then fails or is a no-op.
    let Some(mirror) = wait_until_healthy(node, name).await?.filter(|mirror| !mirror.is_switching) else {
        return Ok(());
    };
    let declaration = parse(&mirror.declaration)?;
    let reverse = ReverseMirror::new(node, name, &declaration).map_err(Interrupt::Failed)?;
    let (source, newest) = connect(node, files, &declaration, &mirror.progress).await?;
    let syncs = source.current_syncs().await.map_err(|error| match is_denied(&error) {
        true => Interrupt::Failed(format!("the mirror's user must have the role admin at the source: {error}")),
        false => error.into(),
    })?;
    check_no_conflict(&reverse, &syncs).map_err(Interrupt::Failed)?;
    if source.lacks_dry_run().await? {
        tracing::warn!(
            sync = name,
            "the source runs an earlier release; whether it can reach this cluster is not checked"
        );
    } else if let Err(error) = source.dry_run(&reverse.name, &reverse.declaration, reverse.copies_users).await {
        return Err(Interrupt::Failed(format!("the source could not mirror this cluster afterwards: {error}")));
    }
    let level = node.applied_level();
    if force || level >= Level::EXACT_PROMOTION {
        return Ok(());
    }
    let loss = if level >= Level::CHECKED_APPLY {
        let view = local_view(node, None).await?;
        let name = name.to_owned();
        let found = host::blocking(move || view.has_long_source_lease(&name)).await;
        if !found.map_err(|error| local_read_failed(&error))?.map_err(|error| local_read_failed(&error))? {
            return Ok(());
        }
        "leases would be shortened to 90 days".to_owned()
    } else if node.revision() < newest {
        format!("fencing tokens would go backwards, from revision {newest} to {}", node.revision())
    } else if has_leased_keys(&source, &declaration.data).await? {
        "keys would lose their leases and never expire".to_owned()
    } else {
        return Ok(());
    };
    Err(Interrupt::Failed(format!(
        "at format level {level}, {loss}. Run 'quorate level raise' first, or use --force (force=true) if no client uses locks or \
         leases under these prefixes"
    )))
}

/// Waits up to [`SETTLE_TIME`] for the mirror to be healthy, and returns it; `None` if it does not exist.
async fn wait_until_healthy(node: &Node, name: &str) -> Result<Option<Mirror>, Interrupt> {
    let began = clock::now();
    loop {
        let Some(mirror) = node.mirrors().get(name).cloned() else { return Ok(None) };
        let obstacle = match node.source_status(name).and_then(|status| status.trouble) {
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

async fn has_leased_keys(source: &Source, parts: &[SyncPart]) -> Result<bool, Interrupt> {
    let options = ListOptions { page_records: Some(PAGE_KEYS), keys_only: true, ..ListOptions::default() };
    for part in parts {
        let keys = range(&part.from, None)?;
        let mut cursor = None;
        loop {
            let page = source.client.list_page(&keys, cursor.as_deref(), options).await?.value;
            if page.items.iter().any(|record| record.lease != 0) {
                return Ok(true);
            }
            cursor = page.next_cursor;
            if cursor.is_none() {
                break;
            }
        }
    }
    Ok(false)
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
