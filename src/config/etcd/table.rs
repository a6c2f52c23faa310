//! The translated settings, by their keys in Quorate's configuration file.

use std::collections::BTreeMap;
use std::path::Path;

use serde_json::Value;

use super::flags::Flag;
use crate::config::error::ConfigError;
use crate::config::settings::NodeSettings;

/// Strings, numbers and booleans, which JSON and TOML spell alike.
#[derive(Debug, Default)]
pub(super) struct Table(pub(super) BTreeMap<&'static str, Value>);

impl Table {
    pub(super) fn set(&mut self, key: &'static str, value: impl Into<Value>) {
        self.0.insert(key, value.into());
    }

    /// Sets a key to the value of a flag, if that was given. An error names the flag.
    pub(super) fn copy(&mut self, key: &'static str, flag: Option<Flag>) -> Result<(), ConfigError> {
        let Some(flag) = flag else { return Ok(()) };
        let value = Value::from(flag.value.as_str());
        if let Err(ConfigError::Syntax { why, .. }) =
            NodeSettings::from_toml(&format!("{key} = {value}"), Path::new(""))
        {
            return Err(flag.error(why));
        }
        self.set(key, value);
        Ok(())
    }

    pub(super) fn to_toml(&self) -> String {
        self.0.iter().map(|(key, value)| format!("{key} = {value}\n")).collect()
    }
}
