//! `sync copy-users`: makes a mirror copy the users of its source, and reports the result.

use crate::cli::Failure;
use crate::cli::failure::note;
use crate::cli::support::connect::Global;
use crate::client::{Client, Error};
use crate::clock;
use crate::config::Name;
use crate::node::StandbyWarning;
use crate::wire::StandbyReply;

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
