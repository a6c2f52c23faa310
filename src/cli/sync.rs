//! `sync`: keys that are kept as they are in another cluster, and changes that others are told of.
//!
//! Guarantees: how far a sync is behind is asked of the leader, who alone knows it. Leaves out: bringing the data over (`sync`).

mod switch;

use std::path::PathBuf;
use std::time::Duration;

use self::switch::Switch;
use super::Failure;
use super::connect::Global;
use super::export::Export;
use super::facts::{size, time};
use super::failure::note;
use super::output::{Format, heading};
use crate::api::model::{SaslMechanism, SyncDeclaration, SyncInfo, SyncPart, SyncState, SyncsReply};
use crate::client::SyncOrder;
use crate::config::{BaseUrl, Name, Size, Span};
use crate::migrate::compare::keep_differing;
use crate::types::{Sink, WallTime};

/// How often is asked whether a sync has compared everything.
const LOOK_INTERVAL: Duration = Duration::from_millis(200);

/// Syncs: keep keys as they are in another cluster, or tell others of changes
///
/// A sync copies what stands under prefixes of another cluster, and then brings over every change, in order and each once. Until it ends
/// nobody else writes to these keys here. Or it tells a webhook, NATS or Kafka of every change here, at least once.
#[derive(Debug, clap::Subcommand)]
#[command(after_help = "Examples:\n  quorate sync add shop --from http://10.1.0.1:7480 --data shop/\n  \
    quorate sync add orders --to kafka://10.2.0.1:9092/orders --data orders/\n  quorate sync list\n  quorate sync switch shop")]
pub(super) enum SyncCommand {
    List(List),
    Add(Add),
    Pause(Pause),
    Resume(Resume),
    Verify(Verify),
    Switch(Switch),
    Promote(Promote),
    Rejoin(Rejoin),
    Remove(Remove),
}

/// Show all syncs, and how far each is behind
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  quorate sync list --output json")]
pub(super) struct List {}

/// Keep keys as they are in another cluster, or tell others of changes
///
/// If this cluster is below format level 7, it is raised.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Examples:\n  quorate sync add shop --from http://10.1.0.1:7480,http://10.1.0.2:7480 --data shop/\n  \
    quorate sync add berlin --from https://db.berlin.example:7480 --data =berlin/ --remote-token-file berlin.token\n  \
    quorate sync add hook --to https://hooks.example/quorate --data orders/ --secret-file hook.secret"
)]
pub(super) struct Add {
    /// What to call it
    #[arg(value_name = "NAME")]
    name: Name,
    /// Nodes of the other cluster
    #[arg(long, value_name = "URL[,URL]", value_delimiter = ',', required_unless_present = "to")]
    from: Vec<BaseUrl>,
    #[command(flatten)]
    what: What,
    /// Also if there are keys already: what the other cluster has not is deleted. Or to change a sync that writes the same keys
    #[arg(long)]
    overwrite: bool,
    #[command(flatten)]
    sink: ToSink,
}

/// Which keys, and who this cluster is where they come from or go.
#[derive(Debug, clap::Args)]
pub(super) struct What {
    /// What the keys begin with; behind a = what takes the place of that where they go. May be given several times
    #[arg(long, value_name = "PREFIX[=PREFIX]", required = true)]
    data: Vec<String>,
    /// Bring over what has changed once in this time, instead of each change at once
    #[arg(long, value_name = "DURATION")]
    period: Option<Span>,
    /// Compare everything once in this time [default: 1day]
    #[arg(long, value_name = "DURATION")]
    verify: Option<Span>,
    /// File with the token or password by which this cluster is known there
    ///
    /// This and all other files lie on each node here: in 'sync-files' of its data directory, or where --sync-files says
    #[arg(long, value_name = "FILE", alias = "source-token-file")]
    remote_token_file: Option<PathBuf>,
    /// File with certificates of the authorities to trust there, in PEM [default: those of the system]
    #[arg(long, value_name = "FILE", alias = "source-cacert")]
    remote_cacert: Option<PathBuf>,
    /// File with the certificate to show there, in PEM; goes with --remote-cert-key
    #[arg(long, value_name = "FILE", requires = "remote_cert_key", alias = "source-cert")]
    remote_cert: Option<PathBuf>,
    /// File with the key of --remote-cert, in PEM
    #[arg(long, value_name = "FILE", requires = "remote_cert", alias = "source-cert-key")]
    remote_cert_key: Option<PathBuf>,
}

/// What only a sink has.
#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Options for telling others of changes")]
pub(super) struct ToSink {
    /// Whom to tell: a webhook, nats://HOST:PORT/SUBJECT or kafka://HOST:PORT,HOST:PORT/TOPIC; nats+tls:// and kafka+tls:// are encrypted
    #[arg(long, value_name = "URL", conflicts_with = "from")]
    to: Option<Sink>,
    /// Tell only what changes from now on, and not first what is there
    #[arg(long, requires = "to")]
    changes_only: bool,
    /// While nobody takes them, keep changes that --history would give up, and at most so many bytes
    #[arg(long, value_name = "SIZE", requires = "to")]
    hold: Option<Size>,
    /// Send a webhook up to so many events at once, as a JSON array
    #[arg(long, value_name = "EVENTS", requires = "to")]
    batch: Option<u32>,
    /// File with the secret that requests to a webhook are signed with
    #[arg(long, value_name = "FILE", requires = "to")]
    secret_file: Option<PathBuf>,
    /// As whom this cluster is known to a broker; the password stands in --remote-token-file
    #[arg(long, value_name = "NAME", requires = "to")]
    user: Option<String>,
    /// How Kafka is shown the password: plain, scram-sha-256 or scram-sha-512 [default: scram-sha-512]
    #[arg(long, value_name = "MECHANISM", requires = "to", value_parser = sasl)]
    sasl: Option<SaslMechanism>,
}

fn sasl(text: &str) -> Result<SaslMechanism, String> {
    let text = serde_json::Value::from(text);
    serde_json::from_value(text).map_err(|_| "it must be plain, scram-sha-256 or scram-sha-512".to_owned())
}

/// Have a cluster that was the source follow the one that took its place
///
/// What stands here is saved to a file, then all is made as it is there, and the file keeps only what was replaced or deleted by that.
/// Whatever was put here alone is among it: 'quorate import' brings it back.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Example:\n  quorate sync rejoin shop --from http://10.2.0.1:7480 --data shop/ --save shop-before.jsonl"
)]
pub(super) struct Rejoin {
    /// What to call it
    #[arg(value_name = "NAME")]
    name: Name,
    /// Nodes of the other cluster
    #[arg(long, value_name = "URL[,URL]", value_delimiter = ',', required = true)]
    from: Vec<BaseUrl>,
    #[command(flatten)]
    what: What,
    /// Where to save what differs, as JSON lines; must not be there yet
    #[arg(long, value_name = "FILE", required = true)]
    save: PathBuf,
}

/// End a sync: a sink is told nothing more; keys that came from elsewhere stay, and clients write there
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  quorate sync remove orders")]
pub(super) struct Remove {
    /// Which
    #[arg(value_name = "NAME")]
    name: Name,
}

/// Have a sync wait; its keys stay as they are
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  quorate sync pause shop")]
pub(super) struct Pause {
    /// Which
    #[arg(value_name = "NAME")]
    name: Name,
}

/// Have a sync go on
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  quorate sync resume shop")]
pub(super) struct Resume {
    /// Which
    #[arg(value_name = "NAME")]
    name: Name,
}

/// Compare every key with the other cluster, and mend what differs; or tell a sink of every key once more
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  quorate sync verify shop")]
pub(super) struct Verify {
    /// Which
    #[arg(value_name = "NAME")]
    name: Name,
}

/// End a sync as it stands, so that clients write here: for when the other cluster is lost
///
/// What that one has and has not been brought over stays there. The answer tells how much that was when it was last seen.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  quorate sync promote shop")]
pub(super) struct Promote {
    /// Which
    #[arg(value_name = "NAME")]
    name: Name,
}

impl SyncCommand {
    pub(super) async fn run(self, global: &Global) -> Result<(), Failure> {
        let (name, order, done) = match self {
            Self::List(List {}) => return list(global).await,
            Self::Add(add) => return add.run(global).await,
            Self::Rejoin(rejoin) => return rejoin.run(global).await,
            Self::Remove(Remove { name }) => {
                let sync = global.client()?.remove_sync(&name).await?.value;
                return tell(global, &sync, &format!("{name} has ended at revision {}", sync.revision));
            }
            Self::Pause(Pause { name }) => (name, SyncOrder::Pause, "waits"),
            Self::Resume(Resume { name }) => (name, SyncOrder::Resume, "goes on"),
            Self::Verify(Verify { name }) => {
                (name, SyncOrder::Verify, "goes through all keys; 'quorate sync list' tells")
            }
            Self::Switch(switch) => return switch.run(global).await,
            Self::Promote(Promote { name }) => return promote(global, &name).await,
        };
        let sync = global.client()?.order_sync(&name, order).await?.value;
        tell(global, &sync, &format!("{name} {done}"))
    }
}

async fn promote(global: &Global, name: &Name) -> Result<(), Failure> {
    // Only the leader knows of the source, and only while the sync lasts.
    let known = known_to_leader(global).await.map(|reply| reply.syncs).unwrap_or_default();
    let mut sync = global.client()?.order_sync(name, SyncOrder::Promote).await?.value;
    if sync.source_revision.is_none()
        && let Some(known) = known.into_iter().find(|known| known.name == sync.name)
    {
        sync = SyncInfo { revision: sync.revision.max(known.revision), ..known };
    }
    if sync.sink.is_some() {
        return tell(global, &sync, &format!("{name} has ended at revision {}", sync.revision));
    }
    let here = match sync.state {
        _ if sync.compared.is_none() => "its first copy was not finished, so any key may be missing".to_owned(),
        SyncState::Verifying => format!("keys that were not compared yet may be older than revision {}", sync.revision),
        _ => format!("all up to revision {} of the other cluster is here", sync.revision),
    };
    let lost = match behind(&sync).zip(last_seen(&sync)) {
        Some((behind, seen)) => {
            format!("{seen}; revisions missing of those known then: {behind}; all that it took since is missing")
        }
        None => "how much is missing is not known: the sync was paused, or the leader tells nothing of the source"
            .to_owned(),
    };
    switch::warn_of_low_level(global).await;
    tell(global, &sync, &format!("{name} has ended; clients write here; {here}; {lost}"))
}

fn file(path: Option<PathBuf>) -> Option<String> {
    path.map(|path| path.display().to_string())
}

impl What {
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
        let ToSink { to, changes_only, hold, batch, secret_file, user, sasl } = self.sink;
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
        let sync = global.client()?.put_sync(&self.name, &declaration, self.overwrite, false).await?.value;
        tell(global, &sync, &format!("{} is declared; 'quorate sync list' tells how far it is", self.name))
    }
}

impl Rejoin {
    async fn run(self, global: &Global) -> Result<(), Failure> {
        if self.save.as_os_str() == "-" {
            return Err(Failure::usage("--save is read again, so it can't be standard output; name a file"));
        }
        // What an earlier try has saved is nowhere else by now.
        if self.save.exists() {
            return Err(Failure::usage(format!("{} is there already; name another file", self.save.display())));
        }
        let declaration = self.what.declaration(&self.from);
        let client = global.client()?;
        // From here on nobody else writes there: what is saved is all there is.
        client.put_sync(&self.name, &declaration, true, true).await?;
        let prefixes = declaration.data.into_iter().map(|part| part.into.into());
        Export::all_of(self.save.clone(), prefixes.collect()).run(global).await?;
        client.order_sync(&self.name, SyncOrder::Resume).await?;
        let saved = self.save.display();
        let whole = |failure: Failure| {
            failure.with(&format!("all that stood here is in {saved}; 'quorate sync list' tells how it goes on"))
        };
        // The nodes compare: they alone have the files by which the other cluster is reached.
        note("comparing them with the other cluster; Ctrl-C leaves all of them in the file, and the sync goes on");
        let sync = following(global, &self.name).await.map_err(whole)?;
        let kept = keep_differing(&client, &self.save).await.map_err(|error| whole(error.into()))?;
        tell(
            global,
            &sync,
            &format!("{} follows; the keys that differed ({kept}) are in {saved}, as they stood here", self.name),
        )
    }
}

/// Waits until a sync has compared everything, unless something hinders it.
async fn following(global: &Global, name: &Name) -> Result<SyncInfo, Failure> {
    loop {
        match known_to_leader(global).await?.syncs.into_iter().find(|sync| sync.name == name.as_str()) {
            None => return Err(Failure::refused(format!("{name} was ended meanwhile"))),
            Some(sync) if sync.state == SyncState::Following => return Ok(sync),
            Some(sync) if sync.trouble.is_some() || sync.state == SyncState::Paused => {
                return Err(Failure::unavailable(told(&sync)));
            }
            Some(_) => tokio::time::sleep(LOOK_INTERVAL).await,
        }
    }
}

fn tell(global: &Global, sync: &SyncInfo, text: &str) -> Result<(), Failure> {
    let mut out = global.out();
    match out.format {
        Format::Json => out.json(sync)?,
        Format::Text => out.line(text)?,
    }
    out.finish()
}

async fn list(global: &Global) -> Result<(), Failure> {
    let reply = known_to_leader(global).await?;
    let mut out = global.out();
    match out.format {
        Format::Json => out.json(&reply)?,
        Format::Text if reply.syncs.is_empty() => out.line("no syncs")?,
        Format::Text => {
            let head = heading(&["NAME", "STATE", "KEYS", "FROM OR TO", "REVISION", "BEHIND", "VERIFIED"]);
            out.table(&std::iter::once(head).chain(reply.syncs.iter().map(row)).collect::<Vec<_>>())?;
            for sync in &reply.syncs {
                if let Some(trouble) = trouble(sync) {
                    out.line(&format!("{}: {trouble}", sync.name))?;
                }
            }
        }
    }
    out.finish()
}

/// What the leader says, if it can be asked.
pub(super) async fn known_to_leader(global: &Global) -> Result<SyncsReply, Failure> {
    let client = global.client()?;
    let reply = client.syncs().await?.value;
    if reply.syncs.iter().all(|sync| sync.source_revision.is_some() || sync.state == SyncState::Paused) {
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

fn state(sync: &SyncInfo) -> &'static str {
    match sync.state {
        SyncState::Copying => "copying",
        SyncState::Following => "following",
        SyncState::Verifying => "verifying",
        SyncState::Paused => "paused",
        SyncState::Switching => "switching",
        SyncState::Unknown => "unknown",
    }
}

/// How many revisions are missing, and where it is known their size and age.
fn behind(sync: &SyncInfo) -> Option<String> {
    let revisions = sync.source_revision?.saturating_sub(sync.revision);
    let bytes = sync.behind_bytes.filter(|bytes| *bytes > 0).map(|bytes| format!("about {}", size(bytes)));
    let age = sync.behind_ms.filter(|ms| *ms >= 1_000).map(|ms| Span(Duration::from_secs(ms / 1_000)).to_string());
    let more: Vec<String> = bytes.into_iter().chain(age).collect();
    Some(if more.is_empty() { revisions.to_string() } else { format!("{revisions} ({})", more.join(", ")) })
}

fn last_seen(sync: &SyncInfo) -> Option<String> {
    let at = sync.source_seen_at_unix_ms.filter(|_| sync.sink.is_none())?;
    Some(format!("the source was last seen at {}", time(WallTime::new(at))))
}

fn trouble(sync: &SyncInfo) -> Option<String> {
    let why = sync.trouble.as_ref()?;
    Some(last_seen(sync).map_or_else(|| why.clone(), |seen| format!("{why}; {seen}")))
}

/// How a sync stands, in a line.
pub(super) fn told(sync: &SyncInfo) -> String {
    let behind = behind(sync).map(|behind| format!(", behind by {behind}")).unwrap_or_default();
    let trouble = trouble(sync).map(|why| format!(", and does not come further: {why}")).unwrap_or_default();
    format!("the sync {} is {} at revision {}{behind}{trouble}", sync.name, state(sync), sync.revision)
}

fn row(sync: &SyncInfo) -> Vec<String> {
    let part = |part: &SyncPart| match part.from == part.into {
        true => part.from.clone(),
        false => format!("{}={}", part.from, part.into),
    };
    let verified = sync.compared.map_or("-".to_owned(), |compared| {
        let at = time(WallTime::new(compared.at_unix_ms));
        format!("{at}: {} equal, {} mended", compared.equal, compared.repaired)
    });
    vec![
        sync.name.clone(),
        state(sync).to_owned(),
        sync.data.iter().map(part).collect::<Vec<_>>().join(" "),
        sync.sink.clone().unwrap_or_else(|| sync.source.join(",")),
        sync.revision.to_string(),
        behind(sync).unwrap_or_else(|| "-".to_owned()),
        verified,
    ]
}
