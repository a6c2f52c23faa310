//! The warnings of `recover` about the findings of its preflight checks.

use serde_json::{Value, json};

use crate::cli::support::fields::Field;
use crate::recovery::{Preflight, RespondingMember};

fn member_json(member: &RespondingMember) -> Value {
    json!({ "name": member.name, "peer_addr": member.peer_addr, "confirmed": member.is_confirmed })
}

fn member_text(member: &RespondingMember) -> String {
    let doubt = if member.is_confirmed { "" } else { ", cluster id unknown" };
    format!("{} ({}{doubt})", member.name, member.peer_addr)
}

/// The warning about old members; `None` if none responds.
fn member_warning(preflight: &Preflight) -> Option<String> {
    let members: Vec<String> = preflight.responding.iter().map(member_text).collect();
    let advice = match preflight.is_copy {
        true => "The result is only a copy: it does not replace their cluster.",
        false => "Stop them, and let them join the new cluster afterwards.",
    };
    (!members.is_empty())
        .then(|| format!("The addresses of old members still respond: {}. {advice}", members.join(", ")))
}

fn all(preflight: &Preflight) -> Vec<String> {
    let fork = preflight.disputed_entry.map(|entry| {
        format!(
            "The members have two histories, so do not choose by last_log. This node has entry {entry}, which its \
                 last leader lacks. A recovery keeps the writes of one history; copy the other's data directory first."
        )
    });
    let refusal = preflight.refusal.as_ref().map(|error| format!("A recovery would be refused: {}.", error.masked()));
    [preflight.archive_warning.map(str::to_owned), member_warning(preflight), fork, refusal]
        .into_iter()
        .flatten()
        .collect()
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
