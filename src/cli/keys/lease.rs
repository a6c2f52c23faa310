//! `lease grant`, `keepalive`, `revoke`, `list` and `show`.
//!
//! As text, `grant` prints only the id, so that a script can capture it.

use std::time::Duration;

use super::lock::EndJob;
use crate::cli::Failure;
use crate::cli::failure::note;
use crate::cli::output::{known, readable};
use crate::cli::support::connect::Global;
use crate::client::{Client, Error};
use crate::clock;
use crate::config::{Span, wait};
use crate::types::LeaseId;
use crate::types::units::format_duration;
use crate::wire::{LeaseDetails, LeaseReply};

/// Manage leases: keys that expire together unless they are kept alive
#[derive(Debug, clap::Subcommand)]
#[command(
    after_help = "Example:\n  id=$(quorate lease grant 30s)\n  quorate put workers/7 here --lease $id\n  quorate lease keepalive $id"
)]
pub(in crate::cli) enum LeaseCommand {
    /// Grant a lease, and print its id
    #[command(after_help = "Example:\n  quorate lease grant 30s")]
    Grant {
        /// Time to live without a keepalive, 1s to 285years
        #[arg(value_name = "TTL", value_parser = wait)]
        ttl: Span,
    },
    /// Keep a lease alive until Ctrl-C, or until it expires or is revoked
    #[command(after_help = "Example:\n  quorate lease keepalive 4711 --once")]
    Keepalive {
        /// Lease id
        #[arg(allow_negative_numbers = true)]
        id: LeaseId,
        /// Renew the lease once, and exit
        #[arg(long)]
        once: bool,
    },
    /// Revoke a lease and delete its keys
    #[command(after_help = "Example:\n  quorate lease revoke 4711")]
    Revoke {
        /// Lease id
        #[arg(allow_negative_numbers = true)]
        id: LeaseId,
    },
    /// List all leases
    #[command(after_help = "Example:\n  quorate lease list --output json")]
    List {
        /// Also show the remaining time, the owner and the number of keys
        #[arg(long)]
        details: bool,
    },
    /// Show a lease's remaining TTL and its keys
    #[command(after_help = "Example:\n  quorate lease show 4711")]
    Show {
        /// Lease id
        #[arg(allow_negative_numbers = true)]
        id: LeaseId,
    },
    EndJob(EndJob),
}

/// The lease is renewed this many times per TTL.
const RENEWALS_PER_TTL: u32 = 3;

/// The pause after a failed keepalive.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

pub(in crate::cli) fn seconds(seconds: u64) -> String {
    format_duration(Duration::from_secs(seconds))
}

/// Parses the id of a lease to attach a key to.
pub(super) fn lease_id(text: &str) -> Result<LeaseId, String> {
    match text.parse::<LeaseId>().map_err(|error| error.to_string())? {
        LeaseId::ZERO => Err("lease id 0 means no lease".to_owned()),
        id => Ok(id),
    }
}

/// A TTL in seconds. Rejects fractions of a second.
pub(super) fn whole_seconds(ttl: Span) -> Result<u64, Failure> {
    match ttl.0.subsec_nanos() {
        0 => Ok(ttl.0.as_secs()),
        _ => Err(Failure::usage("a lease's TTL must be whole seconds, such as 30s")),
    }
}

/// Renews a lease until the cluster rejects a renewal, or the lease may have expired.
async fn keep_alive(client: &Client, lease: LeaseId) -> Result<(), Failure> {
    let mut expires_at = None;
    loop {
        let sent_at = clock::now();
        match client.keep_lease_alive(lease, None).await {
            Ok(kept) => {
                let ttl = Duration::from_secs(kept.value.ttl_seconds);
                expires_at = Some(sent_at + ttl);
                tokio::time::sleep_until(sent_at + ttl / RENEWALS_PER_TTL).await;
            }
            // The cluster may be unavailable for a while, for example while all nodes restart.
            Err(error)
                if !matches!(error, Error::Refused(_))
                    && expires_at.is_some_and(|expires_at| expires_at > clock::now()) =>
            {
                note(&format!("the keepalive failed; retrying: {error}"));
                tokio::time::sleep(RETRY_PAUSE).await;
            }
            Err(error) => return Err(error.into()),
        }
    }
}

async fn list_details(global: &Global) -> Result<(), Failure> {
    let client = global.client()?;
    let mut all = Vec::<LeaseDetails>::new();
    let mut more = true;
    while more {
        let page = client.lease_details(LeaseId::new(all.last().map_or(0, |lease| lease.id))).await?.value;
        more = page.more;
        all.extend(page.leases);
    }
    let row = |lease: &LeaseDetails| {
        let keys = format!("{}{}", lease.key_count, if lease.more_keys { "+" } else { "" });
        let left = lease.remaining_seconds.map(seconds);
        let owner = lease.owner.as_ref();
        let owner = owner.map(|owner| readable(owner.as_bytes()));
        vec![lease.id_string.clone(), seconds(lease.ttl_seconds), known(left), known(owner), keys]
    };
    global.print_with(&all, |out| out.table(&["LEASE", "TTL", "LEFT", "OWNER", "KEYS"], all.iter().map(row)))
}

impl LeaseCommand {
    pub(in crate::cli) async fn run(self, global: &Global) -> Result<(), Failure> {
        match self {
            Self::EndJob(job) => {
                job.run().await;
                Ok(())
            }
            Self::Grant { ttl } => {
                let lease = global.client()?.grant_lease(whole_seconds(ttl)?).await?.value;
                global.print(&lease, &lease.id.to_string())
            }
            Self::Keepalive { id, once: false } => keep_alive(&global.client()?, id).await,
            Self::Keepalive { id, once: true } => {
                let lease = global.client()?.keep_lease_alive(id, None).await?.value;
                global.print(&lease, &format!("lease {} expires in {}", id.signed(), seconds(lease.ttl_seconds)))
            }
            Self::Revoke { id } => {
                let reply = global.client()?.revoke_lease(id).await?.value;
                global.print(&reply, &format!("revoked lease {} and deleted {} keys", id.signed(), reply.deleted))
            }
            Self::List { details: true } => list_details(global).await,
            Self::List { details: false } => {
                let client = global.client()?;
                let mut all = Vec::<LeaseReply>::new();
                let mut more = true;
                while more {
                    let page = client.leases(LeaseId::new(all.last().map_or(0, |lease| lease.id))).await?.value;
                    more = page.more;
                    all.extend(page.leases);
                }
                let rows = all.iter().map(|lease| vec![lease.id.cast_signed().to_string(), seconds(lease.ttl_seconds)]);
                global.print_with(&all, |out| out.table(&["LEASE", "TTL"], rows))
            }
            Self::Show { id } => {
                let lease = global.client()?.lease(id).await?.value;
                global.print_with(&lease, |out| {
                    let left = seconds(lease.remaining_seconds);
                    out.line(&format!("lease {}: {left} of {} left", id.signed(), seconds(lease.ttl_seconds)))?;
                    lease.keys.iter().chain(&lease.keys_base64).try_for_each(|key| out.line(&readable(key.as_bytes())))
                })
            }
        }
    }
}
