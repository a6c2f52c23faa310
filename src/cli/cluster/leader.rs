//! `leader show` and `leader transfer`. A transfer succeeds only once its target is the leader.

use super::member;
use crate::cli::Failure;
use crate::cli::support::connect::Global;
use crate::wire::{MemberInfo, ViewSource};

/// Show the leader, or transfer leadership (planned failover)
#[derive(Debug, clap::Subcommand)]
#[command(after_help = "Example:\n  quorate leader show\n  quorate leader transfer n2")]
pub(in crate::cli) enum LeaderCommand {
    /// Show the current leader
    ///
    /// If no leader answers, the exit code is 3.
    #[command(after_help = "Example:\n  quorate leader show --output json")]
    Show,
    /// Transfer leadership to another voter (planned failover)
    ///
    /// The command returns when the target is elected. Writes wait during the transfer, and none fails. The target must be
    /// reachable and caught up.
    #[command(after_help = "Example:\n  quorate leader transfer n2")]
    Transfer {
        /// Name or id of the voter
        #[arg(value_name = "MEMBER")]
        to: String,
        /// Only check the target, and show what would happen
        #[arg(long)]
        dry_run: bool,
    },
}

impl LeaderCommand {
    pub(in crate::cli) async fn run(self, global: &Global) -> Result<(), Failure> {
        match self {
            Self::Show => show(global).await,
            Self::Transfer { to, dry_run: false } => transfer(global, &to).await,
            Self::Transfer { to, dry_run: true } => preview(global, &to).await,
        }
    }
}

async fn show(global: &Global) -> Result<(), Failure> {
    let cluster = global.client()?.cluster().await?.value;
    let leads = |member: &&MemberInfo| cluster.leader == Some(member.id) && cluster.view == ViewSource::Leader;
    let Some(leader) = cluster.members.iter().find(leads) else {
        return Err(Failure::unavailable("no leader answers; 'quorate member list' shows which members are reachable"));
    };
    global.print(leader, &format!("{} (id {}) is the leader in term {}", leader.name, leader.id, cluster.term))
}

async fn preview(global: &Global, to: &str) -> Result<(), Failure> {
    let client = global.client()?;
    let id = member::find(&client.cluster().await?.value, to)?;
    let preview = client.preview_leadership_transfer(id).await?.value;
    let from = &preview.leader.name;
    let to = &preview.to.name;
    global.print_with(&preview, |out| {
        if !preview.would_move {
            return out.line(&format!("dry run: {to} is already the leader"));
        }
        let lag = preview.lag_entries;
        out.line(&format!("dry run: leadership would move from {from} to {to}, which lags by {lag} log entries"))?;
        preview.warnings.iter().try_for_each(|warning| out.line(&format!("warning: {warning}")))
    })
}

async fn transfer(global: &Global, to: &str) -> Result<(), Failure> {
    let client = global.client()?;
    let id = member::find(&client.cluster().await?.value, to)?;
    let reply = client.transfer_leadership(id).await?.value;
    let how = if reply.moved { "is now the leader" } else { "was already the leader" };
    global.print(&reply, &format!("{} (id {}) {how} in term {}", reply.leader.name, reply.leader.id, reply.term))
}
