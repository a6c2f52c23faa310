//! Checks whether the applications of a mirror's source could use this cluster after a switchover or a failover.
//!
//! Any member can run the check, because it asks the source and not the leader. It changes nothing.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::join_all;
use tokio::time::timeout_at;

use super::files::SyncFiles;
use super::source::Source;
use super::user_copier::{CopyError, UserCopier};
use crate::client::{Client, Error};
use crate::clock::{self, Instant};
use crate::node::{Node, StandbyWarning};
use crate::state::{ClashReason, EntryId, EntryKind, Mirror};
use crate::tls::ClientTls;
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
    let certificates = Box::pin(check_certificates(node.client_urls(), &files, &declaration));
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

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// How many CAs are tried at once.
const CAS_AT_ONCE: usize = 8;

/// The result of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Connection {
    Served,
    /// The server has rejected the client certificate, or requires one.
    ClientRejected,
    Failed,
}

async fn try_connection(tls: &ClientTls, url: &str) -> Connection {
    let builder = Client::builder().tls(tls.clone()).endpoints([url]).timeout(CONNECT_TIMEOUT).attempts_max(1);
    let Ok(client) = builder.build() else { return Connection::Failed };
    match Box::pin(client.document("/healthz", |_| Ok(()))).await {
        Err(Error::Refused(problem)) if problem.is_certificate_rejection() => Connection::ClientRejected,
        Err(error) if error.code().is_none() => Connection::Failed,
        _ => Connection::Served,
    }
}

async fn verifies_any(tls: &ClientTls, urls: &[String]) -> bool {
    let connections: Vec<_> = urls.iter().map(|url| try_connection(tls, url)).collect();
    join_all(connections).await.contains(&Connection::Served)
}

/// Those of `candidates` that verify a member of the source.
async fn verifying(candidates: Vec<ClientTls>, source: &[String]) -> Result<Vec<ClientTls>, String> {
    // The only CA needs no test, so the check also works while the source is down.
    if candidates.len() == 1 {
        return Ok(candidates);
    }
    let mut found = Vec::new();
    for some in candidates.chunks(CAS_AT_ONCE) {
        let tests: Vec<_> = some.iter().map(|tls| verifies_any(tls, source)).collect();
        let results = join_all(tests).await;
        found.extend(some.iter().zip(results).filter(|(_, verifies)| *verifies).map(|(tls, _)| tls.clone()));
    }
    if found.is_empty() {
        return Err("the source is unreachable, or no CA in --remote-cacert verifies it".to_owned());
    }
    Ok(found)
}

/// Why a client could not connect to a member. Fails if the member is unreachable.
async fn check_member(trusting: &[ClientTls], unverified: &ClientTls, url: &str) -> Result<Option<String>, String> {
    if !is_encrypted(url) {
        return Ok(Some(format!("the source serves TLS, but {url} does not")));
    }
    // Without this, a member that is down would look like one with the wrong certificate.
    match try_connection(unverified, url).await {
        Connection::Served => {}
        Connection::ClientRejected => {
            return Ok(Some(format!("{url} does not accept a client with the mirror's certificate (--tls-client-ca)")));
        }
        Connection::Failed => return Err(format!("{url} does not respond")),
    }
    for tls in trusting {
        if try_connection(tls, url).await == Connection::Served {
            return Ok(None);
        }
    }
    Ok(Some(format!("the CA that verifies the source does not verify {url}")))
}

fn is_encrypted(url: &str) -> bool {
    url.get(..6).is_some_and(|scheme| scheme.eq_ignore_ascii_case("https:"))
}

/// The problems with the members at `urls`, if there are any. Fails if a member could not be checked.
///
/// The connections carry no token. The mirror's CA file may also hold this cluster's CA, which the source's applications
/// lack, so only the CAs that verify the source count.
async fn check_certificates(
    urls: Vec<String>,
    files: &SyncFiles,
    declaration: &SyncDeclaration,
) -> Result<Option<String>, String> {
    let source: Vec<String> = declaration.source.iter().filter(|url| is_encrypted(url)).cloned().collect();
    if source.is_empty() {
        return Ok(None);
    }
    if urls.is_empty() {
        return Err("no member advertises a client URL; set --advertise-client-url".to_owned());
    }
    let candidates = files.tls_per_ca(declaration)?;
    let unverified = files.tls_without_verification(declaration)?;
    let trusting = verifying(candidates, &source).await?;
    let checks: Vec<_> = urls.iter().map(|url| check_member(&trusting, &unverified, url)).collect();
    let results = join_all(checks).await;
    let problems: Vec<&str> = results.iter().flatten().flatten().map(String::as_str).collect();
    if problems.is_empty() {
        return results.into_iter().find(Result::is_err).unwrap_or(Ok(None));
    }
    Ok(Some(problems.join(", and ")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tls::tests::{MtlsServer, self_signed_server};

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

    #[tokio::test]
    async fn only_a_ca_that_verifies_the_source_counts_for_a_standby() {
        let response = "HTTP/1.1 200 OK\r\nquorate-revision: 1\r\ncontent-length: 0\r\nconnection: close\r\n\r\n";
        let (source, source_ca) = self_signed_server(response.to_owned()).await;
        let (other, other_ca) = self_signed_server(response.to_owned()).await;
        let folder = tempfile::tempdir().unwrap();
        let with_mtls = MtlsServer::start().await;
        let both = [source_ca, other_ca].map(|file| std::fs::read_to_string(file.path()).unwrap());
        std::fs::write(folder.path().join("ca.crt"), both.concat()).unwrap();
        let files = SyncFiles(folder.path().to_owned());
        let cacert_file = Some("ca.crt".to_owned());
        let declaration = SyncDeclaration { source: vec![source.clone()], cacert_file, ..SyncDeclaration::default() };
        assert_eq!(check_certificates(vec![source.clone()], &files, &declaration).await, Ok(None));
        for (url, expected) in [
            (other, "the CA that verifies the source does not verify"),
            (with_mtls.url(), "does not accept a client"),
            (with_mtls.silent_url(), "the source serves TLS, but"),
        ] {
            let problem =
                check_certificates(vec![source.clone(), url.clone()], &files, &declaration).await.unwrap().unwrap();
            assert!(problem.contains(expected) && problem.contains(&url), "{problem}");
        }
    }
}
