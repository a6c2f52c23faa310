//! `backup init`: the flags and the result of initializing a directory that has lost its repository.

use serde_json::json;

use super::location::Location;
use crate::backup::target::{folder_of, redacted};
use crate::cli::Failure;
use crate::cli::support::connect::Global;
use crate::cli::support::repository::StoreArgs;
use crate::recovery::backup_directory::{FORCE_HINT, initialize};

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
