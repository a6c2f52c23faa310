//! `init`: writes the folders of a secure cluster, and keeps them right for the rest of its life.
//!
//! The operator's folder is the source of all settings and CAs, and `folders` derives the nodes' folders from it. On a
//! node, `install.sh` applies a folder. This file has the options, and is the only one here that prints.

mod cluster;
mod create;
mod document;
mod files;
mod folders;
mod node;
mod probe;
mod remote;
mod rotation;
mod steps;
mod stores;
#[cfg(test)]
mod tests;

use std::path::{Path, PathBuf};
use std::time::Duration;

use serde_json::json;

use self::cluster::Cluster;
use self::create::NewCluster;
use self::folders::{Changes, Renewal};
use self::node::Node;
use self::probe::Turn;
use self::remote::Survey;
use self::steps::Steps;
use self::stores::Witness;
use crate::cli::failure::note;
use crate::cli::support::connect::Global;
use crate::cli::{Failure, client_command, context};
use crate::config::Span;
use crate::types::Name;
use cluster::KeyKind;

/// The options that change an existing cluster's folders, and can be combined.
const UPDATES: [&str; 5] = ["update", "renew", "set", "unset", "unlink"];

/// The other options that a rotation excludes.
const NOT_ROTATING: [&str; 9] =
    ["nodes", "backup", "credentials_file", "retention", "rtt", "witness", "standby_of", "add", "replaces"];

const RETENTION_DEFAULT: Span = Span(Duration::from_hours(7 * 24));

/// Prepare a secure cluster, its new members, and changes to its nodes
///
/// Writes a folder for each node, with its configuration, certificate, encryption key and an installation script. The
/// folder 'operator' gets the CA, the backup's private key and the administrator's token. A context is saved under the
/// cluster's name. The cluster has TLS, encryption at rest, and an encrypted archive with a retention. Only the holder
/// of its setup secret can bootstrap it and enable authentication, and the cluster serves no keys until then.
///
/// Without --backup, the command updates the folders and the context of an existing cluster. The script in a folder
/// applies the change to a running node, and keeps the quorum. The command prints the next steps. Only --standby-of and
/// --continue use the network.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  \
    quorate init prod --backup s3://bucket/prefix --node n1=10.0.0.1,zone=dc1 \\\n    \
    --node n2=10.0.0.2,zone=dc2 --node n3=10.0.0.3,zone=dc3\n  \
    quorate init prod --node n4=10.0.0.4,zone=dc2 --replaces n2\n  \
    quorate init prod --renew --set history=2h")]
pub(in crate::cli) struct Init {
    /// Name of the cluster, and of its context
    #[arg(value_name = "CLUSTER")]
    cluster: Name,
    /// A member; can be repeated. client-port=PORT and peer-port=PORT can follow too
    #[arg(long = "node", value_name = "NAME=HOST[,zone=ZONE]", conflicts_with_all = UPDATES)]
    nodes: Vec<Node>,
    /// Backup target of a new cluster: s3://, az://, gs://, or file:/// for a directory that all nodes share
    #[arg(long, value_name = "URL", requires = "nodes", conflicts_with_all = ["add", "replaces"])]
    #[arg(conflicts_with_all = UPDATES)]
    backup: Option<String>,
    /// File with the object store's options and credentials, one NAME=VALUE per line; each node gets a copy
    #[arg(long, value_name = "FILE", requires = "backup", conflicts_with_all = ["add", "replaces"])]
    #[arg(conflicts_with_all = UPDATES)]
    credentials_file: Option<PathBuf>,
    /// How long every point in time stays restorable [default: 7d]
    #[arg(long, value_name = "DURATION", requires = "backup", conflicts_with_all = ["add", "replaces"])]
    #[arg(conflicts_with_all = UPDATES)]
    retention: Option<Span>,
    /// Maximum round-trip time between members, as for 'serve'
    #[arg(long, value_name = "DURATION", requires = "backup", conflicts_with_all = ["add", "replaces"])]
    #[arg(conflicts_with_all = UPDATES)]
    rtt: Option<Span>,
    /// Store of the witness for two zones with 1+1 or 2+2 nodes; it must be outside both
    #[arg(long, value_name = "URL", conflicts_with_all = ["add", "replaces"])]
    witness: Option<String>,
    /// File with the credentials of the witness's store [default: those of the backup]
    #[arg(long, value_name = "FILE", requires = "witness", conflicts_with_all = ["add", "replaces"])]
    witness_credentials_file: Option<PathBuf>,
    /// Make the new cluster a standby of this running one, with its CA and settings
    ///
    /// Creates the administrator standby-mirror there, and gives its token to the nodes of both clusters
    #[arg(long, value_name = "CLUSTER", requires = "backup", conflicts_with_all = ["add", "replaces"])]
    #[arg(conflicts_with_all = UPDATES)]
    standby_of: Option<Name>,
    /// Directory of the cluster in --standby-of [default: its name]
    #[arg(long, value_name = "DIR", requires = "standby_of")]
    primary_dir: Option<PathBuf>,
    /// Prepare nodes that join the existing cluster
    #[arg(long, requires = "nodes", conflicts_with_all = UPDATES)]
    add: bool,
    /// Prepare one node that replaces this member of the existing cluster
    #[arg(long, value_name = "NAME", requires = "nodes", conflicts_with_all = UPDATES)]
    replaces: Option<Name>,
    /// Update the nodes' folders after a change in the folder 'operator', such as in common.toml
    #[arg(long)]
    update: bool,
    /// Issue new certificates for all members
    #[arg(long)]
    renew: bool,
    /// Change a setting of all nodes; can be repeated
    #[arg(long, value_name = "SETTING=VALUE")]
    set: Vec<String>,
    /// Return a setting of all nodes to its default; can be repeated
    #[arg(long, value_name = "SETTING")]
    unset: Vec<String>,
    /// Forget a standby or primary that is gone for good, so that a rotation of the CA leaves it out
    #[arg(long, value_name = "CLUSTER")]
    unlink: Option<Name>,
    /// Begin to rotate a key, or show the steps of the present round
    #[arg(long, value_name = "KEY", value_enum, conflicts_with_all = UPDATES)]
    #[arg(conflicts_with_all = NOT_ROTATING)]
    rotate: Option<KeyKind>,
    /// Check that every member runs the present round of a rotation, and prepare the next
    #[arg(long = "continue", conflicts_with = "rotate", conflicts_with_all = UPDATES)]
    #[arg(conflicts_with_all = NOT_ROTATING)]
    next_round: bool,
    /// With --continue: go on although a member lacks the round; a new CA locks it out until it has its folder
    #[arg(long, requires = "next_round")]
    force: bool,
    /// Directory for the folders [default: the cluster's name]
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// For install.sh: wait until the node that runs with this configuration is ready
    #[arg(long, value_name = "FILE", hide = true)]
    await_node: Option<PathBuf>,
    /// For install.sh: also wait until the node can be restarted. The file is the configuration in its folder
    #[arg(long, value_name = "FILE", hide = true, requires = "await_node")]
    await_turn: Option<PathBuf>,
}

/// The result of a command.
#[derive(Default)]
struct Outcome {
    /// The clusters whose folders may have changed.
    clusters: Vec<Cluster>,
    changes: Changes,
    steps: Steps,
    warnings: Vec<String>,
}

impl Init {
    pub(in crate::cli) fn run(self, global: &Global) -> Result<(), Failure> {
        if let Some(config) = &self.await_node {
            let turn = self.await_turn.as_deref().map(Turn::read).transpose()?;
            return client_command(probe::wait(global, config, turn));
        }
        let Outcome { clusters, changes, steps, warnings } = self.execute(global)?;
        warnings.iter().for_each(|warning| note(&format!("warning: {warning}")));
        let folders: Vec<String> = changes.folders.iter().map(|path| path.display().to_string()).collect();
        let own = clusters.iter().find(|cluster| cluster.name == self.cluster);
        let rotation = own.and_then(|cluster| cluster.state.rotation.as_ref());
        let result = json!({
            "cluster": self.cluster.as_str(),
            "folders": folders,
            "endpoints": own.map(Cluster::endpoints),
            "changed_settings": changes.settings,
            "rotation": rotation.map(|rotation| json!({ "key": rotation.kind, "round": rotation.round })),
        });
        global.print_with(&result, |out| {
            if !changes.settings.is_empty() {
                out.line(&format!("Changed settings: {}.", Vec::from_iter(changes.settings).join(", ")))?;
            }
            if folders.is_empty() {
                out.line("The folders are up to date.\n")?;
            } else {
                out.line(&format!("Wrote {}. Keep a copy in a safe place, off the nodes.\n", folders.join(", ")))?;
            }
            steps.lines.iter().try_for_each(|line| out.line(line))
        })
    }

    fn execute(&self, global: &Global) -> Result<Outcome, Failure> {
        let dir = self.dir.clone().unwrap_or_else(|| self.cluster.as_str().into());
        if let Some(url) = &self.backup {
            return self.create(global, &dir, url);
        }
        let adds = self.add || self.replaces.is_some();
        let edits = self.update || self.renew || !self.set.is_empty() || !self.unset.is_empty();
        let updates = (edits || self.unlink.is_some() || self.witness.is_some()) && self.nodes.is_empty();
        if !adds && !updates && self.rotate.is_none() && !self.next_round {
            return Err(Failure::usage(
                "give --backup and --node for a new cluster, or an option such as --add, --update or --renew for an \
                 existing one; see 'quorate init --help'",
            ));
        }
        let _lock = files::lock(&dir);
        let advice = "give the directory that 'quorate init' wrote for this cluster with --dir";
        let cluster = Cluster::open(&dir, &self.cluster, advice)?;
        let mut outcome = Outcome::default();
        match self.rotate {
            Some(kind) => {
                outcome.clusters = rotation::participants(cluster, kind)?;
                rotation::start(&mut outcome.clusters, kind, &mut outcome.changes)?;
                outcome.steps.rotate(&outcome.clusters, kind);
            }
            None if self.next_round => self.continue_rotation(global, cluster, &mut outcome)?,
            None if adds => self.add_members(cluster, &mut outcome)?,
            None => self.update_members(cluster, &mut outcome)?,
        }
        outcome.clusters.iter().try_for_each(|cluster| update_contexts(global, cluster))?;
        Ok(outcome)
    }

    fn witness(&self) -> Option<Witness<'_>> {
        self.witness.as_deref().map(|url| Witness { url, credentials: self.witness_credentials_file.as_deref() })
    }

    fn create(&self, global: &Global, dir: &Path, backup: &str) -> Result<Outcome, Failure> {
        let new = NewCluster {
            name: &self.cluster,
            dir,
            nodes: &self.nodes,
            backup,
            credentials: self.credentials_file.as_deref(),
            retention: self.retention.unwrap_or(RETENTION_DEFAULT),
            rtt: self.rtt,
            witness: self.witness(),
        };
        new.check()?;
        let contexts = global.sources.file()?;
        context::check_unused(contexts, &self.cluster)?;
        let primary_dir = self.primary_dir.as_deref().or(self.standby_of.as_ref().map(|name| Path::new(name.as_str())));
        let _lock = primary_dir.and_then(files::lock);
        let advice = "give the primary's directory with --primary-dir";
        let primary = primary_dir.zip(self.standby_of.as_ref()).map(|(dir, name)| Cluster::open(dir, name, advice));
        let mut primary = primary.transpose()?;
        let draft = new.draft(primary.as_mut())?;
        if let Some(primary) = &primary {
            client_command(remote::create_mirror_token(global, primary))?;
        }
        let mut outcome = Outcome { warnings: draft.warnings.clone(), ..Outcome::default() };
        let cluster = draft.finish(primary.as_ref(), &mut outcome.changes, |cluster| {
            let ca = files::absolute(&cluster.file(files::CA))?;
            let token = files::absolute(&cluster.file(files::TOKEN))?;
            context::create(contexts, &cluster.name, &cluster.endpoints(), &ca, &token)
        })?;
        outcome.steps.start(&cluster, &self.nodes);
        outcome.steps.bootstrap(&cluster);
        if let Some(witness) = &new.witness {
            outcome.steps.add_witness(&cluster, witness);
        }
        if let Some(primary) = &primary {
            outcome.steps.update(std::slice::from_ref(primary));
            outcome.steps.start_mirror(&cluster, primary);
        }
        outcome.steps.test_backup(&cluster);
        outcome.clusters.push(cluster);
        Ok(outcome)
    }

    fn add_members(&self, mut cluster: Cluster, outcome: &mut Outcome) -> Result<(), Failure> {
        cluster.add(&self.nodes, self.replaces.as_ref())?;
        folders::update(&cluster, Renewal::Nothing, &mut outcome.changes)?;
        outcome.steps.start(&cluster, &self.nodes);
        outcome.steps.await_voters(&cluster);
        if !outcome.changes.settings.is_empty() {
            let command = steps::init_command(&cluster, "--update");
            outcome.warnings.push(format!("the other members lack the changed settings; '{command}' shows the steps"));
        }
        outcome.clusters.push(cluster);
        Ok(())
    }

    fn update_members(&self, mut cluster: Cluster, outcome: &mut Outcome) -> Result<(), Failure> {
        self.unset.iter().try_for_each(|key| cluster.common.unset(key))?;
        self.set.iter().try_for_each(|setting| cluster.common.set(setting))?;
        if let Some(other) = &self.unlink {
            let has_standby = cluster.state.standbys.iter().any(|link| link.name == other.as_str());
            cluster.unlink(other)?;
            if has_standby && !cluster.state.is_linked() {
                outcome.warnings.push(format!(
                    "the machines of {other} still have an administrator's token; run 'quorate auth user remove {} \
                     --context {}', and delete {}",
                    files::MIRROR_USER,
                    cluster.name,
                    cluster.file(files::SYNC_FILES).join(files::MIRROR_TOKEN).display()
                ));
            }
        }
        folders::check(&cluster)?;
        let witness = self.witness();
        if let Some(witness) = &witness {
            outcome.warnings.extend(witness.check(&cluster)?);
            witness.save_credentials(&cluster)?;
        }
        if !self.set.is_empty() || !self.unset.is_empty() {
            cluster.save_common()?;
            if cluster.state.is_linked() {
                outcome.warnings.push("a primary and its standby each have their own settings; change both".to_owned());
            }
        }
        cluster.save_state()?;
        let renewal = if self.renew { Renewal::Certificates } else { Renewal::Nothing };
        folders::update(&cluster, renewal, &mut outcome.changes)?;
        outcome.steps.update(std::slice::from_ref(&cluster));
        if let Some(witness) = &witness {
            outcome.steps.add_witness(&cluster, witness);
        }
        outcome.clusters.push(cluster);
        Ok(())
    }

    fn continue_rotation(&self, global: &Global, cluster: Cluster, outcome: &mut Outcome) -> Result<(), Failure> {
        let Some(kind) = cluster.state.rotation.as_ref().map(|rotation| rotation.kind) else {
            outcome.steps.lines.push("No rotation is in progress.".to_owned());
            outcome.clusters.push(cluster);
            return Ok(());
        };
        outcome.clusters = rotation::participants(cluster, kind)?;
        // The last command may have been interrupted.
        rotation::apply(&mut outcome.clusters, kind, &mut outcome.changes)?;
        if outcome.clusters[0].state.rotates(kind) {
            let mut survey = Survey::default();
            for cluster in &outcome.clusters {
                client_command(survey.add(global, cluster, kind))?;
            }
            if !survey.lacking.is_empty() && !self.force {
                return Err(Failure::refused(format!(
                    "the rotation stays at its round: {}. '{}' shows the steps",
                    survey.lacking.join("; "),
                    steps::init_command(&outcome.clusters[0], &format!("--rotate {}", kind.as_str()))
                )));
            }
            outcome.warnings = survey.lacking;
            outcome.warnings.extend(survey.unchecked.iter().map(|folder| {
                format!("{folder} is no member's folder, and was not checked; move it away if its node was removed")
            }));
            rotation::advance(&mut outcome.clusters, survey.confirmed, &mut outcome.changes)?;
        }
        outcome.steps.rotate(&outcome.clusters, kind);
        Ok(())
    }
}

/// Gives the user's context and the operator's copy the present members. A copy of the CA file would miss a rotation.
fn update_contexts(global: &Global, cluster: &Cluster) -> Result<(), Failure> {
    let copy = cluster.file(files::CONTEXTS);
    let endpoints = cluster.endpoints();
    let mut earlier = context::endpoints_in(&copy, &cluster.name)?;
    earlier.extend(cluster.replaced.iter().map(|member| member.node.client_url()));
    if let Ok(file) = global.sources.file() {
        let ca = files::absolute(&cluster.file(files::CA))?;
        let ca = cluster.state.rotates(KeyKind::Ca).then_some(ca.as_path());
        context::follow(file, &cluster.name, &earlier, &endpoints, ca)?;
    }
    context::follow(&copy, &cluster.name, &earlier, &endpoints, None)
}
