//! Checks whether the applications of a mirror's source could use this cluster after a switchover or a failover.
//!
//! Any member can run the check, because it asks the source and not the leader. It changes nothing.

mod certificates;

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::timeout_at;

use super::files::SyncFiles;
use super::source::Source;
use super::user_copier::{CopyError, UserCopier};
use crate::client::Client;
use crate::clock::{self, Instant};
use crate::node::{Node, StandbyWarning};
use crate::state::{ClashReason, EntryId, EntryKind, Mirror};
use crate::types::{Name, redact_urls};
use crate::wire::SyncDeclaration;

/// A change at the source must arrive within this time.
const STALE_AFTER: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The most clashes that get a warning of their own.
const CLASHES_MAX: usize = 10;

const TIMED_OUT: &str = "the source did not respond in time";

/// The warnings for one mirror.
pub(super) async fn check(node: Node, files: SyncFiles, name: String, deadline: Instant) -> Vec<StandbyWarning> {
    let Some(mirror) = node.mirrors().get(&name).cloned() else { return Vec::new() };
    let declaration = declaration_of(&mirror);
    let users = Box::pin(check_users(&node, &files, &name, &mirror, deadline));
    let certificates = Box::pin(certificates::check_certificates(node.client_urls(), &files, &declaration));
    let (mut warnings, problem) = tokio::join!(users, timeout_at(deadline, certificates));
    match problem.unwrap_or_else(|_| Err("a connection did not respond in time".to_owned())) {
        Ok(None) => {}
        Ok(Some(problem)) => {
            let text = format!(
                "applications of the source of {name} could not connect here: {problem}; create this cluster with \
                 'quorate init NAME --standby-of SOURCE', or see docs/operate/syncs.md#certificates-of-a-standby"
            );
            warnings.push(StandbyWarning { code: StandbyWarning::CERTIFICATE, text });
        }
        Err(why) => {
            let text = format!("this cluster's certificates were not checked against the source of {name}: {why}");
            warnings.push(StandbyWarning { code: StandbyWarning::UNCHECKED, text });
        }
    }
    for warning in &mut warnings {
        warning.text = redact_urls(&warning.text);
    }
    warnings
}

fn declaration_of(mirror: &Mirror) -> SyncDeclaration {
    serde_json::from_slice(&mirror.declaration).unwrap_or_default()
}

async fn connect(files: &SyncFiles, mirror: &Mirror) -> Result<Source, String> {
    let mut source = Box::pin(Source::connect(Client::builder(), files, &declaration_of(mirror), 0)).await?;
    source.unreachable.take().map_or(Ok(source), Err)
}

async fn check_users(
    node: &Node,
    files: &SyncFiles,
    name: &str,
    mirror: &Mirror,
    deadline: Instant,
) -> Vec<StandbyWarning> {
    let users = node.users();
    let mirrors = node.mirrors();
    // Without authentication, every application is served.
    if !users.auth_enabled() {
        return Vec::new();
    }
    let has_same_source = |other: &Mirror| other.progress.source == mirror.progress.source;
    let why = match users.copying_sync().and_then(|sync| Some((sync, mirrors.get(sync)?))) {
        Some((sync, copying)) if has_same_source(copying) => {
            let checked = timeout_at(deadline, Box::pin(check_copies(node, files, sync, copying))).await;
            return checked.unwrap_or_else(|_| Err(TIMED_OUT.to_owned())).unwrap_or_else(|why| {
                let text = format!("the users that {sync} copies may be stale: {why}");
                vec![StandbyWarning { code: StandbyWarning::USERS_STALE, text }]
            });
        }
        Some((sync, _)) => format!(
            "only one mirror can copy users, and {sync} does; create the source's users here, or run 'quorate sync \
             copy-users {sync} --stop' and 'quorate sync copy-users {name}'"
        ),
        None => match timeout_at(deadline, Box::pin(has_auth(files, mirror))).await {
            Ok(Some(false)) => format!(
                "they have no credentials, because authentication is disabled at the source; run 'quorate auth enable' \
                 there, and 'quorate sync copy-users {name}' here"
            ),
            _ => format!("its users are not copied; run 'quorate sync copy-users {name}'"),
        },
    };
    let text =
        format!("applications of the source of {name} would be locked out after a switchover or failover: {why}");
    vec![StandbyWarning { code: StandbyWarning::USERS_NOT_COPIED, text }]
}

/// Whether authentication is enabled at the source; `None` if that is unknown.
async fn has_auth(files: &SyncFiles, mirror: &Mirror) -> Option<bool> {
    let source = connect(files, mirror).await.ok()?;
    Some(source.client.auth().await.ok()?.value.enabled)
}

/// The warnings about clashes. Fails if the copies are not known to be current.
async fn check_copies(
    node: &Node,
    files: &SyncFiles,
    sync: &str,
    mirror: &Mirror,
) -> Result<Vec<StandbyWarning>, String> {
    if mirror.is_paused {
        return Err(format!("the mirror is paused; run 'quorate sync resume {sync}'"));
    }
    let source = connect(files, mirror).await?;
    let mut copier = UserCopier::new(node.clone(), sync.to_owned());
    // The entries that have differed in every comparison so far. Others are only in transit.
    let began = clock::now();
    let mut pending = None::<BTreeSet<EntryId>>;
    loop {
        let why = match copier.plan(&source.client).await {
            Ok(plan) => {
                let changed = plan.changed_entries();
                let left = pending.get_or_insert_with(|| changed.clone());
                left.retain(|id| changed.contains(id));
                let Some(first) = left.first() else { return Ok(clash_warnings(sync, &plan.clashes)) };
                format!("{} changes have not arrived, such as {first}", left.len())
            }
            Err(CopyError::Changed) => "the mirror has not reached its source yet".to_owned(),
            Err(CopyError::Failed(why)) => return Err(why),
        };
        if began.elapsed() >= STALE_AFTER {
            return Err(format!("{why}; see 'quorate sync list'"));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn clash_warnings(sync: &str, clashes: &[(EntryId, ClashReason)]) -> Vec<StandbyWarning> {
    let describe = |(id, reason): &(EntryId, ClashReason)| {
        let kind = id.kind.name();
        let name = shell_word(&id.name);
        let remove =
            format!("quorate auth {kind} {} {name}", if id.kind == EntryKind::Token { "revoke" } else { "remove" });
        match reason {
            ClashReason::Differs => format!(
                "{sync} does not copy {id}, because this cluster has its own, different {kind} of that name; if this \
                 cluster does not need its own, run: {remove}"
            ),
            ClashReason::Removed => format!(
                "the source of {sync} has removed {id}, but this cluster keeps its own; to revoke it here too, run: {remove}"
            ),
            ClashReason::Limit => format!(
                "{sync} does not copy {id}, because this cluster has reached the limit of {kind}s; see 'quorate auth \
                 {kind} list', and remove some of its own"
            ),
        }
    };
    let more = (clashes.len() > CLASHES_MAX)
        .then(|| format!("{} more users, roles or tokens of the source of {sync} clash", clashes.len() - CLASHES_MAX));
    let texts = clashes.iter().take(CLASHES_MAX).map(describe).chain(more);
    texts.map(|text| StandbyWarning { code: StandbyWarning::USERS_CLASH, text }).collect()
}

/// A name as one word of a command. Names may have spaces and the shell's special characters.
fn shell_word(name: &str) -> String {
    if name.parse::<Name>().is_ok() { name.to_owned() } else { format!("'{}'", name.replace('\'', r"'\''")) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_clash_names_a_command_that_is_safe_to_paste_and_many_clashes_are_counted() {
        let clash = |kind, name: &str, reason| (EntryId { kind, name: name.to_owned() }, reason);
        let mut clashes = vec![clash(EntryKind::User, "a'|b", ClashReason::Differs)];
        clashes.extend(vec![clash(EntryKind::Token, "t1", ClashReason::Removed); CLASHES_MAX + 1]);
        let texts: Vec<String> = clash_warnings("dr", &clashes).into_iter().map(|warning| warning.text).collect();
        assert!(texts[0].ends_with(r"run: quorate auth user remove 'a'\''|b'"), "{texts:?}");
        assert!(texts[1].ends_with("run: quorate auth token revoke t1"), "{texts:?}");
        assert_eq!(texts[CLASHES_MAX..], ["2 more users, roles or tokens of the source of dr clash"]);
    }
}
