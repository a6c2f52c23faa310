//! `watch`: prints each change as one line, as soon as it arrives.
//!
//! It continues across node failures. It ends if the history that it needs is compacted, or the reader closes the pipe.

use std::ffi::OsString;

use futures::StreamExt as _;

use crate::cli::Failure;
use crate::cli::output::print_text;
use crate::cli::output::{Format, json_text, readable};
use crate::cli::support::connect::{Global, key, range};
use crate::client::WatchOptions;
use crate::types::{Revision, Selector};
use crate::wire::{WatchEvent, WatchMessage};

/// The event type to filter by.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum Kind {
    /// Keys that are created or updated
    Put,
    /// Keys that are deleted
    Delete,
}

/// Watch a key, or all keys with a prefix
///
/// It prints one line per change until Ctrl-C. It reconnects after a failover, without missing a change. With --output
/// json, each line holds all changes of one revision, as in GET /v1/watch.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  quorate watch greeting\n  quorate watch --prefix config/ --from 120 --prev\n  \
                        quorate watch --prefix \"\" --output json")]
#[command(group = clap::ArgGroup::new("what").args(["key", "prefix"]).required(true))]
pub(in crate::cli) struct Watch {
    /// The key
    key: Option<OsString>,
    /// Watch every key with this prefix
    #[arg(long, value_name = "PREFIX")]
    prefix: Option<OsString>,
    /// Start at this revision, instead of now
    #[arg(long, value_name = "REVISION", value_parser = clap::value_parser!(u64).range(1..))]
    from: Option<u64>,
    /// Also print the previous value
    #[arg(long)]
    prev: bool,
    /// Only changes of this kind
    #[arg(long = "type", value_name = "TYPE", value_enum)]
    kind: Option<Kind>,
}

impl Watch {
    pub(in crate::cli) async fn run(self, global: &Global) -> Result<(), Failure> {
        let selector = match self.key {
            Some(argument) => Selector::Key(key(argument)?),
            None => Selector::Range(range(self.prefix, None, None)?),
        };
        let options = WatchOptions {
            from_revision: self.from.map(Revision::new),
            previous: self.prev,
            deletes: self.kind.map(|kind| kind == Kind::Delete),
        };
        let client = global.client()?;
        let mut messages = std::pin::pin!(client.watch(&selector, options));
        while let Some(message) = messages.next().await {
            let lines = match message? {
                WatchMessage::Compacted { revision } => {
                    return Err(Failure::refused(format!(
                        "history up to revision {revision} has been compacted; list the keys again, then watch from the next \
                         revision after the listing"
                    )));
                }
                changes @ WatchMessage::Changes { .. } if global.output == Format::Json => {
                    format!("{}\n", json_text(&changes)?)
                }
                WatchMessage::Changes { events, .. } => events.iter().map(line).collect(),
                WatchMessage::Progress { .. } | WatchMessage::Leader { .. } | WatchMessage::End { .. } => continue,
            };
            print_text(&lines)?;
        }
        Ok(())
    }
}

fn line(event: &WatchEvent) -> String {
    let text = |value: &Option<bytes::Bytes>| readable(value.as_deref().unwrap_or_default());
    let what = match event {
        WatchEvent::Put { record, .. } => {
            format!("{}\tput\t{}\t{}", record.mod_revision, readable(&record.key), text(&record.value))
        }
        WatchEvent::Delete { key, mod_revision, .. } => format!("{mod_revision}\tdelete\t{}", readable(key)),
    };
    match event.prev() {
        Some(prev) => format!("{what}\twas {}\n", text(&prev.value)),
        None if event.is_prev_missing() => format!("{what}\tprevious value missing\n"),
        None => format!("{what}\n"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_previous_value_is_shown_in_both_formats() {
        let event = WatchEvent::Delete { key: "a".into(), mod_revision: 7, prev: None }.with_prev_missing();
        assert_eq!(line(&event), "7\tdelete\ta\tprevious value missing\n");
        let json = serde_json::to_string(&event).unwrap();
        assert_eq!(json, r#"{"type":"delete","key":"a","mod_revision":7,"prev_missing":true}"#);
    }
}
