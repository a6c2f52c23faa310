//! The command line: the list of commands, and dispatch to them.
//!
//! Only results go to standard output. An error is one line on standard error that begins with `quorate:`, and its exit
//! code is a `failure::Exit`. A closed pipe ends a command quietly.

mod access;
mod backup;
mod cluster;
mod context;
mod failure;
mod help;
mod keys;
mod output;
mod recovery;
mod server;
mod support;
mod terminal;
mod testing;
mod transfer;

use std::io::IsTerminal as _;
use std::pin::{Pin, pin};
use std::process::ExitCode;

use clap::parser::ValueSource;
use clap::{CommandFactory as _, FromArgMatches as _, Parser, Subcommand};

use failure::Failure;
use output::Output;
use support::connect::Global;

use crate::process;

/// A strongly consistent key-value store: Raft, plain HTTP, disaster recovery built in
#[derive(Debug, Parser)]
#[command(name = "quorate", version = help::version(), propagate_version = true, max_term_width = 100)]
#[command(after_help = "Exit codes: 0 success, 1 rejected or partly done, 2 usage error,\n\
     3 unavailable or outcome unknown, 4 corrupt data\n\n\
     Example:\n  \
     quorate dev &\n  \
     quorate put greeting hello\n  \
     quorate get greeting")]
struct Cli {
    #[command(flatten)]
    global: Global,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    Serve(Box<server::serve::Serve>),
    Dev(server::serve::Dev),
    Init(cluster::init::Init),
    Etcd(server::etcd::Etcd),
    #[command(subcommand)]
    Config(server::config::ConfigCommand),
    Put(keys::kv::Put),
    Get(keys::kv::Get),
    Del(keys::kv::Del),
    List(keys::kv::List),
    History(keys::browse::History),
    Changes(keys::changes::Changes),
    Undo(recovery::undo::Undo),
    Txn(keys::kv::TxnFile),
    Watch(keys::watch::Watch),
    #[command(subcommand)]
    Lease(keys::lease::LeaseCommand),
    Lock(keys::lock::Lock),
    Elect(keys::lock::Elect),
    Locks(keys::browse::Locks),
    Status(cluster::status::Status),
    Doctor(cluster::doctor::Doctor),
    #[command(subcommand)]
    Context(context::ContextCommand),
    #[command(subcommand)]
    Member(cluster::member::MemberCommand),
    #[command(subcommand)]
    Leader(cluster::member::LeaderCommand),
    #[command(subcommand)]
    Level(cluster::level::LevelCommand),
    Compact(cluster::level::Compact),
    #[command(subcommand)]
    Quota(cluster::quota::QuotaCommand),
    Usage(keys::browse::Usage),
    #[command(subcommand)]
    Snapshot(recovery::snapshot::SnapshotCommand),
    #[command(subcommand)]
    Backup(backup::BackupCommand),
    Restore(Box<recovery::restore::Restore>),
    #[command(subcommand)]
    Sync(transfer::sync::SyncCommand),
    Export(transfer::export::Export),
    Import(transfer::import::Import),
    Migrate(Box<transfer::migrate::Migrate>),
    #[command(subcommand)]
    Tls(access::tls::TlsCommand),
    #[command(subcommand)]
    Auth(access::auth::AuthCommand),
    #[command(subcommand)]
    Audit(access::audit::AuditCommand),
    Alarms(cluster::alarms::Alarms),
    Events(cluster::alarms::Events),
    Verify(cluster::verify::Verify),
    Recover(recovery::recover::Recover),
    #[command(subcommand)]
    Node(recovery::node::NodeCommand),
    #[command(subcommand)]
    Bench(testing::bench::BenchCommand),
    Workload(testing::workload::WorkloadCommand),
    CheckHistory(testing::check_history::CheckHistory),
    Completions(help::Completions),
    Man(help::man::Man),
}

/// Runs the command that the process was started with and gives its exit code.
pub fn run() -> ExitCode {
    // This comes first, because parsing the command line already allocates.
    let has_disabled_huge_pages = crate::host::memory::disable_huge_pages();
    let variables = std::env::vars_os().collect();
    let mut definition = support::environment::normalized(help::arranged(Cli::command(), None), &variables);
    let matches = definition.try_get_matches_from_mut(server::etcd::command_line(std::env::args_os().collect()));
    if matches.as_ref().is_ok_and(|matches| matches.value_source("token") == Some(ValueSource::CommandLine)) {
        return Failure::usage("--token would expose the token in the process list; use QUORATE_TOKEN or --token-file")
            .report();
    }
    let warnings =
        matches.as_ref().map(|matches| support::warnings::of_arguments(&definition, matches)).unwrap_or_default();
    let declared = Cli::command();
    let sources =
        matches.as_ref().map(|matches| context::Sources::new(&declared, matches, &variables)).unwrap_or_default();
    let mut cli = match matches.and_then(|mut matches| Cli::from_arg_matches_mut(&mut matches)) {
        Ok(cli) => cli,
        Err(error) => return failure::usage_of(&error.format(&mut definition), &definition),
    };
    // The user's program would inherit the setting.
    if has_disabled_huge_pages && matches!(cli.command, Command::Lock(_) | Command::Elect(_)) {
        crate::host::memory::restore_huge_pages();
    }
    cli.global.sources = sources;
    match dispatch(cli, &variables, &support::environment::unknown(&declared, &variables), warnings) {
        Ok(code) => code,
        Err(failure) => failure.report(),
    }
}

/// `unknown` are the unrecognized `QUORATE_*` variables. `warnings` are about the arguments.
fn dispatch(
    cli: Cli,
    variables: &support::environment::Variables,
    unknown: &[String],
    warnings: Vec<String>,
) -> Result<ExitCode, Failure> {
    let global = &cli.global;
    // `serve` logs them instead. Warn only on a terminal, because a script may treat all output as the result.
    if std::io::stderr().is_terminal() && !matches!(cli.command, Command::Serve(_) | Command::Etcd(_)) {
        unknown.iter().for_each(|name| failure::note(&format!("ignoring the unknown environment variable {name}")));
    }
    if !matches!(cli.command, Command::Serve(_)) {
        warnings.iter().for_each(|warning| failure::note(&format!("warning: {warning}")));
    }
    prepare_process(&cli.command)?;
    let done = match cli.command {
        Command::Lock(lock) => return child_exit_code(client_command(async { lock.run(global).await })),
        Command::Elect(elect) => return child_exit_code(client_command(async { elect.run(global).await })),
        Command::Node(command) => return command.run(global, variables),
        Command::Watch(watch) => client_command(async { watch.run(global).await }),
        Command::Lease(command) => client_command(async { command.run(global).await }),
        Command::Serve(serve) => serve.run(unknown, warnings),
        Command::Etcd(etcd) => etcd.run(variables, unknown),
        Command::Dev(dev) => dev.run(global),
        Command::Init(init) => init.run(global),
        Command::Config(command) => command.run(global, unknown),
        Command::Tls(access::tls::TlsCommand::Init(init)) => init.run(global),
        Command::Put(put) => client_command(async { put.run(global).await }),
        Command::Get(get) => client_command(async { get.run(global).await }),
        Command::Del(del) => client_command(async { del.run(global).await }),
        Command::List(list) => client_command(async { list.run(global).await }),
        Command::History(history) => client_command(async { history.run(global).await }),
        Command::Changes(changes) => client_command(async { changes.run(global).await }),
        Command::Undo(undo) => client_command(async { undo.run(global).await }),
        Command::Locks(locks) => client_command(async { locks.run(global).await }),
        Command::Usage(usage) => client_command(async { usage.run(global).await }),
        Command::Txn(txn) => client_command(async { txn.run(global).await }),
        Command::Doctor(doctor) => client_command(async { doctor.run(global).await }),
        Command::Export(export) => client_command(async { export.run(global).await }),
        Command::Import(import) => client_command(async { import.run(global).await }),
        Command::Migrate(migrate) => client_command(async { migrate.run(global).await }),
        Command::Auth(command) => client_command(async { command.run(global).await }),
        Command::Audit(command) => client_command(async { command.run(global).await }),
        Command::Status(status) => client_command(async { status.run(global).await }),
        Command::Member(command) => client_command(async { command.run(global).await }),
        Command::Leader(command) => client_command(async { command.run(global).await }),
        Command::Level(command) => client_command(async { command.run(global).await }),
        Command::Compact(compact) => client_command(async { compact.run(global).await }),
        Command::Quota(command) => client_command(async { command.run(global).await }),
        Command::Snapshot(command) => client_command(async { command.run(global).await }),
        Command::Backup(command) => client_command(async { command.run(global).await }),
        Command::Sync(command) => client_command(async { command.run(global).await }),
        Command::Restore(restore) => client_command(async { restore.run(global, variables).await }),
        Command::Alarms(alarms) => client_command(async { alarms.run(global).await }),
        Command::Events(events) => client_command(async { events.run(global).await }),
        Command::Verify(verify) => client_command(async { verify.run(global).await }),
        Command::Recover(recover) => client_command(async { recover.run(global, variables).await }),
        Command::Bench(command) => command.run(global),
        Command::Workload(command) => client_command(async { command.run(global).await }),
        Command::CheckHistory(check) => check.run(global),
        Command::Completions(completions) => completions.run(Cli::command()),
        Command::Man(man) => man.run(global, &Cli::command()),
        Command::Context(command) => command.run(global),
    };
    done.map(|()| ExitCode::SUCCESS)
}

/// Sets the umask and the handling of signals. `lock` and `elect` leave both unchanged, because their child inherits
/// them.
fn prepare_process(command: &Command) -> Result<(), Failure> {
    if !matches!(command, Command::Lock(_) | Command::Elect(_)) {
        process::signals::restore_default_for_pid_1()?;
    }
    let serves = matches!(command, Command::Serve(_) | Command::Dev(_) | Command::Etcd(_));
    let creates_node =
        matches!(command, Command::Recover(_) | Command::Restore(_) | Command::Migrate(_) | Command::Node(_));
    if serves || creates_node || matches!(command, Command::Backup(_) | Command::Auth(_)) {
        process::permissions::restrict_new_files();
    }
    if serves { Ok(process::signals::survive_hangup()?) } else { Ok(()) }
}

/// Passes on the exit code of the command that `lock` or `elect` ran.
fn child_exit_code(done: Result<Option<i32>, Failure>) -> Result<ExitCode, Failure> {
    Ok(ExitCode::from(u8::try_from(done?.unwrap_or_default()).unwrap_or(u8::MAX)))
}

/// Runs a command that talks to a cluster: a single thread is plenty, and starts fastest.
fn client_command<T>(work: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
    on_one_thread(pin!(work))
}

/// Takes a type-erased future, so that `block_on` is not compiled again for each command.
fn on_one_thread<T>(work: Pin<&mut dyn Future<Output = Result<T, Failure>>>) -> Result<T, Failure> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|error| Failure::unavailable(format!("can't start the runtime: {error}")))?;
    let result = runtime.block_on(work);
    if result.is_err() {
        // Don't wait for blocking tasks of a failed or cancelled command. They end with the process.
        runtime.shutdown_background();
    }
    result
}

#[cfg(test)]
mod tests;
