//! Backup targets: parsing and validation of the `[[backup]]` blocks in the configuration file.
//!
//! An error names the allowed values, and never shows a secret. The object store is not contacted: a node starts
//! without it.

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use serde::de::value::{MapAccessDeserializer, SeqAccessDeserializer};
use serde::de::{MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};

use super::values::{Rate, Size, Span};
use super::{ConfigError, paths};
use crate::backup::format::seal::Recipients;
use crate::backup::maintain::maintenance::MaintenanceSettings;
use crate::backup::maintain::retention::RetentionPolicy;
use crate::backup::maintain::schedule::Schedule;
use crate::backup::maintain::verify::Level;
use crate::backup::settings::TargetSettings;
use crate::backup::store::credentials::Credentials;
use crate::backup::store::target::{self, Options};
use crate::types::Name;

/// The default schedule for full snapshots.
const FULL_DEFAULT: &str = "0 3 * * *";

/// The default verification schedule and level, and the default pruning schedule.
const VERIFY_DEFAULT: &str = "0 5 * * *";
const VERIFY_LEVEL_DEFAULT: u8 = 2;
const PRUNE_DEFAULT: &str = "0 4 * * *";

const FLUSH_INTERVAL_MIN: Duration = Duration::from_millis(100);
const FLUSH_INTERVAL_MAX: Duration = Duration::from_hours(1);
const FLUSH_INTERVAL_DEFAULT: Duration = Duration::from_secs(1);

const FLUSH_BYTES_MIN: Size = Size(64 * 1024);
const FLUSH_BYTES_MAX: Size = Size::mib(64);
const FLUSH_BYTES_DEFAULT: Size = Size::mib(4);

const MERGE_INTERVAL_DEFAULT: Duration = Duration::from_mins(5);
const MERGE_INTERVAL_MAX: Duration = Duration::from_hours(24);

const BANDWIDTH_MIN: Rate = Rate(Size(64 * 1024));

/// The default drill schedule, which applies if the node can decrypt the archive, and the value that disables drills.
const DRILL_DEFAULT: &str = "0 4 * * 0";
const DRILL_NEVER: &str = "never";

/// The direction of a backup. It has one value, and only makes the block self-explanatory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Direction {
    /// From the cluster into the store.
    Out,
}

/// A kind of data to archive.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Data {
    /// The log, continuously.
    Log,
    /// Full snapshots, on a schedule.
    Full,
}

/// Settings of a store, which may be secret.
#[derive(Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(transparent)]
pub struct StoreOptions(Options);

impl StoreOptions {
    /// The options with their values, which may be secret.
    pub fn entries(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0.iter().map(|(option, value)| (option.as_str(), value.as_str()))
    }
}

impl From<Options> for StoreOptions {
    fn from(options: Options) -> Self {
        Self(options)
    }
}

impl fmt::Debug for StoreOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.0.keys()).finish()
    }
}

/// One `[[backup]]` block, before validation.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct BackupBlock {
    /// Its name, the same on every node.
    pub name: Name,
    /// The URL of the store.
    pub url: String,
    /// Always `out`.
    pub direction: Option<Direction>,
    /// The kinds of data to archive.
    pub data: Option<Vec<Data>>,
    /// The cron schedule for full snapshots.
    pub full: Option<String>,
    /// The longest time that new entries wait before they are uploaded.
    pub flush_interval: Option<Span>,
    /// Entries are uploaded earlier once this many bytes are waiting.
    pub flush_bytes: Option<Size>,
    /// Consecutive log objects that span less than this time are merged.
    pub merge_interval: Option<Span>,
    /// The public keys that objects are encrypted to.
    pub recipients: Option<Vec<String>>,
    /// Asks for a plaintext archive.
    pub plaintext: Option<bool>,
    /// The store's options.
    pub options: Option<StoreOptions>,
    /// A file with further store options.
    #[serde(default, deserialize_with = "paths::from_file")]
    pub credentials_file: Option<PathBuf>,
    /// Maps store options to the environment variables that hold their values.
    pub credentials_env: Option<BTreeMap<String, String>>,
    /// The bandwidth limit.
    pub bandwidth: Option<Rate>,
    /// Whether this target counts for `durability=offsite`.
    pub durable: Option<bool>,
    /// The cron schedule for verification.
    pub verify: Option<String>,
    /// The verification level, 1 to 4.
    pub verify_level: Option<u8>,
    /// A file with private keys, for verification and drills.
    #[serde(default, deserialize_with = "paths::from_file")]
    pub identity_file: Option<PathBuf>,
    /// The cron schedule for restore drills, or `never`.
    pub drill: Option<String>,
    /// The retention policy.
    pub keep: Option<KeepSettings>,
    /// The cron schedule for pruning.
    pub prune: Option<String>,
}

/// Reads the `[[backup]]` blocks. Also accepts a single `[backup]` table, which is unambiguous.
pub(super) fn blocks<'de, D: Deserializer<'de>>(file: D) -> Result<Option<Vec<BackupBlock>>, D::Error> {
    struct Blocks;

    impl<'de> Visitor<'de> for Blocks {
        type Value = Vec<BackupBlock>;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("a [[backup]] block for each target")
        }

        fn visit_seq<A: SeqAccess<'de>>(self, blocks: A) -> Result<Self::Value, A::Error> {
            Vec::deserialize(SeqAccessDeserializer::new(blocks))
        }

        fn visit_map<A: MapAccess<'de>>(self, block: A) -> Result<Self::Value, A::Error> {
            BackupBlock::deserialize(MapAccessDeserializer::new(block)).map(|block| vec![block])
        }
    }

    file.deserialize_any(Blocks).map(Some)
}

/// The `[backup.keep]` table, before defaults are applied.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct KeepSettings {
    /// The point-in-time recovery window.
    pub window: Option<Span>,
    /// The number of hourly snapshots.
    pub hourly: Option<u32>,
    /// The number of daily snapshots.
    pub daily: Option<u32>,
    /// The number of weekly snapshots.
    pub weekly: Option<u32>,
    /// The number of monthly snapshots.
    pub monthly: Option<u32>,
    /// The store's object lock period. Younger objects are never deleted.
    pub object_lock: Option<Span>,
}

impl KeepSettings {
    fn keep(&self) -> RetentionPolicy {
        let default = RetentionPolicy::default();
        RetentionPolicy {
            window: self.window.map_or(default.window, |span| span.0),
            hourly: self.hourly.unwrap_or(default.hourly),
            daily: self.daily.unwrap_or(default.daily),
            weekly: self.weekly.unwrap_or(default.weekly),
            monthly: self.monthly.unwrap_or(default.monthly),
            object_lock: self.object_lock.map_or(default.object_lock, |span| span.0),
        }
    }
}

/// The maintenance of an archive: verification and pruning.
fn maintenance(block: &BackupBlock, encrypted: bool) -> Result<MaintenanceSettings, String> {
    let schedule = |key: &str, given: Option<&String>, default: &str| -> Result<Schedule, String> {
        let text = given.map_or(default, String::as_str);
        text.parse().map_err(|error| format!("{key}: {error}"))
    };
    let number = block.verify_level.unwrap_or(VERIFY_LEVEL_DEFAULT);
    let Some(level) = Level::of(number) else {
        return Err(format!(
            "verify_level is {number}; it must be 1 (objects exist), 2 (and the manifest chain is complete), 3 (and every \
             object can be decoded) or 4 (and a replay matches the cluster's state)"
        ));
    };
    if level >= Level::Content && encrypted && block.identity_file.is_none() {
        return Err(format!(
            "verify_level is {number}, but an encrypted archive can't be read without a private key; give identity_file or, \
             preferably, run 'quorate backup verify NAME --level {number}' on a machine that is not a member"
        ));
    }
    if block.prune.is_some() && block.keep.is_none() {
        return Err("prune is set, but there is no retention policy; add a [backup.keep] table".to_owned());
    }
    Ok(MaintenanceSettings {
        verify: schedule("verify", block.verify.as_ref(), VERIFY_DEFAULT)?,
        level,
        identity_file: block.identity_file.clone(),
        keep: block.keep.as_ref().map(KeepSettings::keep),
        prune: schedule("prune", block.prune.as_ref(), PRUNE_DEFAULT)?,
    })
}

/// The schedule for restore drills; `None` if this node runs none.
fn drill(block: &BackupBlock, encrypted: bool) -> Result<Option<Schedule>, String> {
    let readable = !encrypted || block.identity_file.is_some();
    match block.drill.as_deref() {
        Some(DRILL_NEVER) => Ok(None),
        None if !readable => Ok(None),
        Some(_) if !readable => Err("drill is set, but an encrypted archive can't be restored without a private key; give identity_file or, preferably, \
         run 'quorate backup drill NAME --every 7d' on a machine that has the key and is not a member"
            .to_owned()),
        given => {
            let text = given.unwrap_or(DRILL_DEFAULT);
            let schedule = text.parse().map_err(|error| format!("drill: {error}, or \"{DRILL_NEVER}\""))?;
            Ok(Some(schedule))
        }
    }
}

/// When references to credentials are resolved.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Lookup {
    /// Now, so that a missing credential is reported at start-up.
    Now,
    /// When the store is set up.
    Later,
}

/// A block's store options and credential references. With [`Lookup::Now`], the options include the resolved
/// credentials.
fn resolve_credentials(block: &BackupBlock, lookup: Lookup) -> Result<(Options, Credentials), String> {
    let variables = block.credentials_env.clone().unwrap_or_default();
    for (option, variable) in &variables {
        Credentials::check_pair(option, variable).map_err(|error| format!("credentials_env: {error}"))?;
    }
    let credentials = Credentials { file: block.credentials_file.clone(), variables };
    let mut options = block.options.clone().unwrap_or_default().0;
    if lookup == Lookup::Later {
        return Ok((options, credentials));
    }
    options.extend(credentials.resolve()?);
    Ok((options, credentials))
}

pub(super) fn target_settings(block: &BackupBlock, lookup: Lookup) -> Result<TargetSettings, ConfigError> {
    let name = &block.name;
    let wrong = |what: String| ConfigError::Invalid(format!("[[backup]] {name}: {what}"));
    let data = block.data.as_deref().unwrap_or(&[Data::Log, Data::Full]);
    if !data.contains(&Data::Full) {
        let what = "data must include \"full\", with or without \"log\": a restore needs a full backup";
        return Err(wrong(what.to_owned()));
    }
    target::check(&block.url).map_err(|error| wrong(error.to_string()))?;
    let full = block.full.as_deref().unwrap_or(FULL_DEFAULT);
    let full: Schedule = full.parse().map_err(|error| wrong(format!("full: {error}")))?;
    let span = |key: &str, given: Option<Span>, default, least: Duration, most: Duration| {
        let span = given.map_or(default, |span| span.0);
        match span >= least && span <= most {
            true => Ok(span),
            false => Err(wrong(format!("{key} is {}; it must be {} to {}", Span(span), Span(least), Span(most)))),
        }
    };
    let merge_interval = match block.merge_interval {
        Some(Span(Duration::ZERO)) => Duration::ZERO,
        given => {
            let least = 2 * FLUSH_INTERVAL_MIN;
            span("merge_interval", given, MERGE_INTERVAL_DEFAULT, least, MERGE_INTERVAL_MAX)?
        }
    };
    let flush_bytes = block.flush_bytes.unwrap_or(FLUSH_BYTES_DEFAULT);
    if flush_bytes < FLUSH_BYTES_MIN || flush_bytes > FLUSH_BYTES_MAX {
        return Err(wrong(format!("flush_bytes is {flush_bytes}; it must be {FLUSH_BYTES_MIN} to {FLUSH_BYTES_MAX}")));
    }
    if let Some(rate) = block.bandwidth.filter(|rate| *rate < BANDWIDTH_MIN) {
        return Err(wrong(format!("bandwidth is {rate}; it must be at least {BANDWIDTH_MIN}; omit it for no limit")));
    }
    let recipients = Recipients::parse(block.recipients.as_deref().unwrap_or_default());
    let (options, credentials) = resolve_credentials(block, lookup).map_err(wrong)?;
    target::check_options(&block.url, &options).map_err(|error| wrong(error.to_string()))?;
    let least = FLUSH_INTERVAL_MIN;
    let most = FLUSH_INTERVAL_MAX;
    let recipients = recipients.map_err(|error| wrong(format!("recipients: {error}")))?;
    let plaintext = block.plaintext.unwrap_or(false);
    if plaintext && !recipients.is_empty() {
        return Err(wrong("plaintext is true, but there are recipients; remove one of the two settings".to_owned()));
    }
    Ok(TargetSettings {
        name: name.to_string(),
        url: block.url.clone(),
        options,
        credentials,
        care: maintenance(block, !recipients.is_empty()).map_err(wrong)?,
        drill: drill(block, !recipients.is_empty()).map_err(wrong)?,
        recipients,
        plaintext,
        log: data.contains(&Data::Log),
        full,
        flush_interval: span("flush_interval", block.flush_interval, FLUSH_INTERVAL_DEFAULT, least, most)?,
        flush_bytes: flush_bytes.0,
        merge_interval,
        bandwidth: block.bandwidth.map(|rate| rate.0.0),
        durable: block.durable.unwrap_or(true) && data.contains(&Data::Log),
    })
}
