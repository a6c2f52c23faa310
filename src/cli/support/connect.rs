//! The global options, the clients that are built from them, and arguments that several commands share.
//!
//! Global options are accepted before and after the command name.

use std::ffi::OsString;
use std::io::{IsTerminal as _, Read as _};
use std::path::Path;
use std::sync::OnceLock;

use serde::Serialize;

use super::connection::Connection;
use crate::cli::context::{self, Source, Sources};
use crate::cli::output::Format;
use crate::cli::{Failure, Output};
use crate::client::{Client, Consistency, ENDPOINT_DEFAULT, ReadOptions};
use crate::config::{Span, wait};
use crate::host::files;
use crate::types::{Key, KeyRange, Name, Revision};
use crate::workload;

/// The most bytes that are read from standard input or a file.
const INPUT_BYTES_MAX: u64 = 64 * 1024 * 1024;

/// The typical number of files that this process has open besides its client connections.
const OTHER_FILES: usize = 32;

/// Raises the open file limit, and fails if it is too low for `clients` connections. A load generator would otherwise
/// report errors that the cluster did not cause.
pub(in crate::cli) fn ensure_file_limit(clients: usize) -> Result<(), Failure> {
    let allowed = files::raise_limit();
    if clients.saturating_add(OTHER_FILES) <= allowed {
        return Ok(());
    }
    Err(Failure::usage(format!(
        "--clients is {clients} and each client needs a connection, but the open file limit is {allowed}; use fewer \
         clients, or raise the hard limit: 'ulimit -n 65536'"
    )))
}

/// Endpoints, timeout, output format and credentials.
#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Global options")]
pub(in crate::cli) struct Global {
    /// Client URLs of one or more nodes; tried in turn for failover
    #[arg(long, global = true, env = "QUORATE_ENDPOINT", value_name = "URL[,URL]", value_delimiter = ',')]
    #[arg(default_value = ENDPOINT_DEFAULT, hide_env_values = true)]
    endpoint: Vec<String>,
    /// Saved endpoints and credentials to use; see 'quorate context' [default: the current context]
    #[arg(long, global = true, env = "QUORATE_CONTEXT", value_name = "NAME", hide_env_values = true)]
    pub(in crate::cli) context: Option<Name>,
    /// Output format
    #[arg(long, global = true, value_name = "FORMAT", value_enum, default_value_t = Format::Text)]
    pub(in crate::cli) output: Format,
    /// Timeout for a request, including its retries
    #[arg(long, global = true, env = "QUORATE_TIMEOUT", value_name = "DURATION", default_value = "10s")]
    #[arg(hide_env_values = true, value_parser = wait)]
    pub(in crate::cli) timeout: Span,
    #[command(flatten)]
    credentials: Connection,
    /// Where the options came from, which decides whether a context applies.
    #[arg(skip)]
    pub(in crate::cli) sources: Sources,
    /// Resolved on first use, so that a command that does not connect never reads the contexts.
    #[arg(skip)]
    connection: OnceLock<Connection>,
}

impl Global {
    /// The options of the command line and the environment, without a context.
    pub(in crate::cli) fn given(&self) -> Connection {
        Connection { endpoints: self.endpoint.clone(), timeout: self.timeout.0, ..self.credentials.clone() }
    }

    /// The options, completed by the context if one applies.
    pub(in crate::cli) fn connection(&self) -> Result<&Connection, Failure> {
        if let Some(connection) = self.connection.get() {
            return Ok(connection);
        }
        let connection = context::resolve(self.given(), self.context.as_ref(), &self.sources)?;
        Ok(self.connection.get_or_init(|| connection))
    }

    /// The endpoints that were given, or those of the context.
    pub(in crate::cli) fn endpoints(&self) -> Result<&[String], Failure> {
        Ok(&self.connection()?.endpoints)
    }

    /// A client of the endpoints.
    pub(in crate::cli) fn client(&self) -> Result<Client, Failure> {
        self.connection()?.client_of(self.endpoints()?)
    }

    /// A client of the endpoint given in `flag`. The context's credentials apply only if the context lists that
    /// endpoint.
    pub(in crate::cli) fn client_at(&self, flag: &str, endpoint: &str) -> Result<Client, Failure> {
        let connection = self.connection()?;
        let endpoints = [endpoint.to_owned()];
        match &connection.context {
            Some(name) if !context::has_endpoint(&connection.endpoints, endpoint) => {
                if self.sources.of("context") == Source::Flag {
                    return Err(context::foreign_endpoint(flag, endpoint, "--context", name));
                }
                self.given().client_of(&endpoints)
            }
            _ => connection.client_of(&endpoints),
        }
    }

    /// A client that does not retry, to query one endpoint or member that may be down.
    pub(in crate::cli) fn client_once(&self, endpoint: &str) -> Result<Client, Failure> {
        self.connection()?.client_once(endpoint)
    }

    /// The TLS settings and the token of a load generator.
    pub(in crate::cli) fn access(&self) -> Result<workload::Credentials, Failure> {
        self.connection()?.access()
    }

    pub(in crate::cli) fn out(&self) -> Output {
        Output::new(self.output)
    }

    /// Prints a command's result: `value` as JSON, or `line` as text.
    pub(in crate::cli) fn print(&self, value: &impl Serialize, line: &str) -> Result<(), Failure> {
        self.print_with(value, |out| out.line(line))
    }

    /// Like [`Self::print`], with a function that writes the text.
    pub(in crate::cli) fn print_with(
        &self,
        value: &impl Serialize,
        text: impl FnOnce(&mut Output) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let mut out = self.out();
        if self.output == Format::Json { out.json(value) } else { text(&mut out) }?;
        out.finish()
    }
}

/// How fresh a read must be.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum ConsistencyName {
    /// Sees every write that was acknowledged before the read began
    Linearizable,
    /// At most --max-staleness out of date
    Bounded,
    /// The node's local state, however old (serializable in etcd)
    Stale,
}

/// The options that read commands share.
#[derive(Debug, clap::Args)]
pub(in crate::cli) struct ReadArgs {
    /// Consistency level of the read
    #[arg(long, value_name = "LEVEL", value_enum, default_value_t = ConsistencyName::Linearizable)]
    consistency: ConsistencyName,
    /// With --consistency bounded: how out of date the result may be
    #[arg(long, value_name = "DURATION", value_parser = wait)]
    max_staleness: Option<Span>,
    /// Wait until the node has applied this revision (read your writes)
    #[arg(long, value_name = "REVISION")]
    min_revision: Option<u64>,
    /// Read the store as it was at this revision
    #[arg(long, value_name = "REVISION")]
    revision: Option<u64>,
}

impl ReadArgs {
    pub(in crate::cli) fn options(&self) -> Result<ReadOptions, Failure> {
        let consistency = match (self.consistency, self.max_staleness) {
            (ConsistencyName::Bounded, Some(bound)) => Consistency::Bounded { max_staleness: bound.0 },
            (ConsistencyName::Bounded, None) => {
                return Err(Failure::usage("--consistency bounded needs --max-staleness, like --max-staleness 2s"));
            }
            (_, Some(_)) => return Err(Failure::usage("--max-staleness needs --consistency bounded")),
            (ConsistencyName::Linearizable, None) => Consistency::Linearizable,
            (ConsistencyName::Stale, None) => Consistency::Stale,
        };
        Ok(ReadOptions {
            consistency,
            min_revision: self.min_revision.map(Revision::new),
            revision: self.revision.map(Revision::new),
            timeout: None,
        })
    }
}

/// A key as it was typed, byte by byte.
pub(in crate::cli) fn key(argument: OsString) -> Result<Key, Failure> {
    Key::new(argument.into_encoded_bytes()).map_err(|error| Failure::usage(error.to_string()))
}

/// The range of a prefix, or between two bounds; every key if nothing is given.
pub(in crate::cli) fn range(
    prefix: Option<OsString>,
    start: Option<OsString>,
    end: Option<OsString>,
) -> Result<KeyRange, Failure> {
    let range = match (prefix, start, end) {
        (Some(prefix), None, None) => KeyRange::prefix(prefix.into_encoded_bytes()),
        (None, start, end) => {
            let end = end.map(|end| end.into_encoded_bytes().into());
            KeyRange::new(start.unwrap_or_default().into_encoded_bytes(), end)
        }
        _ => return Err(Failure::usage("give a prefix, or --start and --end, not both")),
    };
    range.map_err(|error| Failure::usage(error.to_string()))
}

/// All of standard input.
pub(in crate::cli) fn standard_input(what: &str) -> Result<Vec<u8>, Failure> {
    let input = std::io::stdin();
    if input.is_terminal() {
        return Err(Failure::usage(format!("no {what} was given; pass it as an argument, or on standard input")));
    }
    bounded("standard input", input.lock())
}

/// All of a file; `-` is standard input.
pub(in crate::cli) fn file_or_standard_input(path: &Path, what: &str) -> Result<Vec<u8>, Failure> {
    if path.as_os_str() == "-" {
        return standard_input(what);
    }
    let name = path.display().to_string();
    let file = std::fs::File::open(path).map_err(|error| Failure::usage(format!("can't read {name}: {error}")))?;
    bounded(&name, file)
}

fn bounded(name: &str, input: impl std::io::Read) -> Result<Vec<u8>, Failure> {
    let mut bytes = Vec::new();
    let read = input.take(INPUT_BYTES_MAX + 1).read_to_end(&mut bytes);
    read.map_err(|error| Failure::usage(format!("can't read {name}: {error}")))?;
    if bytes.len() as u64 > INPUT_BYTES_MAX {
        return Err(Failure::usage(format!("{name} has more than {INPUT_BYTES_MAX} bytes")));
    }
    Ok(bytes)
}
