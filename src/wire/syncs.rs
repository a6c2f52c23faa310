//! JSON types of `/v1/syncs`, and the validation of a sync's declaration.
//!
//! A declaration contains no secrets, only the paths of files that hold them.

use std::borrow::Cow;
use std::ops::RangeInclusive;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use utoipa::openapi::{RefOr, Schema};
use utoipa::{PartialSchema, ToSchema};

use super::Invalid;
use super::kv::schema_of;
use crate::state::MirrorChange;
use crate::types::{BaseUrl, Brokers, Name, Sink, SinkKind, redact_url};

/// Keys that are kept in step.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "SyncPartFields")]
pub struct SyncPart {
    /// What they begin with where they come from; empty for all keys.
    pub from: String,
    /// What takes its place where they go.
    pub into: String,
}

/// Keys that are kept in step.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct SyncPartFields {
    /// What they begin with where they come from; empty for all keys.
    from: String,
    /// What takes its place where they go; the same if it is not given.
    into: Option<String>,
}

schema_of!(SyncPart, SyncPartFields, "SyncPart");

impl From<SyncPartFields> for SyncPart {
    fn from(SyncPartFields { from, into }: SyncPartFields) -> Self {
        Self { into: into.unwrap_or_else(|| from.clone()), from }
    }
}

/// How a broker of Kafka is shown the password of a user.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum SaslMechanism {
    /// As it is; over TLS only.
    Plain,
    /// By a proof of it, with SHA-256.
    #[serde(rename = "scram-sha-256")]
    ScramSha256,
    /// By a proof of it, with SHA-512.
    #[default]
    #[serde(rename = "scram-sha-512")]
    ScramSha512,
}

/// Data that is to stand here as it does in another cluster (`source`), or changes that others are to be told of (`sink`).
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SyncDeclaration {
    /// URLs of the nodes of the other cluster.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub source: Vec<String>,
    /// Who is told of changes: the URL of a webhook, `nats://HOST:PORT/SUBJECT` or `kafka://HOST:PORT,HOST:PORT/TOPIC`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sink: Option<String>,
    /// Which keys.
    pub data: Vec<SyncPart>,
    /// Do it again and again, with so many milliseconds between, instead of at once with each change.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub period_ms: Option<u64>,
    /// Only for a source: compare everything once in so many milliseconds; a day if it is not given.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub verify_ms: Option<u64>,
    /// Only for a sink: tell what changes from now on, and not first what is there.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub changes_only: bool,
    /// Only for a sink: while it is away, keep history for it that would be given up, and at most so many bytes of changes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hold_bytes: Option<u64>,
    /// Only for a webhook: up to so many events in a request, as a JSON array; without it each has a request of its own.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub batch: Option<u32>,
    /// Only for a webhook: file with the secret that requests are signed with. It has to stand on each node here, as all of these
    /// files.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secret_file: Option<String>,
    /// Only for a broker: as whom this cluster is known there. The password stands in `token_file`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    /// Only for Kafka: how the password is shown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sasl: Option<SaslMechanism>,
    /// File with the token by which this cluster is known there.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token_file: Option<String>,
    /// Certificates of the authorities to trust there, in PEM.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cacert_file: Option<String>,
    /// Certificate to show there, in PEM.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cert_file: Option<String>,
    /// Its key, in PEM.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cert_key_file: Option<String>,
}

/// What a sync does.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum SyncState {
    /// It brings over what there was, or tells of it.
    Copying,
    /// It brings over each change, or tells of it.
    Following,
    /// It compares all that stands here with the source, and mends what differs; or tells a sink of everything once more.
    Verifying,
    /// It waits to be told to go on.
    Paused,
    /// It brings over the last changes; then the source becomes the mirror.
    Switching,
    /// A state that this program does not know; it comes from a newer server.
    #[serde(other)]
    Unknown,
}

/// What the last comparison has found.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ComparedInfo {
    /// When it ended, in milliseconds since the Unix epoch.
    pub at_unix_ms: u64,
    /// The revision of the source that it was about.
    pub revision: u64,
    /// How many keys were the same.
    pub equal: u64,
    /// How many were not, and are since.
    pub repaired: u64,
}

/// A sync and how it stands.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct SyncInfo {
    /// Its name.
    pub name: String,
    /// URLs of the nodes of the source; none if there is a sink.
    pub source: Vec<String>,
    /// The sink. Its query, and the path of a webhook, are shown as `***`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sink: Option<String>,
    /// Which keys.
    pub data: Vec<SyncPart>,
    /// What it does.
    pub state: SyncState,
    /// The cluster that the data is of; `null` before the first look.
    pub source_cluster_id: Option<u64>,
    /// Up to which revision of the source everything is here, or the sink was told of everything.
    pub revision: u64,
    /// The newest revision of that cluster; only the leader knows it, all others say `null`.
    pub source_revision: Option<u64>,
    /// When the leader last heard of that cluster, in milliseconds since the Unix epoch. What was written there since is in no figure.
    #[serde(default)]
    pub source_seen_at_unix_ms: Option<u64>,
    /// For how many milliseconds something has been missing, 0 if nothing is; known to the leader, too.
    #[serde(default)]
    pub behind_ms: Option<u64>,
    /// About how many bytes of keys and values that is.
    #[serde(default)]
    pub behind_bytes: Option<u64>,
    /// Clusters whose data comes by way of the source, as far as it knows; known to the leader, too.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub upstream: Vec<u64>,
    /// Why it does not come further, if so; known to the leader, too.
    pub trouble: Option<String>,
    /// What the last comparison has found; `null` before the first has ended, and for a sink.
    pub compared: Option<ComparedInfo>,
}

/// All syncs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct SyncsReply {
    /// By name.
    pub syncs: Vec<SyncInfo>,
}

/// The most events that a webhook can be sent at once.
const BATCH_MAX: u32 = 1_000;

/// Between two times that a sync with a period does something, or that a mirror compares everything.
const PERIOD_MS: RangeInclusive<u64> = 1_000..=7 * 24 * 60 * 60 * 1_000;
const VERIFY_MS: RangeInclusive<u64> = 60_000..=10 * 365 * 24 * 60 * 60 * 1_000;

impl SyncDeclaration {
    /// The same declaration without the parts of its URLs that may be secret, for output.
    #[must_use]
    pub fn redacted(self) -> Self {
        let source = self.source.iter().map(|url| redact_url(url)).collect();
        Self { source, sink: self.sink.as_deref().map(Sink::redact), ..self }
    }

    /// The command that declares this.
    ///
    /// # Errors
    /// What could never work.
    pub fn add(&self, name: &Name, is_paused: bool, overwrites: bool) -> Result<MirrorChange, Invalid> {
        let (declaration, prefixes) = self.declared()?;
        Ok(MirrorChange::Add { name: name.to_string(), declaration, prefixes, is_paused, overwrites })
    }

    /// The command that has a sync that stands already be as this says, for the same keys here.
    ///
    /// # Errors
    /// What could never work.
    pub fn replace(&self, name: &Name) -> Result<MirrorChange, Invalid> {
        let (declaration, prefixes) = self.declared()?;
        Ok(MirrorChange::Declare { name: name.to_string(), declaration, prefixes })
    }

    /// What stands in the state, and which keys are written here: none for a sink.
    fn declared(&self) -> Result<(Bytes, Vec<Bytes>), Invalid> {
        self.check()?;
        let declaration = serde_json::to_vec(self).map_err(|error| Invalid::request(error.to_string()))?;
        let written = self.data.iter().filter(|_| self.sink.is_none()).map(|part| Bytes::from(part.into.clone()));
        Ok((declaration.into(), written.collect()))
    }

    fn check(&self) -> Result<(), Invalid> {
        if self.data.is_empty() {
            return Err(Invalid::request("`data` needs an entry at least, such as {\"from\": \"shop/\"}"));
        }
        for url in &self.source {
            if redact_url(url) != *url {
                let remedy = "put the token in a file, and name it in `token_file`";
                return Err(Invalid::request(format!(
                    "`source`: '{}' has credentials or a query; {remedy}",
                    redact_url(url)
                )));
            }
            url.parse::<BaseUrl>().map_err(|error| Invalid::request(format!("`source`: {error}")))?;
        }
        if self.cert_file.is_some() != self.cert_key_file.is_some() {
            return Err(Invalid::request("`cert_file` and `cert_key_file` go together; give both"));
        }
        for (name, value, allowed) in
            [("period_ms", self.period_ms, PERIOD_MS), ("verify_ms", self.verify_ms, VERIFY_MS)]
        {
            if value.is_some_and(|value| !allowed.contains(&value)) {
                let (least, most) = (allowed.start(), allowed.end());
                return Err(Invalid::request(format!("`{name}` must be {least} to {most}")));
            }
        }
        let sink = match (&self.sink, &self.source[..]) {
            (Some(sink), []) => sink.parse::<Sink>().map_err(|error| Invalid::request(format!("`sink`: {error}")))?,
            (None, [_, ..]) => return self.refuse(&SINK_ONLY, "it is only for a `sink`"),
            _ => return Err(Invalid::request("give either `source`, with an entry at least, or `sink`")),
        };
        if self.user.is_some() && self.token_file.is_none() {
            return Err(Invalid::request("`user` needs the password in `token_file`"));
        }
        if self.batch.is_some_and(|batch| !(1..=BATCH_MAX).contains(&batch)) {
            return Err(Invalid::request(format!("`batch` must be 1 to {BATCH_MAX}")));
        }
        if let SinkKind::Kafka(Brokers { is_encrypted: false, .. }) = sink.kind()
            && self.sasl == Some(SaslMechanism::Plain)
        {
            return Err(Invalid::request("`sasl` plain would send the password in plaintext; use kafka+tls://"));
        }
        match sink.kind() {
            SinkKind::Webhook => self.refuse(&["verify_ms", "user", "sasl"], "a webhook takes none"),
            SinkKind::Nats(_) => self.refuse(&["verify_ms", "sasl", "batch", "secret_file"], "NATS takes none"),
            SinkKind::Kafka(_) => self.refuse(&["verify_ms", "batch", "secret_file"], "Kafka takes none"),
        }
    }

    /// Refuses settings that mean nothing here: whoever gave them expects something.
    fn refuse(&self, settings: &[&str], why: &str) -> Result<(), Invalid> {
        let given = [
            ("verify_ms", self.verify_ms.is_some()),
            ("changes_only", self.changes_only),
            ("hold_bytes", self.hold_bytes.is_some()),
            ("batch", self.batch.is_some()),
            ("secret_file", self.secret_file.is_some()),
            ("user", self.user.is_some()),
            ("sasl", self.sasl.is_some()),
        ];
        match given.iter().find(|(name, is_given)| *is_given && settings.contains(name)) {
            Some((name, _)) => Err(Invalid::request(format!("`{name}` can't be given here: {why}"))),
            None => Ok(()),
        }
    }
}

/// What only a sink can have.
const SINK_ONLY: [&str; 6] = ["changes_only", "hold_bytes", "batch", "secret_file", "user", "sasl"];

#[cfg(test)]
mod tests {
    use super::*;

    fn check(json: serde_json::Value) -> Result<MirrorChange, String> {
        let declaration: SyncDeclaration = serde_json::from_value(json).map_err(|error| error.to_string())?;
        declaration.add(&"s".parse().unwrap(), false, false).map_err(|invalid| invalid.detail)
    }

    #[test]
    fn a_mirror_has_the_keys_that_it_writes_and_a_feed_none() {
        let data = serde_json::json!([{ "from": "a/" }, { "from": "b/", "into": "c/" }]);
        let prefixes = |json| match check(json) {
            Ok(MirrorChange::Add { prefixes, .. }) => prefixes,
            other => panic!("{other:?}"),
        };
        let mirror = serde_json::json!({ "source": ["http://a:1"], "data": data });
        assert_eq!(prefixes(mirror), [Bytes::from("a/"), Bytes::from("c/")]);
        assert!(prefixes(serde_json::json!({ "sink": "https://a/b", "data": data })).is_empty());
    }

    #[test]
    fn what_means_nothing_is_refused_by_its_name() {
        let data = serde_json::json!([{ "from": "a/" }]);
        let (source, webhook) = (serde_json::json!(["http://a:1"]), "https://a/b");
        for (json, why) in [
            (serde_json::json!({ "data": data }), "either `source`"),
            (serde_json::json!({ "data": data, "source": source, "sink": webhook }), "either `source`"),
            (serde_json::json!({ "data": [], "sink": webhook }), "`data`"),
            (serde_json::json!({ "data": data, "sink": "ftp://a" }), "`sink`"),
            (serde_json::json!({ "data": data, "source": source, "changes_only": true }), "`changes_only`"),
            (serde_json::json!({ "data": data, "source": source, "period_ms": 1 }), "`period_ms`"),
            (serde_json::json!({ "data": data, "source": source, "verify_ms": 1 }), "`verify_ms`"),
            (serde_json::json!({ "data": data, "sink": webhook, "verify_ms": 100_000 }), "`verify_ms`"),
            (serde_json::json!({ "data": data, "sink": webhook, "batch": 0 }), "`batch`"),
            (serde_json::json!({ "data": data, "sink": webhook, "sasl": "plain" }), "`sasl`"),
            (serde_json::json!({ "data": data, "sink": "nats://a/b", "batch": 5 }), "`batch`"),
            (serde_json::json!({ "data": data, "sink": "kafka://a/b", "secret_file": "s" }), "`secret_file`"),
            (serde_json::json!({ "data": data, "sink": "kafka://a/b", "user": "u" }), "`user`"),
            (serde_json::json!({ "data": data, "sink": "kafka://a/b", "sasl": "other" }), "scram-sha-512"),
            (serde_json::json!({ "data": data, "sink": "kafka://a/b", "sasl": "plain" }), "in plaintext"),
            (serde_json::json!({ "data": data, "sink": webhook, "other": 1 }), "unknown field `other`"),
        ] {
            let error = check(json.clone()).unwrap_err();
            assert!(error.contains(why), "{json}: {error}");
        }
    }
}
