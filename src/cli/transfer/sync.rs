//! `sync`: manages mirrors of another cluster, and feeds to webhooks, NATS and Kafka.
//!
//! Lag is read from the leader, because only the leader knows it.

mod switch;

use std::path::PathBuf;
use std::time::Duration;

use self::switch::{CopyUsers, Switch};
use super::export::Export;
use crate::cli::Failure;
use crate::cli::failure::note;
use crate::cli::output::{Format, json_name};
use crate::cli::support::connect::Global;
use crate::cli::support::fields::{size, time};
use crate::client::{Client, ListOptions, SyncAction};
use crate::config::{Size, Span};
use crate::migrate::import::keep_differing;
use crate::types::{BaseUrl, KeyRange, Name, Sink, WallTime};
use crate::wire::{SaslMechanism, SyncDeclaration, SyncInfo, SyncPart, SyncState, SyncsReply};

/// How often a command that waits for a sync polls its status.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Manage mirrors of another cluster, and change feeds to webhooks, NATS and Kafka
///
/// A sync is a mirror or a feed. A mirror copies key prefixes from another cluster, then replicates every change in
/// order and exactly once. Clients can't write to mirrored keys here until the mirror ends. A feed delivers every
/// change in this cluster to a webhook, NATS or Kafka, at least once.
#[derive(Debug, clap::Subcommand)]
#[command(after_help = "Examples:\n  quorate sync add shop --from http://10.1.0.1:7480 --data shop/\n  \
    quorate sync add orders --to kafka://10.2.0.1:9092/orders --data orders/\n  quorate sync list\n  quorate sync switch shop")]
pub(in crate::cli) enum SyncCommand {
    /// List all syncs with their lag
    #[command(after_help = "Example:\n  quorate sync list --output json")]
    List,
    Add(Add),
    /// Pause a sync; its keys are left unchanged
    #[command(after_help = "Example:\n  quorate sync pause shop")]
    Pause {
        /// Name of the sync
        #[arg(value_name = "NAME")]
        name: Name,
    },
    /// Resume a paused sync
    #[command(after_help = "Example:\n  quorate sync resume shop")]
    Resume {
        /// Name of the sync
        #[arg(value_name = "NAME")]
        name: Name,
    },
    /// Compare a mirror with its source and repair differences, or resend every key to a feed's sink
    #[command(after_help = "Example:\n  quorate sync verify shop")]
    Verify {
        /// Name of the sync
        #[arg(value_name = "NAME")]
        name: Name,
    },
    CopyUsers(CopyUsers),
    Switch(Switch),
    /// Failover: end a mirror whose source is lost, so that clients can write here
    ///
    /// Changes that were not replicated yet remain only at the source. The output shows the lag when the source was last
    /// seen.
    #[command(after_help = "Example:\n  quorate sync promote shop")]
    Promote {
        /// Name of the sync
        #[arg(value_name = "NAME")]
        name: Name,
    },
    Rejoin(Rejoin),
    /// Remove a sync. A feed stops delivering; mirrored keys are kept and become writable
    #[command(after_help = "Example:\n  quorate sync remove orders")]
    Remove {
        /// Name of the sync
        #[arg(value_name = "NAME")]
        name: Name,
    },
}

/// Create or update a mirror (--from) or a feed (--to)
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Examples:\n  quorate sync add shop --from http://10.1.0.1:7480,http://10.1.0.2:7480 --data shop/\n  \
    quorate sync add berlin --from https://db.berlin.example:7480 --data =berlin/ --remote-token-file berlin.token\n  \
    quorate sync add hook --to https://hooks.example/quorate --data orders/ --secret-file hook.secret"
)]
pub(in crate::cli) struct Add {
    /// Name of the sync
    #[arg(value_name = "NAME")]
    name: Name,
    /// Client URLs of the source cluster
    #[arg(long, value_name = "URL[,URL]", value_delimiter = ',', required_unless_present = "to")]
    from: Vec<BaseUrl>,
    #[command(flatten)]
    what: SyncArgs,
    /// Proceed even if the keys exist here, deleting those that the source does not have. Also needed to change a sync
    /// that writes the same keys
    #[arg(long)]
    overwrite: bool,
    /// With --overwrite: allow an empty prefix, which replaces every key of this cluster
    #[arg(long, requires = "overwrite", conflicts_with = "to")]
    all_keys: bool,
    /// Also copy the source's users, roles and tokens, and keep them current; see 'quorate sync copy-users --help'
    #[arg(long, conflicts_with = "to")]
    copy_users: bool,
    #[command(flatten)]
    sink: SinkArgs,
}

/// The options that mirrors and feeds share: the keys, and the credentials for the remote side.
#[derive(Debug, clap::Args)]
pub(super) struct SyncArgs {
    /// Key prefix to sync; FROM=TO replaces the prefix at the destination. Can be repeated
    #[arg(long, value_name = "PREFIX[=PREFIX]", required = true)]
    data: Vec<String>,
    /// Send changes in batches at this interval, instead of immediately
    #[arg(long, value_name = "DURATION", value_parser = crate::config::wait)]
    period: Option<Span>,
    /// Interval between full comparisons with the source [default: 1day]
    #[arg(long, value_name = "DURATION")]
    verify: Option<Span>,
    /// File with the token or password for authentication at the remote side
    ///
    /// This file and the other files of a sync must be on every node of this cluster: in 'sync-files' in the data
    /// directory, or in the directory given by --sync-files
    #[arg(long, value_name = "FILE")]
    remote_token_file: Option<PathBuf>,
    /// File with the CA certificates to trust for the remote side, in PEM [default: the system's]
    #[arg(long, value_name = "FILE")]
    remote_cacert: Option<PathBuf>,
    /// File with the client certificate for mTLS with the remote side, in PEM; needs --remote-cert-key
    #[arg(long, value_name = "FILE", requires = "remote_cert_key")]
    remote_cert: Option<PathBuf>,
    /// File with the private key of --remote-cert, in PEM
    #[arg(long, value_name = "FILE", requires = "remote_cert")]
    remote_cert_key: Option<PathBuf>,
}

/// The options of feeds.
#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Feed options")]
pub(super) struct SinkArgs {
    /// Sink: a webhook URL, nats://HOST:PORT/SUBJECT or kafka://HOST:PORT,HOST:PORT/TOPIC; nats+tls:// and kafka+tls://
    /// use TLS
    #[arg(long, value_name = "URL", conflicts_with = "from")]
    to: Option<Sink>,
    /// Deliver only future changes, without the existing keys
    #[arg(long, requires = "to")]
    changes_only: bool,
    /// Keep undelivered changes from compaction, up to this size; 0 keeps none [default: a tenth of the disk]
    #[arg(long, value_name = "SIZE", requires = "to")]
    hold: Option<Size>,
    /// Maximum number of events per webhook request, sent as a JSON array
    #[arg(long, value_name = "EVENTS", requires = "to")]
    batch: Option<u32>,
    /// File with the secret that signs webhook requests
    #[arg(long, value_name = "FILE", requires = "to")]
    secret_file: Option<PathBuf>,
    /// User name at the broker; the password is in --remote-token-file
    #[arg(long, value_name = "NAME", requires = "to")]
    user: Option<String>,
    /// SASL mechanism for Kafka: plain, scram-sha-256 or scram-sha-512 [default: scram-sha-512]
    #[arg(long, value_name = "MECHANISM", requires = "to", value_parser = sasl)]
    sasl: Option<SaslMechanism>,
    /// Send deletes to Kafka as tombstones, so that a compacted topic drops deleted keys
    #[arg(long, requires = "to")]
    tombstones: bool,
    /// For a value that is too large for the sink, omit 'data' and serve all of it at 'dataref', as CloudEvents
    /// requires
    #[arg(long, requires = "to")]
    strict_dataref: bool,
}

fn sasl(text: &str) -> Result<SaslMechanism, String> {
    let text = serde_json::Value::from(text);
    serde_json::from_value(text).map_err(|_| "it must be plain, scram-sha-256 or scram-sha-512".to_owned())
}

/// After a failover, make the old source a mirror of the cluster that replaced it
///
/// The local keys are saved to a file, and then overwritten to match the other cluster. In the end the file keeps only
/// the keys that were replaced or deleted. That includes writes that were never replicated; 'quorate import' can
/// restore them.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Example:\n  quorate sync rejoin shop --from http://10.2.0.1:7480 --data shop/ --save shop-before.jsonl"
)]
pub(in crate::cli) struct Rejoin {
    /// Name of the sync
    #[arg(value_name = "NAME")]
    name: Name,
    /// Client URLs of the source cluster
    #[arg(long, value_name = "URL[,URL]", value_delimiter = ',', required = true)]
    from: Vec<BaseUrl>,
    #[command(flatten)]
    what: SyncArgs,
    /// File for the keys that differ, as JSON lines; must not exist yet
    #[arg(long, value_name = "FILE", required = true)]
    save: PathBuf,
    /// Also copy the source's users, roles and tokens, and keep them current; see 'quorate sync copy-users --help'
    #[arg(long)]
    copy_users: bool,
}

impl SyncCommand {
    pub(in crate::cli) async fn run(self, global: &Global) -> Result<(), Failure> {
        let (name, action, done) = match self {
            Self::List => return list(global).await,
            Self::Add(add) => return add.run(global).await,
            Self::Rejoin(rejoin) => return rejoin.run(global).await,
            Self::Remove { name } => {
                let sync = global.client()?.remove_sync(&name).await?.value;
                return global.print(&sync, &format!("{name} has ended at revision {}", sync.revision));
            }
            Self::Pause { name } => (name, SyncAction::Pause, "is paused"),
            Self::Resume { name } => (name, SyncAction::Resume, "is resumed"),
            Self::Verify { name } => (name, SyncAction::Verify, "is checking all keys; see 'quorate sync list'"),
            Self::CopyUsers(copy_users) => return copy_users.run(global).await,
            Self::Switch(switch) => return switch.run(global).await,
            Self::Promote { name } => return promote(global, &name).await,
        };
        let sync = global.client()?.control_sync(&name, action).await?.value;
        global.print(&sync, &format!("{name} {done}"))
    }
}

async fn promote(global: &Global, name: &Name) -> Result<(), Failure> {
    // Only the leader knows the source's status, and only until the sync ends.
    let known = known_to_leader(global).await.map(|reply| reply.syncs).unwrap_or_default();
    let mut sync = global.client()?.control_sync(name, SyncAction::Promote).await?.value;
    if sync.trouble.as_deref() == Some(SyncInfo::LEASES_NOT_RECORDED) {
        note(SyncInfo::LEASES_NOT_RECORDED);
    }
    if sync.source_revision.is_none()
        && let Some(known) = known.into_iter().find(|known| known.name == sync.name)
    {
        sync = SyncInfo { revision: sync.revision.max(known.revision), ..known };
    }
    if sync.sink.is_some() {
        return global.print(&sync, &format!("{name} has ended at revision {}", sync.revision));
    }
    let here = match sync.state {
        _ if sync.compared.is_none() => "its first copy was not finished, so any key may be missing".to_owned(),
        SyncState::Verifying => format!("keys that were not compared yet may be older than revision {}", sync.revision),
        _ => format!("everything up to revision {} of the source is replicated", sync.revision),
    };
    let lost = match lag(&sync).zip(last_seen(&sync)) {
        Some((lag, seen)) => {
            format!("{seen}; revisions missing at that time: {lag}; all later writes at the source are missing too")
        }
        None => {
            "how much is missing is not known: the sync was paused, or the leader has no information about the source"
                .to_owned()
        }
    };
    global.print(&sync, &format!("{name} has ended, and clients can write here; {here}; {lost}"))
}

fn file(path: Option<PathBuf>) -> Option<String> {
    path.map(|path| path.display().to_string())
}

impl SyncArgs {
    fn declaration(self, from: &[BaseUrl]) -> SyncDeclaration {
        let part = |data: String| match data.split_once('=') {
            Some((from, into)) => SyncPart { from: from.to_owned(), into: into.to_owned() },
            None => SyncPart { from: data.clone(), into: data },
        };
        SyncDeclaration {
            source: from.iter().map(ToString::to_string).collect(),
            data: self.data.into_iter().map(part).collect(),
            verify_ms: self.verify.map(|verify| verify.0.as_millis() as u64),
            period_ms: self.period.map(|period| period.0.as_millis() as u64),
            token_file: file(self.remote_token_file),
            cacert_file: file(self.remote_cacert),
            cert_file: file(self.remote_cert),
            cert_key_file: file(self.remote_cert_key),
            ..SyncDeclaration::default()
        }
    }
}

impl Add {
    async fn run(self, global: &Global) -> Result<(), Failure> {
        let SinkArgs { mut to, changes_only, hold, batch, secret_file, user, sasl, tombstones, strict_dataref } =
            self.sink;
        for (option, is_set) in [(Sink::TOMBSTONES, tombstones), (Sink::STRICT_DATAREF, strict_dataref)] {
            if is_set {
                let sink = to.map(|sink| sink.with_option(option)).transpose();
                to = sink.map_err(|error| Failure::usage(error.to_string()))?;
            }
        }
        let declaration = SyncDeclaration {
            sink: to.map(|sink| sink.as_str().to_owned()),
            changes_only,
            hold_bytes: hold.map(|hold| hold.0),
            batch,
            secret_file: file(secret_file),
            user,
            sasl,
            ..self.what.declaration(&self.from)
        };
        let client = global.client()?;
        if self.overwrite && !self.all_keys {
            check_overwrite(&client, &declaration).await?;
        }
        let sync = client.declare_sync(&self.name, &declaration, self.overwrite, false, self.copy_users).await?.value;
        global.print(&sync, &format!("the sync {} is saved; 'quorate sync list' shows its progress", self.name))
    }
}

impl Rejoin {
    async fn run(self, global: &Global) -> Result<(), Failure> {
        if self.save.as_os_str() == "-" {
            return Err(Failure::usage(
                "--save can't be standard output, because the file is read again; give a file name",
            ));
        }
        // Never overwrite the file: if an earlier attempt saved it, it may hold the only copy of the replaced keys.
        if self.save.exists() {
            return Err(Failure::usage(format!("{} already exists; choose another file name", self.save.display())));
        }
        let declaration = self.what.declaration(&self.from);
        let client = global.client()?;
        // The paused mirror makes the keys read-only, so the export is complete.
        client.declare_sync(&self.name, &declaration, true, true, self.copy_users).await?;
        let prefixes = declaration.data.into_iter().map(|part| part.into.into());
        Export::all_of(self.save.clone(), prefixes.collect()).run(global).await?;
        client.control_sync(&self.name, SyncAction::Resume).await?;
        let saved = self.save.display();
        let with_hint = |failure: Failure| {
            failure.with(&format!(
                "all previous local keys are saved in {saved}; 'quorate sync list' shows the mirror's progress"
            ))
        };
        // The nodes run the comparison, because only they have the credentials for the other cluster.
        note("comparing with the other cluster; after Ctrl-C the file keeps all keys, and the sync continues");
        let sync = wait_until_following(global, &self.name).await.map_err(with_hint)?;
        let kept = keep_differing(&client, &self.save).await.map_err(|error| with_hint(error.into()))?;
        let name = &self.name;
        let kept = format!("the keys that differed ({kept}) are saved in {saved}, with their previous local values");
        global.print(&sync, &format!("{name} is following; {kept}"))
    }
}

/// Waits until a sync has compared all keys. Fails if it is stuck or paused.
async fn wait_until_following(global: &Global, name: &Name) -> Result<SyncInfo, Failure> {
    let client = global.client()?;
    loop {
        client.leave_leaderless_member().await;
        match known_to_leader_through(global, &client).await?.syncs.into_iter().find(|sync| sync.name == name.as_str())
        {
            None => return Err(Failure::refused(format!("{name} was removed while waiting for it"))),
            Some(sync) if sync.state == SyncState::Following => return Ok(sync),
            Some(sync) if sync.trouble.is_some() || sync.state == SyncState::Paused => {
                return Err(Failure::unavailable(describe(&sync)));
            }
            Some(_) => tokio::time::sleep(POLL_INTERVAL).await,
        }
    }
}

async fn list(global: &Global) -> Result<(), Failure> {
    let reply = known_to_leader(global).await?;
    global.print_with(&reply, |out| {
        if reply.syncs.is_empty() {
            return out.line("no syncs");
        }
        let columns = ["NAME", "STATE", "KEYS", "FROM OR TO", "REVISION", "BEHIND", "VERIFIED"];
        out.table(&columns, reply.syncs.iter().map(row))?;
        let mut troubles = reply.syncs.iter().filter_map(|sync| Some(format!("{}: {}", sync.name, trouble(sync)?)));
        troubles.try_for_each(|line| out.line(&line))
    })?;
    for SyncInfo { name, .. } in reply.syncs.iter().filter(|sync| global.output == Format::Text && is_unreported(sync))
    {
        note(&format!("the lag and errors of {name} are unknown: no leader has reported on it"));
    }
    Ok(())
}

/// Lists the syncs, from the leader if it is reachable.
pub(in crate::cli) async fn known_to_leader(global: &Global) -> Result<SyncsReply, Failure> {
    known_to_leader_through(global, &global.client()?).await
}

async fn known_to_leader_through(global: &Global, client: &Client) -> Result<SyncsReply, Failure> {
    let reply = client.syncs().await?.value;
    // Ask the leader only if a detail is missing: the source's revision, or the reason why a feed is paused.
    let is_complete = |sync: &SyncInfo| match sync.state {
        SyncState::Paused => sync.sink.is_none() || sync.trouble.is_some(),
        _ => sync.source_revision.is_some(),
    };
    if reply.syncs.iter().all(is_complete) {
        return Ok(reply);
    }
    let leader = client.status().await?.value.leader.map(|leader| leader.client_url).filter(|url| !url.is_empty());
    match leader {
        Some(url) => match global.client_once(&url)?.syncs().await {
            Ok(known) => Ok(known.value),
            Err(_) => Ok(reply),
        },
        None => Ok(reply),
    }
}

/// The lag in revisions, with its size and age if they are known.
fn lag(sync: &SyncInfo) -> Option<String> {
    let revisions = sync.source_revision?.saturating_sub(sync.revision);
    let bytes = sync.behind_bytes.filter(|bytes| *bytes > 0).map(|bytes| format!("about {}", size(bytes)));
    let age = sync.behind_ms.filter(|ms| *ms >= 1_000).map(|ms| Span(Duration::from_secs(ms / 1_000)).to_string());
    let more: Vec<String> = bytes.into_iter().chain(age).collect();
    Some(if more.is_empty() { revisions.to_string() } else { format!("{revisions} ({})", more.join(", ")) })
}

/// Like [`lag`], which is as of the last contact. A stuck mirror may have missed any number of writes since.
fn current_lag(sync: &SyncInfo) -> Option<String> {
    if sync.sink.is_some() || sync.trouble.is_none() {
        return lag(sync);
    }
    lag(sync).filter(|_| sync.source_revision > Some(sync.revision)).map(|lag| format!("at least {lag}"))
}

/// Whether the state of a sync is only the declared one, without a report on whether the sync works.
fn is_unreported(sync: &SyncInfo) -> bool {
    sync.state != SyncState::Paused && sync.source_revision.is_none() && sync.trouble.is_none()
}

fn last_seen(sync: &SyncInfo) -> Option<String> {
    let at = sync.source_seen_at_unix_ms.filter(|_| sync.sink.is_none())?;
    Some(format!("the source was last seen at {}", time(WallTime::new(at))))
}

fn trouble(sync: &SyncInfo) -> Option<String> {
    let why = sync.trouble.as_ref()?;
    Some(last_seen(sync).map_or_else(|| why.clone(), |seen| format!("{why}; {seen}")))
}

/// A sync's status in one line.
pub(in crate::cli) fn describe(sync: &SyncInfo) -> String {
    let lag = match current_lag(sync) {
        Some(lag) => format!(", behind by {lag}"),
        None if is_unreported(sync) => "; its lag and errors are unknown".to_owned(),
        None => String::new(),
    };
    let trouble = trouble(sync).map(|why| format!(", and is stalled: {why}")).unwrap_or_default();
    format!("the sync {} is {} at revision {}{lag}{trouble}", sync.name, json_name(sync.state), sync.revision)
}

fn row(sync: &SyncInfo) -> Vec<String> {
    let part = |part: &SyncPart| match part.from == part.into {
        true => part.from.clone(),
        false => format!("{}={}", part.from, part.into),
    };
    let verified = sync.compared.map_or("-".to_owned(), |compared| {
        let at = time(WallTime::new(compared.at_unix_ms));
        format!("{at}: {} equal, {} repaired", compared.equal, compared.repaired)
    });
    vec![
        sync.name.clone(),
        json_name(sync.state),
        sync.data.iter().map(part).collect::<Vec<_>>().join(" "),
        sync.sink.clone().unwrap_or_else(|| sync.source.join(",")),
        sync.revision.to_string(),
        current_lag(sync).unwrap_or_else(|| "-".to_owned()),
        verified,
    ]
}

/// Refuses a mirror of the whole store onto existing keys, unless a mirror writes all of them already. The prefix may
/// be an unset variable.
async fn check_overwrite(client: &Client, declaration: &SyncDeclaration) -> Result<(), Failure> {
    let writes_all =
        |sink: &Option<String>, data: &[SyncPart]| sink.is_none() && data.iter().any(|part| part.into.is_empty());
    if !writes_all(&declaration.sink, &declaration.data) {
        return Ok(());
    }
    let options = ListOptions { page_records: Some(1), keys_only: true, ..ListOptions::default() };
    let count = client.list_page(&KeyRange::all(), None, options).await?.value.count;
    if count == 0 || client.syncs().await?.value.syncs.iter().any(|sync| writes_all(&sync.sink, &sync.data)) {
        return Ok(());
    }
    Err(Failure::usage(format!(
        "a prefix in --data is empty, so the mirror would replace all {count} keys of this cluster; nothing was \
         changed. To replace them, give --all-keys"
    )))
}

#[cfg(test)]
mod tests;
