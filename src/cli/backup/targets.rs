//! `backup add`, `set` and `remove`: backup targets that are stored in the cluster, in addition to those in
//! configuration files. `backup init` lets a target use a directory that has lost its repository.
//!
//! A secret that is given by mistake is rejected before it is stored. `--dry-run` changes nothing in the cluster.

#![allow(rustdoc::broken_intra_doc_links, reason = "help texts write [[backup]] as it stands in a file")]

use serde_json::{Map, Number, Value, json};

use super::location::Location;
use crate::backup::store::target::{folder_of, redacted};
use crate::cli::Failure;
use crate::cli::support::connect::Global;
use crate::cli::support::repository::StoreArgs;
use crate::client::BackupChangeOptions;
use crate::recovery::backup_directory::{FORCE_HINT, initialize};
use crate::wire::{BackupChangeReply, StoreInfo};

/// Tables whose values are always strings, even if they look like numbers or booleans.
const STRING_TABLES: [&str; 2] = ["options", "credentials_env"];

/// Settings that are lists.
const LIST_SETTINGS: [&str; 2] = ["data", "recipients"];

/// Add a backup target, without a restart
///
/// This has the same effect as a [[backup]] block in every node's configuration, but is stored in the cluster. The node
/// that receives the request tests the object store first.
///
/// Credentials are never stored in the cluster. Each node gets them from its environment (AWS_…), from an instance
/// role, from the file in credentials_file, or from the variables in credentials_env.NAME=VARIABLE. A reference to a
/// file, a variable, a role or another host must be allowed in every node's configuration, for example
/// backup_declare_allow = ["credentials_file=/etc/quorate/key.json"].
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  \
    quorate backup add main s3://bucket/prefix --recipient age1… options.aws_region=eu-central-1 full='0 3 * * *'\n  \
    quorate backup add usb file:///mnt/usb/quorate keep.window=30d --dry-run")]
pub(in crate::cli) struct Add {
    /// Name of the backup target
    #[arg(value_name = "NAME")]
    name: String,
    /// Repository URL: s3://, az://, gs:// or file:///; an empty location is initialized
    #[arg(value_name = "URL")]
    url: String,
    /// More settings, as in a [[backup]] block; use dots for tables: keep.window=7d, options.aws_region=…
    #[arg(value_name = "SETTING=VALUE")]
    settings: Vec<String>,
    /// Encrypt to this public key (age1…); can be repeated
    #[arg(long, value_name = "KEY")]
    recipient: Vec<String>,
    #[command(flatten)]
    how: ChangeArgs,
}

/// Update a backup target, or resume archiving to it after a restore
///
/// Each setting that is given replaces the current value. SETTING= restores the default.
///
/// A restored cluster does not archive to the targets of the original cluster. This command, even without settings,
/// resumes archiving, in a separate folder for the new cluster.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Example:\n  quorate backup set main full='0 4 * * *' bandwidth=20MiB/s\n  quorate backup set main"
)]
pub(in crate::cli) struct Set {
    /// Name of the backup target
    #[arg(value_name = "NAME")]
    name: String,
    /// Settings, as in a [[backup]] block
    #[arg(value_name = "SETTING=VALUE")]
    settings: Vec<String>,
    #[command(flatten)]
    how: ChangeArgs,
}

/// Remove a backup target that was added with 'backup add'; its archive is kept
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  quorate backup remove main")]
pub(in crate::cli) struct Remove {
    /// Name of the backup target
    #[arg(value_name = "NAME")]
    name: String,
    /// Make a node with 0.4.0 proceed although a member is down
    #[arg(long, hide = true)]
    force: bool,
}

/// The flags that `add` and `set` share.
#[derive(Debug, Clone, Copy, clap::Args)]
pub(in crate::cli) struct ChangeArgs {
    /// Archive in plaintext, even if the nodes or the existing archive are encrypted; the same as plaintext=true
    #[arg(long)]
    plaintext: bool,
    /// Test the object store, and change nothing
    #[arg(long)]
    dry_run: bool,
    /// Proceed even if the object store is unusable
    #[arg(long)]
    force: bool,
}

impl ChangeArgs {
    /// Adds the setting `plaintext` if its flag is given.
    fn complete(self, mut settings: Map<String, Value>) -> Map<String, Value> {
        if self.plaintext {
            settings.insert("plaintext".into(), Value::Bool(true));
        }
        settings
    }
}

impl From<ChangeArgs> for BackupChangeOptions {
    fn from(ChangeArgs { dry_run, force, .. }: ChangeArgs) -> Self {
        Self { dry_run, force }
    }
}

impl Add {
    pub(in crate::cli) async fn run(self, global: &Global) -> Result<(), Failure> {
        let mut block = self.how.complete(object(&self.settings, false)?);
        if !self.recipient.is_empty() {
            block.insert("recipients".into(), self.recipient.iter().cloned().map(Value::String).collect());
        }
        block.insert("name".into(), Value::String(self.name));
        block.insert("url".into(), Value::String(self.url));
        print(global, &global.client()?.add_backup(&block, self.how.into()).await?.value)
    }
}

impl Set {
    pub(in crate::cli) async fn run(self, global: &Global) -> Result<(), Failure> {
        let patch = self.how.complete(object(&self.settings, true)?);
        print(global, &global.client()?.update_backup(&self.name, &patch, self.how.into()).await?.value)
    }
}

impl Remove {
    pub(in crate::cli) async fn run(self, global: &Global) -> Result<(), Failure> {
        print(global, &global.client()?.remove_backup(&self.name, self.force).await?.value)
    }
}

/// Builds a JSON object from `SETTING=VALUE` arguments. `may_clear` allows an empty value, which becomes `null`.
fn object(settings: &[String], may_clear: bool) -> Result<Map<String, Value>, Failure> {
    let mut object = Map::new();
    for setting in settings {
        let usage = |what: &str| Failure::usage(format!("{what}; it must be SETTING=VALUE, like full='0 3 * * *'"));
        let (path, text) = setting.split_once('=').ok_or_else(|| usage(&format!("'{setting}' has no '='")))?;
        if text.is_empty() && !may_clear {
            return Err(usage(&format!("{path} has no value")));
        }
        let value = if text.is_empty() { Value::Null } else { value(path, text) };
        match path.split_once('.') {
            None if path.is_empty() => return Err(usage(&format!("'{setting}' names no setting"))),
            None => {
                object.insert(path.to_owned(), value);
            }
            Some((table, name)) => {
                let inner = object.entry(table).or_insert_with(|| Value::Object(Map::new()));
                let Value::Object(inner) = inner else {
                    return Err(usage(&format!("{table} is given as a value and as a table")));
                };
                inner.insert(name.to_owned(), value);
            }
        }
    }
    Ok(object)
}

/// Converts a value to the JSON type of the setting at `path`.
fn value(path: &str, text: &str) -> Value {
    let text_of = |text: &str| Value::String(text.to_owned());
    if LIST_SETTINGS.contains(&path) {
        return text.split(',').map(|item| text_of(item.trim())).collect();
    }
    if path.split_once('.').is_some_and(|(table, _)| STRING_TABLES.contains(&table)) {
        return text_of(text);
    }
    match (text, text.parse::<u64>()) {
        ("true", _) => Value::Bool(true),
        ("false", _) => Value::Bool(false),
        (_, Ok(number)) => Value::Number(Number::from(number)),
        _ => text_of(text),
    }
}

fn describe_store(store: &StoreInfo) -> String {
    if store.made {
        "the object store is usable; it was empty, and is now a repository".to_owned()
    } else if store.clusters.is_empty() {
        "the object store is usable".to_owned()
    } else {
        format!("the object store is usable; it has archives of: {}", store.clusters.join(", "))
    }
}

fn print(global: &Global, changed: &BackupChangeReply) -> Result<(), Failure> {
    global.print_with(changed, |out| {
        let name = &changed.name;
        if let Some(store) = &changed.store {
            out.line(&describe_store(store))?;
        }
        for warning in &changed.warnings {
            out.line(&format!("warning: {warning}"))?;
        }
        out.line(&match (changed.dry_run, changed.declared.is_some()) {
            (true, _) => format!("{name} was not changed: this was a dry run"),
            (false, true) => format!("the backup target {name} is saved; see 'quorate backup status'"),
            (false, false) => format!("removed the backup target {name}; its archive is kept"),
        })
    })
}

/// Let the nodes archive again to a directory that has lost its repository
///
/// The nodes write only to the directory that the cluster has archived to before, because an empty one may be a mount
/// point without its disk. If the archive is lost, or was deleted or replaced by a copy on purpose, run this command on
/// a machine where the disk is mounted. It deletes no object, and waits until a member archives there. If the target is
/// suspended after a restore or recovery, it does not wait: run 'quorate backup set NAME' next.
///
/// It refuses while a member still archives to that target. The cluster must see the directory within five minutes. A
/// new directory needs no such command, and neither does a bucket.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  quorate backup init /srv/backup")]
pub(in crate::cli) struct Init {
    /// The directory, as an absolute path or a file:/// URL, or the name of a backup target of the running cluster
    #[arg(value_name = "DIR|NAME")]
    directory: String,
    /// Do not ask the cluster; the members that see another directory at that path stop using it
    #[arg(long)]
    force: bool,
}

impl Init {
    pub(in crate::cli) async fn run(self, global: &Global) -> Result<(), Failure> {
        let location = Location::resolve(global, &self.directory, &StoreArgs::default()).await?;
        let Some(path) = folder_of(&location.url) else {
            let advice =
                if location.url.contains("://") { "a bucket needs no such command" } else { "begin it with /" };
            let url = redacted(&location.url);
            return Err(Failure::usage(format!("{url} is not the absolute path of a directory; {advice}")));
        };
        let repository = location.open()?;
        let client = (!self.force).then(|| global.client()).transpose().map_err(|failure| failure.with(FORCE_HINT))?;
        let suspended = initialize(&repository, &location.url, &path, client.as_ref()).await?;
        let next_command = suspended.map(|name| format!("quorate backup set {name}"));
        let advice = match &next_command {
            Some(command) => format!("archiving is suspended, so resume it within five minutes:\n  {command}"),
            None => "check 'quorate backup status'".to_owned(),
        };
        global.print(
            &json!({ "url": repository.url(), "next_command": next_command }),
            &format!("initialized {}; {advice}", path.display()),
        )
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn setting_arguments_become_a_backup_block() {
        let settings = [
            "full=0 3 * * *",
            "flush_bytes=1048576",
            "durable=false",
            "verify_level=2",
            "recipients=age1a, age1b",
            "keep.window=7d",
            "keep.daily=3",
            "options.aws_region=7",
        ];
        let expected = json!({
            "full": "0 3 * * *", "flush_bytes": 1_048_576, "durable": false, "verify_level": 2,
            "recipients": ["age1a", "age1b"], "keep": {"window": "7d", "daily": 3}, "options": {"aws_region": "7"},
        });
        assert_eq!(Value::Object(object(&settings.map(str::to_owned), false).unwrap()), expected);
        let cleared = object(&["bandwidth=".to_owned(), "keep.daily=".to_owned()], true).unwrap();
        assert_eq!(Value::Object(cleared), json!({"bandwidth": null, "keep": {"daily": null}}));
    }

    #[test]
    fn a_malformed_setting_is_rejected_with_the_expected_form() {
        for bad in [&["full"][..], &["=x"], &["full="], &["keep=1", "keep.daily=3"]] {
            let bad: Vec<String> = bad.iter().map(|text| (*text).to_owned()).collect();
            let error = object(&bad, false).unwrap_err();
            assert!(error.to_string().contains("SETTING=VALUE"), "{error}");
        }
    }
}
