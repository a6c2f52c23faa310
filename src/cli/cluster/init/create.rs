//! The directory of a new cluster. It is filled in a hidden folder, so that an error or a crash leaves no part of it.
//!
//! A standby gets its primary's CA, so that applications need no other CA file. Its certificates name its own cluster.

use std::path::{Path, PathBuf};

use serde_json::json;
use tempfile::TempDir;

use super::cluster::{Cluster, KeyKind, Link, Member, State};
use super::document::Document;
use super::files::{self, CA, CA_KEY, CREDENTIALS, NewFolders, OPERATOR, SYNC_FILES, usage};
use super::folders::{self, Changes, Renewal};
use super::node::{self, Node};
use super::stores::{self, Witness};
use crate::backup::format::seal::Identities;
use crate::cli::access::tls::CA_DAYS;
use crate::cli::{Failure, context};
use crate::config::Span;
use crate::service::NewToken;
use crate::tls::CertificateAuthority;
use crate::types::Name;

/// The settings for the paths of `install.sh`.
const INSTALLED_PATHS: &str = r#"data_dir = "/var/lib/quorate"
tls_cert = "/etc/quorate/node.crt"
tls_key = "/etc/quorate/node.key"
tls_ca = "/etc/quorate/ca.crt"
setup_secret_file = "/etc/quorate/setup.secret"
encryption_key_from = "/etc/quorate/data.key"
sync_files = "/etc/quorate/sync-files"
"#;

/// The primary's settings that depend on its sites, its backup targets or its syncs.
const NOT_INHERITED: [&str; 7] =
    ["rtt", "zone", "offsite_min_copies", "backup", "sync", "ignore_witness_floor", "peer_source_ip"];

/// The description of a new cluster.
pub(super) struct NewCluster<'a> {
    pub(super) name: &'a Name,
    pub(super) dir: &'a Path,
    pub(super) nodes: &'a [Node],
    pub(super) backup: &'a str,
    pub(super) credentials: Option<&'a Path>,
    pub(super) retention: Span,
    pub(super) rtt: Option<Span>,
    pub(super) witness: Option<Witness<'a>>,
}

/// A new cluster that has passed all checks. Dropping it removes its files.
pub(super) struct Draft {
    cluster: Cluster,
    dir: PathBuf,
    pub(super) warnings: Vec<String>,
    staging: TempDir,
    created: NewFolders,
}

impl NewCluster<'_> {
    /// Fails if the directory has a cluster, or if the arguments contradict each other.
    pub(super) fn check(&self) -> Result<(), Failure> {
        node::check_distinct(self.nodes)?;
        if self.retention.0.is_zero() {
            return Err(usage("--retention is 0s; give a period such as 7d"));
        }
        if self.dir.join(OPERATOR).exists() {
            return Err(usage(format!(
                "{} already has a cluster; for a new member, give --add or --replaces instead of --backup",
                self.dir.display()
            )));
        }
        for node in self.nodes {
            if node.name.as_str() == OPERATOR {
                return Err(usage(format!("{OPERATOR} is the name of the operator's folder; choose another one")));
            }
            files::check_absent(&self.dir.join(node.name.as_str()))?;
        }
        Ok(())
    }

    /// Generates the operator's files. The primary gets its link to the standby, in memory.
    pub(super) fn draft(&self, primary: Option<&mut Cluster>) -> Result<Draft, Failure> {
        let mut warnings = Vec::new();
        if let Some(file) = self.credentials {
            warnings.extend(stores::check_credentials("--credentials-file", file, self.backup)?);
        }
        let mut created = NewFolders::default();
        if !self.dir.is_dir() {
            created.create(self.dir)?;
        }
        let staging = files::staging(self.dir)?;
        let mut cluster = self.write_operator(staging.path())?;
        match primary {
            Some(primary) => self.link(&mut cluster, primary)?,
            None => {
                let ca = CertificateAuthority::new(self.name.clone(), CA_DAYS).map_err(usage)?.files();
                files::write(&cluster.file(CA), ca.certificate)?;
                files::write(&cluster.file(CA_KEY), ca.key)?;
            }
        }
        folders::check(&cluster)?;
        if let Some(witness) = &self.witness {
            warnings.extend(witness.check(&cluster)?);
            witness.save_credentials(&cluster)?;
        }
        Ok(Draft { cluster, dir: self.dir.to_owned(), warnings, staging, created })
    }

    fn write_operator(&self, dir: &Path) -> Result<Cluster, Failure> {
        let folder = dir.join(OPERATOR);
        let token = NewToken::new("root", None, None, String::new()).map_err(usage)?.text;
        files::write(&folder.join(files::TOKEN), token + "\n")?;
        files::write(&folder.join(files::SETUP_SECRET), files::random_secret()?)?;
        if let Some(file) = self.credentials {
            files::write(&folder.join(CREDENTIALS), files::read(file)?)?;
        }
        let recipient = Identities::generate_into(&folder.join(files::BACKUP_KEY)).map_err(usage)?;
        let mut cluster = Cluster {
            name: self.name.clone(),
            dir: dir.to_owned(),
            state: State { name: self.name.to_string(), ..State::default() },
            common: Document::generated(&self.common_settings(&recipient)),
            members: self.nodes.iter().map(|node| Member::new(node, None)).collect(),
            replaced: Vec::new(),
        };
        cluster.sort_members();
        Ok(cluster)
    }

    /// A JSON string is valid TOML.
    fn common_settings(&self, recipient: &str) -> String {
        let rtt = self.rtt.map(|rtt| format!("rtt = \"{rtt}\"\n")).unwrap_or_default();
        let credentials = match self.credentials {
            Some(_) => format!("credentials_file = {}\n", json!(files::installed(CREDENTIALS))),
            None => String::new(),
        };
        format!(
            "{INSTALLED_PATHS}require_auth = true\n{rtt}\n[[backup]]\nname = \"main\"\nurl = {}\n\
             recipients = [\"{recipient}\"]\n{credentials}keep = {{ window = \"{}\" }}\n",
            json!(self.backup),
            self.retention
        )
    }

    fn link(&self, standby: &mut Cluster, primary: &mut Cluster) -> Result<(), Failure> {
        let other = primary.name.clone();
        if let Some(Link { name, .. }) = &primary.state.primary {
            return Err(usage(format!("{other} is itself a standby; give --standby-of {name}")));
        }
        // Only these names keep the members apart.
        if *self.name == other || self.name == primary.authority()?.cluster() {
            return Err(usage(format!("the certificates of {other} use the name {}; choose another one", self.name)));
        }
        if primary.state.rotates(KeyKind::Ca) {
            return Err(usage(format!(
                "{other} is rotating its CA; finish that with 'quorate init {other} --continue'"
            )));
        }
        if let Some(node) = self.nodes.iter().find(|node| primary.nodes().iter().any(|used| used.peer == node.peer)) {
            return Err(usage(format!("{} is the address of a member of {other}; choose another one", node.peer)));
        }
        stores::check_apart(self.backup, primary)?;
        // An interrupted run has left the same link.
        let link = Link::new(self.name.as_str(), &primary.dir, self.dir)?;
        primary.state.standbys.retain(|known| *known != link);
        if primary.state.standbys.iter().any(|known| known.name == link.name) {
            return Err(usage(format!(
                "{other} already has a standby {0}; choose another name, or run 'quorate init {other} --unlink {0}'",
                self.name
            )));
        }
        primary.state.standbys.push(link);
        folders::check(primary)?;
        standby.state.primary = Some(Link::new(other.as_str(), self.dir, &primary.dir)?);
        standby.common.inherit(&primary.common, &NOT_INHERITED);
        [CA, CA_KEY]
            .into_iter()
            .try_for_each(|name| files::write(&standby.file(name), files::read(&primary.file(name))?))
    }
}

impl Draft {
    /// Moves the folders to their place. A primary must have the mirror's token, and its folders get the mirror's files.
    /// `save_context` comes last, because nothing takes its change back.
    pub(super) fn finish(
        self,
        primary: Option<&Cluster>,
        changes: &mut Changes,
        save_context: impl FnOnce(&Cluster) -> Result<(), Failure>,
    ) -> Result<Cluster, Failure> {
        let Self { mut created, staging, mut cluster, dir, .. } = self;
        if let Some(primary) = primary {
            let token = |cluster: &Cluster| cluster.file(SYNC_FILES).join(files::MIRROR_TOKEN);
            files::write(&token(&cluster), files::read(&token(primary))?)?;
            primary.save_state()?;
            folders::update(primary, Renewal::Nothing, changes)?;
        }
        cluster.save_common()?;
        cluster.save_state()?;
        folders::update(&cluster, Renewal::Nothing, &mut Changes::default())?;
        let contexts = cluster.file(files::CONTEXTS);
        context::create(&contexts, &cluster.name, &cluster.endpoints(), Path::new(CA), Path::new(files::TOKEN))?;
        for name in cluster.members.iter().map(|member| member.node.name.as_str()).chain([OPERATOR]) {
            created.rename(&staging.path().join(name), &dir.join(name))?;
            changes.folders.insert(dir.join(name));
        }
        cluster.dir = dir;
        save_context(&cluster)?;
        created.keep();
        Ok(cluster)
    }
}
