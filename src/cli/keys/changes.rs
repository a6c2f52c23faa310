//! `changes`: what changed under a prefix, when, and by whom.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;

use serde_json::{Value, json};

use crate::cli::Failure;
use crate::cli::failure::note;
use crate::cli::output::{Format, Output, json_text, known, readable};
use crate::cli::support::connect::Global;
use crate::cli::support::fields::time;
use crate::client::{ChangesQuery, Client};
use crate::clock;
use crate::types::WallTime;
use crate::types::units::{parse_duration, parse_time};
use crate::wire::{ChangeEvent, ChangePeriod, ChangesPage, Code};

/// Show what changed under a prefix: puts and deletes over time, mass deletes, and the newest revisions
///
/// It reads the history that is not compacted, and shows only keys that you are authorized to read. Administrators also
/// see the user, if the audit log records the write. Pass the revisions of a change to 'quorate undo --change'; for a
/// mass delete, add --only-deleted.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  quorate changes config/ --since 2h\n  quorate changes config/ --deleted")]
pub(in crate::cli) struct Changes {
    /// Only keys with this prefix
    prefix: Option<OsString>,
    /// Start of the span: a time such as 2026-11-20T09:30:00Z, or a duration before now such as 2h [default: the whole history]
    #[arg(long, value_name = "TIME", value_parser = parse_moment)]
    since: Option<WallTime>,
    /// End of the span, in the same form
    #[arg(long, value_name = "TIME", value_parser = parse_moment)]
    until: Option<WallTime>,
    /// First revision of the span
    #[arg(long, value_name = "REVISION")]
    from_revision: Option<u64>,
    /// Last revision of the span
    #[arg(long, value_name = "REVISION")]
    to_revision: Option<u64>,
    /// List the deleted keys instead, newest first
    #[arg(long)]
    deleted: bool,
    /// Maximum length of each list [default: 20, or all deleted keys]
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u64).range(1..))]
    limit: Option<u64>,
}

/// Parses a time, or a duration before now.
pub(in crate::cli) fn parse_moment(text: &str) -> Result<WallTime, String> {
    let Ok(age) = parse_duration(text) else {
        return parse_time(text).map_err(|error| format!("{error}; or give a duration before now, such as 2h"));
    };
    Ok(WallTime::new(clock::wall().get().saturating_sub(age.as_millis().try_into().unwrap_or(u64::MAX))))
}

/// The time of an event; a range unless it is known to the second.
fn time_of(event: &ChangeEvent) -> String {
    let text = |at: Option<u64>| at.map(|at| time(WallTime::new(at - at % 1_000)));
    match (text(event.time_min_unix_ms), text(event.time_max_unix_ms)) {
        (earliest, latest) if earliest == latest => known(earliest),
        (earliest, latest) => format!("{}..{}", earliest.unwrap_or_default(), latest.unwrap_or_default()),
    }
}

/// Reads pages until `limit` events have arrived, and returns the last page without its lists.
async fn each_page(
    (client, query): (&Client, &ChangesQuery),
    (view, mut limit): (&str, u64),
    mut visit: impl FnMut(Vec<ChangeEvent>, Vec<ChangePeriod>) -> Result<(), Failure>,
) -> Result<ChangesPage, Failure> {
    let mut cursor = None::<String>;
    loop {
        let mut page = client.changes_page(query, (view, limit), cursor.as_deref()).await?;
        limit = limit.saturating_sub(page.events.len() as u64);
        visit(std::mem::take(&mut page.events), std::mem::take(&mut page.periods))?;
        cursor = page.next_cursor.take().filter(|_| limit > 0);
        if cursor.is_none() {
            return Ok(page);
        }
    }
}

/// The user or the address that wrote each revision.
struct Writers(BTreeMap<u64, String>);

impl Writers {
    async fn find(client: &Client, events: impl Iterator<Item = &ChangeEvent>) -> Self {
        let revisions: BTreeSet<u64> = events.flat_map(|event| [event.first_revision, event.revision]).collect();
        let (found, silent) = client.writers(&Vec::from_iter(revisions)).await.unwrap_or_else(|error| {
            if !matches!(error.code(), Some(Code::PermissionDenied | Code::Unauthenticated)) {
                note(&format!("users are not shown, because the audit log can't be searched: {error}"));
            }
            Default::default()
        });
        if !silent.is_empty() {
            note(&format!("{} did not respond, so users may be missing", Vec::from_iter(silent).join(", ")));
        }
        Self(found.into_iter().filter_map(|one| Some((one.revision, one.user.or(one.client)?))).collect())
    }

    /// The writers of an event's first and last revision.
    fn of(&self, event: &ChangeEvent) -> Vec<&str> {
        let names = [event.first_revision, event.revision].map(|revision| self.0.get(&revision));
        let mut names: Vec<&str> = names.into_iter().flatten().map(String::as_str).collect();
        names.dedup();
        names
    }

    fn json(&self, event: &ChangeEvent) -> Value {
        let mut object = json!(event);
        object["writers"] = json!(self.of(event));
        object
    }

    fn row(&self, event: &ChangeEvent) -> Vec<String> {
        let ChangeEvent { first_revision: first, revision: last, puts, deletes, .. } = *event;
        let revisions = if first == last { last.to_string() } else { format!("{first}..{last}") };
        let keys = if puts + deletes == 1 { readable(&event.key) } else { format!("{}*", readable(&event.prefix)) };
        let users = Some(readable(self.of(event).join(",").as_bytes())).filter(|users| !users.is_empty());
        vec![revisions, time_of(event), puts.to_string(), deletes.to_string(), known(users), keys]
    }
}

async fn print_deleted(source: (&Client, &ChangesQuery), limit: u64, out: &mut Output) -> Result<ChangesPage, Failure> {
    let mut separator = "[";
    let last = each_page(source, ("deleted", limit), |events, _| {
        events.iter().try_for_each(|event| match out.format {
            Format::Json => out.text(&format!("{}\n{}", std::mem::replace(&mut separator, ","), json_text(event)?)),
            Format::Text => out.line(&format!("{}\t{}\t{}", event.revision, time_of(event), readable(&event.key))),
        })
    })
    .await?;
    if out.format == Format::Json {
        out.line(if separator == "[" { "[]" } else { "\n]" })?;
    }
    Ok(last)
}

async fn print_summary(source: (&Client, &ChangesQuery), limit: u64, out: &mut Output) -> Result<ChangesPage, Failure> {
    let mut totals = BTreeMap::<_, (u64, u64)>::new();
    let mut mass_deletes = BTreeMap::new();
    let mut newest = Vec::new();
    let last = each_page(source, ("summary", u64::MAX), |events, periods| {
        mass_deletes.extend(events.into_iter().map(|event| (event.revision, event)));
        for period in periods {
            let total = totals.entry(period.start_unix_ms).or_default();
            *total = (total.0 + period.puts, total.1 + period.deletes);
        }
        Ok(())
    })
    .await?;
    let query = ChangesQuery { to_revision: Some(last.revision), ..source.1.clone() };
    if !totals.is_empty() {
        let collect = |events: Vec<ChangeEvent>, _| {
            newest.extend(events);
            Ok(())
        };
        each_page((source.0, &query), ("revisions", limit), collect).await?;
    }
    if mass_deletes.len() as u64 > limit {
        note(&format!("only the newest {limit} of {} mass deletes are listed; raise --limit", mass_deletes.len()));
    }
    let mass_deletes: Vec<_> = mass_deletes.into_values().rev().take(limit as usize).collect();
    let writers = Writers::find(source.0, mass_deletes.iter().chain(&newest)).await;
    let periods = totals.into_iter().rev();
    let periods: Vec<_> =
        periods.map(|(start_unix_ms, (puts, deletes))| ChangePeriod { start_unix_ms, puts, deletes }).collect();
    if out.format == Format::Json {
        let list = |events: &[ChangeEvent]| events.iter().map(|event| writers.json(event)).collect::<Value>();
        out.json(&json!({
            "revision": last.revision, "compacted_revision": last.compacted_revision, "truncated": last.truncated,
            "period_ms": last.period_ms, "periods": periods, "mass_deletes": list(&mass_deletes), "revisions": list(&newest),
        }))?;
    } else if periods.is_empty() {
        note("the history has no changes under this prefix in this span");
    } else {
        let rows = periods.iter().map(|ChangePeriod { start_unix_ms, puts, deletes }| {
            vec![known(start_unix_ms.map(WallTime::new).map(time)), puts.to_string(), deletes.to_string()]
        });
        out.table(&["PERIOD FROM", "PUTS", "DELETES"], rows)?;
        let lists = [("Newest revisions", newest), ("Mass deletes", mass_deletes)];
        for (title, events) in lists.iter().filter(|(_, events)| !events.is_empty()) {
            out.line(&format!("\n{title}:"))?;
            let rows = events.iter().map(|event| writers.row(event));
            out.table(&["REVISION", "TIME", "PUTS", "DELETES", "USER", "KEYS"], rows)?;
        }
    }
    Ok(last)
}

impl Changes {
    pub(in crate::cli) async fn run(self, global: &Global) -> Result<(), Failure> {
        if self.until.is_some() && self.since > self.until {
            return Err(Failure::usage("--since is after --until; swap them"));
        }
        let query = ChangesQuery {
            prefix: self.prefix.unwrap_or_default().into_encoded_bytes().into(),
            since_unix_ms: self.since.map(WallTime::get),
            until_unix_ms: self.until.map(WallTime::get),
            from_revision: self.from_revision,
            to_revision: self.to_revision,
        };
        let client = global.client()?;
        let mut out = global.out();
        let last = match self.deleted {
            true => print_deleted((&client, &query), self.limit.unwrap_or(u64::MAX), &mut out).await?,
            false => print_summary((&client, &query), self.limit.unwrap_or(20), &mut out).await?,
        };
        out.finish()?;
        if last.truncated {
            note(&format!("changes up to revision {} are compacted, and are not shown", last.compacted_revision));
        }
        Ok(())
    }
}
