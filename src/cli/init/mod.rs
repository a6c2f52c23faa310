//! `init`: writes the folders of a secure cluster, or of members that join it later.
//!
//! The command uses no network, and never replaces a file. After an error it removes the folders that it has created.

mod folders;
mod node;

use std::fs;
use std::path::{Path, PathBuf};

use serde_json::json;

use self::folders::{NewFolders, OPERATOR, Operator};
use self::node::Node;
use super::connect::Global;
use super::etcd_data::quoted;
use super::output::Format;
use super::{Failure, context, secret_file};
use crate::config::{Name, Span};

/// Prepare a secure cluster, or a new member of it
///
/// Writes a folder for each node, with its configuration, certificate, encryption key and an installation script. The
/// folder 'operator' gets the CA, the backup's private key and the administrator's token. A context is saved under the
/// cluster's name. The cluster has TLS, encryption at rest, and an encrypted archive with a retention. Only the holder
/// of its setup secret can enable authentication, and the cluster serves no keys until then.
///
/// With --add or --replaces, the command writes folders for nodes that join that cluster. It never overwrites a file,
/// and it prints the next steps.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  \
    quorate init prod --backup s3://bucket/prefix --node n1=10.0.0.1,zone=dc1 \\\n    \
    --node n2=10.0.0.2,zone=dc2 --node n3=10.0.0.3,zone=dc3\n  \
    quorate init prod --node n4=10.0.0.4,zone=dc2 --replaces n2")]
pub(super) struct Init {
    /// Name of the cluster, and of its context
    #[arg(value_name = "CLUSTER")]
    cluster: Name,
    /// A member; can be repeated. client-port=PORT and peer-port=PORT can follow too
    #[arg(long = "node", value_name = "NAME=HOST[,zone=ZONE]", required = true)]
    nodes: Vec<Node>,
    /// Backup target of a new cluster: s3://, az://, gs://, or file:/// for a directory that all nodes share
    #[arg(long, value_name = "URL", required_unless_present_any = ["add", "replaces"])]
    #[arg(conflicts_with_all = ["add", "replaces"])]
    backup: Option<String>,
    /// File with the object store's options and credentials, one NAME=VALUE per line; each node gets a copy
    #[arg(long, value_name = "FILE", conflicts_with_all = ["add", "replaces"])]
    credentials_file: Option<PathBuf>,
    /// How long every point in time stays restorable
    #[arg(long, value_name = "DURATION", default_value = "7d", conflicts_with_all = ["add", "replaces"])]
    retention: Span,
    /// Maximum round-trip time between members, as for 'serve'
    #[arg(long, value_name = "DURATION", conflicts_with_all = ["add", "replaces"])]
    rtt: Option<Span>,
    /// Prepare nodes that join the existing cluster
    #[arg(long)]
    add: bool,
    /// Prepare one node that replaces this member of the existing cluster
    #[arg(long, value_name = "NAME")]
    replaces: Option<Name>,
    /// Directory for the folders [default: the cluster's name]
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
}

impl Init {
    pub(super) fn run(self, global: &Global) -> Result<(), Failure> {
        let dir = self.dir.clone().unwrap_or_else(|| self.cluster.as_str().into());
        let mut created = NewFolders::default();
        let members = match &self.backup {
            Some(url) => self.create_cluster(global, &dir, url, &mut created)?,
            None => self.add_members(&dir, &mut created)?,
        };
        let folders: Vec<String> =
            created.keep().iter().filter(|path| **path != dir).map(|path| path.display().to_string()).collect();
        let endpoints: Vec<String> = members.iter().map(Node::client_url).collect();
        let mut out = global.out();
        match out.format {
            Format::Json => {
                out.json(&json!({ "cluster": self.cluster.as_str(), "folders": folders, "endpoints": endpoints }))?;
            }
            Format::Text => {
                out.line(&format!("Wrote {}. Keep a copy in a safe place, off the nodes.\n", folders.join(", ")))?;
                self.next_steps(&dir, &endpoints).iter().try_for_each(|line| out.line(line))?;
            }
        }
        out.finish()
    }

    /// Returns the members.
    fn create_cluster(
        &self,
        global: &Global,
        dir: &Path,
        url: &str,
        created: &mut NewFolders,
    ) -> Result<Vec<Node>, Failure> {
        node::check_distinct(&self.nodes)?;
        secret_file::require("--credentials-file", self.credentials_file.as_deref())?;
        if self.retention.0.is_zero() {
            return Err(Failure::usage("--retention is 0s; give a period such as 7d"));
        }
        let folder = dir.join(OPERATOR);
        if folder.exists() {
            return Err(Failure::usage(format!(
                "{} already has a cluster; for a new member, give --add or --replaces instead of --backup",
                dir.display()
            )));
        }
        if !dir.is_dir() {
            created.create(dir)?;
        }
        created.create(&folder)?;
        let settings = |recipient: &str| self.common_settings(url, recipient);
        let operator = Operator::create(&folder, &self.cluster, url, self.credentials_file.as_deref(), settings)?;
        let list: Vec<String> = self.nodes.iter().map(|node| format!("{}={}", node.name, node.peer)).collect();
        for node in &self.nodes {
            operator.write_node(dir, node, &format!("initial_cluster = {}\n", json!(list)), created)?;
        }
        let endpoints: Vec<String> = self.nodes.iter().map(Node::client_url).collect();
        let save = |file: &Path, base: &Path| {
            context::create(file, &self.cluster, &endpoints, &base.join(folders::CA), &base.join(folders::TOKEN))
        };
        save(&folder.join("contexts.toml"), Path::new(""))?;
        // This comes last, because it is the only change outside the new folders.
        let absolute = fs::canonicalize(&folder).map_err(|error| folders::failure("read", &folder, &error))?;
        save(global.sources().file()?, &absolute)?;
        Ok(self.nodes.clone())
    }

    /// The end of every node's configuration. A JSON string is valid TOML.
    fn common_settings(&self, url: &str, recipient: &str) -> String {
        let rtt = self.rtt.map(|rtt| format!("rtt = \"{rtt}\"\n")).unwrap_or_default();
        let credentials = match self.credentials_file {
            Some(_) => format!("credentials_file = {}\n", json!(folders::INSTALLED_CREDENTIALS)),
            None => String::new(),
        };
        format!(
            "{}require_auth = true\n{rtt}\n[[backup]]\nname = \"main\"\nurl = {}\nrecipients = [\"{recipient}\"]\n\
             {credentials}keep = {{ window = \"{}\" }}\n",
            folders::INSTALLED_PATHS,
            json!(url),
            self.retention
        )
    }

    /// Returns the members after the change.
    fn add_members(&self, dir: &Path, created: &mut NewFolders) -> Result<Vec<Node>, Failure> {
        let operator = Operator::open(&dir.join(OPERATOR), &self.cluster)?;
        let mut members = folders::members(dir)?;
        if members.is_empty() {
            return Err(Failure::usage(format!("{} has no folder of a member; put them back", dir.display())));
        }
        node::check_distinct(&[members.as_slice(), self.nodes.as_slice()].concat())
            .map_err(|failure| failure.with("to rebuild a member at its address, install its existing folder again"))?;
        let peers: Vec<String> = members.iter().map(|member| member.peer.to_string()).collect();
        let mut origin = format!("join = {}\n", json!(peers));
        if let Some(old) = &self.replaces {
            if self.nodes.len() > 1 {
                return Err(Failure::usage("--replaces needs exactly one --node; replace one member at a time"));
            }
            if !members.iter().any(|member| member.name == *old) {
                let names: Vec<&str> = members.iter().map(|member| member.name.as_str()).collect();
                return Err(Failure::usage(format!(
                    "--replaces {old} is not a member; give one of {}. If another folder's quorate.toml replaces {old}, \
                     remove that setting first",
                    names.join(", ")
                )));
            }
            members.retain(|member| member.name != *old);
            origin = format!("{origin}replaces = \"{old}\"\n");
        }
        for node in &self.nodes {
            operator.write_node(dir, node, &origin, created)?;
        }
        members.extend_from_slice(&self.nodes);
        Ok(members)
    }

    fn next_steps(&self, dir: &Path, endpoints: &[String]) -> Vec<String> {
        let cluster = &self.cluster;
        let file = |name: &str| quoted(&dir.join(OPERATOR).join(name));
        let copy = |node: &Node| {
            format!("     scp -rp {} root@{}:quorate-node", quoted(&dir.join(node.name.as_str())), node.peer.host())
        };
        let mut lines = vec!["1. Copy each node's folder to its machine:".to_owned()];
        lines.extend(self.nodes.iter().map(copy));
        if self.backup.as_ref().is_some_and(|url| url.starts_with("file:")) {
            lines.push("   Mount the backup directory there, and let the service write to it:".to_owned());
            lines.push("   see docs/start/production.md#setting-up".to_owned());
        }
        lines.push("2. There, as root and with Quorate installed:".to_owned());
        lines.push("     bash quorate-node/install.sh && systemctl enable --now quorate".to_owned());
        let Some(url) = &self.backup else {
            lines.push("3. Here, update the context, and wait until the new members are voters:".to_owned());
            lines.push(format!("     quorate context set {cluster} --endpoint {}", endpoints.join(",")));
            lines.push(format!("     quorate member list --context {cluster}"));
            return lines;
        };
        let credentials = match self.credentials_file {
            Some(_) => format!(" --credentials-file {}", file(folders::CREDENTIALS)),
            None => String::new(),
        };
        // The nodes could not read a report that another user stores in their directory.
        let proof = if url.starts_with("file:") { " --no-proof" } else { "" };
        lines.extend([
            "3. Here, enable authentication. Until then, the nodes serve no keys.".to_owned(),
            format!("     quorate context use {cluster}"),
            format!("     quorate auth enable --setup-secret-file {} --timeout 5m", file(folders::SETUP_SECRET)),
            "4. Test the backup, and check the cluster:".to_owned(),
            "     quorate backup run main --wait".to_owned(),
            format!("     quorate backup drill main --identity {}{credentials}{proof}", file(folders::BACKUP_KEY)),
            "     quorate doctor".to_owned(),
        ]);
        lines
    }
}
