//! Generates a commented configuration file from the definitions of the settings.
//!
//! Every line is a comment. A setting has no space after its `#`, and shows its default or a placeholder.

use std::path::Path;

use clap::{Arg, Args as _, Command};

use super::settings::NodeSettings;

/// The width at which descriptions are wrapped.
const COLUMNS: usize = 100;

const HEADER: &str = "\
# The configuration of a Quorate node, for 'quorate serve --config FILE'.
#
# Every setting is commented out, and shows its default or a <PLACEHOLDER>. Set name and data_dir,
# and for a new node peers, initial_cluster or join. Then run 'quorate config check FILE'.
#
# A key is a flag of 'quorate serve' with '_' for '-'. Flags and QUORATE_* environment variables
# override this file. A change takes effect when the node is restarted.
";

/// The settings that are TOML tables. They come last, because every key after a table header belongs to that table.
const BLOCKS: [(&str, &str); 2] = [("sync", SYNC_BLOCKS), ("backup", BACKUP_BLOCK)];

const SYNC_BLOCKS: &str = r#"# A mirror of another cluster; docs/operate/syncs.md has all keys
#[[sync]]
#name = "shop"
#source = ["https://other.example:7480"]
#data = ["shop/"]

# A feed of changes to a webhook, NATS or Kafka
#[[sync]]
#name = "orders"
#sink = "https://hooks.example/orders"
#data = ["orders/"]
"#;

const BACKUP_BLOCK: &str = r#"# Only name and url are required; docs/reference/backup-targets.md explains each key
#[[backup]]
#name = "main"
#url = "s3://<BUCKET>/<PREFIX>"
#recipients = ["<PUBLIC KEY from 'quorate backup keys generate'>"]
#plaintext = false
#direction = "out"
#data = ["log", "full"]
#full = "0 3 * * *"
#flush_interval = "1s"
#flush_bytes = "4MiB"
#merge_interval = "5m"
#options = { aws_region = "<REGION>" }
#credentials_file = "<FILE>"
#credentials_env = { aws_secret_access_key = "QUORATE_BACKUP_MAIN" }
#bandwidth = "20MiB/s"
#durable = true
#verify = "0 5 * * *"
#verify_level = 2
#identity_file = "<FILE>"
#drill = "0 4 * * 0"
#prune = "0 4 * * *"

# Retention; without this table, no backup is ever deleted
#[backup.keep]
#window = "7d"
#hourly = 24
#daily = 7
#weekly = 4
#monthly = 12
#object_lock = "0s"
"#;

/// The text of `quorate config example`.
pub(crate) fn example() -> String {
    let flags = NodeSettings::augment_args(Command::new("serve"));
    let mut sections: Vec<(&str, String)> = Vec::new();
    let mut blocks = String::new();
    for (key, description) in NodeSettings::DESCRIPTIONS {
        let paragraphs = paragraphs(description);
        let comment: String = paragraphs.iter().map(|paragraph| comment(paragraph)).collect();
        if let Some((_, block)) = BLOCKS.iter().find(|(name, _)| name == key) {
            blocks += &format!("\n{comment}#\n{block}");
            continue;
        }
        let flag = flags.get_arguments().find(|flag| flag.get_id().as_str() == *key);
        let heading = flag.map_or("Backups", |flag| flag.get_help_heading().unwrap_or("General"));
        let entry = format!("\n{comment}#{key} = {}\n", value(key, &paragraphs[0], flag));
        match sections.iter_mut().find(|(name, _)| *name == heading) {
            Some((_, entries)) => *entries += &entry,
            None => sections.push((heading, entry)),
        }
    }
    sections.push(("Blocks: keep them at the end of the file", blocks));
    sections.iter().fold(HEADER.to_owned(), |text, (heading, entries)| text + &format!("\n## {heading}\n{entries}"))
}

fn paragraphs(lines: &[&str]) -> Vec<String> {
    let lines: Vec<_> = lines.iter().map(|line| line.trim()).collect();
    lines.split(|line| line.is_empty()).map(|paragraph| paragraph.join(" ")).collect()
}

/// A paragraph as wrapped comment lines.
fn comment(paragraph: &str) -> String {
    let mut text = String::new();
    let mut line = "#".to_owned();
    for word in paragraph.split(' ') {
        if line.len() + 1 + word.len() > COLUMNS {
            text += &(std::mem::replace(&mut line, "#".to_owned()) + "\n");
        }
        line = line + " " + word;
    }
    text + &line + "\n"
}

/// The default as TOML, or a placeholder if there is none or it is described in words.
fn value(key: &str, summary: &str, flag: Option<&Arg>) -> String {
    let default = summary.strip_suffix(']').and_then(|summary| summary.rsplit_once("[default: "));
    let default = default.map(|(_, default)| default).filter(|default| !default.contains(' '));
    let is_accepted = |value: &String| NodeSettings::from_toml(&format!("{key} = {value}"), Path::new("")).is_ok();
    let mut spellings = default.into_iter().flat_map(|default| [default.to_owned(), format!("\"{default}\"")]);
    spellings.find(is_accepted).unwrap_or_else(|| match flag.and_then(|flag| flag.get_value_names()?.first()) {
        Some(name) if name.as_str() == "COUNT" => "<COUNT>".to_owned(),
        Some(name) => format!("\"<{name}>\""),
        None => "[]".to_owned(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::ResolvedConfig;

    fn parse(text: &str) -> Result<NodeSettings, String> {
        NodeSettings::from_toml(text, Path::new("example.toml")).map_err(|error| error.to_string())
    }

    /// The settings of a text without their `#`.
    fn uncommented(text: &str) -> Vec<&str> {
        let lines = text.lines().filter_map(|line| line.strip_prefix('#'));
        lines.filter(|line| line.starts_with(|first: char| first == '[' || first.is_ascii_lowercase())).collect()
    }

    #[test]
    fn the_example_sets_nothing_and_has_every_key_that_the_parser_accepts() {
        let text = example();
        assert!(text.parse::<toml::Table>().unwrap().is_empty());
        for (table, part) in [("", text.as_str()), ("[[backup]]", BACKUP_BLOCK), ("[backup.keep]", BACKUP_BLOCK)] {
            let error = parse(&format!("{table}\nunknown = 1")).unwrap_err();
            let keys: Vec<_> = error.split_once("expected one of").unwrap().1.split('`').skip(1).step_by(2).collect();
            assert!(keys.len() >= 6, "{error}");
            for key in keys {
                let starts = [format!("{key} = "), format!("[[{key}]]"), format!("[backup.{key}]")];
                let is_shown = uncommented(part).iter().any(|line| starts.iter().any(|start| line.starts_with(start)));
                assert!(is_shown, "{table} {key}");
            }
        }
    }

    #[test]
    fn a_default_that_is_uncommented_changes_nothing() {
        let text = example();
        let resolve = |line: &str| {
            let config = ResolvedConfig::resolve(parse(&format!("name = 'n1'\ndata_dir = '/d'\n{line}")).unwrap());
            config.map(|config| ResolvedConfig { advertised: Default::default(), ..config })
        };
        let lines = uncommented(&text).into_iter().take_while(|line| !line.starts_with('['));
        // These two are valid only with other settings: a backup target, and JWT keys.
        let lines = lines.filter(|line| !line.starts_with("offsite_min_copies") && !line.starts_with("jwt_claim"));
        let defaults: Vec<_> = lines.filter(|line| !line.contains('<')).collect();
        for expected in ["rtt = \"10ms\"", "rejoin = true", "connections_per_ip_max = 1024", "offsite_prefixes = []"] {
            assert!(defaults.contains(&expected), "{expected} is not in {defaults:?}");
        }
        for line in defaults {
            assert_eq!(resolve(line), resolve(""), "{line}");
        }
    }

    #[test]
    fn the_example_sync_and_backup_blocks_are_valid_when_uncommented() {
        let settings = parse(&[uncommented(SYNC_BLOCKS), uncommented(BACKUP_BLOCK)].concat().join("\n")).unwrap();
        assert_eq!((settings.sync.unwrap().len(), settings.backup.unwrap().len()), (2, 1));
    }
}
