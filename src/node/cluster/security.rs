//! The security settings that all members should share, in a form that members can exchange and compare.
//!
//! A cluster is only as secure as its weakest member, because each has all data and serves all requests.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::Value;

/// What must be equal on all members.
#[derive(Clone, Copy)]
enum Comparison {
    /// Only whether the setting is set. Paths, keys and host names may differ between machines.
    Presence,
    Value,
    /// The value, where this one means the same as none.
    ValueExcept(&'static str),
    /// Only whether it is set, and only while authentication is disabled. It has no effect afterwards.
    PresenceWithoutAuth,
    /// Members only report it to each other.
    Nothing,
}

const ENCRYPTION_KEY: &str = "encryption_key_from";

/// Derived from `client_listen`, on a member with a certificate. URLs on loopback do not count.
const PLAINTEXT_URL: &str = "a plaintext URL in client_listen";

/// Members exchange the settings by position, so new ones go last.
const SETTINGS: [(&str, Comparison); 30] = [
    (ENCRYPTION_KEY, Comparison::Presence),
    ("tls_cert", Comparison::Presence),
    ("tls_auto", Comparison::Presence),
    ("tls_optional", Comparison::Presence),
    ("tls_client_ca", Comparison::Presence),
    ("tls_client_crl", Comparison::Presence),
    ("tls_client_common_name", Comparison::Presence),
    ("tls_client_allowed_hostname", Comparison::Presence),
    ("tls_peer_identity", Comparison::Value),
    ("tls_peer_crl", Comparison::Presence),
    ("tls_peer_allowed_cn", Comparison::Presence),
    ("tls_peer_allowed_hostname", Comparison::Presence),
    ("tls_min_version", Comparison::ValueExcept("1.2")),
    ("tls_cipher_suites", Comparison::Value),
    ("jwt_issuer", Comparison::Value),
    ("jwt_audience", Comparison::Value),
    ("jwt_claim", Comparison::Value),
    ("audit", Comparison::Value),
    ("etcd_short_passwords", Comparison::Presence),
    ("etcd_shared_leases", Comparison::Presence),
    ("setup_secret_file", Comparison::PresenceWithoutAuth),
    (PLAINTEXT_URL, Comparison::Presence),
    ("etcd_gateway", Comparison::Presence),
    ("etcd_cors_origin", Comparison::Value),
    ("require_auth", Comparison::Presence),
    ("etcd_stale_permissions", Comparison::Presence),
    ("etcd_metrics", Comparison::Presence),
    ("allow_anonymous", Comparison::PresenceWithoutAuth),
    ("etcd_member_add", Comparison::Presence),
    (SecuritySettings::UNDECIDED, Comparison::Nothing),
];

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
enum Setting {
    Unknown,
    Unset,
    /// Holds a checksum of the value, or zero if values are not compared.
    Set(u32),
}

impl Setting {
    fn of(value: Option<&Value>, comparison: Comparison) -> Self {
        let mut items: Vec<String> = match value {
            None => return Self::Unknown,
            Some(Value::Null | Value::Bool(false)) => Vec::new(),
            Some(Value::Array(items)) => items.iter().map(Value::to_string).collect(),
            Some(value) => vec![value.to_string()],
        };
        items.sort();
        items.dedup();
        match comparison {
            _ if items.is_empty() => Self::Unset,
            Comparison::Presence | Comparison::PresenceWithoutAuth | Comparison::Nothing => Self::Set(0),
            Comparison::ValueExcept(default) if value.is_some_and(|value| value == default) => Self::Unset,
            Comparison::Value | Comparison::ValueExcept(_) => Self::Set(crc32c::crc32c(items.concat().as_bytes())),
        }
    }
}

/// The security settings of one member.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SecuritySettings(Vec<Setting>);

impl SecuritySettings {
    /// What to do about a difference.
    pub(crate) const ACTION: &str = "give all members the same security settings, and restart those that change; see \
                                     docs/runbooks.md#security-settings-differ";

    /// The key for `AccessPolicy::is_undecided`, which is derived from several settings.
    pub(crate) const UNDECIDED: &str = "allow_anonymous is undecided";

    pub(in crate::node) fn is_undecided(&self) -> bool {
        matches!(self.get(Self::UNDECIDED), Setting::Set(_))
    }

    /// Whether the member encrypts its data directory, if that is known.
    pub(in crate::node) fn encrypts(&self) -> Option<bool> {
        Some(self.get(ENCRYPTION_KEY))
            .filter(|setting| *setting != Setting::Unknown)
            .map(|setting| setting != Setting::Unset)
    }

    fn get(&self, key: &str) -> Setting {
        let found = SETTINGS.iter().zip(&self.0).find(|((name, _), _)| *name == key);
        found.map_or(Setting::Unknown, |(_, setting)| *setting)
    }

    /// Takes them from the keys of the configuration file. A missing key is never compared.
    pub(crate) fn of(settings: &BTreeMap<String, Value>) -> Self {
        let mut settings = settings.clone();
        if let (Some(Value::String(_)), Some(Value::Array(urls))) =
            (settings.get("tls_cert"), settings.get("client_listen"))
        {
            let is_open = urls.iter().filter_map(Value::as_str).any(|url| url.starts_with("http:") && !is_local(url));
            settings.insert(PLAINTEXT_URL.to_owned(), is_open.into());
        }
        Self(SETTINGS.iter().map(|(key, comparison)| Setting::of(settings.get(*key), *comparison)).collect())
    }

    /// Describes how the settings of the named members differ. `needs_setup` says that authentication is disabled.
    pub(crate) fn differences(members: &BTreeMap<String, Self>, needs_setup: bool) -> Option<String> {
        let mut sentences = Vec::new();
        for (key, comparison) in SETTINGS {
            let is_compared = match comparison {
                Comparison::Nothing => false,
                Comparison::PresenceWithoutAuth => needs_setup,
                Comparison::Presence | Comparison::Value | Comparison::ValueExcept(_) => true,
            };
            let mut groups: BTreeMap<Setting, Vec<&str>> = BTreeMap::new();
            for (name, settings) in members {
                groups.entry(settings.get(key)).or_default().push(name);
            }
            groups.remove(&Setting::Unknown);
            if groups.len() > 1 && is_compared {
                sentences.push(describe(key, groups));
            }
        }
        (!sentences.is_empty()).then(|| sentences.join("; "))
    }
}

/// Whether the host of a URL is a loopback name or address.
pub(in crate::node) fn is_local(url: &str) -> bool {
    url::Url::parse(url).is_ok_and(|url| match url.host() {
        Some(url::Host::Domain(name)) => name == "localhost" || name.ends_with(".localhost"),
        Some(url::Host::Ipv4(address)) => address.is_loopback(),
        Some(url::Host::Ipv6(address)) => address.is_loopback(),
        None => false,
    })
}

fn describe(key: &str, mut groups: BTreeMap<Setting, Vec<&str>>) -> String {
    let unset = groups.remove(&Setting::Unset);
    let mut set: Vec<String> = groups.into_values().map(|names| names.join(", ")).collect();
    set.sort();
    match unset {
        Some(unset) => format!("{key} is set on {}, but not on {}", set.join(", "), unset.join(", ")),
        None => format!("{key} has one value on {}", set.join(" and another on ")),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn differences(members: Value, needs_setup: bool) -> Option<String> {
        let members: BTreeMap<String, BTreeMap<String, Value>> = serde_json::from_value(members).unwrap();
        let members = members.into_iter().map(|(name, settings)| (name, SecuritySettings::of(&settings))).collect();
        SecuritySettings::differences(&members, needs_setup)
    }

    #[test]
    fn a_difference_names_the_setting_and_the_members() {
        let members = json!({
            "n1": {"encryption_key_from": "a", "jwt_issuer": "one"},
            "n2": {"encryption_key_from": "b", "jwt_issuer": "two"},
            "n3": {"encryption_key_from": null, "jwt_issuer": "two"},
        });
        assert_eq!(
            differences(members, false).unwrap(),
            "encryption_key_from is set on n1, n2, but not on n3; jwt_issuer has one value on n1 and another on n2, n3"
        );
    }

    #[test]
    fn paths_defaults_the_order_of_lists_and_unknown_settings_are_no_difference() {
        let members = json!({
            "n1": {"tls_cert": "n1.crt", "tls_min_version": "1.2", "audit": ["read:a", "write:b"]},
            "n2": {"tls_cert": "n2.crt", "tls_min_version": null, "audit": ["write:b", "read:a"]},
            "n3": {},
        });
        assert_eq!(differences(members, true), None);
    }

    #[test]
    fn a_plaintext_listener_counts_if_other_machines_can_reach_it() {
        let members = json!({
            "n1": {"tls_cert": "a", "client_listen": ["https://0.0.0.0:1", "http://0.0.0.0:2"]},
            "n2": {"tls_cert": "a", "client_listen": ["https://0.0.0.0:1", "http://127.0.0.1:2"]},
            "n3": {"tls_cert": "a", "client_listen": []},
        });
        assert_eq!(
            differences(members, false).unwrap(),
            "a plaintext URL in client_listen is set on n1, but not on n2, n3"
        );
    }

    #[test]
    fn the_setup_secret_is_compared_only_until_authentication_is_enabled() {
        let members = json!({"n1": {"setup_secret_file": "a"}, "n2": {"setup_secret_file": null}});
        assert_eq!(differences(members.clone(), true).unwrap(), "setup_secret_file is set on n1, but not on n2");
        assert_eq!(differences(members, false), None);
    }
}
