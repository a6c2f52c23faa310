//! Reads etcd's YAML file into flags. Its keys are the flags' names, except for TLS and discovery.

use std::path::Path;

use super::flags::{Flags, known};
use crate::config::error::ConfigError;
use crate::config::file::read_text;
use crate::migrate::formats::settings::{YamlSetting, yaml_settings};

pub(super) fn read(path: &Path) -> Result<Flags, ConfigError> {
    let syntax = |line: usize, why: String| ConfigError::Syntax { path: path.to_owned(), line, why };
    let mut flags = Flags::default();
    for YamlSetting { key, value, line } in yaml_settings(&read_text(path)?).map_err(|(line, why)| syntax(line, why))? {
        let (key, mut value) = (key.to_ascii_lowercase(), value.trim().to_owned());
        if !key.chars().all(|character| character.is_ascii_graphic()) {
            return Err(syntax(line, format!("the key '{}' has a special character; retype it", key.escape_default())));
        }
        let source = format!("{}:{line}:{key}", path.display());
        match flag_of(&key) {
            Some(flag) => {
                if matches!(flag, "watch-progress-notify-interval" | "warning-unary-request-duration")
                    && value.parse::<u64>().is_ok()
                {
                    value += "ns";
                }
                flags.insert(flag, &value, source);
            }
            None if value.is_empty() => {}
            None if is_tls_check(&key) && value != "false" => {
                return Err(syntax(
                    line,
                    format!(
                        "{key} would have no effect, as in etcd; use the right key under client-transport-security or \
                     peer-transport-security, or remove it"
                    ),
                ));
            }
            None => flags.ignored.push(source),
        }
    }
    Ok(flags)
}

fn flag_of(key: &str) -> Option<&'static str> {
    match key.split_once('.') {
        Some(("client-transport-security", "allowed-hostname")) => known("client-cert-allowed-hostname"),
        Some(("client-transport-security", name)) => known(name),
        Some(("peer-transport-security", name)) => {
            known(&format!("peer-{name}")).or_else(|| known(&format!("peer-cert-{name}")))
        }
        Some(("discovery-config", name)) => known(&format!("discovery-{name}")),
        Some(_) => None,
        None => known(key).filter(|flag| !is_tls_check(flag)),
    }
}

/// Whether a key looks like a check of certificates, which must not be dropped silently.
fn is_tls_check(key: &str) -> bool {
    ["cert-auth", "trusted-ca-file", "crl-file", "allowed-", "san-verification"].iter().any(|part| key.contains(part))
        || key.ends_with("transport-security")
}
