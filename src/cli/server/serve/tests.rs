//! Generates the table of settings in `docs/reference/configuration.md`, and checks that the documented defaults are
//! the real ones.

use std::ffi::OsStr;
use std::path::Path;

use clap::{Arg, Args as _, Command};

use super::Serve;
use super::*;
use crate::config::{NodeSettings, ResolvedConfig};
use crate::node::AdvertisedLocation;
use crate::test_support::pages;

const EMPTY_CELL: &str = "–";

fn options() -> Vec<Arg> {
    Serve::augment_args(Command::new("serve")).get_arguments().cloned().collect()
}

/// The default and the description of an option, parsed from its help.
fn help_of(option: &Arg) -> (String, String) {
    let help = option.get_long_help().or_else(|| option.get_help());
    split_help(&help.map(ToString::to_string).unwrap_or_default())
}

fn split_help(text: &str) -> (String, String) {
    let (first, more) = text.split_once("\n\n").unwrap_or((text, ""));
    let with_default = first.strip_suffix(']').and_then(|first| first.rsplit_once(" [default: "));
    let (first, default) = with_default.unwrap_or((first, "none"));
    let meaning = if more.is_empty() { first.to_owned() } else { format!("{first}. {more}") };
    (default.to_owned(), meaning)
}

/// The keys that have no flag, each with its doc comment.
fn file_only_keys() -> Vec<(String, String)> {
    let flags = NodeSettings::augment_args(Command::new("file"));
    let has_flag = |key: &str| flags.get_arguments().any(|flag| flag.get_id().as_str() == key);
    let file_only = NodeSettings::DESCRIPTIONS.iter().filter(|(key, _)| !has_flag(key));
    file_only.map(|(key, lines)| ((*key).to_owned(), lines.concat().trim().to_owned())).collect()
}

#[test]
fn generated_docs_are_current_for_settings() {
    let code = |text: &str| format!("`{text}`");
    let file = NodeSettings::augment_args(Command::new("file"));
    let of_option = |option: &Arg| {
        let id = option.get_id().as_str();
        let long = option.get_long().unwrap();
        let variable = option.get_env().and_then(OsStr::to_str).unwrap();
        // The page states this rule instead of a column of keys.
        let is_key = file.get_arguments().any(|key| key.get_id().as_str() == id);
        assert!(is_key || long == "config", "--{long} has no key in the file");
        assert_eq!(long.replace('-', "_"), id);
        assert_eq!(variable, format!("QUORATE_{}", id.to_uppercase()));
        let (default, meaning) = help_of(option);
        vec![format!("`--{long}`"), code(variable), default, meaning]
    };
    let of_key = |(key, text): (String, String)| {
        let (default, meaning) = split_help(&text);
        vec![format!("`{key}` (file only)"), EMPTY_CELL.to_owned(), default, meaning]
    };
    let rows: Vec<Vec<String>> =
        options().iter().map(of_option).chain(file_only_keys().into_iter().map(of_key)).collect();
    pages::check("reference/configuration.md", &["setting", "variable", "default", "meaning"], rows);
}

#[test]
fn the_documented_defaults_are_the_real_ones() {
    let resolved = |line: &str| {
        let text = format!("name = 'n1'\ndata_dir = '/data'\n{line}");
        let settings = NodeSettings::from_toml(&text, Path::new("node.toml")).ok()?;
        // Ignore `advertised`: it records an explicit value even if that equals the default.
        Some(ResolvedConfig { advertised: AdvertisedLocation::default(), ..ResolvedConfig::resolve(settings).ok()? })
    };
    let mut compared = 0;
    for option in options() {
        let key = option.get_id().as_str();
        let (default, _) = help_of(&option);
        let given = resolved(&format!("{key} = '{default}'")).or_else(|| resolved(&format!("{key} = {default}")));
        // Defaults that are described in words don't parse, except for `sync_files`, which accepts any text as a path.
        if default != "none" && key != "sync_files" && given.is_some() {
            assert_eq!(given, resolved(""), "{key}");
            compared += 1;
        }
    }
    assert!(compared > 10, "{compared}");
}

#[test]
fn the_banner_names_every_node_the_console_and_three_commands() {
    let nodes = ResolvedConfig::dev(2, Path::new("d"), 7480, None).unwrap();
    let expected = "n1  http://127.0.0.1:7480  d/n1\nn2  http://127.0.0.1:7482  d/n2\n\n\
                    Console: http://127.0.0.1:7480/console\n\nTry it:\n  \
                    curl -X PUT --data hello http://127.0.0.1:7480/v1/kv/greeting\n  \
                    curl http://127.0.0.1:7482/v1/kv/greeting\n  curl http://127.0.0.1:7480/v1/cluster\n\n\
                    Ctrl-C stops the cluster; its data stays in d\n";
    assert_eq!(banner(&nodes, Path::new("d")), expected);
}
