//! `sync switch`: starts a switchover, and waits until it is complete or rolled back.

use std::time::Duration;

use super::copy_users::warn_of_lockout;
use super::{POLL_INTERVAL, known_to_leader};
use crate::cli::Failure;
use crate::cli::support::connect::Global;
use crate::client::{self, Client, SyncAction};
use crate::clock;
use crate::config::Name;
use crate::wire::{SyncInfo, SyncState};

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
    /// Switch even if an old format level makes keys lose or shorten their leases, or fencing tokens go backwards
    #[arg(long)]
    force: bool,
}

impl Switch {
    pub(super) async fn run(self, global: &Global) -> Result<(), Failure> {
        let client = global.client()?;
        let name = &self.name;
        warn_of_lockout(&client, name).await;
        let started = match self.force {
            true => client.force_switch(name).await?,
            false => client.control_sync(name, SyncAction::Switch).await?,
        };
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
