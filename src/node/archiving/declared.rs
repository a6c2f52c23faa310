//! Backup targets that are declared to the cluster through the API of any node.
//!
//! Declarations are part of the replicated state. Every member archives to the target, or is ready to, once it has
//! applied the admin request, and after each restart. A declaration names the cluster in which it was made. A cluster
//! created from the same state by a restore, a recovery or a drill does not archive to it, because the old cluster may
//! still be running.
//!
//! The store is tested before it is declared. Concurrent requests for one name are serialized by `state`. If concurrent
//! requests declare one store twice, every node uses the target whose name sorts first and reports the other as idle. A
//! declaration contains no secrets. `config` supplies the parser for target settings ([`DeclarationParser`]).

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::plaintext::{self, MemberSettings};
use super::status_exchange;
use super::target::{self, BackupTarget};
use super::verdict::{ADVICE, Refusal, Verdict};
use super::{Archiving, BackupError, BackupTargetStatus};
use crate::backup::format::catalogue::Catalogue;
use crate::backup::format::layout::{cluster_name, cluster_of};
use crate::backup::format::protection::Protection;
use crate::backup::settings::TargetSettings;
use crate::backup::store::address::normal;
use crate::backup::store::probe::ProbeResult;
use crate::backup::store::probe::{self, SKEW_MILLIS_MAX};
use crate::backup::store::target::redacted;
use crate::clock::{self, Instant};
use crate::node::kv::submit::Submitter;
use crate::node::request::WriteError;
use crate::state::command::Operation;
use crate::state::{TargetChange, Targets};

/// The newest format of a declaration.
const FORMAT: u32 = 1;

/// A setting that is stored beside the block. Release 0.4.0 ignores it there, but rejects a block that has it.
const PLAINTEXT: &str = "plaintext";

/// The time limit for testing a store.
const PROBE_TIMEOUT: Duration = Duration::from_secs(20);

/// The part of a request's deadline that is reserved for committing the change.
const COMMIT_RESERVE: Duration = Duration::from_secs(1);

/// How long this node waits to apply a committed change. After that it responds anyway.
const APPLY_TIMEOUT: Duration = Duration::from_secs(2);

/// Parses the JSON form of a `[[backup]]` block.
#[derive(Debug, Clone)]
pub struct DeclarationParser {
    /// The parser. Its arguments are the block and [`Self::allow`].
    pub read: fn(&str, &[String]) -> Result<TargetSettings, String>,
    /// The files, variables and hosts that a declaration may refer to (`backup_declare_allow`).
    pub allow: Vec<String>,
}

impl DeclarationParser {
    /// Parses a declaration as it is stored in the replicated state.
    pub(crate) fn parse_stored(&self, declaration: &[u8]) -> Result<TargetSettings, String> {
        self.settings(&Declaration::decode(declaration)?.json())
    }

    fn settings(&self, block: &str) -> Result<TargetSettings, String> {
        (self.read)(block, &self.allow)
    }
}

impl Default for DeclarationParser {
    /// Rejects every declaration, so the node archives only to the targets in its configuration.
    fn default() -> Self {
        Self {
            read: |_, _| Err("this node accepts backup targets only from its configuration".to_owned()),
            allow: Vec::new(),
        }
    }
}

impl PartialEq for DeclarationParser {
    /// The parser function is not a setting, so it is not compared.
    fn eq(&self, other: &Self) -> bool {
        self.allow == other.allow
    }
}

impl Eq for DeclarationParser {}

/// Where a backup target comes from.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum BackupOrigin {
    /// The target is in the configuration of one or more nodes.
    #[default]
    Config,
    /// The target was declared through the API.
    Api,
}

/// A change to the declared backup targets.
#[derive(Debug, Clone, PartialEq)]
pub enum BackupChange {
    /// Declares a target.
    Add(Map<String, Value>),
    /// Changes a target. The given fields replace the existing ones, and `null` removes a field.
    Update(String, Map<String, Value>),
    /// Removes a target. Its archive is not deleted.
    Remove(String),
}

/// The options of a [`BackupChange`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct BackupChangeOptions {
    /// Run all checks, but change nothing.
    pub dry_run: bool,
    /// Make the change even if the store is unusable.
    pub force: bool,
}

/// The result of adding, updating or removing a backup target.
#[derive(Debug, Clone, PartialEq)]
pub struct BackupChangeResult {
    /// The name of the target.
    pub name: String,
    /// The declaration as JSON; `None` after a removal.
    pub declared: Option<String>,
    /// The result of testing the store, if it was tested and is usable.
    pub tried: Option<ProbeResult>,
    /// Warnings for the operator.
    pub warnings: Vec<String>,
}

/// A declaration as it is stored in the replicated state.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
struct Declaration {
    format: u32,
    /// The cluster in which the target was declared, spelled like its folder in the archive.
    cluster: String,
    block: Map<String, Value>,
    /// The block's [`PLAINTEXT`], only while the declaration is encoded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    plaintext: Option<Value>,
}

impl Declaration {
    fn encode(&self) -> Bytes {
        let mut stored = self.clone();
        stored.plaintext = stored.block.remove(PLAINTEXT);
        Bytes::from(serde_json::to_vec(&stored).expect("plain data into a growing vector can't fail"))
    }

    fn decode(bytes: &[u8]) -> Result<Self, String> {
        #[derive(Deserialize)]
        struct FormatHeader {
            format: u32,
        }
        let malformed = |error: serde_json::Error| format!("the declaration cannot be read: {error}");
        let FormatHeader { format } = serde_json::from_slice(bytes).map_err(malformed)?;
        if format > FORMAT {
            return Err(format!(
                "the declaration has format {format}, but this node reads only up to {FORMAT}; a newer version of Quorate wrote it"
            ));
        }
        let mut declaration: Self = serde_json::from_slice(bytes).map_err(malformed)?;
        declaration.block.extend(declaration.plaintext.take().map(|value| (PLAINTEXT.to_owned(), value)));
        Ok(declaration)
    }

    fn json(&self) -> String {
        Value::Object(self.block.clone()).to_string()
    }
}

/// Why this node does not archive to a declared target.
#[derive(Debug, Clone, thiserror::Error)]
pub(super) enum IdleReason {
    #[error(
        "archiving is suspended: the target was declared in cluster {0}, from which this cluster was restored or recovered, and \
         which may still be running"
    )]
    Suspended(String),
    #[error("this node cannot use the declared target: {0}")]
    Unreadable(String),
    #[error("backup target {0} in this node's configuration has the same name or store, and takes precedence")]
    Shadowed(String),
    #[error("backup target {0} was declared for the same store at the same time, and takes precedence")]
    SameStore(String),
}

/// A declared target that this node does not archive to.
#[derive(Debug, Clone)]
pub(super) struct IdleTarget {
    pub(super) why: IdleReason,
    status: Box<BackupTargetStatus>,
}

impl Archiving {
    /// Applies the current declarations: starts archiving to new targets, and stops archiving to removed ones.
    pub(super) fn apply_declarations(&self) {
        let mut applied_declarations = self.0.applied_declarations.lock();
        let declarations: Targets = self.0.peers.raft.targets().borrow().clone();
        if applied_declarations.as_ref() == Some(&declarations) {
            return;
        }
        let before = self.list();
        let mut targets = self.0.configured.clone();
        let mut idle = std::collections::BTreeMap::new();
        for (name, declaration) in declarations.iter() {
            match self.read(name, declaration, &targets[self.0.configured.len()..]) {
                Ok(settings) => {
                    let same = before.iter().find(|target| target.declared.as_ref() == Some(declaration));
                    let new =
                        || Arc::new(BackupTarget::declared(settings, self.0.exposure.of(name), declaration.clone()));
                    targets.push(same.map_or_else(new, Arc::clone));
                }
                Err(one) => {
                    idle.insert(name.to_owned(), one);
                }
            }
        }
        for gone in before.iter().filter(|target| !targets.iter().any(|other| Arc::ptr_eq(target, other))) {
            gone.active.send_replace(false);
        }
        *self.0.idle.lock() = idle;
        self.0.targets.send_replace(Arc::new(targets));
        *applied_declarations = Some(declarations);
    }

    /// Parses a declaration, or returns why this node can't use it. `earlier` holds the declared targets whose names
    /// sort before this one. If two were declared concurrently for one store, every node uses the first.
    fn read(
        &self,
        name: &str,
        declaration: &[u8],
        earlier: &[Arc<BackupTarget>],
    ) -> Result<TargetSettings, IdleTarget> {
        let idle = |why: IdleReason, status: BackupTargetStatus| {
            let name = name.to_owned();
            let origin = BackupOrigin::Api;
            let idle = Some(why.to_string());
            IdleTarget { why, status: Box::new(BackupTargetStatus { name, origin, idle, ..status }) }
        };
        let declaration = Declaration::decode(declaration)
            .map_err(|error| idle(IdleReason::Unreadable(error), BackupTargetStatus::default()))?;
        let json = declaration.json();
        let settings = self.0.declare.settings(&json);
        let mut status = BackupTargetStatus { declared: Some(json), ..BackupTargetStatus::default() };
        let settings = settings.map_err(|error| idle(IdleReason::Unreadable(error), status.clone()))?;
        let same = |target: &&Arc<BackupTarget>| target.settings.name == name || target.is_at(&settings.url);
        let why = if cluster_of(&declaration.cluster) != Some(self.0.peers.cluster) {
            IdleReason::Suspended(declaration.cluster)
        } else if settings.name != name {
            IdleReason::Unreadable(format!("the declaration is for a target named {}", settings.name))
        } else if let Some(other) = self.0.configured.iter().find(same) {
            IdleReason::Shadowed(other.settings.name.clone())
        } else if let Some(other) = earlier.iter().find(same) {
            IdleReason::SameStore(other.settings.name.clone())
        } else {
            return Ok(settings);
        };
        status.url = redacted(&settings.url);
        status.encrypted = !settings.recipients.is_empty();
        status.durable = settings.durable;
        Err(idle(why, status))
    }

    /// The names of the targets that a recovery or a restore has suspended.
    pub(in crate::node) fn suspended_targets(&self) -> Vec<String> {
        let idle = self.0.idle.lock();
        idle.iter()
            .filter(|(_, idle)| matches!(idle.why, IdleReason::Suspended(_)))
            .map(|(name, _)| name.clone())
            .collect()
    }

    /// Sets the origin in the statuses of declared targets, and appends a status for each idle target.
    pub(super) fn add_origins(&self, all: &mut Vec<BackupTargetStatus>) {
        for target in self.list().iter() {
            let Some(declaration) = &target.declared else { continue };
            let same =
                |status: &&mut BackupTargetStatus| status.name == target.settings.name && target.is_at(&status.url);
            if let Some(status) = all.iter_mut().find(same) {
                status.origin = BackupOrigin::Api;
                status.declared = Declaration::decode(declaration).ok().map(|declaration| declaration.json());
            }
        }
        all.extend(self.0.idle.lock().values().map(|idle| BackupTargetStatus::clone(&idle.status)));
    }

    /// The command for a change, and the resulting declaration.
    fn command(&self, change: BackupChange) -> Result<(TargetChange, Option<Declaration>), BackupError> {
        let declarations = self.0.peers.raft.targets().borrow().clone();
        let of_this_cluster =
            |block| Declaration { format: FORMAT, cluster: cluster_name(self.0.peers.cluster), block, plaintext: None };
        let (command, declaration) = match change {
            BackupChange::Add(block) => {
                let name = block.get("name").and_then(Value::as_str).unwrap_or_default().to_owned();
                let declaration = of_this_cluster(block);
                (TargetChange::Add { name, declaration: declaration.encode() }, Some(declaration))
            }
            BackupChange::Update(name, patch) => {
                let was = declarations.get(&name).cloned().ok_or_else(|| self.not_declared(&name))?;
                let mut block = Declaration::decode(&was).map_err(BackupError::Conflict)?.block;
                if patch.get("recipients").and_then(Value::as_array).is_some_and(|keys| !keys.is_empty()) {
                    block.remove(PLAINTEXT);
                }
                merge(&mut block, patch);
                if block.get("name").and_then(Value::as_str) != Some(&name) {
                    let reason = "a backup target cannot be renamed; remove it and declare it again".to_owned();
                    return Err(BackupError::Invalid(reason));
                }
                let declaration = of_this_cluster(block);
                (TargetChange::Replace { name, was, declaration: declaration.encode() }, Some(declaration))
            }
            BackupChange::Remove(name) if declarations.get(&name).is_none() => return Err(self.not_declared(&name)),
            BackupChange::Remove(name) => (TargetChange::Remove { name }, None),
        };
        // Checked here so that it fails before the store is tested, and in a dry run too.
        declarations.check(&command).map_err(WriteError::Rejected)?;
        Ok((command, declaration))
    }

    fn not_declared(&self, name: &str) -> BackupError {
        let targets = self.target_statuses();
        if targets.iter().any(|target| target.name == name) {
            let reason =
                format!("backup target {name} is defined in the configuration of one or more nodes; change it there");
            return BackupError::Conflict(reason);
        }
        let known: Vec<_> = targets.iter().map(|target| target.name.as_str()).collect();
        let known = if known.is_empty() { "none".to_owned() } else { known.join(", ") };
        BackupError::Unknown { name: name.to_owned(), known }
    }

    /// Rejects a target that has the name or the store of another one.
    fn check_others(&self, settings: &TargetSettings) -> Result<(), BackupError> {
        let same_store = |url: &str| normal(url) == normal(&settings.url);
        for other in self.target_statuses() {
            let named = other.name == settings.name;
            if named && other.origin == BackupOrigin::Config {
                return Err(BackupError::Conflict(format!(
                    "the configuration of a node already has a backup target named {}; choose another name",
                    other.name
                )));
            }
            if !named && same_store(&other.url) {
                return Err(BackupError::Conflict(format!(
                    "backup target {} already uses the same store; give each target its own store",
                    other.name
                )));
            }
        }
        Ok(())
    }
}

/// Tests a store as an archiver does. An empty location is initialized as a repository.
async fn probe_store(
    archiving: &Archiving,
    settings: &TargetSettings,
    deadline: Instant,
) -> Result<ProbeResult, String> {
    let begun = clock::now();
    let trying = async {
        let options = target::options(settings).await?;
        let repository = target::open(&archiving.0.stores, settings, options).await?;
        archiving.0.directories.check(&repository).await?;
        probe::probe(&repository).await.map_err(|error| error.to_string())
    };
    let late = || {
        let seconds = begun.elapsed().as_secs_f32();
        format!(
            "testing {} timed out after {seconds:.1} s; check that the object store, or the disk mounted at that path, responds",
            settings.url
        )
    };
    tokio::time::timeout(time_for_store(deadline), trying).await.map_err(|_| late())?
}

/// Whether the target's archive is encrypted; `None` if it can't be read in time.
async fn read_protection(archiving: &Archiving, settings: &TargetSettings, deadline: Instant) -> Option<Protection> {
    let reading = async {
        let options = target::options(settings).await.ok()?;
        let repository = target::open(&archiving.0.stores, settings, options).await.ok()?;
        let chain = Catalogue::read(&repository, archiving.0.peers.cluster).await.ok()?;
        Protection::inherited(&repository, &chain, archiving.0.data.parent).await.ok()
    };
    tokio::time::timeout(time_for_store(deadline), Box::pin(reading)).await.ok().flatten()
}

fn time_for_store(deadline: Instant) -> Duration {
    PROBE_TIMEOUT.min(deadline.saturating_duration_since(clock::now()).saturating_sub(COMMIT_RESERVE))
}

/// Rejects a target that is plaintext by omission, if the members would stay out of it or if it had recipients.
/// `found` is `None` if the archive could not be read.
fn check_plaintext(
    archiving: &Archiving,
    settings: &TargetSettings,
    found: Option<Protection>,
) -> Result<(), BackupError> {
    let before = archiving.0.peers.raft.targets().borrow().get(&settings.name).cloned();
    let before = before.and_then(|declaration| archiving.0.declare.parse_stored(&declaration).ok());
    // An outage of the store must not prevent other changes to an existing target.
    let is_same_store = before.as_ref().is_some_and(|before| normal(&before.url) == normal(&settings.url));
    let archive = found.or((!is_same_store).then_some(Protection::NoArchive));
    let reason = match plaintext::decide(archive, archiving.0.data.is_encrypted, MemberSettings::default()) {
        _ if before.is_some_and(|before| !before.recipients.is_empty()) => Refusal::RecipientsRemoved,
        Verdict::Refused(reason) => reason,
        Verdict::Undecided | Verdict::Allowed | Verdict::Tolerated => return Ok(()),
    };
    Err(BackupError::Conflict(format!("backup target {} is not saved: {reason}; {ADVICE}", settings.name)))
}

/// The warnings for the operator about an accepted target.
fn warnings(settings: &TargetSettings, probed: Option<&ProbeResult>) -> Vec<String> {
    let mut warnings = Vec::new();
    if settings.recipients.is_empty() {
        warnings.push(
            "objects are NOT encrypted: anyone who can read the store can read all data; set recipients".to_owned(),
        );
    }
    let Some(probed) = probed else { return warnings };
    if probed.can_delete == Some(false) && settings.care.keep.is_some() {
        warnings.push("the credentials do not allow deleting objects, so nothing can be pruned".to_owned());
    }
    if let Some(skew) = probed.skew_millis.filter(|skew| skew.unsigned_abs() > SKEW_MILLIS_MAX) {
        let reason = format!("the clocks of the store and of this node differ by {} s; synchronize them", skew / 1_000);
        warnings.push(reason);
    }
    warnings
}

/// Applies a JSON merge patch (RFC 7396).
fn merge(object: &mut Map<String, Value>, patch: Map<String, Value>) {
    for (name, value) in patch {
        match (value, object.get_mut(&name)) {
            (Value::Null, _) => drop(object.remove(&name)),
            (Value::Object(inner), Some(Value::Object(below))) => merge(below, inner),
            (Value::Object(inner), _) => {
                let mut below = Map::new();
                merge(&mut below, inner);
                object.insert(name, Value::Object(below));
            }
            (value, _) => drop(object.insert(name, value)),
        }
    }
}

impl Archiving {
    /// Adds, changes or removes a declared backup target, and waits until this node has applied that.
    pub(in crate::node) async fn change_targets(
        &self,
        submitter: &Submitter,
        change: BackupChange,
        options: BackupChangeOptions,
        deadline: Instant,
    ) -> Result<BackupChangeResult, BackupError> {
        // Learn the targets in the peers' configurations.
        status_exchange::poll_peers(self).await;
        // Catch up with declarations that were just made through another node.
        self.0.peers.raft.read_barrier(deadline).await.map_err(|error| BackupError::NotReady(error.to_string()))?;
        let (command, declaration) = self.command(change)?;
        let mut changed = BackupChangeResult {
            name: command.name().to_owned(),
            declared: declaration.as_ref().map(Declaration::json),
            tried: None,
            warnings: Vec::new(),
        };
        if let Some(json) = &changed.declared {
            let settings = self.0.declare.settings(json).map_err(BackupError::Invalid)?;
            self.check_others(&settings)?;
            match probe_store(self, &settings, deadline).await {
                Ok(tried) => changed.tried = Some(tried),
                Err(why) if !options.force => return Err(BackupError::Unusable(why)),
                Err(why) => changed.warnings.push(format!("this node cannot use the store at present: {why}")),
            }
            if settings.is_plaintext_by_omission() {
                let is_usable = changed.tried.is_some();
                let found = if is_usable { read_protection(self, &settings, deadline).await } else { None };
                check_plaintext(self, &settings, found)?;
            }
            changed.warnings.extend(warnings(&settings, changed.tried.as_ref()));
        }
        if !options.dry_run {
            submitter.command(Operation::Target(command), deadline).await?;
            // The next request to this node should see the change.
            let _ = self.0.peers.raft.read_barrier(deadline.min(clock::now() + APPLY_TIMEOUT)).await;
            self.apply_declarations();
            if let Some(IdleTarget { why: why @ IdleReason::SameStore(_), .. }) = self.0.idle.lock().get(&changed.name)
            {
                changed.warnings.push(format!("{why}; remove this target"));
            }
            tracing::info!(
                backup = changed.name,
                declared = changed.declared.is_some(),
                "declared backup targets changed"
            );
        }
        Ok(changed)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::types::ClusterId;

    #[test]
    fn a_merge_patch_replaces_given_fields_and_removes_null_fields() {
        let object = |value: Value| if let Value::Object(object) = value { object } else { Map::new() };
        let mut block = object(json!({"name": "a", "full": "x", "keep": {"hourly": 1, "daily": 2}, "durable": true}));
        merge(&mut block, object(json!({"full": null, "keep": {"daily": 3, "weekly": 4}, "options": {"region": "y"}})));
        let expected = json!({"name": "a", "keep": {"hourly": 1, "daily": 3, "weekly": 4}, "durable": true, "options": {"region": "y"}});
        assert_eq!(Value::Object(block), expected);
    }

    #[test]
    fn plaintext_is_stored_beside_the_block_where_release_0_4_0_ignores_it() {
        let bytes = br#"{"format":1,"cluster":"0000000000000007","block":{"name":"main"},"plaintext":true}"#;
        let declaration = Declaration::decode(bytes).unwrap();
        assert_eq!(Value::Object(declaration.block.clone()), json!({"name": "main", "plaintext": true}));
        assert_eq!(&declaration.encode()[..], bytes);
    }

    #[test]
    fn the_declaration_format_is_stable_and_a_newer_format_is_reported() {
        let block = Map::from_iter([("name".to_owned(), json!("main"))]);
        let declaration = Declaration { format: 1, cluster: cluster_name(ClusterId::new(7)), block, plaintext: None };
        let bytes = br#"{"format":1,"cluster":"0000000000000007","block":{"name":"main"}}"#;
        assert_eq!(&declaration.encode()[..], bytes);
        assert_eq!(Declaration::decode(bytes), Ok(declaration));
        let newer = Declaration::decode(br#"{"format":2,"places":[]}"#).unwrap_err();
        assert!(newer.contains("format 2") && newer.contains("newer version"), "{newer}");
        assert!(Declaration::decode(b"\xFF").unwrap_err().contains("cannot be read"));
    }
}
