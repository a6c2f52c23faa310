//! The report of `recover`: the data that was found, the source that is taken, what is kept and lost, and the warnings.

use serde_json::{Value, json};

use crate::backup::store::target::redacted;
use crate::cli::support::fields::{self, Field, size, time};
use crate::node::{NewCluster, Survivor};
use crate::raft::{SalvageReport, Survey};
use crate::recovery::directory::Inspection;
use crate::recovery::{Archive, Archives, Error, NewestArchive, Preflight, RespondingMember};
use crate::types::{LogPosition, Member, NodeId};

/// The report on the surviving data, from which the operator chooses a node.
pub(super) fn fields(survivor: &Survivor, archives: &Archives<'_>) -> Vec<Field> {
    let survey = survivor.survey();
    let position = |position: LogPosition| json!(position.to_string());
    let mut fields = vec![("cluster_id", json!(survey.cluster.get()))];
    if let Some(identity) = survivor.identity() {
        let role = survivor.member().map(|(.., voter)| if *voter { "voter" } else { "learner" });
        fields.push(("name", json!(identity.name)));
        fields.push(("id", json!(identity.id.get())));
        fields.push(("role", json!(role.unwrap_or("removed"))));
    }
    let snapshot = survey.snapshot.as_ref();
    fields.extend([
        ("snapshot", json!(snapshot.map(|file| file.path.display().to_string()))),
        ("snapshot_at", json!(snapshot.filter(|_| !survivor.is_from_etcd).map(|file| time(file.created_at)))),
        ("snapshot_index", json!(snapshot.map(|file| file.position.index.get()))),
        ("snapshot_revision", json!(snapshot.map(|file| file.revision.get()))),
    ]);
    fields.extend([
        ("log_entries", json!(survey.logged.entries)),
        ("log_writes", json!(survey.logged.commands)),
        ("committed", survey.committed.map_or(Value::Null, position)),
        ("uncommitted_entries", json!(survey.doubtful.entries)),
        ("uncommitted_writes", json!(survey.doubtful.commands)),
        ("last_log", position(survey.last)),
        ("revision_max", json!(survey.revision_max().get())),
        ("last_write_at", json!(survey.last_command_at.map(time))),
    ]);
    if survivor.identity().is_some() {
        let lost = survey.lost_end.as_ref();
        fields.extend([
            ("lost_end_bytes", json!(lost.map_or(0, |end| end.missing_bytes))),
            ("lost_end_file", json!(lost.map(|end| end.file.display().to_string()))),
            ("lost_end_offset", json!(lost.map(|end| end.offset))),
        ]);
    }
    let others: Vec<Value> = survivor.cut_off().map(member_json).collect();
    fields.extend(survivor.witness().map(|at| ("witness", json!(format!("{}/{}", at.url, at.folder)))));
    fields.push(("cut_off", Value::Array(others)));
    fields.extend(source_fields(survivor, archives));
    fields
}

/// The fields that report a salvage.
pub(in crate::cli) fn salvage_fields(report: Option<&SalvageReport>) -> Vec<Field> {
    let Some(SalvageReport { deleted_keys, doubtful_writes }) = report else { return Vec::new() };
    let keys: Vec<String> = deleted_keys.iter().map(ToString::to_string).collect();
    vec![("deleted_keys", keys.into()), ("doubtful_writes", (*doubtful_writes).into())]
}

fn member_json((id, member, voter): &(NodeId, Member, bool)) -> Value {
    let role = if *voter { "voter" } else { "learner" };
    json!({ "id": id.get(), "name": member.name, "role": role, "peer_addr": member.peer_addr })
}

/// The report on the new cluster.
pub(in crate::cli) fn result(created: &NewCluster) -> Vec<Field> {
    let mut fields = vec![
        ("new_cluster_id", json!(created.founder.cluster.get())),
        ("new_name", json!(created.founder.member.name)),
        ("new_id", json!(created.founder.id.get())),
    ];
    if let Some(made) = &created.made {
        fields.extend([
            ("peer_addr", json!(created.founder.member.peer_addr)),
            ("client_url", json!(created.founder.member.client_url)),
            ("keys", json!(made.keys)),
            ("revision_before", json!(made.revision_before.get())),
            ("revision", json!(made.revision.get())),
        ]);
    }
    fields.push(("old_data", json!(created.aside.as_ref().map(|path| path.display().to_string()))));
    fields
}

pub(super) fn text(fields: &[Field]) -> String {
    let plain = |(name, value): &Field| match (*name, value) {
        ("cut_off", Value::Array(members)) => (*name, list(members, member_text, "nobody")),
        ("archives", Value::Array(archives)) => (*name, list(archives, archive_text, "-")),
        _ => (*name, value.clone()),
    };
    fields::lines(&fields.iter().map(plain).collect::<Vec<_>>(), Value::to_string)
}

fn list(items: &[Value], text: fn(&Value) -> String, empty: &str) -> Value {
    if items.is_empty() { json!(empty) } else { json!(items.iter().map(text).collect::<Vec<_>>().join(", ")) }
}

fn member_text(member: &Value) -> String {
    let text = |name: &str| member[name].as_str().unwrap_or_default().to_owned();
    format!("{} (id {}, {}, {})", text("name"), member["id"], text("role"), text("peer_addr"))
}

fn archive_text(archive: &Value) -> String {
    let text = |name: &str| archive[name].as_str().unwrap_or("-");
    format!("{} ({}, last_log {}, {})", text("name"), text("status"), text("last_log"), text("url"))
}

/// Explains what a recovery would keep and lose.
pub(super) fn consequences(inspection: &Inspection<'_>) -> String {
    let survivor = inspection.survivor();
    let survey = survivor.survey();
    if inspection.needs_no_recovery() {
        return "\nIt is the only voter: its quorum is not lost, and it can be started as it is.\n".to_owned();
    }
    let mut lines = Vec::new();
    if survivor.identity().is_some() && survivor.member().is_none_or(|(.., voter)| !voter) {
        lines.push(
            "It is not a voter, so acknowledged writes may not have reached it. Look for a voter first.".to_owned(),
        );
    }
    if let Some(end) = &survey.lost_end {
        lines.push(format!(
            "The log has lost its end: at byte {} of {} {}. It is intact up to {}. Writes \
             that were acknowledged after that are lost, unless another node or an archive has them.",
            end.offset,
            end.file.display(),
            end.reason,
            survey.last
        ));
    }
    lines.extend(
        inspection
            .archives
            .newest()
            .map_or_else(|| outcome_of_survivor(survey, survivor.is_from_etcd), outcome_of_archive),
    );
    if survivor.witness().is_some() {
        lines.push(
            "Witness: make sure that the other site's members are stopped, not paused or cut off. The new cluster has no \
             witness."
                .to_owned(),
        );
    }
    let others = survivor.cut_off().count();
    if others > 0 {
        lines.push(format!("Cut off: {others} members. The new cluster rejects their data."));
    }
    if others > 0 && survivor.identity().is_some() {
        let advice = "If another node survives, run this command there too, and choose the node with the greatest last_log, comparing \
         the numbers from left to right. That rule does not hold if any node warns of two histories.";
        lines.push(advice.to_owned());
    }
    lines.iter().fold("\n".to_owned(), |text, line| text + line + "\n")
}

fn outcome_of_survivor(survey: &Survey, is_from_etcd: bool) -> Vec<String> {
    let doubtful = survey.doubtful;
    let kept = match doubtful.entries {
        0 => format!("Kept: everything up to {}.", survey.last),
        entries => format!(
            "Kept: everything up to {}. Of that, {entries} entries with {} writes are not marked as committed here: they \
             may or may not have been acknowledged.",
            survey.last, doubtful.commands
        ),
    };
    let lost = match (survey.last_command_at, &survey.snapshot) {
        (Some(at), _) => format!(
            "Lost: writes that were acknowledged without this node. Writes after {} (by the leader's clock) may be missing; \
             their number is unknown.",
            time(at)
        ),
        _ if is_from_etcd => {
            "Lost: writes that are not in the snapshot. etcd does not record when it was taken.".to_owned()
        }
        (None, Some(snapshot)) => format!(
            "Lost: writes that are not in the snapshot. It was taken at {}, by a node that may have been lagging; the \
             number of missing writes is unknown.",
            time(snapshot.created_at)
        ),
        (None, None) => "Lost: writes that were acknowledged without this node; their number is unknown.".to_owned(),
    };
    vec![kept, lost]
}

fn outcome_of_archive(archive: NewestArchive<'_>) -> Vec<String> {
    let NewestArchive { location, plan, .. } = archive;
    let name = &location.name;
    let start = if plan.full.is_some() { "its snapshot" } else { "the local data" };
    let mut lines = vec![
        format!(
            "Source: archive {name}, which is newer. The recovery takes {start} up to {}, then the archived log. It downloads {}.",
            plan.after,
            size(plan.bytes())
        ),
        format!("Kept: everything up to {}. Local entries that conflict with it were never acknowledged.", plan.end),
        "Lost: writes that were acknowledged, but not archived there yet; their number is unknown.".to_owned(),
    ];
    if archive.lacks_key() {
        lines.push(format!(
            "The archive is encrypted. Give --identity, or --ignore-archive {name} to continue without it."
        ));
    }
    lines
}

/// The archives that were compared, and the source that is taken.
fn source_fields(survivor: &Survivor, archives: &Archives<'_>) -> [Field; 5] {
    let newest = archives.newest();
    let local = if survivor.identity().is_some() { "node" } else { "file" };
    [
        ("archives", archives.all.iter().map(|archive| archive_json(archives, archive)).collect()),
        ("source", json!(newest.map_or(local, |_| "archive"))),
        ("source_archive", json!(newest.map(|archive| &archive.location.name))),
        ("source_last_log", json!(archives.end().to_string())),
        ("needs_identity", json!(newest.is_some_and(|archive| archive.lacks_key()))),
    ]
}

fn archive_json(archives: &Archives<'_>, archive: &Archive) -> Value {
    let status = match &archive.comparison {
        Err(_) => "unreadable",
        Ok(_) if archive.data_error.is_some() => "unreadable",
        Ok(found) if found.last.is_none() => "empty",
        Ok(found) if found.plan.is_some() && archive.is_ignored => "ignored",
        Ok(found) if archives.unreached(found).is_some() => "gap",
        Ok(found) if found.plan.is_some() => "newer",
        Ok(_) => "not_newer",
    };
    let data_error = archive.data_error.as_ref().map(Error::masked);
    json!({
        "name": archive.location.name,
        "url": redacted(&archive.location.url),
        "status": status,
        "last_log": archive.comparison.as_ref().ok().and_then(|found| found.last).map(|last| last.to_string()),
        "error": archive.comparison.as_ref().err().map(|error| &error.reason).or(data_error.as_ref()),
    })
}

fn responding_json(member: &RespondingMember) -> Value {
    json!({ "name": member.name, "peer_addr": member.peer_addr, "confirmed": member.is_confirmed })
}

fn responding_text(member: &RespondingMember) -> String {
    let doubt = if member.is_confirmed { "" } else { ", cluster id unknown" };
    format!("{} ({}{doubt})", member.name, member.peer_addr)
}

/// The warning about old members; `None` if none responds.
fn member_warning(preflight: &Preflight) -> Option<String> {
    let members: Vec<String> = preflight.responding.iter().map(responding_text).collect();
    let advice = match preflight.is_copy {
        true => "The result is only a copy: it does not replace their cluster.",
        false => "Stop them, and let them join the new cluster afterwards.",
    };
    (!members.is_empty())
        .then(|| format!("The addresses of old members still respond: {}. {advice}", members.join(", ")))
}

fn warnings(preflight: &Preflight) -> Vec<String> {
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
pub(super) fn warning_lines(preflight: &Preflight) -> String {
    warnings(preflight).iter().fold(String::new(), |text, warning| text + "Warning: " + warning + "\n")
}

/// The fields for the JSON report.
pub(super) fn warning_fields(preflight: &Preflight) -> Vec<Field> {
    let responding: Value = preflight.responding.iter().map(responding_json).collect();
    vec![("responding_members", responding), ("warnings", json!(warnings(preflight)))]
}
