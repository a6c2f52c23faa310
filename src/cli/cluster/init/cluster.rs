//! A cluster's directory as `init` reads it: the operator's folder, and the members that have a folder.
//!
//! `operator/cluster.json` has the cluster's name, the clusters that share its CA, and the rotation in progress. Release
//! 0.3.0 wrote no such file. The name is then that in the CA's certificate.

use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::document::Document;
use super::files::{self, CA, CA_KEY, COMMON, CONFIG, OPERATOR, usage};
use super::node::{self, Node};
use crate::cli::Failure;
use crate::tls::CertificateAuthority;
use crate::types::Name;

/// Begins the comment in a node's configuration after which `init` rewrites everything.
pub(super) const MARKER: &str = "# 'quorate init' rewrites the rest";

/// The settings that say where a node looks for its cluster. A running node needs none of them.
pub(super) const ORIGINS: [&str; 3] = ["peers", "initial_cluster", "join"];

/// A member, and the settings that are its own.
pub(super) struct Member {
    pub(super) node: Node,
    pub(super) own: Document,
}

impl Member {
    pub(super) fn new(node: &Node, replaces: Option<&Name>) -> Self {
        let replaces = replaces.map(|old| format!("replaces = \"{old}\"\n")).unwrap_or_default();
        Self { node: node.clone(), own: Document::generated(&format!("{}{replaces}", node.settings())) }
    }

    fn read(file: &Path, common: &Document) -> Result<Self, Failure> {
        let config = Document::read(file)?;
        let settings = config.settings()?;
        let node = Node::of(&settings).ok_or_else(|| {
            usage(format!("{} must set name, advertise_client_url and advertise_peer_addr", file.display()))
        })?;
        let own = config.before(MARKER).or_else(|| {
            // Release 0.3.0 wrote no marker, and began the common settings with this one.
            let mut own = config.before("data_dir")?;
            own.retain(|key| !common.has(key));
            Some(own)
        });
        // After an edit by hand, the node's name and addresses can be anywhere in the file.
        let is_complete = |own: &Document| {
            own.settings()
                .is_ok_and(|part| Node::of(&part).as_ref() == Some(&node) && part.replaces == settings.replaces)
        };
        let Some(mut own) = own.filter(is_complete) else { return Ok(Self::new(&node, settings.replaces.as_ref())) };
        own.retain(|key| !ORIGINS.contains(&key));
        Ok(Self { node, own })
    }

    fn replaces(&self, name: &Name) -> bool {
        self.own.settings().is_ok_and(|settings| settings.replaces.as_ref() == Some(name))
    }
}

/// The directory of a cluster.
pub(super) struct Cluster {
    pub(super) name: Name,
    pub(super) dir: PathBuf,
    pub(super) state: State,
    pub(super) common: Document,
    /// The nodes that have not been replaced, sorted by name.
    pub(super) members: Vec<Member>,
    pub(super) replaced: Vec<Member>,
}

impl Cluster {
    /// `advice` says how to name another directory.
    pub(super) fn open(dir: &Path, name: &Name, advice: &str) -> Result<Self, Failure> {
        let folder = dir.join(OPERATOR);
        let authority = CertificateAuthority::read(&folder.join(CA), &folder.join(CA_KEY));
        let authority = authority.map_err(|error| usage(error).with(advice))?;
        let state = State::read(&folder)?;
        let state = state.unwrap_or_else(|| State { name: authority.cluster().to_string(), ..State::default() });
        if state.name != name.as_str() {
            let folder = folder.display();
            let other = &state.name;
            return Err(usage(format!("{folder} belongs to the cluster {other}, not {name}; {advice}")));
        }
        let common = Document::read(&folder.join(COMMON))?;
        let mut members = Vec::new();
        for entry in files::list(dir)? {
            let file = dir.join(&entry).join(CONFIG);
            if file.is_file() {
                // A copy such as n1.old is no member.
                members.extend(Some(Member::read(&file, &common)?).filter(|member| member.node.name.as_str() == entry));
            }
        }
        let mut cluster =
            Self { name: name.clone(), dir: dir.to_owned(), state, common, members, replaced: Vec::new() };
        cluster.sort_members();
        if cluster.members.is_empty() {
            return Err(usage(format!("{} has no folder of a member; put them back", dir.display())));
        }
        Ok(cluster)
    }

    /// Opens a cluster that shares this one's CA.
    pub(super) fn open_linked(&self, link: &Link) -> Result<Self, Failure> {
        let own = &self.name;
        let other = &link.name;
        let advice = format!(
            "{own} shares its CA with {other}. Put that directory back, or if {other} is gone for good, run \
             'quorate init {own} --unlink {other}'"
        );
        Self::open(&link.dir(&self.dir), &other.parse::<Name>().map_err(usage)?, &advice)
    }

    pub(super) fn sort_members(&mut self) {
        let is_replaced = |name: &Name| self.members.iter().chain(&self.replaced).any(|other| other.replaces(name));
        let gone: Vec<Name> = self.nodes().into_iter().map(|node| node.name).filter(is_replaced).collect();
        self.replaced.extend(self.members.extract_if(.., |member| gone.contains(&member.node.name)));
        self.members.sort_by(|one, other| one.node.name.as_str().cmp(other.node.name.as_str()));
    }

    /// Adds nodes, in memory. A node that an earlier run has added in the same way stays as it is.
    pub(super) fn add(&mut self, nodes: &[Node], replaces: Option<&Name>) -> Result<(), Failure> {
        if replaces.is_some() && nodes.len() > 1 {
            return Err(usage("--replaces needs exactly one --node; replace one member at a time"));
        }
        let is_added = |node: &Node| {
            self.members.iter().any(|member| member.node == *node && replaces.is_none_or(|old| member.replaces(old)))
        };
        let new: Vec<Node> = nodes.iter().filter(|node| !is_added(node)).cloned().collect();
        let present = self.nodes();
        node::check_distinct(&[present.as_slice(), new.as_slice()].concat())
            .map_err(|failure| failure.with("to rebuild a member at its address, install its existing folder again"))?;
        for node in &new {
            files::check_absent(&self.folder(node))?;
            if self.members.iter().chain(&self.replaced).any(|member| member.replaces(&node.name)) {
                return Err(usage(format!("{} is the name of a replaced member; choose another one", node.name)));
            }
            if let Some(old) = replaces.filter(|old| present.iter().all(|member| member.name != **old)) {
                let names: Vec<&str> = present.iter().map(|member| member.name.as_str()).collect();
                return Err(usage(format!("--replaces {old} is not a member; give one of {}", names.join(", "))));
            }
        }
        self.members.extend(new.iter().map(|node| Member::new(node, replaces)));
        self.sort_members();
        Ok(())
    }

    /// Forgets a cluster that shares the CA, in memory. Repeating that is no error.
    pub(super) fn unlink(&mut self, other: &Name) -> Result<(), Failure> {
        let names: Vec<&str> = self.state.links().map(|link| link.name.as_str()).collect();
        if !names.is_empty() && !names.contains(&other.as_str()) {
            return Err(usage(format!("--unlink {other}: {} shares its CA only with {}", self.name, names.join(", "))));
        }
        self.state.primary.take_if(|link| link.name == other.as_str());
        self.state.standbys.retain(|link| link.name != other.as_str());
        Ok(())
    }

    /// The path of a file in the operator's folder.
    pub(super) fn file(&self, name: &str) -> PathBuf {
        self.dir.join(OPERATOR).join(name)
    }

    pub(super) fn folder(&self, node: &Node) -> PathBuf {
        self.dir.join(node.name.as_str())
    }

    pub(super) fn authority(&self) -> Result<CertificateAuthority, Failure> {
        CertificateAuthority::read(&self.file(CA), &self.file(CA_KEY)).map_err(usage)
    }

    pub(super) fn nodes(&self) -> Vec<Node> {
        self.members.iter().map(|member| member.node.clone()).collect()
    }

    pub(super) fn endpoints(&self) -> Vec<String> {
        self.members.iter().map(|member| member.node.client_url()).collect()
    }

    pub(super) fn save_state(&self) -> Result<(), Failure> {
        self.state.write(&self.dir.join(OPERATOR))
    }

    pub(super) fn save_common(&self) -> Result<(), Failure> {
        files::write(&self.file(COMMON), self.common.text())
    }
}

const STATE: &str = "cluster.json";

/// What a rotation replaces.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub(super) enum KeyKind {
    /// The certificate authority, in three rounds
    Ca,
    /// Each node's key for encryption at rest, in two rounds
    DataKey,
    /// The archive's key, in one round
    BackupKey,
}

impl KeyKind {
    pub(super) fn as_str(self) -> &'static str {
        match self {
            Self::Ca => "ca",
            Self::DataKey => "data-key",
            Self::BackupKey => "backup-key",
        }
    }

    pub(super) fn rounds(self) -> u8 {
        match self {
            Self::Ca => 3,
            Self::DataKey => 2,
            Self::BackupKey => 1,
        }
    }
}

/// A rotation in progress.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Rotation {
    pub(super) kind: KeyKind,
    /// The round that the folders have, from 1.
    pub(super) round: u8,
    /// The members that were seen to run the previous round.
    pub(super) confirmed: Vec<String>,
}

/// Another cluster with the same CA.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Link {
    pub(super) name: String,
    /// Relative if the two directories are side by side, so that they can be moved together.
    dir: PathBuf,
}

impl Link {
    /// The link from the cluster in `from` to the one in `to`. Both directories must exist.
    pub(super) fn new(name: &str, from: &Path, to: &Path) -> Result<Self, Failure> {
        let from = files::absolute(from)?;
        let to = files::absolute(to)?;
        let beside = to.file_name().filter(|_| from.parent() == to.parent()).map(|name| Path::new("..").join(name));
        Ok(Self { name: name.to_owned(), dir: beside.unwrap_or(to) })
    }

    /// The other cluster's directory, by a short path if there is one.
    pub(super) fn dir(&self, from: &Path) -> PathBuf {
        let exact = from.join(&self.dir);
        let short = self.dir.file_name().map(|name| from.with_file_name(name));
        let target = exact.canonicalize().ok();
        short.filter(|short| target.is_some() && short.canonicalize().ok() == target).unwrap_or(exact)
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct State {
    pub(super) name: String,
    /// The cluster that this one is a standby of. A switchover does not change it.
    pub(super) primary: Option<Link>,
    pub(super) standbys: Vec<Link>,
    pub(super) rotation: Option<Rotation>,
}

impl State {
    /// Reads the state in an operator's folder; `None` if there is none.
    pub(super) fn read(folder: &Path) -> Result<Option<Self>, Failure> {
        let path = folder.join(STATE);
        if !path.exists() {
            return Ok(None);
        }
        let invalid =
            |error: serde_json::Error| usage(format!("{}: {error}; restore it from your copy", path.display()));
        serde_json::from_str(&files::read_text(&path)?).map(Some).map_err(invalid)
    }

    pub(super) fn write(&self, folder: &Path) -> Result<(), Failure> {
        files::write(&folder.join(STATE), serde_json::to_string_pretty(self).map_err(usage)? + "\n")
    }

    pub(super) fn links(&self) -> impl Iterator<Item = &Link> {
        self.primary.iter().chain(&self.standbys)
    }

    pub(super) fn is_linked(&self) -> bool {
        self.links().next().is_some()
    }

    pub(super) fn rotates(&self, kind: KeyKind) -> bool {
        self.rotation.as_ref().is_some_and(|rotation| rotation.kind == kind)
    }
}
