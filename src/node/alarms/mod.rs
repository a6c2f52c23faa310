//! The active alarms of this node.
//!
//! Each source regularly reports all causes that it finds, and an alarm that is no longer reported is cleared.
//! `archiving` checks backups, `certificates` checks certificates, and [`AlarmChecks`] checks the rest. To add an
//! alarm, give it a row in `types::alarms`, write a function that returns its causes, and call that there.
//!
//! An alarm keeps its name and start time while its cause lasts, and says what to do. It is logged once when it is
//! raised, and once when it is cleared.

pub(super) mod cause;
pub(super) mod certificates;
mod disk;
pub(super) mod no_space;
mod quorum;
mod restart;
mod witness;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use self::cause::{Cause, Causes};
use self::disk::Disk;
use self::quorum::QuorumAlarms;
use self::witness::WitnessAlarms;
use super::cluster::probes::Prober;
use super::cluster::security::{SecuritySettings, is_local};
use super::context::Context;
use super::events::log::EventLog;
use super::kv::quotas::{QuotaAlarms, QuotaManager};
use super::mirrors::MirrorManager;
use crate::audit::AuditLog;
use crate::clock::{self, Instant};
use crate::host::files;
use crate::host::tasks::{Supervisor, Task};
use crate::node::cluster::split_guard::Hold;
use crate::node::scrape::on_scrape;
use crate::raft::{ClockError, RaftNode};
use crate::telemetry::Metrics;
use crate::types::units::format_duration;
use crate::types::{AlarmName, ClusterId, WallTime};

/// How often the alarms are evaluated.
const INTERVAL: Duration = Duration::from_secs(1);

/// Something that an operator should look at.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Alarm {
    /// The kind of alarm: a stable name in `snake_case`.
    pub name: String,
    /// What the alarm is about, such as the name of a member or of a backup target.
    pub subject: String,
    /// When the alarm began, by the clock of the node that raised it.
    pub since: WallTime,
    /// A description of the problem.
    pub detail: String,
    /// What the operator should do.
    pub action: String,
}

/// The task that reports a set of alarms. Its report clears only its own alarms.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum AlarmSource {
    /// [`AlarmChecks`].
    Node,
    /// `archiving`.
    Backups,
    /// `certificates`.
    Certificates,
    /// The handshakes of `certificates`.
    Handshakes,
    /// `panics`.
    Panics,
    /// `restart`.
    Restart,
    /// `trends`.
    Trends,
    /// `verify`.
    Verification,
}

/// The alarms of one source, by name and subject.
type ActiveAlarms = BTreeMap<(&'static str, String), Alarm>;

/// The active alarms of this node. Clones share them.
#[derive(Debug, Clone, Default)]
pub(super) struct Board {
    active: Arc<Mutex<BTreeMap<AlarmSource, ActiveAlarms>>>,
    events: Arc<EventLog>,
}

impl Board {
    pub(super) fn new(events: Arc<EventLog>) -> Self {
        Self { active: Arc::default(), events }
    }

    /// Replaces the alarms of one source with the causes that it reports now.
    pub(super) fn update(&self, source: AlarmSource, found: Causes) {
        let mut board = self.active.lock();
        let before = board.entry(source).or_default();
        let mut now = ActiveAlarms::new();
        for (subject, cause) in found {
            let key = (cause.name.as_str(), subject.clone());
            let since = before.get(&key).map(|before| before.since).or(cause.since).unwrap_or_else(clock::wall);
            let name = cause.name.to_string();
            now.insert(key, Alarm { name, subject, since, detail: cause.detail, action: cause.action.to_owned() });
        }
        for ((name, subject), alarm) in now.iter().filter(|(key, _)| !before.contains_key(*key)) {
            tracing::warn!(alarm = name, subject, detail = alarm.detail, action = alarm.action, "alarm");
            self.events.record("alarm_raised", Some(name), subject, &alarm.detail);
        }
        for ((name, subject), alarm) in before.iter().filter(|(key, _)| !now.contains_key(*key)) {
            tracing::info!(alarm = name, subject, "alarm cleared");
            let lasted = Duration::from_secs(clock::wall().get().saturating_sub(alarm.since.get()) / 1_000);
            let detail = format!("cleared after {}", format_duration(lasted));
            self.events.record("alarm_cleared", Some(name), subject, &detail);
        }
        *before = now;
    }

    pub(super) fn all(&self) -> Vec<Alarm> {
        self.active.lock().values().flat_map(BTreeMap::values).cloned().collect()
    }
}

/// The task that checks for the alarms of `AlarmSource::Node`.
pub(super) struct AlarmChecks {
    pub(super) context: Arc<Context>,
    pub(super) raft: RaftNode,
    pub(super) prober: Arc<Prober>,
    pub(super) mirrors: Arc<MirrorManager>,
    pub(super) quotas: Arc<QuotaManager>,
}

/// What the checks remember. It outlives a restart of their task, because the metrics refer to it.
struct CheckState {
    quorum: QuorumAlarms,
    witness: WitnessAlarms,
    disk: Disk,
    quotas: QuotaAlarms,
    panics: PanicAlarms,
}

impl AlarmChecks {
    /// Registers the metrics of alarms, quorum and disk, then updates the board until the node stops.
    pub(super) fn spawn(self, board: Board, data_dir: &Path, metrics: &Metrics) {
        let quorum = QuorumAlarms::default();
        let disk = Disk::new(data_dir);
        let active = board.clone();
        on_scrape(metrics, move |scrape| {
            let sample = |alarm: Alarm| ([("name", alarm.name), ("subject", alarm.subject)], 1.0);
            scrape.gauges(
                "alarm",
                "Active alarms of this node; GET /v1/alarms shows what to do",
                active.all().into_iter().map(sample),
            )
        });
        quorum.register_metrics(metrics);
        disk.register_metrics(metrics);
        let witness = WitnessAlarms::register(metrics);
        let context = self.context.clone();
        let inputs = (context.clone(), self.raft.clone(), board.clone(), data_dir.to_owned());
        context.tasks.spawn_until_stopped(Task::restarting("restart alarms", inputs, |(context, raft, board, dir)| {
            restart::watch(context, raft, board, dir)
        }));
        let state =
            CheckState { quorum, witness, disk, quotas: QuotaAlarms::default(), panics: PanicAlarms::default() };
        let inputs = (Arc::new(self), Arc::new(tokio::sync::Mutex::new(state)), board);
        context.tasks.spawn_until_stopped(Task::restarting("alarms", inputs, |(checks, state, board)| async move {
            checks.run(&mut *state.lock().await, &board).await;
        }));
    }

    async fn run(&self, CheckState { quorum, witness, disk, quotas, panics }: &mut CheckState, board: &Board) {
        loop {
            // First, so that this task reports its own panic even if a check panics every time.
            board.update(AlarmSource::Panics, panics.causes(self.context.tasks.supervisor()));
            let mut found = quorum.causes(&self.context, &self.prober, &self.raft);
            found.extend(witness.causes(&self.raft, self.context.leader().is_some()));
            found.extend(disk.causes(self.raft.disk(), self.raft.integrity()));
            found.extend(stall_causes(&self.raft));
            found.extend(quotas.causes(&self.raft));
            found.extend(self.quotas.history_cause(&self.raft));
            found.extend(self.mirrors.alarm_causes());
            found.extend(open_files_low());
            found.extend(neighbour_causes(&self.context, &self.prober, &self.raft));
            found.extend(clock_causes(&self.raft));
            found.extend(open_access(&self.context));
            found.extend(self.context.audit.as_ref().and_then(audit_failing));
            board.update(AlarmSource::Node, found);
            tokio::time::sleep(INTERVAL).await;
        }
    }
}

/// The alarm for disabled authentication, on a node that requires it or that other machines can reach.
fn open_access(context: &Context) -> Option<(String, Cause)> {
    let (detail, action) = if context.options.requires_auth {
        (
            "authentication is disabled, so this node serves no keys (--require-auth)",
            "on a new cluster, run 'quorate auth enable'; if the cluster has lost its data, restore it instead; see \
             docs/runbooks.md#authentication-is-disabled",
        )
    } else {
        let detail = if context.local.access().allows_anonymous {
            "authentication is disabled: any client that reaches the client port (with a client certificate, if one \
             is required) can read and change everything"
        } else {
            "authentication is disabled: clients on this machine or with a client certificate can read and change \
             everything, and all others are refused (protected mode)"
        };
        let action = "give the clients tokens, then enable authentication ('quorate auth enable'); see \
                      docs/operate/authentication.md";
        (detail, action)
    };
    let cause = || Cause { name: AlarmName::OpenAccess, since: None, detail: detail.into(), action };
    let url = context.member.client_url.as_str();
    let matters = context.options.requires_auth || context.options.is_exposed || !(url.is_empty() || is_local(url));
    // A node that waits for its first snapshot does not know yet whether authentication is enabled.
    let loaded = context.started().filter(|raft| !raft.integrity().is_unloaded());
    let is_disabled =
        loaded.is_some_and(|raft| !raft.committed_roster().members.is_empty() && !raft.users().borrow().auth_enabled());
    (matters && is_disabled).then(|| ("clients".into(), cause()))
}

/// The alarm for an audit log that can't be written.
fn audit_failing(audit: &AuditLog) -> Option<(String, Cause)> {
    let (since, why) = audit.write_failure()?;
    let cause = Cause {
        name: AlarmName::AuditFailing,
        since: Some(since),
        detail: format!("audit records can't be written and are only counted: {why}"),
        action: "check the disk, and the permissions of audit/ in the data directory",
    };
    Some(("audit".into(), cause))
}

/// The alarm for an open-file limit that leaves no descriptors for clients. A long log needs many of them.
fn open_files_low() -> Option<(String, Cause)> {
    let cause = || Cause {
        name: AlarmName::OpenFilesLow,
        since: None,
        detail: "client connections are refused, because the node may need all file descriptors of its process; it \
         may exit if its log keeps growing"
            .into(),
        action: files::RAISE_LIMIT,
    };
    (files::client_connection_capacity() == 0).then(|| ("process".into(), cause()))
}

/// The alarm for clock skew between this node and the other members.
///
/// If a majority of the clocks agree, only the nodes outside that majority raise the alarm.
fn clock_causes(raft: &RaftNode) -> Causes {
    let Some(error) = raft.clocks().own_error() else { return Causes::new() };
    let name = raft.roster().members.remove(&raft.id()).map_or_else(|| raft.id().to_string(), |member| member.name);
    vec![(name, skew_cause(error))]
}

fn skew_cause(ClockError { ahead_ms, is_outvoted }: ClockError) -> Cause {
    let off = format_duration(Duration::from_secs(ahead_ms.unsigned_abs() / 1_000));
    let way = if ahead_ms > 0 { "ahead of" } else { "behind" };
    let effect = if is_outvoted {
        "as leader it timestamps writes with their time"
    } else {
        "no majority agrees on the time, so a leader timestamps writes with its own clock, and point-in-time recovery \
         may stop at the wrong write"
    };
    Cause {
        name: AlarmName::ClockDiffers,
        since: None,
        detail: format!("the clock of this node is {off} {way} those of the other members; {effect}"),
        action: "check the time synchronization (NTP) of its machine; 'quorate doctor' shows all clocks",
    }
}

/// A write that has waited this long raises the alarm.
const DISK_WAIT_MAX: Duration = Duration::from_secs(10);

/// The subject of each cause is the folder that is written. Call it once per [`INTERVAL`].
fn stall_causes(raft: &RaftNode) -> impl Iterator<Item = (String, Cause)> {
    let waits = [("log", raft.flush_wait(INTERVAL)), ("state", raft.integrity().state_write_wait(INTERVAL))];
    waits.into_iter().filter(|(_, waited)| *waited >= DISK_WAIT_MAX).map(|(subject, waited)| {
        let cause = Cause {
            name: AlarmName::DiskStalled,
            since: None,
            detail: format!("a write or fsync of the {subject} has not ended after {} s", waited.as_secs()),
            action: "check this node's disk and the kernel log; stop the node if it is the leader and writes fail",
        };
        (subject.to_owned(), cause)
    })
}

fn neighbour_causes(context: &Context, prober: &Prober, raft: &RaftNode) -> Causes {
    let causes = other_cluster(context, raft).into_iter().chain(security_differs(context, prober, raft));
    causes.map(|cause| ("members".to_owned(), cause)).collect()
}

fn other_cluster(context: &Context, raft: &RaftNode) -> Option<Cause> {
    let name = AlarmName::OtherCluster;
    if let Some(Hold { detail, action }) = context.split_guard.hold(raft) {
        return Some(Cause { name, since: None, detail: format!("this node serves no data: {detail}"), action });
    }
    let others = context.split_guard.others();
    let found = others.iter().map(|(address, other)| format!("cluster {} runs at {address}", other.id));
    let caller = raft.calling_cluster().map(|cluster| format!("cluster {cluster} calls this node as its member"));
    let evidence: Vec<String> = found.chain(caller).collect();
    let parent = context.local.directory().lineage().parent.filter(|parent| *parent != ClusterId::ZERO);
    let origin = parent.map(|parent| format!(" (restored from cluster {parent})")).unwrap_or_default();
    (!evidence.is_empty()).then(|| Cause {
        name,
        since: None,
        detail: format!("this is cluster {}{origin}, but {}", context.cluster_id(), evidence.join(", and ")),
        action: "clients may reach two different stores: stop the nodes of the wrong cluster, or correct the addresses \
                 in the configuration; see docs/runbooks.md#two-clusters-share-addresses",
    })
}

fn security_differs(context: &Context, prober: &Prober, raft: &RaftNode) -> Option<Cause> {
    let mut profiles = prober.profiles();
    profiles.insert(raft.id(), context.local.profile());
    profiles.retain(|_, profile| profile.cluster == Some(context.cluster_id()));
    let mut members = BTreeMap::new();
    for (id, member) in raft.roster().members {
        members.extend(profiles.remove(&id).map(|profile| (member.name, profile.settings.security)));
    }
    let detail = SecuritySettings::differences(&members, !raft.reader().applied().users.auth_enabled())?;
    Some(Cause { name: AlarmName::SecurityDiffers, since: None, detail, action: SecuritySettings::ACTION })
}

/// How long the alarm stays after a task's last panic.
const PANIC_KEPT: Duration = Duration::from_hours(1);

/// The number of panics of each task, and when that number last rose.
#[derive(Default)]
struct PanicAlarms(BTreeMap<String, (u32, Instant)>);

impl PanicAlarms {
    fn causes(&mut self, supervisor: &Supervisor) -> Causes {
        let before = std::mem::take(&mut self.0);
        supervisor.retain_panics(|task, count| {
            let last = before.get(task).filter(|(seen, _)| *seen == count).map_or_else(clock::now, |(_, at)| *at);
            let is_recent = last.elapsed() < PANIC_KEPT;
            if is_recent {
                self.0.insert(task.to_owned(), (count, last));
            }
            is_recent
        });
        self.0.iter().map(|(task, (count, _))| (task.clone(), panic_cause(*count))).collect()
    }
}

fn panic_cause(count: u32) -> Cause {
    let times = if count == 1 { "once".to_owned() } else { format!("{count} times") };
    Cause {
        name: AlarmName::TaskPanicked,
        since: None,
        detail: format!("this background task has panicked {times}; the node restarts it after each panic"),
        action: "find 'panicked at' in the node's standard error, and report the bug; see \
                 docs/runbooks.md#a-background-task-panicked",
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio_util::sync::CancellationToken;

    fn cause(name: AlarmName, since: Option<WallTime>) -> (String, Cause) {
        ("n2".into(), Cause { name, since, detail: "it is so".into(), action: "do this" })
    }

    #[test]
    fn an_alarm_keeps_its_start_time_and_clears_when_its_cause_ends() {
        let board = Board::default();
        let began = WallTime::new(7);
        let active = || board.all().into_iter().map(|alarm| (alarm.name, alarm.since)).collect::<Vec<_>>();
        board.update(AlarmSource::Node, vec![cause(AlarmName::DiskLow, Some(began))]);
        board.update(AlarmSource::Node, vec![cause(AlarmName::DiskLow, Some(WallTime::new(9)))]);
        assert_eq!(active(), [("disk_low".to_owned(), began)]);
        board.update(AlarmSource::Node, Vec::new());
        assert_eq!(active(), []);
    }

    #[test]
    fn only_loopback_urls_are_local() {
        for url in ["http://127.0.0.1:7480", "https://localhost:7480", "http://[::1]:1", "http://127.3.2.1"] {
            assert!(is_local(url), "{url}");
        }
        for url in ["http://10.0.0.1:7480", "http://n1.example:7480", "http://localhost.example", "http://0.0.0.0:1"] {
            assert!(!is_local(url), "{url}");
        }
    }

    #[test]
    fn an_alarm_source_clears_only_its_own_alarms() {
        let board = Board::default();
        board.update(AlarmSource::Backups, vec![cause(AlarmName::BackupGap, None)]);
        board.update(AlarmSource::Node, vec![cause(AlarmName::DiskLow, None)]);
        board.update(AlarmSource::Node, Vec::new());
        assert_eq!(board.all().into_iter().map(|alarm| alarm.name).collect::<Vec<_>>(), ["backup_gap"]);
    }

    #[tokio::test(start_paused = true)]
    async fn the_alarm_clears_an_hour_after_the_last_panic() {
        let supervisor = Supervisor::default();
        let stopping = CancellationToken::new();
        let mut alarms = PanicAlarms::default();
        for count in [1, 2] {
            assert!(supervisor.must_restart("feed", &stopping, async { panic!("on purpose") }).await);
            let expected = [("feed".to_owned(), panic_cause(count))];
            assert_eq!(alarms.causes(&supervisor), expected);
            tokio::time::sleep(PANIC_KEPT - Duration::from_secs(1)).await;
            assert_eq!(alarms.causes(&supervisor), expected);
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert_eq!(alarms.causes(&supervisor), []);
        assert_eq!(alarms.causes(&supervisor), [], "the supervisor has forgotten the task");
    }
}
