//! Completes the flags for a repository with its `[[backup]]` block in `--config`.
//!
//! A setting that can't be used on this machine causes only a warning: the flags or the environment may replace it.

use std::path::Path;

use crate::backup::address::normal;
use crate::backup::seal::Identities;
use crate::backup::target::{Options, add_default_options};
use crate::cli::failure::note;
use crate::cli::recovery::archive::{KeyArgs, StoreArgs};
use crate::config::{NodeSettings, archive_config};
use crate::node::ArchiveLocation;

/// The flags, with the options, credentials and private key of the backup target at `url` as their defaults.
pub(in crate::cli) fn with_configured_store(
    config: Option<&Path>,
    url: &str,
    store: &StoreArgs,
    keys: &KeyArgs,
) -> (StoreArgs, KeyArgs) {
    let Some(target) = config.and_then(|file| target_at(file, url)) else { return (store.clone(), keys.clone()) };
    let mut defaults = target.credentials().resolve().unwrap_or_else(|error| {
        note(&format!("warning: the credentials of backup target {} are not used: {error}", target.name));
        Options::new()
    });
    add_default_options(&mut defaults, &target.options);
    // A missing key is reported if the archive turns out to need it.
    let identity = target.identity_file.filter(|file| file.is_file() && Identities::from_file(file).is_ok());
    (store.clone().with_defaults(defaults), keys.clone().or_file(identity))
}

fn target_at(file: &Path, url: &str) -> Option<ArchiveLocation> {
    // A pipe can be read only once, and the encryption key must not be missed.
    if file.exists() && !file.is_file() {
        return None;
    }
    match NodeSettings::from_file(file).and_then(|settings| archive_config(&settings)) {
        Ok(config) => config.places.iter().find(|target| normal(&target.url) == normal(url)).map(ArchiveLocation::of),
        Err(error) => {
            note(&format!("warning: the backup targets in --config are not used: {error}"));
            None
        }
    }
}
