//! `verify`: has all members compare their replicas and reread their disks, and shows the progress and the result.
//!
//! The exit code is 0 only if every member has finished the requested scrub and found nothing.

use std::io::IsTerminal as _;
use std::time::Duration;

use indicatif::ProgressBar;

use crate::cli::Failure;
use crate::cli::failure::note;
use crate::cli::output::{Output, json_name, known};
use crate::cli::support::connect::Global;
use crate::cli::support::fields::ago;
use crate::cli::terminal;
use crate::client::Client;
use crate::clock;
use crate::node::DifferingRange;
use crate::wire::{DifferenceInfo, ReplicaInfo, ReplicaState, ScrubResult, VerifyReply};

/// How often the status is fetched.
const POLL: Duration = Duration::from_millis(250);

/// Without a terminal, the progress is printed at most this often.
const PRINT_INTERVAL: Duration = Duration::from_secs(5);

/// How long the command waits for a member that has stopped answering.
const SILENCE_MAX: Duration = Duration::from_secs(10);

/// How long the command waits for the other members' verdict on a replica that differs.
const VERDICT_TIME: Duration = Duration::from_secs(3);

/// Verify that all replicas are equal, and that their data on disk is intact
///
/// Each member compares its state with the others', and rereads its state, snapshots and log from the disk. The members
/// also do this on their own, slowly. A corrupt or outvoted replica is quarantined and refilled. Interrupting the
/// command does not stop the members.
///
/// The exit code is 4 if a difference or a corrupt file was found. It is 3 if nothing was found, but a member did not
/// answer or left a part unchecked.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  quorate verify\n  quorate verify --status")]
pub(in crate::cli) struct Verify {
    /// Read as slowly as a regular scrub, so that clients are not slowed down
    #[arg(long)]
    throttled: bool,
    /// Start nothing; show the results and reports that the members have
    #[arg(long, conflicts_with = "throttled")]
    status: bool,
}

impl Verify {
    pub(in crate::cli) async fn run(self, global: &Global) -> Result<(), Failure> {
        let client = global.client()?;
        let before = client.verify_status().await?.value;
        let (reply, before) = match self.status {
            true => (before, None),
            false => {
                let started = client.start_verify(self.throttled).await?.value;
                let before = baseline(before, &started);
                (follow(&client, started).await?, Some(before))
            }
        };
        global.print_with(&reply, |out| print(out, &reply))?;
        conclude(&reply, before.as_ref())
    }
}

/// The status before the scrub. A member that has just restarted may have answered only the request that started it.
fn baseline(mut before: VerifyReply, started: &VerifyReply) -> VerifyReply {
    for member in before.members.iter_mut().filter(|member| member.state == ReplicaState::Unknown) {
        if let Some(scrubbing) = started.members.iter().find(|one| one.id == member.id && one.pending) {
            member.clone_from(scrubbing);
        }
    }
    before
}

/// Shows the progress until no member works on the request any more.
async fn follow(client: &Client, mut reply: VerifyReply) -> Result<VerifyReply, Failure> {
    let started: Vec<u64> = reply.members.iter().filter(|member| member.pending).map(|member| member.id).collect();
    let line = ProgressBar::new_spinner();
    let mut printed_at = clock::now();
    let mut busy_at = clock::now();
    loop {
        let any =
            |wanted: ReplicaState| reply.members.iter().any(|one| one.state == wanted && started.contains(&one.id));
        if reply.members.iter().any(|member| member.pending) {
            busy_at = clock::now();
        } else if !(any(ReplicaState::Unknown) && busy_at.elapsed() < SILENCE_MAX
            || any(ReplicaState::Mismatch) && busy_at.elapsed() < VERDICT_TIME)
        {
            line.finish_and_clear();
            return Ok(reply);
        }
        let members = reply.members.iter().map(|member| format!("{}: {}", member.name, activity(member)));
        let message = members.collect::<Vec<_>>().join(", ");
        if !std::io::stderr().is_terminal() && printed_at.elapsed() >= PRINT_INTERVAL {
            note(&message);
            printed_at = clock::now();
        }
        terminal::set_status(&line, message);
        tokio::time::sleep(POLL).await;
        reply = client.verify_status().await.inspect_err(|_| line.finish_and_clear())?.value;
    }
}

fn activity(member: &ReplicaInfo) -> String {
    match &member.progress {
        Some(progress) if progress.total > 0 => {
            format!("{} {}%", progress.phase, u128::from(progress.done) * 100 / u128::from(progress.total))
        }
        Some(progress) if progress.done > 0 => format!("{} {}", progress.phase, progress.done),
        Some(progress) => progress.phase.clone(),
        None if member.pending => "starting".to_owned(),
        None if member.state == ReplicaState::Unknown => "no answer".to_owned(),
        None => "idle".to_owned(),
    }
}

fn row(member: &ReplicaInfo) -> Vec<String> {
    let scrub = member.last_scrub.as_ref();
    let result = scrub.map(|scrub| format!("{}, {}", json_name(scrub.result), ago(scrub.finished_unix_ms)));
    vec![
        member.name.clone(),
        json_name(member.state),
        known(member.compared_index),
        known(result),
        known(scrub.map(|scrub| scrub.records)),
        known(scrub.map(|scrub| bytesize::ByteSize(scrub.bytes))),
        activity(member),
    ]
}

fn print(out: &mut Output, reply: &VerifyReply) -> Result<(), Failure> {
    let columns = ["MEMBER", "REPLICA", "EQUAL AT INDEX", "LAST SCRUB", "RECORDS", "READ", "NOW"];
    out.table(&columns, reply.members.iter().map(row))?;
    for ReplicaInfo { name, last_scrub, report, .. } in &reply.members {
        let detail = last_scrub.as_ref().and_then(|scrub| scrub.detail.as_ref());
        if let Some(detail) = detail.filter(|detail| report.as_ref().is_none_or(|report| report.reason != **detail)) {
            out.line(&format!("{name}: {detail}"))?;
        }
        report.iter().try_for_each(|report| print_report(out, name, report))?;
    }
    Ok(())
}

fn print_report(out: &mut Output, name: &str, report: &DifferenceInfo) -> Result<(), Failure> {
    let DifferenceInfo { reason, revision, witnesses, .. } = report;
    out.line(&format!("{name}: {reason} (found {}, at revision {revision})", ago(report.detected_unix_ms)))?;
    for range in &report.ranges {
        out.line(&format!("  differs: {}", DifferingRange::describe(&range.first, &range.last, range.keys)))?;
    }
    if !report.ranges_complete {
        out.line("  the search for differing keys is not complete")?;
    }
    if !witnesses.is_empty() {
        out.line(&format!("  outvoted by {}", witnesses.join(", ")))?;
    }
    report.repaired_unix_ms.iter().try_for_each(|at| out.line(&format!("  repaired {}", ago(*at))))
}

/// Decides the exit code. `before` is the status before the scrub was requested. It is `None` with `--status`, where
/// only the current state counts.
fn conclude(reply: &VerifyReply, before: Option<&VerifyReply>) -> Result<(), Failure> {
    let mut corrupt = Vec::new();
    let mut unchecked = Vec::new();
    for member in &reply.members {
        let earlier = before.and_then(|before| before.members.iter().find(|earlier| earlier.id == member.id));
        let earlier = earlier.filter(|earlier| earlier.state != ReplicaState::Unknown);
        let found_at = |member: &ReplicaInfo| member.report.as_ref().map(|report| report.detected_unix_ms);
        let has_new_report = earlier.is_some_and(|earlier| found_at(member) > found_at(earlier));
        let is_repaired = |at: u64| member.report.as_ref().is_some_and(|report| report.repaired_unix_ms >= Some(at));
        let scrub = member.last_scrub.as_ref().filter(|scrub| match before {
            Some(_) => earlier.is_some_and(|earlier| earlier.last_scrub.as_ref() != Some(*scrub)),
            None => !is_repaired(scrub.finished_unix_ms),
        });
        match (member.state, scrub.map(|scrub| scrub.result)) {
            (ReplicaState::Mismatch | ReplicaState::Quarantined, _) | (_, Some(ScrubResult::Corrupt)) => {
                corrupt.push(member.name.as_str());
            }
            _ if has_new_report => corrupt.push(member.name.as_str()),
            (ReplicaState::Ok, Some(ScrubResult::Ok)) => {}
            (ReplicaState::Ok, _) if before.is_none() => {}
            _ => unchecked.push(member.name.as_str()),
        }
    }
    if !corrupt.is_empty() {
        let names = corrupt.join(", ");
        return Err(Failure::integrity(format!(
            "a difference or corrupt data was found on {names}; see 'quorate alarms'"
        )));
    }
    if !unchecked.is_empty() {
        return Err(Failure::unavailable(format!(
            "no difference was found, but the verification of {} is not complete; check that all members run",
            unchecked.join(", ")
        )));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::failure::Exit;
    use crate::wire::ScrubInfo;

    fn status(state: ReplicaState, scrub: Option<(u64, ScrubResult)>, report: Option<DifferenceInfo>) -> VerifyReply {
        let last_scrub =
            scrub.map(|(finished_unix_ms, result)| ScrubInfo { finished_unix_ms, result, ..ScrubInfo::default() });
        VerifyReply { members: vec![ReplicaInfo { state, last_scrub, report, ..ReplicaInfo::default() }] }
    }

    fn exit(reply: &VerifyReply, before: Option<&VerifyReply>) -> Option<Exit> {
        conclude(reply, before).err().map(|failure| match failure {
            Failure::Line(exit, _) => exit,
            Failure::PipeClosed => unreachable!(),
        })
    }

    #[test]
    fn verify_succeeds_only_if_a_new_scrub_finished_after_it_was_requested() {
        let before = status(ReplicaState::Ok, Some((1, ScrubResult::Ok)), None);
        assert_eq!(exit(&status(ReplicaState::Ok, Some((2, ScrubResult::Ok)), None), Some(&before)), None);
        assert_eq!(exit(&before, Some(&before)), Some(Exit::Unavailable));
        assert_eq!(exit(&status(ReplicaState::Ok, None, None), Some(&before)), Some(Exit::Unavailable), "it restarted");
        assert_eq!(exit(&status(ReplicaState::Unknown, None, None), None), Some(Exit::Unavailable));
        assert_eq!(exit(&status(ReplicaState::Ok, None, None), None), None);
    }

    #[test]
    fn verify_counts_the_scrub_of_a_member_that_missed_only_the_first_call() {
        let silent = status(ReplicaState::Unknown, None, None);
        let mut started = status(ReplicaState::Ok, Some((1, ScrubResult::Ok)), None);
        started.members[0].pending = true;
        let ended = |result| status(ReplicaState::Ok, Some((2, result)), None);
        let before = baseline(silent.clone(), &started);
        assert_eq!(exit(&ended(ScrubResult::Ok), Some(&before)), None);
        assert_eq!(exit(&ended(ScrubResult::Corrupt), Some(&before)), Some(Exit::Integrity));
        let never_asked = baseline(silent.clone(), &silent);
        assert_eq!(exit(&ended(ScrubResult::Ok), Some(&never_asked)), Some(Exit::Unavailable));
    }

    #[test]
    fn verify_fails_on_a_replica_mismatch_even_if_it_is_repaired_before_the_command_ends() {
        let before = status(ReplicaState::Ok, None, None);
        let report = DifferenceInfo { detected_unix_ms: 2, repaired_unix_ms: Some(3), ..DifferenceInfo::default() };
        for scrub in [None, Some((2, ScrubResult::Corrupt))] {
            let repaired = status(ReplicaState::Ok, scrub, Some(report.clone()));
            assert_eq!(exit(&repaired, Some(&before)), Some(Exit::Integrity));
            assert_eq!(exit(&repaired, None), None, "--status shows the present");
        }
        assert_eq!(exit(&status(ReplicaState::Mismatch, None, None), None), Some(Exit::Integrity));
    }
}
