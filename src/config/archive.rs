//! Validates the backup settings as a whole: all `[[backup]]` blocks, `backup_declare_allow` and the off-site rule.

use bytes::Bytes;

use super::backup::{Lookup, target_settings};
use super::declared::{self, DECLARE};
use super::settings::NodeSettings;
use super::{ConfigError, invalid};
use crate::backup::settings::TargetSettings;
use crate::backup::store::address::normal;
use crate::backup::store::target::StoreProvider;
use crate::node::{ArchiveConfig, DeclarationParser, OffsiteRule};

/// The maximum number of backup targets.
const BACKUPS_MAX: usize = 16;

/// Like [`validate`], but does not resolve credentials, so that missing ones affect only their own target.
pub(crate) fn archive_config(settings: &NodeSettings) -> Result<ArchiveConfig, ConfigError> {
    validate(settings, Lookup::Later)
}

/// Validates all backup settings.
pub(super) fn validate(settings: &NodeSettings, lookup: Lookup) -> Result<ArchiveConfig, ConfigError> {
    let blocks = settings.backup.as_deref().unwrap_or_default();
    if blocks.len() > BACKUPS_MAX {
        return invalid(format!("{} [[backup]] blocks are given; the maximum is {BACKUPS_MAX}", blocks.len()));
    }
    let mut targets: Vec<TargetSettings> = Vec::new();
    for block in blocks {
        let target = target_settings(block, lookup)?;
        let same = |other: &&TargetSettings| other.name == target.name || normal(&other.url) == normal(&target.url);
        if let Some(other) = targets.iter().find(same) {
            return invalid(format!(
                "[[backup]] {} and {} have the same name or url; give each its own",
                other.name, target.name
            ));
        }
        targets.push(target);
    }
    let allow = declared::allowed(settings.backup_declare_allow.as_deref().unwrap_or_default());
    let allow = allow.map_err(|error| ConfigError::Invalid(format!("backup_declare_allow: {error}")))?;
    let declare = DeclarationParser { allow, ..DECLARE };
    Ok(ArchiveConfig { offsite: offsite(settings, &targets)?, places: targets, declare, stores: StoreProvider::ByUrl })
}

fn offsite(settings: &NodeSettings, targets: &[TargetSettings]) -> Result<OffsiteRule, ConfigError> {
    let min_copies = settings.offsite_min_copies.unwrap_or(1);
    let prefixes: Vec<Bytes> =
        settings.offsite_prefixes.iter().flatten().flat_map(|text| intended_prefixes(text)).collect();
    if !(1..=BACKUPS_MAX).contains(&min_copies) {
        return invalid(format!("offsite_min_copies is {min_copies}; it must be 1 to {BACKUPS_MAX}"));
    }
    let durable = targets.iter().filter(|target| target.durable && target.log).count();
    if (settings.offsite_min_copies.is_some() || !prefixes.is_empty()) && durable < min_copies {
        return invalid(format!(
            "offsite_min_copies is {min_copies}, but {durable} [[backup]] blocks count for it: those with data \"log\" and \
             durable = true; add blocks, or ask for fewer copies"
        ));
    }
    Ok(OffsiteRule { min_copies, prefixes })
}

/// The key prefixes that a configured off-site prefix may mean: the part before any `*`, with and without a leading
/// `/`. Both apply, because it is safer to make too many writes wait for the archive than too few.
fn intended_prefixes(text: &str) -> impl Iterator<Item = Bytes> {
    let prefix = text.split('*').next().unwrap_or_default();
    [Some(prefix), prefix.strip_prefix('/')]
        .into_iter()
        .flatten()
        .map(|prefix| Bytes::copy_from_slice(prefix.as_bytes()))
}
