//! The warnings of `recover` about the findings of its preflight checks.

use serde_json::{Value, json};

use crate::cli::support::connect::Global;
use crate::cli::support::connection::Connection;
use crate::cli::support::fields::Field;
use crate::recovery::{Preflight, RespondingMember};

/// The cluster id in the status of the node at `client_url`.
pub(super) async fn reported_cluster(global: &Global, client_url: &str) -> Option<u64> {
    // The address of a lost machine may have a new owner, which must not get a token or a password.
    let anonymous = Connection { token: None, token_file: None, login: None, password_file: None, ..global.given() };
    let client = anonymous.client_once(client_url).ok()?;
    Some(Box::pin(client.status()).await.ok()?.value.cluster_id)
}

fn member_json(member: &RespondingMember) -> Value {
    json!({ "name": member.name, "peer_addr": member.peer_addr, "confirmed": member.is_confirmed })
}

fn member_text(member: &RespondingMember) -> String {
    let doubt = if member.is_confirmed { "" } else { ", cluster id unknown" };
    format!("{} ({}{doubt})", member.name, member.peer_addr)
}

/// The warning about old members; `None` if none responds.
pub(super) fn member_warning(preflight: &Preflight) -> Option<String> {
    let members: Vec<String> = preflight.responding.iter().map(member_text).collect();
    (!members.is_empty()).then(|| {
        format!(
            "The addresses of old members still respond: {}. If a majority runs, the quorum is not lost, and a \
                 recovery creates a second cluster. Unless this is a rehearsal, check 'quorate status' there, and stop \
                 all old members before you recover.",
            members.join(", ")
        )
    })
}

fn all(preflight: &Preflight) -> Vec<String> {
    let fork = preflight.disputed_entry.map(|entry| {
        format!(
            "The members have two histories, so do not choose by last_log. This node has entry {entry}, which its \
                 last leader lacks. A recovery keeps the writes of one history; copy the other's data directory first."
        )
    });
    [preflight.archive_warning.map(str::to_owned), member_warning(preflight), fork].into_iter().flatten().collect()
}

/// The lines for the text report.
pub(super) fn text(preflight: &Preflight) -> String {
    all(preflight).iter().fold(String::new(), |text, warning| text + "Warning: " + warning + "\n")
}

/// The fields for the JSON report.
pub(super) fn fields(preflight: &Preflight) -> Vec<Field> {
    let responding: Value = preflight.responding.iter().map(member_json).collect();
    vec![("responding_members", responding), ("warnings", json!(all(preflight)))]
}
