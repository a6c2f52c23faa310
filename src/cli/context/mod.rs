//! `context`: saves the connection options of clusters under names, and selects the current one.
//!
//! `file` reads and writes the contexts, and `select` applies one to a command. These commands use no network.

mod file;
mod select;

use std::path::Path;

use serde_json::{Value, json};

use self::file::{Context, Contexts};
pub(super) use self::select::{Source, Sources, for_cluster, foreign_endpoint, resolve};
use super::Failure;
use super::failure::note;
use super::support::connect::Global;
use super::support::fields;
use crate::config::{Span, secret_file};
use crate::types::Name;
pub(super) use crate::types::has_endpoint;

/// Manage contexts: the endpoints and credentials of clusters, saved under names
///
/// A command uses the context of --context or QUORATE_CONTEXT, or else the current one. Other options and their
/// variables override the context's settings. If --endpoint or QUORATE_ENDPOINT is given, the current context is not
/// used at all, so its credentials never go to other endpoints.
///
/// Contexts are saved in quorate/contexts.toml in $XDG_CONFIG_HOME, by default ~/.config. The file has the paths of
/// tokens, passwords and keys, never their content.
#[derive(Debug, clap::Subcommand)]
#[command(after_help = "Example:\n  \
    quorate context set prod --endpoint https://10.0.0.1:7480 --cacert ca.crt --token-file token\n  \
    quorate --context prod status\n  \
    quorate context use prod")]
pub(super) enum ContextCommand {
    Set(Set),
    /// Make a context the current one, in all shells
    #[command(after_help = "Example:\n  quorate context use prod")]
    Use {
        /// Name of the context
        #[arg(required_unless_present = "none")]
        name: Option<Name>,
        /// Have no current context, so that commands use the default endpoint
        #[arg(long, conflicts_with = "name")]
        none: bool,
    },
    /// List the contexts; '*' marks the current one
    #[command(after_help = "Example:\n  quorate context list")]
    List,
    /// Show the settings of a context
    #[command(after_help = "Example:\n  quorate context show prod --output json")]
    Show {
        /// Name of the context [default: that of --context, or the current one]
        name: Option<Name>,
    },
    /// Print the endpoints of a context, separated by commas
    #[command(
        after_help = "Example:\n  quorate sync add shop --from \"$(quorate context endpoints prod)\" --data shop/"
    )]
    Endpoints {
        /// Name of the context
        name: Name,
    },
    /// Remove a context; the files that it names are kept
    #[command(after_help = "Example:\n  quorate context remove staging")]
    Remove {
        /// Name of the context
        name: Name,
    },
}

/// Create or change a context
///
/// Saves the global options --endpoint, --timeout, --cacert, --cert, --cert-key, --token-file, --login and
/// --password-file from this command line. Environment variables are not saved. A new context needs --endpoint. An
/// existing one keeps the settings that are not given; --token-file and --login replace each other. Paths are saved as
/// absolute paths.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  \
    quorate context set prod --endpoint https://10.0.0.1:7480,https://10.0.0.2:7480 --cacert ca.crt\n  \
    quorate context set prod --token-file token --unset timeout")]
pub(super) struct Set {
    /// Name of the context
    name: Name,
    /// Settings to remove from the context
    #[arg(long, value_name = "SETTING,...", value_enum, value_delimiter = ',')]
    unset: Vec<Setting>,
}

/// What `--unset` can remove. Removing one of a pair removes both.
#[derive(Debug, Clone, Copy, clap::ValueEnum)]
enum Setting {
    Timeout,
    Cacert,
    Cert,
    CertKey,
    TokenFile,
    Login,
    PasswordFile,
}

impl ContextCommand {
    pub(super) fn run(self, global: &Global) -> Result<(), Failure> {
        let path = global.sources.file()?;
        match self {
            Self::Set(set) => set.run(global, path),
            Self::Use { name, none } => set_current(global, path, name.as_ref().map(Name::as_str).filter(|_| !none)),
            Self::List => list(global, path),
            Self::Show { name } => show(global, path, name.as_ref()),
            Self::Endpoints { name } => {
                let all = Contexts::read(path)?;
                let endpoints = &all.get(name.as_str(), path)?.endpoints;
                global.print(&json!({ "endpoints": endpoints }), &endpoints.join(","))
            }
            Self::Remove { name } => remove(global, path, name.as_str()),
        }
    }
}

impl Set {
    fn run(self, global: &Global, path: &Path) -> Result<(), Failure> {
        let name = self.name.as_str();
        let given = of_flags(global)?;
        let created = Contexts::update(path, |all| {
            let is_new = !all.contexts.contains_key(name);
            if is_new && given.endpoints.is_empty() {
                return Err(Failure::usage(format!("the context '{name}' is new; give its endpoints with --endpoint")));
            }
            let context = all.contexts.entry(name.to_owned()).or_default();
            self.unset.iter().for_each(|setting| setting.remove_from(context));
            *context = merged(given.clone(), context.clone());
            context.check().map_err(|why| Failure::usage(format!("can't save the context '{name}': {why}")))?;
            Ok(is_new)
        })?;
        let text = format!("{} context {name}", if created { "created" } else { "changed" });
        global.print(&json!({ "name": name, "created": created }), &text)
    }
}

/// Fails if the file at `path` has a context of this name.
pub(super) fn check_unused(path: &Path, name: &Name) -> Result<(), Failure> {
    if Contexts::read(path)?.contexts.contains_key(name.as_str()) { Err(name_taken(name)) } else { Ok(()) }
}

fn name_taken(name: &Name) -> Failure {
    Failure::usage(format!(
        "the context '{name}' already exists; choose another name, or run 'quorate context remove {name}'"
    ))
}

fn path_text(file: &Path) -> Result<String, Failure> {
    let text = file.to_str().map(str::to_owned);
    text.ok_or_else(|| Failure::usage(format!("can't save {}; give a path that is UTF-8", file.display())))
}

/// Saves the context of a new cluster in the file at `path`. Fails if the name is taken.
pub(super) fn create(path: &Path, name: &Name, endpoints: &[String], ca: &Path, token: &Path) -> Result<(), Failure> {
    let context = Context {
        endpoints: endpoints.to_vec(),
        cacert: Some(path_text(ca)?),
        token_file: Some(path_text(token)?),
        ..Context::default()
    };
    Contexts::update(path, |all| match all.contexts.insert(name.to_string(), context.clone()) {
        Some(_) => Err(name_taken(name)),
        None => Ok(()),
    })
}

/// The endpoints of a context in the file at `path`; none if there is no such context.
pub(super) fn endpoints_in(path: &Path, name: &Name) -> Result<Vec<String>, Failure> {
    Ok(Contexts::read(path)?.contexts.remove(name.as_str()).unwrap_or_default().endpoints)
}

/// Replaces a context's `earlier` endpoints by the `current` ones, and sets its CA file. Keeps its other endpoints,
/// such as a load balancer. A context with none of these endpoints may be another cluster's, and is not changed.
pub(super) fn follow(
    path: &Path,
    name: &Name,
    earlier: &[String],
    current: &[String],
    ca: Option<&Path>,
) -> Result<(), Failure> {
    let Some(old) = Contexts::read(path)?.contexts.remove(name.as_str()) else { return Ok(()) };
    let mut others = old.endpoints.clone();
    others.retain(|url| !has_endpoint(earlier, url) && !has_endpoint(current, url));
    let is_related = others.len() < old.endpoints.len();
    let cacert = ca.map(path_text).transpose()?.or_else(|| old.cacert.clone());
    let new = Context { endpoints: [others.as_slice(), current].concat(), cacert, ..old.clone() };
    if !is_related || new == old {
        return Ok(());
    }
    Contexts::update(path, |all| {
        all.contexts.insert(name.to_string(), new.clone());
        Ok(())
    })
}

impl Setting {
    fn remove_from(self, context: &mut Context) {
        match self {
            Self::Timeout => context.timeout = None,
            Self::Cacert => context.cacert = None,
            Self::Cert | Self::CertKey => {
                context.cert = None;
                context.cert_key = None;
            }
            Self::TokenFile => context.token_file = None,
            Self::Login | Self::PasswordFile => {
                context.login = None;
                context.password_file = None;
            }
        }
    }
}

/// Builds a context from the global flags. Environment variables are ignored: they may be meant for another cluster.
fn of_flags(global: &Global) -> Result<Context, Failure> {
    let is_flag = |option| global.sources.of(option) == Source::Flag;
    let given = global.sources.without_variables(global.given());
    if given.insecure_skip_tls_verify {
        return Err(Failure::usage("--insecure-skip-tls-verify is not saved in a context; give it with each command"));
    }
    let endpoints = given.endpoints.iter().map(|endpoint| endpoint.trim().trim_end_matches('/').to_owned());
    Ok(Context {
        endpoints: if is_flag("endpoint") { endpoints.collect() } else { Vec::new() },
        timeout: is_flag("timeout").then(|| Span(given.timeout).to_string()),
        cacert: saved_path("--cacert", given.cacert.as_deref())?,
        cert: saved_path("--cert", given.cert.as_deref())?,
        cert_key: saved_path("--cert-key", given.cert_key.as_deref())?,
        token_file: saved_path("--token-file", given.token_file.as_deref())?,
        login: given.login.map(|login| login.as_str().to_owned()),
        password_file: saved_path("--password-file", given.password_file.as_deref())?,
    })
}

/// The absolute path of a file. The file must exist, so that a secret given in its place is never saved. Symlinks are
/// not resolved, because a mounted secret is rotated by repointing its symlink.
fn saved_path(flag: &str, path: Option<&Path>) -> Result<Option<String>, Failure> {
    secret_file::require(flag, path)?;
    let Some(path) = path else { return Ok(None) };
    let absolute = std::path::absolute(path).ok().filter(|path| path.is_file());
    let text = absolute.and_then(|path| path.into_os_string().into_string().ok());
    text.map(Some).ok_or_else(|| {
        Failure::usage(format!("can't save {flag} {}; give a regular file whose path is UTF-8", path.display()))
    })
}

/// Merges the new settings over the old ones. A token replaces a login, and a login replaces a token.
fn merged(new: Context, mut old: Context) -> Context {
    if new.token_file.is_some() {
        Setting::Login.remove_from(&mut old);
    }
    if new.login.is_some() {
        Setting::TokenFile.remove_from(&mut old);
    }
    Context {
        endpoints: if new.endpoints.is_empty() { old.endpoints } else { new.endpoints },
        timeout: new.timeout.or(old.timeout),
        cacert: new.cacert.or(old.cacert),
        cert: new.cert.or(old.cert),
        cert_key: new.cert_key.or(old.cert_key),
        token_file: new.token_file.or(old.token_file),
        login: new.login.or(old.login),
        password_file: new.password_file.or(old.password_file),
    }
}

fn set_current(global: &Global, path: &Path, name: Option<&str>) -> Result<(), Failure> {
    Contexts::update(path, |all| {
        name.map(|name| all.get(name, path)).transpose()?;
        all.current = name.map(str::to_owned);
        Ok(())
    })?;
    let text =
        name.map_or_else(|| "there is no current context".to_owned(), |name| format!("the current context is {name}"));
    global.print(&json!({ "current": name }), &text)?;
    warn_of_variables(global, name);
    Ok(())
}

fn list(global: &Global, path: &Path) -> Result<(), Failure> {
    let all = Contexts::read(path)?;
    let contexts: Vec<_> =
        all.contexts.iter().map(|(name, context)| fields::object(described(&all, name, context))).collect();
    let rows = all.contexts.iter().map(|(name, context)| {
        let mark = if all.current.as_ref() == Some(name) { "*" } else { "" };
        vec![mark.to_owned(), name.clone(), context.endpoints.join(",")]
    });
    global.print_with(&json!({ "current": all.current, "contexts": contexts }), |out| {
        if contexts.is_empty() {
            note("there are no contexts; create one with 'quorate context set'");
            return Ok(());
        }
        out.table(&["CURRENT", "NAME", "ENDPOINTS"], rows)
    })?;
    if let Some(current) = all.current.as_ref().filter(|current| !all.contexts.contains_key(*current)) {
        note(&format!(
            "warning: the current context '{current}' does not exist; choose one with 'quorate context use'"
        ));
    }
    warn_of_variables(global, all.current.as_deref());
    Ok(())
}

fn show(global: &Global, path: &Path, name: Option<&Name>) -> Result<(), Failure> {
    let all = Contexts::read(path)?;
    let named = name.or(global.context.as_ref()).map(Name::as_str);
    let name = named.or(all.current.as_deref()).ok_or_else(|| {
        Failure::usage("there is no current context; give a name, or choose one with 'quorate context use'")
    })?;
    let mut shown = described(&all, name, all.get(name, path)?);
    shown.push(("file", json!(path.display().to_string())));
    let plain = |value: &Value| match value.as_array() {
        Some(items) => items.iter().filter_map(Value::as_str).collect::<Vec<_>>().join(","),
        None => value.to_string(),
    };
    global.print(&Value::Object(fields::object(shown.clone())), fields::lines(&shown, plain).trim_end())?;
    warn_of_variables(global, named.is_none().then_some(name));
    Ok(())
}

fn remove(global: &Global, path: &Path, name: &str) -> Result<(), Failure> {
    let was_current = Contexts::update(path, |all| {
        all.get(name, path)?;
        all.contexts.remove(name);
        Ok(all.current.take_if(|current| current.as_str() == name).is_some())
    })?;
    let more = if was_current { "; there is no current context now" } else { "" };
    global.print(&json!({ "name": name, "was_current": was_current }), &format!("removed context {name}{more}"))
}

fn described(all: &Contexts, name: &str, context: &Context) -> Vec<fields::Field> {
    [vec![("name", json!(name)), ("current", json!(all.current.as_deref() == Some(name)))], context.fields()].concat()
}

/// Warns if commands in this environment will not use the current context.
fn warn_of_variables(global: &Global, current: Option<&str>) {
    let Some(current) = current else { return };
    let is_set = |option| global.sources.of(option) == Source::Variable;
    if is_set("context") && global.context.as_ref().is_some_and(|name| name.as_str() != current) {
        note("warning: QUORATE_CONTEXT is set, and overrides the current context");
    } else if is_set("endpoint") {
        note("warning: QUORATE_ENDPOINT is set, and overrides the current context");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_context_follows_its_members_and_keeps_its_other_endpoints() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("contexts.toml");
        let name = "prod".parse::<Name>().unwrap();
        let urls = |hosts: &str| hosts.split(' ').map(|host| format!("https://{host}:1")).collect::<Vec<_>>();
        create(&file, &name, &urls("a b balancer"), Path::new("ca.crt"), Path::new("token")).unwrap();
        follow(&file, &name, &urls("x"), &urls("y"), Some(Path::new("other.crt"))).unwrap();
        assert_eq!(endpoints_in(&file, &name).unwrap(), urls("a b balancer"));
        follow(&file, &name, &urls("b"), &urls("a c"), Some(Path::new("new.crt"))).unwrap();
        assert_eq!(endpoints_in(&file, &name).unwrap(), urls("balancer a c"));
        assert_eq!(Contexts::read(&file).unwrap().contexts["prod"].cacert.as_deref(), Some("new.crt"));
    }
}
