//! Snapshot downloads are verified, restarted after an interruption, and never leave a partial file.

use std::process::{Command, Output, Stdio};
use std::time::Duration;

use base64::Engine as _;
use quorate::client::{Client, Error};
use quorate::types::Revision;
use sha2::{Digest, Sha256};

use crate::fake::{Reaction, Server, nobody};

const CONTENT: &[u8] = b"the bytes of a snapshot";

fn headers(content: &[u8]) -> Vec<(String, String)> {
    let digest = base64::engine::general_purpose::STANDARD.encode(Sha256::digest(content));
    let header = |name: &str, value: &str| (name.to_owned(), value.to_owned());
    vec![
        header("quorate-revision", "9"),
        header("quorate-snapshot-revision", "9"),
        header("repr-digest", &format!("sha-256=:{digest}:")),
    ]
}

fn whole() -> Reaction {
    Reaction::Answer { status: 200, headers: headers(CONTENT), body: CONTENT.into() }
}

fn half() -> Reaction {
    Reaction::Half { status: 200, headers: headers(CONTENT), body: CONTENT.into() }
}

fn corrupt() -> Reaction {
    Reaction::Answer { status: 200, headers: headers(b"other bytes"), body: CONTENT.into() }
}

fn client(server: &Server) -> Client {
    Client::builder().endpoints([server.url.clone()]).build().unwrap()
}

#[apply(current_thread_test!)]
async fn an_interrupted_download_is_restarted() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("a.snapshot");
    let server = Server::script([half(), whole()]);
    let saved = client(&server).save_snapshot(&path).await.unwrap();
    assert_eq!((saved.revision, saved.bytes), (Revision::new(9), CONTENT.len() as u64));
    assert_eq!(saved.sha256[..], Sha256::digest(CONTENT)[..]);
    assert_eq!(std::fs::read(&path).unwrap(), CONTENT);
    assert_eq!(std::fs::read_dir(directory.path()).unwrap().count(), 1);
}

#[apply(current_thread_test!)]
async fn a_failed_download_keeps_the_existing_file() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("a.snapshot");
    std::fs::write(&path, "older").unwrap();
    let error = client(&Server::script([corrupt()])).save_snapshot(&path).await.unwrap_err();
    assert!(matches!(error, Error::Integrity(_)), "{error}");
    let error = client(&Server::script([half()])).save_snapshot(&path).await.unwrap_err();
    assert!(matches!(error, Error::Unavailable { .. }), "{error}");
    assert_eq!(std::fs::read(&path).unwrap(), b"older");
    assert_eq!(std::fs::read_dir(directory.path()).unwrap().count(), 1);
}

#[apply(current_thread_test!)]
async fn a_snapshot_that_may_be_stale_is_saved_only_on_request() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("a.snapshot");
    let headers = [headers(CONTENT), vec![("quorate-snapshot-may-be-stale".to_owned(), "true".to_owned())]].concat();
    let server = Server::script([Reaction::Answer { status: 200, headers, body: CONTENT.into() }]);
    let error = client(&server).save_snapshot(&path).await.unwrap_err();
    assert!(matches!(error, Error::Unavailable { .. }) && !path.exists(), "{error}");
    assert_eq!(client(&server).save_snapshot_with_staleness(&path).await.unwrap().1, Some(true));
}

#[apply(current_thread_test!)]
async fn a_snapshot_without_a_digest_is_not_trusted() {
    let mut headers = headers(CONTENT);
    headers.pop();
    let server = Server::script([Reaction::Answer { status: 200, headers, body: CONTENT.into() }]);
    let error = client(&server).snapshot().await.unwrap_err();
    assert!(matches!(error, Error::Integrity(_)), "{error}");
}

#[apply(current_thread_test!)]
async fn an_unwritable_file_is_a_local_error() {
    let server = Server::script([whole()]);
    let error = client(&server).save_snapshot("/nonexistent/a.snapshot".as_ref()).await.unwrap_err();
    assert!(matches!(error, Error::Local { .. }), "{error}");
}

#[apply(current_thread_test!)]
async fn a_download_from_an_unreachable_endpoint_times_out() {
    let directory = tempfile::tempdir().unwrap();
    let client = Client::builder().endpoints([nobody()]).timeout(Duration::from_millis(200)).build().unwrap();
    let began = tokio::time::Instant::now();
    let error = client.save_snapshot(&directory.path().join("a.snapshot")).await.unwrap_err();
    assert!(matches!(error, Error::Unavailable { .. }), "{error}");
    assert!(began.elapsed() < Duration::from_secs(20));
}

#[apply(concurrent_test!)]
fn a_dash_as_the_snapshot_path_means_standard_output_or_standard_input() {
    let directory = tempfile::tempdir().unwrap();
    let run = |arguments: &[&str], input: Stdio| -> Output {
        let mut command = Command::new(env!("CARGO_BIN_EXE_quorate"));
        command.env_clear().args(arguments).current_dir(&directory).stdin(input).output().unwrap()
    };
    for (reaction, code) in [(whole(), 0), (half(), 3), (corrupt(), 4)] {
        let server = Server::script([reaction]);
        let output = run(&["snapshot", "save", "-", "--endpoint", &server.url], Stdio::null());
        assert_eq!(output.status.code(), Some(code), "{output:?}");
        assert!(CONTENT.starts_with(&output.stdout) && (code != 0 || output.stdout == CONTENT), "{output:?}");
        assert_eq!(output.stderr.is_empty(), code == 0, "{output:?}");
    }
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures/snapshot-v1.snapshot");
    for look in ["inspect", "verify"] {
        let output = run(&["snapshot", look, "-"], std::fs::File::open(path).unwrap().into());
        assert_eq!(output.stdout, run(&["snapshot", look, path], Stdio::null()).stdout);
        assert!(output.status.success() && !output.stdout.is_empty(), "{output:?}");
    }
    assert_eq!(std::fs::read_dir(&directory).unwrap().count(), 0, "no file is named -");
}
