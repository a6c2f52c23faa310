//! Decides whether a context applies to a command, and merges it with the options that were given.
//!
//! A flag overrides a variable, and a variable overrides the context. A context's credentials and TLS files are used
//! only with its own endpoints.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::path::{Path, PathBuf};

use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, Command};

use super::file::{self, Context, Contexts};
use crate::cli::Failure;
use crate::cli::support::connection::Connection;
use crate::cli::support::environment::Variables;
use crate::codec::secret::unquote;
use crate::config::{paths, wait};
use crate::types::{InvalidValue, Name, UserName, has_endpoint};

/// Where the value of an option came from, in ascending precedence.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::cli) enum Source {
    Default,
    Variable,
    Flag,
}

/// The sources of the global options, and the file of contexts.
#[derive(Debug, Default)]
pub(in crate::cli) struct Sources {
    options: BTreeMap<String, Source>,
    file: Option<PathBuf>,
    /// The value of `QUORATE_CONTEXT`, even if a flag overrides it.
    context_variable: Option<String>,
}

impl Sources {
    /// Finds the source of each global option. `variables` is needed because `environment::normalized` makes clap
    /// report some environment values as defaults.
    pub(in crate::cli) fn new(definition: &Command, matches: &ArgMatches, variables: &Variables) -> Self {
        let source = |option: &Arg| {
            let variable = option.get_env().and_then(|name| variables.get(name));
            if matches.value_source(option.get_id().as_str()) == Some(ValueSource::CommandLine) {
                Source::Flag
            } else if variable.is_some_and(|value| !unquote(&value.to_string_lossy()).is_empty()) {
                Source::Variable
            } else {
                Source::Default
            }
        };
        let options = definition.get_arguments().filter(|option| option.is_global_set());
        Self {
            options: options.map(|option| (option.get_id().to_string(), source(option))).collect(),
            file: file::locate(variables),
            context_variable: variables
                .get(OsStr::new("QUORATE_CONTEXT"))
                .map(|value| unquote(&value.to_string_lossy()).to_owned())
                .filter(|name| !name.is_empty()),
        }
    }

    /// The source of the global option with this field name.
    pub(in crate::cli) fn of(&self, option: &str) -> Source {
        self.options.get(option).copied().unwrap_or(Source::Default)
    }

    pub(in crate::cli) fn file(&self) -> Result<&Path, Failure> {
        let missing =
            || Failure::usage("there is no directory for contexts; set HOME or XDG_CONFIG_HOME to an absolute path");
        self.file.as_deref().ok_or_else(missing)
    }

    /// Removes the credentials and TLS files that came from variables.
    pub(super) fn without_variables(&self, given: Connection) -> Connection {
        let is_flag = |option| self.of(option) == Source::Flag;
        Connection {
            token: None,
            token_file: given.token_file.filter(|_| is_flag("token_file")),
            login: given.login.filter(|_| is_flag("login")),
            password_file: given.password_file.filter(|_| is_flag("password_file")),
            cacert: given.cacert.filter(|_| is_flag("cacert")),
            cert: given.cert.filter(|_| is_flag("cert")),
            cert_key: given.cert_key.filter(|_| is_flag("cert_key")),
            ..given
        }
    }
}

/// The connection of a command. `named` is the value of `--context` or its variable.
pub(in crate::cli) fn resolve(
    given: Connection,
    named: Option<&Name>,
    sources: &Sources,
) -> Result<Connection, Failure> {
    let of_context = sources.of("context");
    let of_endpoint = sources.of("endpoint");
    if of_endpoint > of_context || (named.is_none() && sources.file.is_none()) {
        return Ok(given);
    }
    let path = sources.file()?;
    let all = Contexts::read(path)?;
    let Some(name) = named.map(Name::as_str).or(all.current.as_deref()) else { return Ok(given) };
    let context = all.get(name, path)?;
    // If `--context` overrides QUORATE_CONTEXT, the credential and TLS variables are meant for another cluster.
    let is_overridden =
        of_context == Source::Flag && sources.context_variable.as_ref().is_some_and(|other| other != name);
    let given = if is_overridden { sources.without_variables(given) } else { given };
    let mut connection = match (of_endpoint, of_context) {
        (Source::Default, _) => Connection { endpoints: context.endpoints.clone(), ..given },
        // `--context` overrides QUORATE_ENDPOINT, so ignore the credential and TLS variables set for that endpoint.
        (Source::Variable, Source::Flag) => {
            Connection { endpoints: context.endpoints.clone(), ..sources.without_variables(given) }
        }
        // The endpoints and the context are both flags or both variables. The endpoints must then belong to the
        // context.
        _ => match given.endpoints.iter().find(|endpoint| !has_endpoint(&context.endpoints, endpoint)) {
            Some(other) if of_endpoint == Source::Flag => {
                return Err(foreign_endpoint("--endpoint", other, "--context", name));
            }
            Some(other) => return Err(foreign_endpoint("QUORATE_ENDPOINT", other, "QUORATE_CONTEXT", name)),
            None => given,
        },
    };
    complete(&mut connection, context, sources, path)
        .map_err(|why| Failure::usage(format!("can't use the context '{name}' in {}: {why}", path.display())))?;
    Ok(Connection { context: Some(name.to_owned()), ..connection })
}

/// The connection to a cluster with known endpoints. Its credentials come from flags, or else from the context of the
/// cluster's name, if that has one of the endpoints. Variables are ignored: they may be meant for another cluster.
pub(in crate::cli) fn for_cluster(
    given: Connection,
    name: &Name,
    endpoints: Vec<String>,
    sources: &Sources,
) -> Result<Connection, Failure> {
    let mut connection = Connection { endpoints, ..sources.without_variables(given) };
    let Some(path) = &sources.file else { return Ok(connection) };
    let context = Contexts::read(path)?.contexts.remove(name.as_str()).unwrap_or_default();
    if connection.endpoints.iter().any(|endpoint| has_endpoint(&context.endpoints, endpoint)) {
        complete(&mut connection, &context, sources, path)
            .map_err(|why| Failure::usage(format!("can't use the context '{name}' in {}: {why}", path.display())))?;
    }
    Ok(connection)
}

/// Fills in the options that were not given from the context. Options that belong together come from a single source.
fn complete(connection: &mut Connection, context: &Context, sources: &Sources, file: &Path) -> Result<(), String> {
    let path = |text: Option<&str>| -> Result<Option<PathBuf>, String> {
        let path = text.map(|text| paths::expand_home(text.into())).transpose();
        let path = path.map_err(|error: InvalidValue| error.to_string())?;
        // A relative path is relative to the contexts file. `with_file_name` leaves an absolute path unchanged.
        Ok(path.map(|path| file.with_file_name(path)))
    };
    if let (Source::Default, Some(timeout)) = (sources.of("timeout"), &context.timeout) {
        connection.timeout = wait(timeout).map_err(|error| error.to_string())?.0;
    }
    if connection.cacert.is_none() {
        connection.cacert = path(context.cacert.as_deref())?;
    }
    if connection.cert.is_none() && connection.cert_key.is_none() {
        connection.cert = path(context.cert.as_deref())?;
        connection.cert_key = path(context.cert_key.as_deref())?;
    }
    let has_token = connection.token.is_some() || connection.token_file.is_some();
    if !has_token && connection.login.is_none() && connection.password_file.is_none() {
        connection.token_file = path(context.token_file.as_deref())?;
        connection.password_file = path(context.password_file.as_deref())?;
        connection.login =
            context.login.as_deref().map(UserName::of_caller).transpose().map_err(|error| error.to_string())?;
    }
    Ok(())
}

/// The error for an endpoint that is given together with a context that it does not belong to.
pub(in crate::cli) fn foreign_endpoint(option: &str, url: &str, selector: &str, name: &str) -> Failure {
    Failure::usage(format!(
        "{option} has {url}, which is not an endpoint of the context '{name}', and a context's credentials are not sent \
         elsewhere; do without {selector}, or add the endpoint with 'quorate context set'"
    ))
}
