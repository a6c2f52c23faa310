//! How a command fails: one line on standard error, and an exit code.
//!
//! The line has no line breaks, and secrets in it are masked. A pipe that its reader closed is not a failure.

use std::ffi::OsString;
use std::process::ExitCode;
use std::{fmt, io};

use clap::error::ErrorKind;

use super::help::hints;
use super::terminal;
use crate::config::secret_file::MissingSecretFile;
use crate::config::{ConfigError, etcd};
use crate::types::{Sink, one_line, without_secrets};
use crate::{client, migrate, recovery, workload};

/// The documented exit codes, other than 0.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Exit {
    /// The cluster rejected the request.
    Refused = 1,
    /// The command is invalid, or can't run on this machine.
    Usage = 2,
    /// No node could serve the request, or its outcome is unknown.
    Unavailable = 3,
    /// Data is corrupt.
    Integrity = 4,
}

/// Why a command did not succeed.
#[derive(Debug)]
pub(super) enum Failure {
    /// An exit code and a one-line message.
    Line(Exit, String),
    /// The reader closed standard output, as `head` does.
    PipeClosed,
}

impl Failure {
    pub(super) fn refused(message: impl Into<String>) -> Self {
        Self::Line(Exit::Refused, message.into())
    }

    pub(super) fn usage(message: impl Into<String>) -> Self {
        Self::Line(Exit::Usage, message.into())
    }

    pub(super) fn unavailable(message: impl Into<String>) -> Self {
        Self::Line(Exit::Unavailable, message.into())
    }

    pub(super) fn integrity(message: impl Into<String>) -> Self {
        Self::Line(Exit::Integrity, message.into())
    }

    /// Appends a hint to the message.
    pub(super) fn with(self, more: &str) -> Self {
        match self {
            Self::Line(exit, message) => Self::Line(exit, format!("{message}; {more}")),
            Self::PipeClosed => self,
        }
    }

    /// Prints the message to standard error, and returns the exit code.
    pub(super) fn report(&self) -> ExitCode {
        match self {
            Self::PipeClosed => ExitCode::SUCCESS,
            Self::Line(exit, _) => {
                // If standard error is closed, there is nowhere to report that.
                let _ = terminal::write_stderr(&format!("quorate: {self}\n"));
                ExitCode::from(*exit as u8)
            }
        }
    }
}

/// Prints a note to standard error.
pub(super) fn note(text: &str) {
    // If standard error is closed, there is nowhere to report that.
    let _ = terminal::write_stderr(&format!("quorate: {}\n", without_secrets(text)));
}

/// The message, without the `quorate:` prefix.
impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::PipeClosed => f.write_str("the output was closed"),
            Self::Line(_, message) => f.write_str(&one_line(&without_secrets(message))),
        }
    }
}

impl From<client::Error> for Failure {
    fn from(error: client::Error) -> Self {
        recovery::Error::from(error).into()
    }
}

impl From<migrate::Error> for Failure {
    fn from(error: migrate::Error) -> Self {
        match error {
            // A closed pipe is no failure.
            migrate::Error::Output(error) => error.into(),
            migrate::Error::Hinted { cause, hint } => Self::from(*cause).with(&hint),
            error => recovery::Error::from(error).into(),
        }
    }
}

impl From<recovery::Error> for Failure {
    fn from(error: recovery::Error) -> Self {
        let exit = match error.kind {
            recovery::ErrorKind::Refused => Exit::Refused,
            recovery::ErrorKind::Usage => Exit::Usage,
            recovery::ErrorKind::Unavailable => Exit::Unavailable,
            recovery::ErrorKind::Corrupt => Exit::Integrity,
        };
        Self::Line(exit, error.message)
    }
}

impl From<workload::Error> for Failure {
    fn from(error: workload::Error) -> Self {
        let exit = if matches!(error, workload::Error::Usage(_)) { Exit::Usage } else { Exit::Unavailable };
        Self::Line(exit, error.to_string())
    }
}

impl From<MissingSecretFile> for Failure {
    fn from(error: MissingSecretFile) -> Self {
        Self::usage(error.to_string())
    }
}

impl From<ConfigError> for Failure {
    fn from(error: ConfigError) -> Self {
        Self::usage(error.to_string())
    }
}

/// An error of writing to standard output.
impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::BrokenPipe => Self::PipeClosed,
            _ => Self::unavailable(format!("can't write the output: {error}")),
        }
    }
}

/// Prints the outcome of argument parsing: help and version to standard output, an error as one line.
pub(super) fn usage_of(error: &clap::Error, definition: &clap::Command) -> ExitCode {
    match error.kind() {
        ErrorKind::DisplayHelp | ErrorKind::DisplayVersion => {
            // In etcd mode, `-help` and `-heartbeat-interval` are flags.
            let is_etcd_mode = std::env::args_os().take(2).any(|word| std::path::Path::new(&word).ends_with("etcd"));
            if let Some(word) = mistaken_for_help(std::env::args_os()).filter(|_| !is_etcd_mode) {
                let command = command_of(definition, std::env::args_os());
                return Failure::usage(format!(
                    "unexpected argument '{word}' found; tip: to pass '{word}' as a value, use '-- {word}'; see '{command} --help'"
                ))
                .report();
            }
            // A pager that was closed early is no failure.
            let _ = error.print();
            ExitCode::SUCCESS
        }
        ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => {
            let _ = error.print();
            ExitCode::from(Exit::Usage as u8)
        }
        _ => {
            let rejected = hints::rejected_word(error);
            // The words after an unknown subcommand, as in `endpoint status`, name no command.
            let unknown = rejected.filter(|_| error.kind() == ErrorKind::InvalidSubcommand).map(OsString::from);
            let command = command_of(definition, std::env::args_os().take_while(|word| Some(word) != unknown.as_ref()));
            let mut message = error.to_string();
            if let Some(hint) = rejected.and_then(|word| hints::instead_of(&command, word)) {
                // The hint replaces clap's guesses, which follow the first line.
                message = format!("{}; {hint}", message.lines().next().unwrap_or_default());
            }
            let failure = Failure::usage(parser_line(&message, &command));
            let starts_node = matches!(command.as_str(), "quorate" | "quorate serve");
            if starts_node && std::env::args_os().any(|word| etcd::is_only_for_etcd(&word.to_string_lossy())) {
                return failure.with("to start a node with etcd's flags, use 'quorate etcd'").report();
            }
            failure.report()
        }
    }
}

/// An argument such as `-hello`, which clap mistook for `-h` or `-V`.
fn mistaken_for_help(words: impl Iterator<Item = OsString>) -> Option<String> {
    let mut words = words.skip(1).take_while(|word| word != "--").map(|word| word.to_string_lossy().into_owned());
    let asked = ["--help", "--version"];
    let word = words.find(|word| asked.contains(&word.as_str()) || word.starts_with("-h") || word.starts_with("-V"))?;
    (word.len() > "-h".len() && !asked.contains(&word.as_str())).then_some(word)
}

/// Reduces clap's message to one line without the usage block, and points to `--help`.
pub(super) fn parser_line(rendered: &str, command: &str) -> String {
    let paragraphs = rendered.split("\n\n").map(str::trim).take_while(|paragraph| !paragraph.starts_with("Usage:"));
    let kept: Vec<_> = paragraphs.filter(|paragraph| !paragraph.starts_with("For more information")).collect();
    let line = one_line(kept.join("; ").trim_start_matches("error: "));
    let line = if command.ends_with("sync add") { without_webhook_path(line) } else { line };
    format!("{line}; see '{command} --help'")
}

/// Hides the path of an invalid sink, which the parser quotes. The path of a webhook is often its credential.
fn without_webhook_path(line: String) -> String {
    let before = "invalid value '";
    let after = "' for '--to ";
    match line.strip_prefix(before).and_then(|rest| rest.split_once(after)) {
        Some((url, rest)) => format!("{before}{}{after}{rest}", Sink::redact(url)),
        None => line,
    }
}

/// The path of the invoked subcommand, such as `quorate member list`.
fn command_of(mut command: &clap::Command, words: impl Iterator<Item = OsString>) -> String {
    let mut path = command.get_name().to_owned();
    for word in words.skip(1) {
        if let Some(subcommand) = command.find_subcommand(&word) {
            command = subcommand;
            path = format!("{path} {}", command.get_name());
        }
    }
    path
}

#[cfg(test)]
mod tests {
    use clap::Command;

    use super::*;

    #[test]
    fn parser_errors_are_printed_on_one_line() {
        let rendered = "error: unexpected argument '--zoom' found\n\n  tip: a similar argument exists: '--zone'\n\n\
                        Usage: quorate serve [OPTIONS]\n\nFor more information, try '--help'.\n";
        let expected = "unexpected argument '--zoom' found; tip: a similar argument exists: '--zone'; \
                        see 'quorate serve --help'";
        assert_eq!(parser_line(rendered, "quorate serve"), expected);
        let rendered = "error: required arguments were not provided:\n  <KEY>\n\nUsage: quorate get <KEY>\n";
        let expected = "required arguments were not provided: <KEY>; see 'quorate get --help'";
        assert_eq!(parser_line(rendered, "quorate get"), expected);
    }

    #[test]
    fn a_value_that_starts_like_a_help_flag_is_detected() {
        let taken = |line: &str| mistaken_for_help(line.split(' ').map(OsString::from));
        assert_eq!(taken("quorate get -hello").as_deref(), Some("-hello"));
        assert_eq!(taken("quorate del --prefix -Vx").as_deref(), Some("-Vx"));
        for asked in
            ["quorate -h", "quorate get --help", "quorate -V -hello", "quorate help get", "quorate get -h -- -hello"]
        {
            assert_eq!(taken(asked), None, "{asked}");
        }
    }

    #[test]
    fn the_hint_names_the_invoked_subcommand() {
        let list = Command::new("list");
        let definition = Command::new("quorate").subcommand(Command::new("member").subcommand(list));
        let words = ["q", "--endpoint", "x", "member", "list", "--zoom"].map(OsString::from);
        assert_eq!(command_of(&definition, words.into_iter()), "quorate member list");
    }

    #[test]
    fn an_invalid_sink_is_shown_without_the_path_of_its_webhook() {
        let rendered = "error: invalid value 'htps://hooks.example/T0/hunter2' for '--to <URL>': unknown scheme\n";
        let expected =
            "invalid value 'htps://hooks.example/***' for '--to <URL>': unknown scheme; see 'quorate sync add --help'";
        assert_eq!(parser_line(rendered, "quorate sync add"), expected);
    }

    #[test]
    fn no_failure_shows_a_password_or_a_private_key() {
        for (message, shown) in [
            ("invalid value 'https://ada:hunter2@h' for", "invalid value 'https://***@h' for"),
            (
                "unexpected '-----BEGIN PRIVATE KEY-----\nMIG+\\nhunter2/=\n-----END PRIVATE KEY-----' found",
                "unexpected '-----BEGIN PRIVATE KEY-----***' found",
            ),
            ("can't read AGE-SECRET-KEY-1HUNTER2: no such file", "can't read AGE-SECRET-KEY-1***: no such file"),
            ("it begins with AGE-SECRET-KEY-1", "it begins with AGE-SECRET-KEY-1"),
        ] {
            assert_eq!(Failure::usage(message).to_string(), shown);
        }
    }
}
