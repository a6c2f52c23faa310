//! Reads audit logs from the members, from files, or from the copies in a backup repository.
//!
//! Each log is read in order, line by line. The last line of a log that is being written may be missing.

use std::collections::BTreeMap;
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::pin::pin;

use futures::TryStreamExt as _;

use crate::audit;
use crate::backup::format::layout::{Layout, is_encrypted};
use crate::backup::format::seal::{Identities, OpenError, OpenReader};
use crate::cli::Failure;
use crate::cli::support::connect::Global;
use crate::cli::support::repository::{ClusterArg, KeyArgs, StoreArgs};
use crate::client::{self, Client};
use crate::codec::text;
use crate::recovery::{catalogues, store_failure};

/// The largest object of a repository that is read, in bytes.
const OBJECT_BYTES_MAX: usize = 64 * 1024 * 1024;

/// Where to read audit logs. The default is all members.
#[derive(Debug, clap::Args)]
pub(super) struct SourceArgs {
    /// Data directories, log files, or URLs of backup repositories [default: ask all members]
    #[arg(value_name = "FROM")]
    from: Vec<String>,
    #[command(flatten)]
    cluster: ClusterArg,
    #[command(flatten)]
    keys: KeyArgs,
    #[command(flatten)]
    store: StoreArgs,
}

/// A line of a log.
pub(super) struct Line<'a> {
    /// The name of the log.
    pub(super) log: &'a str,
    /// Whether this is the first line read from that log.
    pub(super) log_begins: bool,
    /// The file or member, and the line number.
    pub(super) location: String,
    pub(super) text: &'a str,
}

type LineCallback<'a> = &'a mut dyn FnMut(Line<'_>);

/// Passes the lines of one log to the callback.
struct Lines<'a, 'b> {
    log: &'a str,
    begins: bool,
    each: &'a mut (dyn FnMut(Line<'_>) + 'b),
}

impl Lines<'_, '_> {
    /// Passes on the lines of the file or object named `part`.
    fn read(&mut self, part: &str, text: &str) {
        for (at, text) in (1..).zip(text.lines()) {
            self.line(format!("{part}:{at}"), text);
        }
    }

    fn line(&mut self, location: String, text: &str) {
        (self.each)(Line { log: self.log, log_begins: std::mem::take(&mut self.begins), location, text });
    }
}

impl SourceArgs {
    /// Reads all sources. Returns a message if logs are missing because members did not answer.
    pub(super) async fn read(&self, global: &Global, each: LineCallback<'_>) -> Result<Option<String>, Failure> {
        if self.from.is_empty() {
            return members(global, each).await;
        }
        let keys = self.keys.identities()?;
        for from in &self.from {
            if from.contains("://") {
                self.repository(from, &keys, each).await?;
            } else {
                files(Path::new(from), &keys, each)?;
            }
        }
        Ok(None)
    }

    async fn repository(&self, url: &str, keys: &Identities, each: LineCallback<'_>) -> Result<(), Failure> {
        let repository = self.store.open(url)?;
        let cluster = catalogues::select(&repository, self.cluster.id()).await?;
        let folder = Layout::new(cluster).audits();
        let objects = repository.list(&folder, None).await.map_err(|error| store_failure(&repository, &error))?;
        let mut logs: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
        for object in objects.iter().filter(|object| Layout::audited(&object.name).is_some()) {
            let (log, _) = object.name.rsplit_once('/').unwrap_or_default();
            logs.entry(log).or_default().push(&object.name);
        }
        if logs.is_empty() {
            return Err(Failure::usage(format!("{url} has no audit logs of this cluster")));
        }
        for (log, parts) in logs {
            let mut lines = Lines { log, begins: true, each };
            for name in parts {
                let content = repository.get(name, OBJECT_BYTES_MAX).await;
                let content = content.map_err(|error| store_failure(&repository, &error))?;
                lines.read(name, &decrypted(name, &content, keys)?);
            }
        }
        Ok(())
    }
}

/// The text of a file, decrypted and decompressed as its name requires.
fn decrypted(name: &str, content: &[u8], keys: &Identities) -> Result<String, Failure> {
    let corrupt = |error: &dyn std::fmt::Display| Failure::integrity(format!("{name}: {error}"));
    let mut plain = Vec::new();
    let content = if is_encrypted(name) || name.ends_with(".zst") {
        let opened = OpenReader::new(content, is_encrypted(name), keys);
        let opened = opened.map_err(|error| match error {
            OpenError::NoIdentity | OpenError::WrongIdentity => Failure::usage(format!("{name}: {error}")),
            error => corrupt(&error),
        });
        opened?.read_to_end(&mut plain).map_err(|error| corrupt(&error))?;
        &plain
    } else {
        content
    };
    // A crash can leave NULs in a log. They are reported as an invalid record, and the other records stay readable.
    text::decode(content, encoding_rs::UTF_8).map(|text| text.into_owned()).map_err(|error| corrupt(&error))
}

/// Reads one file, or all logs in a node's data directory or in a directory of log files.
fn files(from: &Path, keys: &Identities, each: LineCallback<'_>) -> Result<(), Failure> {
    let unreadable = |path: &Path, why: &dyn std::fmt::Display| Failure::usage(format!("{}: {why}", path.display()));
    let inner = from.join(audit::FOLDER);
    let folder = if inner.is_dir() { &inner } else { from };
    let mut logs: BTreeMap<String, Vec<PathBuf>> = BTreeMap::new();
    if folder.is_dir() {
        for entry in std::fs::read_dir(folder).map_err(|error| unreadable(folder, &error))? {
            let path = entry.map_err(|error| unreadable(folder, &error))?.path();
            let name = path.file_stem().unwrap_or_default().to_string_lossy().into_owned();
            if let Some((_, log)) = name.split_once('-').filter(|_| audit::is_log(&path)) {
                logs.entry(log.to_owned()).or_default().push(path);
            }
        }
        if logs.is_empty() {
            return Err(unreadable(folder, &"this directory has no audit log"));
        }
    } else {
        logs.insert(String::new(), vec![from.to_owned()]);
    }
    for mut parts in logs.into_values() {
        parts.sort_unstable();
        let log = if folder.is_dir() { folder } else { from }.display().to_string();
        let mut lines = Lines { log: &log, begins: true, each };
        for part in parts {
            let content = std::fs::read(&part).map_err(|error| unreadable(&part, &error))?;
            let name = part.display().to_string();
            let mut text = decrypted(&name, &content, keys)?;
            // The node may still be writing the last line.
            if audit::is_log(&part) && !text.ends_with('\n') {
                text.truncate(text.rfind('\n').map_or(0, |end| end + 1));
            }
            lines.read(&name, &text);
        }
    }
    Ok(())
}

/// Asks every member for its own log.
async fn members(global: &Global, each: LineCallback<'_>) -> Result<Option<String>, Failure> {
    let cluster = global.client()?.cluster().await?.value;
    let mut nodes: BTreeMap<u64, Client> = BTreeMap::new();
    // Prefer the configured endpoints: the advertised URLs may not be reachable from here.
    for endpoint in global.endpoints()? {
        let client = global.client_once(endpoint)?;
        if let Ok(status) = client.status().await
            && status.value.cluster_id == cluster.cluster_id
        {
            nodes.insert(status.value.id, client);
        }
    }
    let mut silent = Vec::new();
    for member in &cluster.members {
        let client = match nodes.remove(&member.id) {
            Some(client) => client,
            None if member.client_url.is_empty() => {
                silent.push(format!("{} has not advertised a client URL", member.name));
                continue;
            }
            None => global.client_once(&member.client_url)?,
        };
        if let Err(error) = member_log(&client, &member.name, each).await {
            if matches!(&error, client::Error::Refused(problem) if problem.is_certificate_rejection()) {
                silent.push(format!("{}: {error}", member.name));
                continue;
            }
            match Failure::from(error) {
                Failure::Line(crate::cli::failure::Exit::Unavailable, why) => {
                    silent.push(format!("{}: {why}", member.name));
                }
                failure => return Err(failure),
            }
        }
    }
    let message = || format!("the audit records of these members are missing: {}", silent.join("; "));
    Ok((!silent.is_empty()).then(message))
}

async fn member_log(client: &Client, name: &str, each: LineCallback<'_>) -> Result<(), client::Error> {
    let mut chunks = pin!(client.audit(0).await?);
    let mut lines = Lines { log: name, begins: true, each };
    let mut rest = Vec::new();
    let mut at = 0;
    while let Some(chunk) = chunks.try_next().await? {
        rest.extend_from_slice(&chunk);
        let whole = rest.iter().rposition(|byte| *byte == b'\n').map_or(0, |end| end + 1);
        for line in String::from_utf8_lossy(&rest[..whole]).lines() {
            at += 1;
            lines.line(format!("{name}, line {at}"), line);
        }
        rest.drain(..whole);
    }
    Ok(())
}
