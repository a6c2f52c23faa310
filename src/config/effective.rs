//! The settings that a node runs with, by their keys in the configuration file, with defaults and without secrets.
//!
//! Each setting is listed by hand, so a new one is shown only after somebody has decided whether it is secret. A test
//! fails until then. Paths of secret files are shown, and never their content.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::path::Path;
use std::time::Duration;

use serde_json::{Value, json};

use super::{LogFormat, Rate, ResolvedConfig, Size, Span, SyncSettings};
use crate::backup::settings::TargetSettings;
use crate::encryption::KeySource;
use crate::node::History;
use crate::types::{redact_url, redact_urls};

/// What replaces a secret.
const MASK: &str = "***";

type Entries = Vec<(&'static str, Value)>;

impl ResolvedConfig {
    /// Every setting, for `GET /v1/settings`. A setting that is not set and has no fixed default is `null`.
    pub(crate) fn effective_settings(&self) -> BTreeMap<String, Value> {
        let all = [self.membership(), self.tls(), self.security(), self.etcd(), self.tuning(), self.replication()];
        all.into_iter().flatten().map(|(key, value)| (key.to_owned(), value)).collect()
    }

    fn membership(&self) -> Entries {
        vec![
            ("name", text(&self.name)),
            ("data_dir", path(&self.data_dir)),
            ("client_addr", text(&self.client_addr)),
            ("peer_addr", text(&self.peer_addr)),
            ("client_listen", self.listen.clients.iter().map(text).collect()),
            ("peer_listen", self.listen.peers.iter().map(text).collect()),
            ("metrics_listen", self.listen.metrics.iter().map(text).collect()),
            ("probe_listen", self.probe_listen.as_ref().map(text).into()),
            ("advertise_client_url", text(&self.advertise_client_url)),
            ("advertise_peer_addr", text(&self.advertise_peer_addr)),
            ("zone", Some(&self.zone).filter(|zone| !zone.is_empty()).map(text).into()),
            ("peers", self.peers.as_ref().map(|peers| peers.all().iter().map(text).collect::<Value>()).into()),
            ("initial_cluster", self.initial_cluster.as_ref().map(text).into()),
            ("initial_cluster_token", self.initial_cluster_token.as_ref().map(|_| MASK).into()),
            ("join", self.join.as_ref().map(|join| join.all().iter().map(text).collect::<Value>()).into()),
            ("learner", self.learner.into()),
            ("replaces", self.replaces.as_ref().map(text).into()),
            ("rejoin", self.rejoins.into()),
            ("peer_source_ip", self.peer_source_ip.map(|ip| ip.to_string()).into()),
            ("ignore_archive", self.ignores_archive.into()),
            ("bootstrap_delay", span(self.bootstrap_delay)),
            ("remove_silent_after", self.remove_silent_after.map(span).into()),
            ("remove_silent_floor", self.remove_silent_floor.into()),
            ("rtt", span(self.rtt)),
            ("read_leases", self.read_leases.into()),
            ("local_reads", self.local_reads.into()),
            ("ignore_witness_floor", self.ignore_witness_floor.map(|entry| entry.to_string()).into()),
        ]
    }

    fn tls(&self) -> Entries {
        let tls = &self.tls;
        vec![
            ("tls_cert", tls.cert.as_deref().map(path).into()),
            ("tls_key", tls.key.as_deref().map(path).into()),
            ("tls_ca", tls.ca.as_deref().map(path).into()),
            ("tls_client_ca", tls.client_ca.as_deref().map(path).into()),
            ("tls_client_crl", tls.client_crl.as_deref().map(path).into()),
            ("tls_peer_cert", tls.peer_cert.as_deref().map(path).into()),
            ("tls_peer_key", tls.peer_key.as_deref().map(path).into()),
            ("tls_peer_client_cert", tls.peer_client_cert.as_deref().map(path).into()),
            ("tls_peer_client_key", tls.peer_client_key.as_deref().map(path).into()),
            ("tls_peer_crl", tls.peer_crl.as_deref().map(path).into()),
            ("tls_optional", tls.optional.into()),
            ("tls_auto", tls.auto.into()),
            ("tls_peer_auto", tls.peer_auto.into()),
            ("tls_peer_plaintext", tls.peer_plaintext.into()),
            ("tls_client_common_name", tls.client_common_name.into()),
            ("tls_client_allowed_hostname", tls.client_allowed_hostname.clone().into()),
            ("tls_peer_allowed_cn", tls.peer_allowed_cn.clone().into()),
            ("tls_peer_allowed_hostname", tls.peer_allowed_hostname.clone().into()),
            ("tls_cipher_suites", tls.cipher_suites.clone().into()),
            ("tls_peer_identity", text(tls.peer_identity)),
            ("tls_min_version", tls.min_version.map(text).into()),
            ("tls_max_version", tls.max_version.map(text).into()),
        ]
    }

    fn etcd(&self) -> Entries {
        let etcd = &self.etcd;
        vec![
            ("txn_ops_max", etcd.txn_ops_limit().into()),
            ("etcd_request_bytes_max", size(etcd.request_bytes_limit() as u64)),
            ("etcd_progress_interval", etcd.progress_interval.map(span).into()),
            ("etcd_quota_bytes", etcd.quota_bytes.map(size).into()),
            ("etcd_token_ttl", etcd.token_ttl.map(span).into()),
            ("etcd_short_passwords", etcd.short_passwords.into()),
            ("etcd_shared_leases", etcd.shared_leases.into()),
            ("etcd_watch_store_revision", etcd.watch_store_revision.into()),
            ("etcd_snapshots", etcd.snapshots.into()),
            ("etcd_bcrypt_cost", etcd.password_cost().into()),
            ("etcd_ordering", etcd.ordering.into()),
            ("etcd_member_updates", etcd.member_updates.into()),
            ("etcd_strict_reconfig_check", etcd.strict_reconfig_check.into()),
            ("etcd_member_add", etcd.member_add.into()),
            ("etcd_root_role", etcd.root_role.into()),
            ("etcd_stale_permissions", etcd.stale_permissions.into()),
            ("etcd_health_checks", etcd.health_checks.into()),
            ("etcd_metrics", etcd.metrics.into()),
            ("etcd_gateway", (!etcd.without_gateway).into()),
            ("etcd_cors_origin", self.etcd_cors_origins.iter().map(text).collect()),
            ("exit_when_removed", etcd.exit_when_removed.into()),
        ]
    }

    fn security(&self) -> Entries {
        let jwt = self.jwt.as_ref();
        let key = self.encryption_key.as_ref().map(|source| match source {
            KeySource::File(file) => path(file),
            KeySource::Variable(name) => format!("env:{name}").into(),
            // The command line may contain a token, or the encryption key itself.
            KeySource::Command(_) => format!("command:{MASK}").into(),
        });
        let rules = self.audit.rules.iter().map(|rule| format!("{}:{}", rule.right, rule.prefix.escape_ascii()));
        vec![
            ("jwt_keys", jwt.map(|jwt| path(&jwt.keys)).into()),
            ("jwt_issuer", jwt.map(|jwt| redact_urls(&jwt.issuer)).into()),
            ("jwt_audience", jwt.map(|jwt| redact_urls(&jwt.audience)).into()),
            ("jwt_claim", jwt.map(|jwt| text(&jwt.claim)).into()),
            ("allow_anonymous", self.allow_anonymous.into()),
            ("setup_secret_file", self.setup_secret_file.as_deref().map(path).into()),
            ("require_auth", self.require_auth.into()),
            ("console_origin", self.console_origins.iter().map(text).collect()),
            ("encryption_key_from", key.into()),
            ("audit", rules.collect()),
            ("audit_bytes", size(self.audit.bytes_max)),
        ]
    }

    fn tuning(&self) -> Entries {
        let tuning = &self.tuning;
        let log_format = match self.log_format {
            LogFormat::Text => "text",
            LogFormat::Json => "json",
        };
        let is_limit = |rate: &u64| *rate < u64::MAX;
        let history = match self.history {
            History::Share => Value::Null,
            History::All => "all".into(),
            History::Age(age) => span(age),
            History::Revisions(count) => count.into(),
            History::Bytes(bytes) => format!("{bytes}B").into(),
        };
        vec![
            ("log_format", log_format.into()),
            ("log_level", self.log_level.as_str().into()),
            ("history", history),
            ("memory", text(self.memory.total)),
            ("slow_request_threshold", span(self.slow_request_threshold)),
            ("value_bytes_max", size(tuning.value_bytes_max as u64)),
            ("connections_max", tuning.connections_max.into()),
            ("connections_per_ip_max", tuning.connections_per_ip_max.into()),
            ("client_rate_max", self.client_rate_max.into()),
            ("in_flight_bytes_max", size(tuning.in_flight_bytes_max as u64)),
            ("write_time_target", span(tuning.write_time_target)),
            ("snapshot_log_bytes", size(tuning.snapshot_log_bytes)),
            ("catchup_limit", Some(tuning.catchup_bytes_per_second).filter(is_limit).map_or(Value::Null, rate)),
            ("log_cache_bytes", size(tuning.log_cache_bytes)),
            ("state_cache_bytes", size(tuning.state_cache_bytes)),
            ("value_cache_bytes", size(tuning.value_cache_bytes)),
            ("write_buffer_bytes", size(tuning.write_buffer_bytes)),
            ("runtime_threads", tuning.runtime_threads.into()),
        ]
    }

    fn replication(&self) -> Entries {
        let interval = |interval: Option<Duration>| interval.map_or_else(|| "off".into(), span);
        let verify = &self.verify;
        let archive = &self.archive;
        let allowed = archive.declare.allow.iter().filter_map(|entry| entry.split_once('='));
        vec![
            ("verify_interval", interval(verify.compare_interval)),
            ("scrub_interval", interval(verify.scrub_interval)),
            ("scrub_limit", rate(verify.scrub_bytes_per_second)),
            ("verify_repair", verify.repairs.into()),
            ("sync_files", self.sync_files.as_deref().map(path).into()),
            ("sync", self.syncs.iter().map(sync).collect()),
            ("backup", archive.places.iter().map(backup).collect()),
            ("backup_declare_allow", allowed.map(|(key, value)| format!("{key}={}", redact_url(value))).collect()),
            ("offsite_min_copies", archive.offsite.min_copies.into()),
            ("offsite_prefixes", archive.offsite.prefixes.iter().map(|prefix| text(prefix.escape_ascii())).collect()),
        ]
    }
}

fn sync(sync: &SyncSettings) -> Value {
    let mut block = json!(sync.declaration.clone().redacted());
    block["name"] = text(&sync.name);
    block
}

fn backup(target: &TargetSettings) -> Value {
    // The options include the secrets from `credentials_file` and `credentials_env`, so mask their values.
    let options: BTreeMap<_, _> = target.options.iter().map(|(key, value)| (key, store_option(key, value))).collect();
    let maintenance = &target.care;
    let keep = maintenance.keep.as_ref().map(|keep| {
        json!({
            "window": span(keep.window),
            "hourly": keep.hourly,
            "daily": keep.daily,
            "weekly": keep.weekly,
            "monthly": keep.monthly,
            "object_lock": span(keep.object_lock),
        })
    });
    json!({
        "name": target.name,
        "url": redact_url(&target.url),
        "data": if target.log { &["log", "full"][..] } else { &["full"][..] },
        "full": text(&target.full),
        "flush_interval": span(target.flush_interval),
        "flush_bytes": size(target.flush_bytes),
        "merge_interval": span(target.merge_interval),
        "recipients": target.recipients.names(),
        "plaintext": target.plaintext,
        "options": options,
        "credentials_file": target.credentials.file.as_deref().map(path),
        "credentials_env": target.credentials.variables,
        "bandwidth": target.bandwidth.map(rate),
        "durable": target.durable,
        "verify": text(&maintenance.verify),
        "verify_level": maintenance.level.number(),
        "identity_file": maintenance.identity_file.as_deref().map(path),
        "drill": target.drill.as_ref().map_or_else(|| "never".into(), text),
        "keep": keep,
        "prune": text(&maintenance.prune),
    })
}

/// Of the options of an object store, only the region and the endpoint are known not to be secret.
fn store_option(key: &str, value: &str) -> String {
    let key = key.to_ascii_lowercase();
    let is_public = ["region", "endpoint", "endpoint_url"].iter().any(|end| key.ends_with(end));
    if is_public { redact_url(value) } else { MASK.to_owned() }
}

fn text(value: impl Display) -> Value {
    value.to_string().into()
}

fn path(path: &Path) -> Value {
    text(path.display())
}

fn span(duration: Duration) -> Value {
    text(Span(duration))
}

fn size(bytes: u64) -> Value {
    text(Size(bytes))
}

fn rate(bytes_per_second: u64) -> Value {
    text(Rate(Size(bytes_per_second)))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::super::NodeSettings;
    use super::*;

    const REQUIRED: &str = "name = 'n1'\ndata_dir = 'data'\n";

    fn effective(toml: &str) -> Value {
        let settings = NodeSettings::from_toml(&format!("{REQUIRED}{toml}"), Path::new("test.toml")).unwrap();
        json!(ResolvedConfig::resolve(settings).unwrap().effective_settings())
    }

    /// The valid keys after the TOML text `before`, taken from the parser's error for an unknown key.
    fn known_keys(before: &str) -> BTreeSet<String> {
        let error = NodeSettings::from_toml(&format!("{before}unknown = 1"), Path::new("test.toml")).unwrap_err();
        error.to_string().split('`').skip(3).step_by(2).map(str::to_owned).collect()
    }

    #[test]
    fn every_setting_is_reported() {
        let keys = |table: &Value| table.as_object().unwrap().keys().cloned().collect::<BTreeSet<_>>();
        let settings = effective("[[backup]]\nname = 'main'\nurl = 'file:///srv/archive'");
        let reported = keys(&settings);
        let known = known_keys("");
        let missing: Vec<_> = known.symmetric_difference(&reported).collect();
        assert!(missing.is_empty(), "list {missing:?} in src/config/effective.rs, and mask what is secret");
        // `direction` has only one possible value, so it is not reported.
        let direction = BTreeSet::from(["direction".to_owned()]);
        assert_eq!(keys(&settings["backup"][0]), &known_keys("[[backup]]\n") - &direction);
    }

    #[test]
    fn given_values_and_defaults_are_spelled_as_in_the_file() {
        let settings = effective("rtt = '80ms'\nhistory = '7d'\nscrub_interval = 'off'\naudit = 'read:a/'");
        for (key, value) in [
            ("rtt", json!("80ms")),
            ("history", json!("7days")),
            ("scrub_interval", json!("off")),
            ("audit", json!(["read:a/"])),
            ("write_time_target", json!("820ms")),
            ("catchup_limit", Value::Null),
            ("tls_cert", Value::Null),
        ] {
            assert_eq!(settings[key], value, "{key}");
        }
    }

    #[test]
    fn no_secret_is_reported() {
        let credentials = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&credentials, "aws_secret_access_key=hunter2\n").unwrap();
        let settings = effective(&format!(
            "encryption_key_from = 'command:vault read -token=hunter2'\n\
             jwt_keys = 'keys.json'\njwt_issuer = 'https://ada:hunter2@id'\njwt_audience = 'https://db?key=hunter2'\n\
             backup_declare_allow = ['options.endpoint=https://ada:hunter2@store']\n\
             [[sync]]\nname = 'hook'\nsink = 'https://hooks/hunter2?key=hunter2'\ndata = 'a/'\n\
             [[backup]]\nname = 'main'\nurl = 's3://bucket/prefix'\ncredentials_file = '{}'\n\
             options = {{ region = 'eu-1', endpoint = 'https://127.0.0.1:9', access_key_id = 'hunter2' }}",
            credentials.path().display()
        ));
        assert!(!settings.to_string().contains("hunter2"), "{settings}");
        assert_eq!(settings["sync"][0]["sink"], "https://hooks/***?***");
        let options = json!({
            "region": "eu-1", "endpoint": "https://127.0.0.1:9", "access_key_id": MASK, "aws_secret_access_key": MASK
        });
        assert_eq!(settings["backup"][0]["options"], options);
    }
}
