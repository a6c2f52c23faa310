//! `sync copy-users` prepares a mirror for a switchover. `sync switch` starts one, and waits until it is complete or
//! rolled back.

use std::time::Duration;

use super::{POLL_INTERVAL, known_to_leader};
use crate::cli::Failure;
use crate::cli::failure::note;
use crate::cli::support::connect::Global;
use crate::client::{self, Client, Error, SyncAction};
use crate::clock;
use crate::node::StandbyWarning;
use crate::types::Name;
use crate::wire::{StandbyReply, SyncInfo, SyncState};

/// How long the command waits, apart from the comparison of all keys. The switchover continues without it.
const WAIT_MAX: Duration = Duration::from_mins(2);

/// Switch over without losing a write: this cluster accepts writes, and the other one mirrors it
///
/// Both directions are checked first. The command succeeds only when the switchover is complete. A switchover that
/// cannot finish is rolled back, and the source accepts writes again. The command first warns if the source's
/// applications could not sign in here, or could not verify this cluster's certificates.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  quorate sync switch shop")]
pub(in crate::cli) struct Switch {
    /// The mirror
    #[arg(value_name = "NAME")]
    name: Name,
    /// Has no effect
    #[arg(long = "force", hide = true)]
    _force: bool,
}

impl Switch {
    pub(super) async fn run(self, global: &Global) -> Result<(), Failure> {
        let client = global.client()?;
        let name = &self.name;
        warn_of_lockout(&client, name).await;
        let started = client.control_sync(name, SyncAction::Switch).await?;
        let compared = started.value.compared;
        let mut last = started.value;
        let mut began = clock::now();
        while began.elapsed() < WAIT_MAX {
            match current(&client, name).await {
                Ok(None) => {
                    let done = format!("{name} is switched: this cluster accepts writes, and the other one mirrors it");
                    return global.print(&last, &done);
                }
                Ok(Some(sync)) if sync.state == SyncState::Switching => {
                    let is_comparing = began.elapsed() > WAIT_MAX / 2 && sync.compared == compared;
                    if is_comparing && trouble(global, name).await.is_none() {
                        began = clock::now();
                    }
                    last = sync;
                }
                Ok(Some(_)) => {
                    let why = trouble(global, name).await;
                    let why = why.unwrap_or_else(|| "it was rolled back or paused; see 'quorate alarms'".to_owned());
                    return Err(Failure::refused(format!("{name} is not switched, and is still a mirror: {why}")));
                }
                // Keep polling: the switchover continues after a leader failover.
                Err(client::Error::Unavailable { .. }) => {}
                Err(error) => return Err(unfinished(name, &error.to_string())),
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Err(unfinished(name, &trouble(global, name).await.unwrap_or_else(|| "it is still running".to_owned())))
    }
}

fn unfinished(name: &Name, why: &str) -> Failure {
    Failure::unavailable(format!(
        "the outcome of the switchover is not known yet: {why}. It is complete once 'quorate sync list' no longer shows {name}"
    ))
}

/// The sync, or `None` if it is gone.
async fn current(client: &Client, name: &Name) -> Result<Option<SyncInfo>, client::Error> {
    // The listing comes from the member's own state, which may lag.
    client.read_barrier().await?;
    Ok(client.syncs().await?.value.syncs.into_iter().find(|sync| sync.name == name.as_str()))
}

/// The problem that the leader reports for a sync.
async fn trouble(global: &Global, name: &Name) -> Option<String> {
    let leader = global.client().ok()?.status().await.ok()?.value.leader?.client_url;
    let reply = match global.client_once(&leader).ok()?.syncs().await {
        Ok(reply) => reply.value,
        Err(_) => known_to_leader(global).await.ok()?,
    };
    reply.syncs.into_iter().find(|sync| sync.name == name.as_str())?.trouble
}

/// Make a mirror copy its source's users, roles and tokens, so that applications can sign in here after a failover
///
/// The mirror keeps the copies current, including revocations, and they are read-only here. It never changes this
/// cluster's own administrators. Both clusters need authentication enabled, and the mirror's token must be an
/// administrator's at the source.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  quorate sync copy-users shop\n  quorate sync copy-users shop --stop")]
pub(in crate::cli) struct CopyUsers {
    /// The mirror
    #[arg(value_name = "NAME")]
    name: Name,
    /// Stop copying. The copies are kept, and become writable
    #[arg(long)]
    stop: bool,
}

impl CopyUsers {
    pub(super) async fn run(self, global: &Global) -> Result<(), Failure> {
        let client = global.client()?;
        let name = &self.name;
        let sync = client.set_copying_users(name, !self.stop).await?.value;
        if self.stop {
            return global.print(&sync, &format!("{name} does not copy users; the copies are kept"));
        }
        let reply = await_copies(global, &client, name).await?;
        global.print_with(&reply, |out| {
            out.line(&reply.describe(name.as_str()))?;
            reply.warnings.iter().try_for_each(|warning| out.line(&format!("warning: {}", warning.text)))
        })
    }
}

/// Checks the mirror until its copies are current, or for the timeout.
async fn await_copies(global: &Global, client: &Client, name: &Name) -> Result<StandbyReply, Failure> {
    let began = clock::now();
    loop {
        let checked = client.standby(name.as_str()).await;
        let reply = checked.map_err(|error| {
            Failure::unavailable(format!(
                "{name} copies users, but the result is not known: {error}; run 'quorate doctor'"
            ))
        })?;
        let is_stale = reply.warnings.iter().any(|warning| warning.code == StandbyWarning::USERS_STALE);
        if !is_stale || began.elapsed() >= global.timeout.0 {
            return Ok(reply);
        }
        tokio::time::sleep(super::POLL_INTERVAL).await;
    }
}

/// Warns of applications that could not use this cluster after a switchover.
pub(super) async fn warn_of_lockout(client: &Client, name: &Name) {
    match client.standby(name.as_str()).await {
        Ok(reply) => reply.warnings.iter().for_each(|warning| note(&format!("warning: {}", warning.text))),
        // The switchover itself reports a rejection.
        Err(Error::Refused(_)) => {}
        Err(error) => note(&format!("warning: whether applications could use this cluster is unknown: {error}")),
    }
}
