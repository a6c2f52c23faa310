//! Checks that a client with the TLS settings for a mirror's source can connect to this cluster's members.
//!
//! The connections carry no token. The mirror's CA file may also hold this cluster's CA, which the source's applications
//! lack, so only the CAs that verify the source count.

use std::time::Duration;

use futures::future::join_all;

use crate::client::{Client, Error};
use crate::sync::files::SyncFiles;
use crate::tls::ClientTls;
use crate::wire::SyncDeclaration;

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
pub(super) async fn check_certificates(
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
