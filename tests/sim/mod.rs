//! Deterministic simulation of whole clusters on one thread. A seed determines the faults and every byte of the run.
//!
//! `cargo test sim::` runs a few seeds. `scripts/sim` runs many, through the same test and its environment
//! variables. docs/internals/testing.md lists what the simulation does not cover.

mod admission;
mod bad_days;
mod calls;
mod clients;
mod clock_jumps;
mod corruption;
mod disk;
mod episodes;
mod faults;
mod geography;
mod invariants;
mod jwt;
mod machine;
mod measures;
#[path = "../../src/raft/log_store/tests/memory_log.rs"]
#[allow(dead_code, reason = "the unit tests use the rest")]
mod memory_log;
mod network;
mod one_cluster;
mod plan;
mod processes;
mod repair;
mod requests;
mod scenarios;
mod script;
mod serving;
mod shrink;
mod standby;
mod storage;
mod store;
mod survivor;
mod syncs;
mod trace;
mod unmounted;
mod user_copies;
mod users;
mod watchdog;
mod watchers;
mod witness;
mod world;

use std::collections::BTreeMap;

use crate::scale::short_or_long;
use invariants::{AccessEvents, Events, FEED_DELIVERS, MIRROR_IS_SOURCE, NO_DISCLOSURE, NO_EFFECT, VerifyEvents};
use machine::{DiskBehaviour, Settings};
use measures::FastPaths;
use network::LinkConditions;
use plan::{Access, Action, Fault, Kind, LEADER, Plan, random_for};
use quorate::internals::raft::simulated;
use quorate::internals::state::Level;
use world::{Failure, Options, Planted, Report, run};

/// The defaults of `cargo test`. `scripts/sim` runs more.
const SEEDS: u64 = 16;
const STEPS: u64 = 10_000;

/// The seeds of the short tier. They must find the mutants that name no test (`scripts/mutants --short`).
/// Seed 10 has users after an upgrade, and seed 12 has local reads at every member.
const SHORT_RUN_SEEDS: [u64; 6] = [0, 1, 2, 6, 10, 12];

/// The options that `scripts/sim` passes.
struct RunOptions {
    from: u64,
    seeds: u64,
    steps: u64,
    only: Option<Vec<usize>>,
    verbose: bool,
    shrink: bool,
}

impl RunOptions {
    /// A verbose run also prints the nodes' logs that `QUORATE_SIM_LOG` selects.
    fn from_environment() -> Self {
        let options = Self::read(|name| std::env::var(name).ok()).unwrap_or_else(|wrong| panic!("{wrong}"));
        if options.verbose
            && let Ok(filter) = std::env::var("QUORATE_SIM_LOG")
        {
            // An earlier run of this process may have installed it.
            let _ = tracing_subscriber::fmt().with_env_filter(filter).without_time().with_ansi(false).try_init();
        }
        options
    }

    /// Reads the options from environment variables. The error names an invalid one.
    fn read(variable: impl Fn(&str) -> Option<String>) -> Result<Self, String> {
        let number = |name: &str, default: u64| match variable(name) {
            None => Ok(default),
            Some(text) => text.parse().map_err(|_| format!("{name} must be a whole number, not \"{text}\"")),
        };
        let only = match variable("QUORATE_SIM_ONLY") {
            None => None,
            Some(text) if text.is_empty() => Some(Vec::new()),
            Some(text) => {
                let numbers: Result<_, _> = text.split(',').map(str::parse).collect();
                Some(numbers.map_err(|_| format!("QUORATE_SIM_ONLY must be numbers with commas, not \"{text}\""))?)
            }
        };
        let (from, seeds) = (number("QUORATE_SIM_FROM", 0)?, number("QUORATE_SIM_SEEDS", SEEDS)?);
        let steps = number("QUORATE_SIM_STEPS", STEPS)?;
        if seeds == 0 || steps == 0 {
            return Err("seeds and steps must be 1 at least".into());
        }
        if from.checked_add(seeds).is_none() {
            return Err(format!("seeds {from} and {seeds} more are over the largest number"));
        }
        let (verbose, shrink) = (number("QUORATE_SIM_LOUD", 0)? > 0, number("QUORATE_SIM_SHRINK", 1)? > 0);
        Ok(Self { from, seeds, steps, only, verbose, shrink })
    }

    /// The plan of a seed, restricted to the actions in `only`.
    fn plan(&self, seed: u64) -> Plan {
        let plan = plan_of(seed, self.steps);
        let count = plan.actions.len();
        if let Some(none) = self.only.iter().flatten().find(|number| **number >= count) {
            panic!("seed {seed} has {count} actions in {} steps, numbered from 0: there is no {none}", self.steps);
        }
        self.only.as_ref().map_or_else(|| plan.clone(), |kept| plan.only(kept))
    }
}

fn plan_of(seed: u64, steps: u64) -> Plan {
    corruption::plan(seed)
        .or_else(|| witness::plan(seed))
        .or_else(|| storage::plan(seed))
        .or_else(|| bad_days::plan(seed))
        .or_else(|| unmounted::plan(seed))
        .or_else(|| clock_jumps::plan(seed))
        .unwrap_or_else(|| Plan::draw(seed, steps))
}

fn command(seed: u64, steps: u64, only: Option<&[usize]>) -> String {
    let only = only.map_or_else(String::new, |kept| {
        let numbers: Vec<_> = kept.iter().map(usize::to_string).collect();
        format!(" --only '{}'", numbers.join(","))
    });
    format!("scripts/sim --from {seed} --seeds 1 --steps {steps}{only}")
}

/// Prints a failure and, with `shrinks`, the smallest plan found that reproduces it.
fn print_failure(plan: &Plan, failure: Failure, shrinks: bool) {
    let Failure { violation, step, lines } = &failure;
    println!("FAILED seed {} at step {step}: {violation}", plan.seed);
    println!("  repeat it with: {}", command(plan.seed, plan.steps, None));
    lines.iter().rev().take(25).rev().for_each(|line| println!("    {line}"));
    if !shrinks {
        return;
    }
    let small = shrink::shrink(plan, failure, Options::default());
    println!("  smaller, at step {}: {}", small.failure.step, small.failure.violation);
    println!("  repeat it with: {}", command(plan.seed, small.steps, Some(&small.kept)));
    small.failure.lines.iter().rev().take(25).rev().for_each(|line| println!("    {line}"));
}

fn passes(seed: u64, steps: u64) -> Report {
    run_through(&Plan::draw(seed, steps))
}

fn run_through(plan: &Plan) -> Report {
    match run(plan, Options { verbose: RunOptions::from_environment().verbose, planted: None }) {
        Ok(report) => report,
        Err(failure) => {
            print_failure(plan, *failure, false);
            panic!("seed {} fails", plan.seed);
        }
    }
}

/// A plan with exactly these faults, on a fast cluster whose membership may change.
fn staged(steps: u64, faults: impl IntoIterator<Item = (u64, Fault)>) -> Plan {
    let mut actions: Vec<_> = faults.into_iter().map(|(at, fault)| Action { at, fault }).collect();
    actions.sort_by_key(|action| action.at);
    let plan = Plan::draw(3, steps);
    let settings = Settings { snapshot_log_bytes: 24 << 10, ..plan.settings };
    Plan { settings, clients: 16, kinds: vec![Kind::Members], actions, ..plan }
}

/// A member is removed and wiped while the machine that received a write is paused. The late response is valid, because
/// the wiped disk held the write when it was committed.
#[apply(long_tier!)]
#[apply(concurrent_test!)]
fn a_late_acknowledgement_is_valid_although_a_disk_of_its_quorum_was_wiped_after_the_commit() {
    let has_such_an_answer = |shift: u64| {
        let rounds = (0..2).flat_map(|round| {
            let at = 4_000 + 4_000 * round + shift;
            [
                (at, Fault::Transfer { to: 0 }),
                (at + 1_000, Fault::Pause { place: 1, steps: 1_400 }),
                (at + 1_100, Fault::Remove { place: 2 }),
                (at + 2_600, Fault::Join { place: 2 }),
            ]
        });
        let plan = staged(11_000, [(1_500, Fault::Join { place: 3 })].into_iter().chain(rounds));
        // Long links, so that some writes in flight are always missing from the paused machine's log.
        let report =
            run_through(&Plan { link_conditions: LinkConditions { delay: (15, 25), ..plan.link_conditions }, ..plan });
        report.coverage.outlived > 0
    };
    // It takes a write that is under way at the pause, and any change of the product's timing moves the writes.
    assert!((1..=12).map(|attempt| 17 * attempt).any(has_such_an_answer), "no run had such an answer");
}

/// The member that joins is given a snapshot of what is left.
#[apply(concurrent_test!)]
fn history_is_compacted_while_members_crash() {
    let rounds = (0..16).flat_map(|round| {
        let (at, place) = (1_500 + 500 * round, round as usize % 3);
        let (other, back_after) = ((place + 1) % 3, 150);
        let crash = match round % 3 {
            0 => Fault::PowerCut { place: other, kept: 500, back_after },
            1 => Fault::Kill { place: LEADER, back_after },
            _ => Fault::PowerCut { place, kept: 0, back_after },
        };
        // Some requests name a revision that is already compacted.
        let kept = if round % 4 == 3 { 200 } else { 1 };
        let compact = Fault::Compact { place, kept };
        // Crash during the request, during the removal of versions, or during a snapshot.
        [(at, compact), (at + 15, Fault::Snapshot { place: other }), (at + 20 * (round % 5), crash)]
    });
    let plan = staged(10_000, rounds.chain([(6_000, Fault::Join { place: 3 })]));
    let report = run_through(&Plan { behaviour: DiskBehaviour { work: 50, ..plan.behaviour }, ..plan });
    let Events { compactions, refused, compacted, installations, .. } = report.coverage;
    assert!(compactions >= 5 && refused > 0 && compacted == 4 && installations > 0, "{report}");
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
fn shared_snapshots_rebuild_a_state_and_catch_up_a_member_while_members_crash_and_compact() {
    let rounds = (0..5).flat_map(|round| {
        let (at, place) = (2_500 + 700 * round, round as usize % 3);
        let crash = match round {
            4 => Fault::Damage { place, what: machine::Damage::NoState, back_after: 150 },
            _ => Fault::PowerCut { place, kept: 500, back_after: 150 },
        };
        [(at, Fault::Compact { place, kept: 60 }), (at + 15, Fault::Snapshot { place }), (at + 20 * round, crash)]
    });
    let plan =
        staged(7_500, rounds.chain([(1_500, Fault::Compact { place: 0, kept: 1 }), (6_000, Fault::Join { place: 3 })]));
    let report = run_through(&Plan { long_values: true, ..plan });
    let shared = report.measures.crashes_with_shared_snapshot;
    assert!(shared >= 3 && report.coverage.installations > 0, "{shared} crashes with a shared snapshot: {report}");
}

/// The invariant holds in every run. This one shows that it is put to the test.
#[apply(long_tier!)]
#[apply(concurrent_test!)]
fn verification_raises_no_alarm_while_members_crash_compact_and_install_snapshots() {
    let rounds = (0..7).flat_map(|round| {
        let (at, place) = (1_500 + 1_000 * round, round as usize % 3);
        let fault = match round % 3 {
            0 => Fault::PowerCut { place, kept: 500, back_after: 200 },
            1 => Fault::Partition { side: vec![LEADER], steps: 400 },
            _ => Fault::Pause { place, steps: 300 },
        };
        [(at, Fault::Compact { place, kept: 1 }), (at + 40, Fault::Snapshot { place }), (at + 100, fault)]
    });
    let report = run_through(&staged(9_000, rounds.chain([(5_000, Fault::Join { place: 3 })])));
    let Events { verified: VerifyEvents { comparisons, scrubs }, compactions, .. } = report.coverage;
    assert!(
        comparisons >= 20 && scrubs >= 8 && compactions >= 3,
        "{comparisons} comparisons, {scrubs} scrubs: {report}"
    );
}

/// Until the clients start, the snapshots, the archive and the joining member are at revision 1 and have no keys.
#[apply(long_tier!)]
#[apply(concurrent_test!)]
fn an_empty_store_advances_to_revision_1_while_members_crash() {
    let requests = (0..3).map(|place| (1_500, Fault::FirstRevision { place }));
    let snapshots = (0..3).map(|place| (2_600, Fault::Snapshot { place }));
    let faults = [
        (1_530, Fault::Kill { place: LEADER, back_after: 150 }),
        (2_200, Fault::FirstRevision { place: 0 }),
        (3_000, Fault::Blackout { kept: 0, back_after: 100 }),
        (3_800, Fault::Join { place: 3 }),
        (5_500, Fault::FirstRevision { place: 1 }),
    ];
    let plan = staged(6_500, requests.chain(snapshots).chain(faults));
    let settings = Settings { archive: Some(plan::archiving(&mut random_for(plan.seed, 1))), ..plan.settings };
    let report = run_through(&Plan { settings, clients_from: 5_000, ..plan });
    let Events { has_empty_revision, archived: (_, _, restored), watched, .. } = report.coverage;
    assert!(has_empty_revision && restored > 0 && watched > 0, "{report}");
}

/// Leaders are killed while they count what is stored.
#[apply(long_tier!)]
#[apply(concurrent_test!)]
fn quota_usage_stays_exact_while_members_crash() {
    let rounds = (0..72).flat_map(|round| {
        let (at, place, prefix) = (1_500 + 500 * round, round as usize % 3, round as usize % 4);
        let limit = Some(200 + 150 * (round % 4));
        let quota = |limit| Fault::Quota { place, prefix, limit, force: true };
        let crash = match round % 3 {
            0 => Fault::PowerCut { place: LEADER, kept: 500, back_after: 150 },
            _ => Fault::Kill { place: LEADER, back_after: 150 },
        };
        [(at, quota(None)), (at + 60, quota(limit)), (at + 70 + 10 * (round % 5), crash)]
    });
    let plan = staged(38_000, rounds.chain([(6_000, Fault::Join { place: 3 })]));
    // A slow disk makes counting take long.
    let report = run_through(&Plan { behaviour: DiskBehaviour { work: 100, ..plan.behaviour }, ..plan });
    let (counted, by_others, refused) = report.coverage.quotas;
    assert!(counted >= 5 && by_others > 0 && refused > 0, "{report}");
}

/// Clients without a response retry at another machine, and watchers resume at another machine.
#[apply(long_tier!)]
#[apply(concurrent_test!)]
fn writes_apply_once_leases_expire_in_time_and_watches_miss_nothing_while_leaders_crash() {
    let crashes = (0..24).map(|round| (1_500 + 700 * round, Fault::Kill { place: LEADER, back_after: 300 }));
    let Events { repeated, watched, leases, .. } = run_through(&staged(21_400, crashes)).coverage;
    assert!(repeated >= 5 && watched >= 500 && leases >= 3, "{repeated}, {watched}, {leases}");
}

/// A run with users and syncs in which members are killed, and leaders cut off.
fn with_users(steps: u64, access: Access) -> Plan {
    let faults = (0..steps / 1_500).map(|round| {
        let fault = match round % 3 {
            0 => Fault::Kill { place: 1, back_after: 200 },
            1 => Fault::Partition { side: vec![LEADER], steps: 700 },
            _ => Fault::Kill { place: LEADER, back_after: 200 },
        };
        (2_400 + 1_500 * round, fault)
    });
    Plan { clients: 1, access: Some(access), ..staged(steps, faults) }
}

/// The invariants prove nothing unless requests are served, refused and overtaken by changes of permissions.
fn check_users(access: Access) {
    let report = run_through(&with_users(10_000, access));
    let AccessEvents { effects, disclosures, denied, overtaken, changes, by_claims, extended, shared } =
        report.coverage.access;
    assert!(extended >= 3 && shared >= 3, "{extended}, {shared}: {report}");
    assert!(effects >= 30 && disclosures >= 20 && denied >= 30 && overtaken >= 3 && changes >= 30, "{report}");
    assert!(by_claims >= 3, "{report}");
    let Events { delivered, mirrored, level, .. } = report.coverage;
    assert!(delivered >= 10 && mirrored >= 10 && level == Level::NEWEST, "{report}");
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
fn permissions_are_enforced_and_mirrors_and_feeds_miss_no_change() {
    check_users(Access::NewCluster);
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
fn permissions_are_enforced_and_mirrors_and_feeds_miss_no_change_after_an_upgrade() {
    check_users(Access::AfterUpgrade);
}

/// In this seed, a paused leader resumes with a slow disk, and applies an entry before Raft's metrics show it.
#[apply(long_tier!)]
#[apply(concurrent_test!)]
fn the_reported_end_of_the_log_is_never_before_the_commit_index() {
    run_through(&Plan::draw(7_255, 8_000));
}

#[apply(concurrent_test!)]
fn the_invariants_hold_in_every_seed() {
    let asked = RunOptions::from_environment();
    let (mut failed, mut used) = (Vec::new(), FastPaths::default());
    let is_default = asked.from == 0 && std::env::var_os("QUORATE_SIM_SEEDS").is_none();
    let is_selected = |seed: &u64| !is_default || short_or_long(SHORT_RUN_SEEDS.contains(seed), true);
    for seed in (asked.from..asked.from + asked.seeds).filter(is_selected) {
        let plan = asked.plan(seed);
        println!("{plan}");
        let began = std::time::Instant::now();
        match run(&plan, Options { verbose: asked.verbose, planted: None }) {
            Ok(report) => {
                println!("  passed in {:.1?}: {report}", began.elapsed());
                used += report.measures.fast_paths;
            }
            Err(failure) => {
                print_failure(&plan, *failure, asked.shrink && asked.only.is_none());
                failed.push(seed);
                if is_default {
                    break;
                }
            }
        }
    }
    assert!(failed.is_empty(), "these seeds failed: {failed:?}");
    if asked.seeds >= SEEDS && asked.steps >= STEPS {
        assert!(used.early_commits > 0 && used.lease_reads > 0 && used.fast_elections > 0, "{used:?}");
        assert!(used.local_reads > 0, "{used:?}");
    }
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
fn two_simulation_runs_with_the_same_seed_are_identical() {
    // Seeds 2 and 6 have users and syncs.
    for seed in short_or_long(vec![1, 2], (0..7).collect()) {
        let (one, other) = (passes(seed, 5_000), passes(seed, 5_000));
        assert_eq!(one.to_string(), other.to_string(), "seed {seed}");
    }
    assert_ne!(passes(0, 2_000).trace, passes(1, 2_000).trace);
}

/// Runs seeds until a planted bug is detected. Returns the name of the violated invariant.
fn found(planted: Planted, seeds: u64) -> &'static str {
    for seed in 0..seeds {
        let plan = Plan::draw(seed, 8_000);
        if planted == Planted::LostObject && plan.settings.archive.is_none() {
            continue;
        }
        if let Err(failure) = run(&plan, Options { verbose: false, planted: Some(planted) }) {
            println!("{planted:?} found by seed {seed} at step {}: {}", failure.step, failure.violation);
            return failure.violation.of;
        }
    }
    panic!("{planted:?} is not found in {seeds} seeds");
}

#[apply(concurrent_test!)]
fn an_injected_stale_read_is_detected() {
    assert_eq!(found(Planted::StaleRead, 10), "no stale read");
}

#[apply(concurrent_test!)]
fn an_injected_double_apply_is_detected() {
    assert_eq!(found(Planted::DoubleApply, 10), "no write applied twice");
}

#[apply(concurrent_test!)]
fn an_injected_loss_of_a_vote_is_detected() {
    assert_eq!(found(Planted::LostVote, 10), "a vote is on disk before it counts");
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
fn an_injected_loss_of_an_archive_object_is_detected() {
    assert_eq!(found(Planted::LostObject, 20), "the archive is the log");
}

#[apply(concurrent_test!)]
fn an_injected_loss_of_a_write_is_detected() {
    assert_eq!(found(Planted::LostWrite, 10), "on the disks of a majority");
}

/// The watchdog exits the process, so the run is in a child process.
#[apply(long_tier!)]
#[apply(concurrent_test!)]
fn an_injected_task_that_never_yields_is_detected() {
    const IN_CHILD: &str = "QUORATE_SIM_SPIN";
    if std::env::var_os(IN_CHILD).is_some() {
        let _ = run(&staged(3_000, []), Options { verbose: false, planted: Some(Planted::SpinningTask) });
        return;
    }
    let mut child = std::process::Command::new(std::env::current_exe().unwrap());
    let output = child
        .args(["--exact", "sim::an_injected_task_that_never_yields_is_detected", "--nocapture"])
        .env(IN_CHILD, "1")
        .output()
        .unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    let is_reported = |line: &str| line.starts_with("FAILED seed 3 at step ") && line.contains(watchdog::TIME_ADVANCES);
    assert!(!output.status.success() && text.lines().any(is_reported), "{text}");
}

/// The invariant that finds a planted bug in a run with users.
fn found_with_users(planted: Planted) -> &'static str {
    let plan = with_users(10_000, Access::NewCluster);
    let failure = run(&plan, Options { verbose: false, planted: Some(planted) }).expect_err("the bug is found");
    println!("{planted:?} found at step {}: {}", failure.step, failure.violation);
    failure.violation.of
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
fn injected_access_without_permission_is_detected() {
    assert_eq!(found_with_users(Planted::UncheckedWrite), NO_EFFECT);
    assert_eq!(found_with_users(Planted::UncheckedRead), NO_DISCLOSURE);
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
fn injected_losses_of_mirror_writes_and_feed_events_are_detected() {
    assert_eq!(found_with_users(Planted::LostMirrorWrite), MIRROR_IS_SOURCE);
    assert_eq!(found_with_users(Planted::LostEvent), FEED_DELIVERS);
}

/// Parses a printed `scripts/sim` command into its options, as the script does.
fn options_of(command: &str) -> RunOptions {
    let words: Vec<&str> = command.split_whitespace().collect();
    assert_eq!(words[0], "scripts/sim");
    let variables: BTreeMap<String, String> = words[1..]
        .chunks(2)
        .map(|flag| {
            let name = flag[0].trim_start_matches("--").to_uppercase();
            (format!("QUORATE_SIM_{name}"), flag[1].trim_matches('\'').to_owned())
        })
        .collect();
    RunOptions::read(|name| variables.get(name).cloned()).unwrap_or_else(|wrong| panic!("{wrong}"))
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
fn a_failing_seed_shrinks_to_the_necessary_faults_and_the_printed_command_reproduces_the_failure() {
    let options = Options { verbose: false, planted: Some(Planted::StaleReadAfterClockJump) };
    let is_jump = |fault: &Fault| matches!(fault, Fault::Clock { .. });
    let many = |plan: &Plan| plan.actions.len() >= 8 && plan.actions.iter().any(|action| is_jump(&action.fault));
    let plans = (0..200).map(|seed| Plan::draw(seed, 6_000)).filter(many);
    let (plan, failure) = plans
        .filter_map(|plan| run(&plan, options).err().map(|failure| (plan, failure)))
        .next()
        .expect("a seed in which a clock jumps fails");
    let violation = failure.violation.of;
    let small = shrink::shrink(&plan, *failure, options);
    let kept: Vec<&Fault> = small.kept.iter().map(|number| &plan.actions[*number].fault).collect();
    println!(
        "seed {}: of {} actions in {} steps {kept:?} in {}",
        plan.seed,
        plan.actions.len(),
        plan.steps,
        small.steps
    );
    assert!(kept.iter().any(|fault| is_jump(fault)), "without one there is no failure: {kept:?}");
    assert!(small.kept.len() < plan.actions.len() && small.steps < plan.steps, "{kept:?} in {}", small.steps);
    let asked = options_of(&command(plan.seed, small.steps, Some(&small.kept)));
    assert_eq!((asked.from, asked.seeds, asked.steps), (plan.seed, 1, small.steps));
    let again = run(&asked.plan(plan.seed), options).expect_err("it fails again");
    assert_eq!((again.violation.of, again.step), (violation, small.failure.step));
    assert_eq!(again.violation, small.failure.violation);
}
