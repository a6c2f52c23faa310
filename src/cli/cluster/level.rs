//! `level show`, `level raise` and `compact`: the cluster's format level, and compaction of history.

use crate::cli::Failure;
use crate::cli::failure::note;
use crate::cli::support::connect::Global;
use crate::types::Revision;
use crate::wire::{CompactReply, FormatInfo};

/// Show or raise the format level, for rolling upgrades and downgrades
///
/// The format level determines which data formats the members write. Two versions can run in one cluster during a
/// rolling upgrade, because no member writes a format that another can't read. Once all members support the next level,
/// the leader raises it automatically after a day. Until then, every member can be downgraded.
#[derive(Debug, clap::Subcommand)]
#[command(after_help = "Example:\n  quorate level show\n  quorate level raise")]
pub(in crate::cli) enum LevelCommand {
    /// Show the current and newest format levels, and which members block an upgrade
    #[command(after_help = "Example:\n  quorate level show --output json")]
    Show,
    /// Raise the format level now
    ///
    /// After this, no member can be downgraded to a version that does not support the level.
    #[command(after_help = "Example:\n  quorate level raise")]
    Raise {
        /// The new level, 12 or later [default: the newest that the contacted node supports]
        #[arg(value_name = "LEVEL", value_parser = clap::value_parser!(u8).range(12..))]
        to: Option<u8>,
    },
}

/// Compact the history before a revision
///
/// Versions of keys that were superseded before the revision are removed, and can no longer be read. Current values are
/// kept. The leader also compacts automatically, as set by 'quorate serve --history'.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  quorate compact 120000")]
pub(in crate::cli) struct Compact {
    /// The oldest revision that stays readable; 'quorate status' shows the latest
    #[arg(value_name = "REVISION")]
    revision: u64,
}

impl LevelCommand {
    pub(in crate::cli) async fn run(self, global: &Global) -> Result<(), Failure> {
        match self {
            Self::Show => {
                let format = format(global).await?;
                global.print(&format, &describe(&format))
            }
            Self::Raise { to } => {
                let to = match to {
                    Some(to) => to,
                    None => format(global).await?.newest,
                };
                let reply = global.client()?.raise_level(to).await?.value;
                global.print(&reply, &format!("format level {}", reply.level))
            }
        }
    }
}

async fn format(global: &Global) -> Result<FormatInfo, Failure> {
    let status = global.client()?.status().await?.value;
    if !status.has_state() {
        let name = &status.name;
        return Err(Failure::unavailable(format!(
            "{name} is starting, and does not know the format level yet; try again, or use another --endpoint"
        )));
    }
    status.format.ok_or_else(|| Failure::usage(format!("{} reports no format level; upgrade it", status.name)))
}

/// A one-line status of the format level.
pub(in crate::cli) fn describe(FormatInfo { level, newest, held_back_by }: &FormatInfo) -> String {
    let more = match &held_back_by[..] {
        _ if level >= newest => "the newest".to_owned(),
        [] => format!(
            "all members support {newest}; a new cluster enables it at once, and an upgraded one after a day or with \
             'quorate level raise'"
        ),
        reasons => format!("{newest} is held back: {}", reasons.join(", ")),
    };
    format!("format level {level}; {more}")
}

impl Compact {
    pub(in crate::cli) async fn run(self, global: &Global) -> Result<(), Failure> {
        let reply = global.client()?.compact(Revision::new(self.revision)).await?.value;
        let CompactReply { compacted_revision } = reply;
        if compacted_revision < self.revision {
            note("a feed has undelivered changes, which are compacted after their delivery; see 'quorate sync list'");
        }
        global.print(&reply, &format!("history begins at revision {compacted_revision}"))
    }
}
