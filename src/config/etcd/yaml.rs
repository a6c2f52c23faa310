//! Reads etcd's YAML file into flags. Its keys are the flags' names, except for TLS and discovery.

use std::path::Path;

use super::flags::{Arguments, known};
use crate::config::error::ConfigError;
use crate::config::file::{read_text, syntax_hint};
use crate::migrate::formats::settings::{YamlSetting, yaml_settings};

/// The keys of `client-transport-security` that have the name of their flag.
const CLIENT_TLS_KEYS: &str = "auto-tls cert-file client-cert-allowed-hostname client-cert-auth client-cert-file client-crl-file client-key-file \
     key-file trusted-ca-file";

pub(super) fn read(path: &Path, warnings: &mut Vec<String>) -> Result<Arguments, ConfigError> {
    let syntax = |line: usize, why: String| ConfigError::Syntax { path: path.to_owned(), line, why };
    let text = read_text(path)?;
    let settings = yaml_settings(&text).map_err(|(line, why)| {
        // The parser often fails only at a later line.
        let hint = (1..=line).zip(text.lines()).find_map(|(line, text)| Some((line, syntax_hint(text, "")?)));
        syntax(line, hint.map_or_else(|| why.clone(), |(line, hint)| format!("{why}; see line {line}: {hint}")))
    })?;
    if settings.is_empty() {
        warnings.push(format!("{} has no settings; using etcd's defaults", path.display()));
    }
    let mut arguments = Arguments::default();
    let flags = &mut arguments.flags;
    for YamlSetting { key, value, line } in settings {
        let key = key.to_ascii_lowercase();
        let mut value = value.trim().to_owned();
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
            None if key == "quorate-set" => arguments.own_lines.push(value),
            None if key == "quorate-config" => arguments.own_file = Some(value),
            None if key.contains("quorate") => {
                let why =
                    format!("{key} is unknown; use the top-level key quorate-set with TOML text, or quorate-config");
                return Err(syntax(line, why));
            }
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
    Ok(arguments)
}

fn flag_of(key: &str) -> Option<&'static str> {
    match key.split_once('.') {
        Some(("client-transport-security", "allowed-hostname")) => known("client-cert-allowed-hostname"),
        Some(("client-transport-security", name)) => CLIENT_TLS_KEYS.split(' ').find(|flag| *flag == name),
        Some(("peer-transport-security", name)) => {
            known(&format!("peer-{name}")).or_else(|| known(&format!("peer-cert-{name}")))
        }
        Some(("discovery-config", "client.auth.username")) => known("discovery-user"),
        // Such as `token`, `client.endpoints` and `client.secure.cacert`.
        Some(("discovery-config", path)) => known(&format!("discovery-{}", path.rsplit('.').next()?)),
        Some(_) => None,
        None => known(key).filter(|flag| !is_tls_check(flag)),
    }
}

/// Whether a key looks like a check of certificates, which must not be dropped silently.
fn is_tls_check(key: &str) -> bool {
    ["cert-auth", "trusted-ca-file", "crl-file", "allowed-", "san-verification"].iter().any(|part| key.contains(part))
        || key.ends_with("transport-security")
}
