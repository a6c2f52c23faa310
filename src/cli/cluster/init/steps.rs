//! The commands that the operator runs after `init`, for the present members and this directory.

use std::path::Path;

use super::cluster::Cluster;
use super::cluster::{KeyKind, Rotation};
use super::files::{self, BACKUP_KEY, CA, CREDENTIALS, MIRROR_CA, MIRROR_IDENTITY, MIRROR_TOKEN};
use super::folders::RETIRED_KEYS;
use super::node::Node;
use super::stores::Witness;
use crate::backup::store::target;
use crate::types::escape::quoted;

/// Numbered steps, each with its commands.
#[derive(Default)]
pub(super) struct Steps {
    pub(super) lines: Vec<String>,
    count: usize,
}

fn file(cluster: &Cluster, name: &str) -> String {
    quoted(&cluster.file(name))
}

/// The command line that repeats `init` for this directory with an option.
pub(super) fn init_command(cluster: &Cluster, option: &str) -> String {
    let name = cluster.name.as_str();
    let dir = if cluster.dir == Path::new(name) { String::new() } else { format!(" --dir {}", quoted(&cluster.dir)) };
    format!("quorate init {name}{dir} {option}")
}

fn copy_command(cluster: &Cluster, node: &Node) -> String {
    format!("scp -rp {} root@{}:quorate-node", quoted(&cluster.folder(node)), node.peer.host())
}

fn has_directory_target(cluster: &Cluster) -> bool {
    let blocks = cluster.common.settings().ok().and_then(|settings| settings.backup).unwrap_or_default();
    blocks.iter().any(|block| target::folder_of(&block.url).is_some())
}

impl Steps {
    fn step(&mut self, text: &str) {
        self.count += 1;
        self.lines.push(format!("{}. {text}", self.count));
    }

    fn command(&mut self, command: &str) {
        self.lines.push(format!("     {command}"));
    }

    fn remark(&mut self, text: &str) {
        self.lines.push(format!("   {text}"));
    }

    /// Installs and starts new nodes.
    pub(super) fn start(&mut self, cluster: &Cluster, nodes: &[Node]) {
        self.step("Copy each node's folder to its machine:");
        nodes.iter().for_each(|node| self.command(&copy_command(cluster, node)));
        if has_directory_target(cluster) {
            self.remark("Mount the backup directory there, and let the service write to it:");
            self.remark("see docs/start/production.md#setting-up");
        }
        self.step("There, as root and with Quorate installed:");
        self.command("bash quorate-node/install.sh && systemctl enable --now quorate");
    }

    /// Installs the folders of running nodes.
    pub(super) fn update(&mut self, clusters: &[Cluster]) {
        let names: Vec<&str> = clusters.iter().map(|cluster| cluster.name.as_str()).collect();
        self.step(&format!("Copy the folder of each member of {} to its machine:", names.join(" and ")));
        for cluster in clusters {
            for node in cluster.nodes() {
                // scp would put the folder inside an earlier copy.
                self.command(&format!(
                    "ssh root@{} rm -rf quorate-node && {}",
                    node.host(),
                    copy_command(cluster, &node)
                ));
            }
        }
        self.step("There, as root. The script reloads or restarts the node as needed, and keeps the quorum:");
        self.command("bash quorate-node/install.sh");
    }

    pub(super) fn bootstrap(&mut self, cluster: &Cluster) {
        let name = &cluster.name;
        let secret = file(cluster, files::SETUP_SECRET);
        self.step("Here, bootstrap the cluster and enable authentication. Until then, the nodes serve no keys.");
        if cluster.state.primary.is_none() {
            self.command(&format!("quorate context use {name}"));
        }
        self.command(&format!("quorate auth enable --setup-secret-file {secret} --timeout 5m{}", context(cluster)));
    }

    pub(super) fn add_witness(&mut self, cluster: &Cluster, witness: &Witness<'_>) {
        let credentials = witness.installed_credentials(cluster).map(|file| format!(" --credentials-file {file}"));
        self.step("Here, add the witness. Until then, neither site can fail.");
        self.command(&format!(
            "quorate member add --witness {}{} --context {}",
            quoted(Path::new(witness.url)),
            credentials.unwrap_or_default(),
            cluster.name
        ));
    }

    pub(super) fn start_mirror(&mut self, standby: &Cluster, primary: &Cluster) {
        let has_mtls = [standby, primary].iter().any(|cluster| cluster.common.has("tls_client_ca"));
        let identity = format!(" --remote-cert {MIRROR_IDENTITY} --remote-cert-key {MIRROR_IDENTITY}");
        self.step(&format!(
            "Here, start the mirror. It reads {} as the administrator {}.",
            primary.name,
            files::MIRROR_USER
        ));
        self.command(&format!(
            "quorate sync add dr --context {} --from {} --data '' --copy-users --remote-token-file {MIRROR_TOKEN} \
             --remote-cacert {MIRROR_CA}{}",
            standby.name,
            primary.endpoints().join(","),
            if has_mtls { identity.as_str() } else { "" }
        ));
    }

    pub(super) fn test_backup(&mut self, cluster: &Cluster) {
        let context = context(cluster);
        let mut drill = format!("quorate backup drill main --identity {}{context}", file(cluster, BACKUP_KEY));
        if cluster.file(CREDENTIALS).exists() {
            drill = format!("{drill} --credentials-file {}", file(cluster, CREDENTIALS));
        }
        // The nodes could not read a report that another user stores in their directory.
        if has_directory_target(cluster) {
            drill += " --no-proof";
        }
        self.step("Test the backup, and check the cluster:");
        self.command(&format!("quorate backup run main --wait{context}"));
        self.command(&drill);
        self.command(&format!("quorate doctor{context}"));
    }

    pub(super) fn await_voters(&mut self, cluster: &Cluster) {
        self.step("Here, wait until the new members are voters. The context has their endpoints.");
        self.command(&format!("quorate member list --context {}", cluster.name));
        if cluster.state.is_linked() {
            self.step("If a mirror reads from this cluster, update it: see docs/start/standby.md#replacing-a-member");
        }
    }

    /// The present round of a rotation, or its end.
    pub(super) fn rotate(&mut self, clusters: &[Cluster], kind: KeyKind) {
        let first = &clusters[0];
        let name = kind.as_str();
        let Some(Rotation { round, .. }) = first.state.rotation else {
            self.lines.push(format!("The rotation of the {name} is complete."));
            self.lines.push(match kind {
                KeyKind::Ca => {
                    format!("Give applications {}, so that they no longer trust the old CA.", file(first, CA))
                }
                KeyKind::DataKey => format!("Older copies of a data directory need {}.", file(first, RETIRED_KEYS)),
                KeyKind::BackupKey => {
                    format!("Older objects need the old key, so it stays in {}.", file(first, BACKUP_KEY))
                }
            });
            return;
        };
        let effect = match (kind, round) {
            (KeyKind::Ca, 1) => "the nodes trust both CAs",
            (KeyKind::Ca, 2) => "the nodes get certificates from the new CA",
            (KeyKind::Ca, _) => "the nodes trust only the new CA",
            (KeyKind::DataKey, 1) => "each node gets a new key",
            (KeyKind::DataKey, _) => "each node drops its old key",
            (KeyKind::BackupKey, _) => "new objects are encrypted to a new key",
        };
        self.lines.push(format!("Rotation of the {name}, round {round} of {}: {effect}.", kind.rounds()));
        if kind == KeyKind::BackupKey {
            self.step(&format!(
                "First update your copy of {}. No restore works without the new key.",
                file(first, BACKUP_KEY)
            ));
        }
        self.update(clusters);
        let has_mtls = clusters.iter().any(|cluster| cluster.common.has("tls_client_ca"));
        if (kind, round) == (KeyKind::Ca, 1) {
            self.step(&format!("Give every application {}, which now has both CAs.", file(first, CA)));
            self.remark("An application without it can't connect after the next round.");
        } else if (kind, round) == (KeyKind::Ca, 2) && has_mtls {
            self.step("Give every client a new certificate. The old ones are rejected after the next round.");
            self.command(&format!("quorate tls init --dir {} --client NAME", quoted(&first.dir.join(files::OPERATOR))));
        }
        self.step("Here, check this round and go on:");
        self.command(&init_command(first, "--continue"));
    }
}

/// A standby does not become the current context.
fn context(cluster: &Cluster) -> String {
    cluster.state.primary.as_ref().map(|_| format!(" --context {}", cluster.name)).unwrap_or_default()
}
