//! JSON types of `/v1/syncs`, and the validation of a sync's declaration.
//!
//! A declaration contains no secrets, only the paths of files that hold them.

use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::Invalid;
use super::kv::schema_of;
use crate::types::{BaseUrl, Brokers, Sink, SinkKind, redact_url};

/// A prefix that a sync replicates.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "SyncPartFields")]
pub struct SyncPart {
    /// The prefix at the origin; empty for all keys.
    pub from: String,
    /// The prefix that replaces it at the destination.
    pub into: String,
}

/// A prefix that a sync replicates.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct SyncPartFields {
    /// The prefix at the origin; empty for all keys.
    from: String,
    /// The prefix that replaces it at the destination; the same by default.
    into: Option<String>,
}

schema_of!(SyncPart, SyncPartFields, "SyncPart");

impl From<SyncPartFields> for SyncPart {
    fn from(SyncPartFields { from, into }: SyncPartFields) -> Self {
        Self { into: into.unwrap_or_else(|| from.clone()), from }
    }
}

/// The SASL mechanism for a Kafka broker.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum SaslMechanism {
    /// PLAIN; only over TLS.
    Plain,
    /// SCRAM-SHA-256.
    #[serde(rename = "scram-sha-256")]
    ScramSha256,
    /// SCRAM-SHA-512.
    #[default]
    #[serde(rename = "scram-sha-512")]
    ScramSha512,
}

/// The definition of a mirror of another cluster (`source`), or of a feed of changes (`sink`).
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SyncDeclaration {
    /// URLs of the nodes of the other cluster.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub source: Vec<String>,
    /// The receiver of changes: the URL of a webhook, `nats://HOST:PORT/SUBJECT` or
    /// `kafka://HOST:PORT,HOST:PORT/TOPIC`. Options can follow, as in `#tombstones,strict-dataref`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sink: Option<String>,
    /// The prefixes to sync.
    pub data: Vec<SyncPart>,
    /// Replicate periodically, at this interval in milliseconds, instead of continuously.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub period_ms: Option<u64>,
    /// Only for a source: the interval of full comparisons, in milliseconds; a day by default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub verify_ms: Option<u64>,
    /// Only for a sink: send only new changes, without the existing keys.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub changes_only: bool,
    /// Only for a sink: keep up to this many bytes of undelivered changes from compaction; by default a tenth of the
    /// disk. With 0, none are kept.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hold_bytes: Option<u64>,
    /// Only for a webhook: send up to this many events per request, as a JSON array; by default one request per event.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub batch: Option<u32>,
    /// Only for a webhook: a file with the secret that signs requests. Like all these files, it must exist on every
    /// node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secret_file: Option<String>,
    /// Only for a broker: the user name. The password is in `token_file`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    /// Only for Kafka: the SASL mechanism.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sasl: Option<SaslMechanism>,
    /// A file with the token that authenticates this cluster to the source or sink.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token_file: Option<String>,
    /// The CA certificates to trust, in PEM.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cacert_file: Option<String>,
    /// The client certificate, in PEM.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cert_file: Option<String>,
    /// Its key, in PEM.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cert_key_file: Option<String>,
}

/// The state of a sync.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum SyncState {
    /// Copying or sending the existing keys.
    Copying,
    /// Replicating or sending each change.
    Following,
    /// Comparing all keys with the source and repairing differences, or sending everything to a sink again.
    Verifying,
    /// Paused until it is resumed.
    Paused,
    /// Replicating the last changes; then the source becomes the mirror.
    Switching,
    /// A state that this program does not know; it comes from a newer server.
    #[serde(other)]
    Unknown,
}

/// The result of the last comparison.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ComparedInfo {
    /// When it ended, in milliseconds since the Unix epoch.
    pub at_unix_ms: u64,
    /// The source revision that was compared.
    pub revision: u64,
    /// How many keys needed no repair. This includes the keys that the first copy created.
    pub equal: u64,
    /// How many keys differed and were repaired.
    pub repaired: u64,
}

/// A sync and its status.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct SyncInfo {
    /// Its name.
    pub name: String,
    /// URLs of the nodes of the source; none if there is a sink.
    pub source: Vec<String>,
    /// The sink. Its query, and the path of a webhook, are shown as `***`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sink: Option<String>,
    /// The prefixes to sync.
    pub data: Vec<SyncPart>,
    /// Its state.
    pub state: SyncState,
    /// The id of the source cluster; `null` before the first contact.
    pub source_cluster_id: Option<u64>,
    /// The source revision up to which everything is replicated, or delivered to the sink.
    pub revision: u64,
    /// The newest revision of the source; `null` except on the leader.
    pub source_revision: Option<u64>,
    /// When the leader last heard from the source, in milliseconds since the Unix epoch. Later writes are not in the
    /// lag.
    #[serde(default)]
    pub source_seen_at_unix_ms: Option<u64>,
    /// The lag in milliseconds, 0 if caught up; only on the leader. `null` for a mirror that was caught up when it
    /// became stuck.
    #[serde(default)]
    pub behind_ms: Option<u64>,
    /// The approximate lag in bytes of keys and values; `null` whenever `behind_ms` is.
    #[serde(default)]
    pub behind_bytes: Option<u64>,
    /// The clusters whose data reaches this one through the source, as far as it knows; only on the leader.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub upstream: Vec<u64>,
    /// Why the sync makes no progress, if so; only on the leader.
    pub trouble: Option<String>,
    /// The result of the last comparison; `null` before the first has ended, and for a sink.
    pub compared: Option<ComparedInfo>,
}

impl SyncInfo {
    /// The `trouble` in the response to a promotion that could not restore all leases.
    pub(crate) const LEASES_NOT_RECORDED: &str = "the mirror had not recorded the leases of all its keys: keys that had \
        a lease at the source may not expire here, and held locks may be free; delete such keys, or put them again with a TTL";
}

/// All syncs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct SyncsReply {
    /// Sorted by name.
    pub syncs: Vec<SyncInfo>,
}

/// Whether the applications of a mirror's source could use this cluster after a switchover or a failover.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub(crate) struct StandbyReply {
    /// The copies on this cluster; `null` unless this mirror copies users.
    pub(crate) copied: Option<CopiedCounts>,
    /// Why applications would be locked out. Empty if they would not.
    pub(crate) warnings: Vec<StandbyWarningInfo>,
}

/// How many users, roles and tokens are copies of the source's.
#[derive(Debug, Clone, Copy, Serialize, Deserialize, ToSchema)]
pub(crate) struct CopiedCounts {
    /// Users and claim mappings.
    pub(crate) users: u64,
    /// Roles.
    pub(crate) roles: u64,
    /// Tokens.
    pub(crate) tokens: u64,
}

/// A reason why an application would be locked out.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub(crate) struct StandbyWarningInfo {
    /// A stable identifier, such as `standby_users_not_copied`.
    pub(crate) code: String,
    /// The problem, and how to fix it.
    pub(crate) text: String,
}

impl StandbyReply {
    /// Whether the mirror copies users, as a sentence.
    pub(crate) fn describe(&self, name: &str) -> String {
        match self.copied {
            Some(CopiedCounts { users, roles, tokens }) => {
                format!("the mirror {name} copies users (users: {users}, roles: {roles}, tokens: {tokens})")
            }
            None => format!("the mirror {name} does not copy users"),
        }
    }
}

/// The most events in one webhook request.
const BATCH_MAX: u32 = 1_000;

/// The allowed values of `period_ms` and `verify_ms`.
const PERIOD_MS: RangeInclusive<u64> = 1_000..=7 * 24 * 60 * 60 * 1_000;
const VERIFY_MS: RangeInclusive<u64> = 60_000..=10 * 365 * 24 * 60 * 60 * 1_000;

impl SyncDeclaration {
    /// The same declaration without the parts of its URLs that may be secret, for output.
    #[must_use]
    pub fn redacted(self) -> Self {
        let source = self.source.iter().map(|url| redact_url(url)).collect();
        Self { source, sink: self.sink.as_deref().map(Sink::redact), ..self }
    }

    /// Validates the declaration.
    pub(crate) fn check(&self) -> Result<(), Invalid> {
        if self.data.is_empty() {
            return Err(Invalid::request("`data` needs at least one entry, such as {\"from\": \"shop/\"}"));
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
                let least = allowed.start();
                let most = allowed.end();
                return Err(Invalid::request(format!("`{name}` must be {least} to {most}")));
            }
        }
        let sink = match (&self.sink, &self.source[..]) {
            (Some(sink), []) => sink.parse::<Sink>().map_err(|error| Invalid::request(format!("`sink`: {error}")))?,
            (None, [_, ..]) => return self.refuse(&SINK_ONLY, "it is only for a `sink`"),
            _ => return Err(Invalid::request("give either `source`, with at least one URL, or `sink`")),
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
            SinkKind::Webhook => self.refuse(&["verify_ms", "user", "sasl"], "it does not apply to a webhook"),
            SinkKind::Nats(_) => {
                self.refuse(&["verify_ms", "sasl", "batch", "secret_file"], "it does not apply to NATS")
            }
            SinkKind::Kafka(_) => self.refuse(&["verify_ms", "batch", "secret_file"], "it does not apply to Kafka"),
        }
    }

    /// Rejects settings that would have no effect.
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

/// The settings that only a feed has.
const SINK_ONLY: [&str; 6] = ["changes_only", "hold_bytes", "batch", "secret_file", "user", "sasl"];
