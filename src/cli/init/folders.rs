//! The files of `init`. Every folder has mode 0700, and every file has mode 0600.

use std::fs::{self, DirBuilder, File};
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use ring::rand::{SecureRandom as _, SystemRandom};
use serde_json::json;

use super::node::Node;
use crate::backup::seal::Identities;
use crate::backup::{credentials, target};
use crate::cli::Failure;
use crate::cli::failure::note;
use crate::cli::tls::{CA_DAYS, CERTIFICATE_DAYS};
use crate::config::{Name, NodeSettings, ResolvedConfig};
use crate::service::NewToken;
use crate::tls::CertificateAuthority;

pub(super) const OPERATOR: &str = "operator";
pub(super) const CA: &str = "ca.crt";
pub(super) const TOKEN: &str = "root.token";
pub(super) const SETUP_SECRET: &str = "setup.secret";
pub(super) const BACKUP_KEY: &str = "backup.key";
pub(super) const CREDENTIALS: &str = "store.credentials";
const CA_KEY: &str = "ca.key";
const COMMON: &str = "common.toml";
const CONFIG: &str = "quorate.toml";

/// Where `install.sh` puts the object store's credentials.
pub(super) const INSTALLED_CREDENTIALS: &str = "/etc/quorate/store.credentials";

/// The settings for the other paths of `install.sh`.
pub(super) const INSTALLED_PATHS: &str = r#"data_dir = "/var/lib/quorate"
tls_cert = "/etc/quorate/node.crt"
tls_key = "/etc/quorate/node.key"
tls_ca = "/etc/quorate/ca.crt"
setup_secret_file = "/etc/quorate/setup.secret"
encryption_key_from = "/etc/quorate/data.key"
"#;

/// The folders that this run has created. Dropping the list removes them.
#[derive(Default)]
pub(super) struct NewFolders(Vec<PathBuf>);

impl NewFolders {
    /// Fails if the path exists.
    pub(super) fn create(&mut self, path: &Path) -> Result<(), Failure> {
        let made = DirBuilder::new().mode(0o700).create(path);
        made.map_err(|error| failure("create", path, &error).with("choose another name, or another --dir"))?;
        self.0.push(path.to_owned());
        Ok(())
    }

    pub(super) fn keep(mut self) -> Vec<PathBuf> {
        std::mem::take(&mut self.0)
    }
}

impl Drop for NewFolders {
    fn drop(&mut self) {
        for path in self.0.iter().rev() {
            // The command reports the error that caused the removal.
            let _ = fs::remove_dir_all(path);
        }
    }
}

/// The operator's folder, from which the nodes' folders are made.
pub(super) struct Operator {
    folder: PathBuf,
    authority: CertificateAuthority,
}

impl Operator {
    /// Fills an empty folder. `settings` returns the nodes' common settings for the backup's public key.
    pub(super) fn create(
        folder: &Path,
        cluster: &Name,
        url: &str,
        credentials: Option<&Path>,
        settings: impl FnOnce(&str) -> String,
    ) -> Result<Self, Failure> {
        let authority = CertificateAuthority::new(cluster.clone(), CA_DAYS).map_err(usage)?;
        let recipient = Identities::generate_into(&folder.join(BACKUP_KEY)).map_err(usage)?;
        let token = NewToken::new("root", None, None, String::new()).map_err(usage)?.text;
        let ca = authority.files();
        write(&folder.join(CA), &ca.certificate)?;
        write(&folder.join(CA_KEY), &ca.key)?;
        write(&folder.join(TOKEN), token + "\n")?;
        write(&folder.join(SETUP_SECRET), random_secret()?)?;
        write(&folder.join(COMMON), settings(&recipient))?;
        if let Some(file) = credentials {
            if !file.is_file() {
                return Err(Failure::usage(format!("--credentials-file {} must be a regular file", file.display())));
            }
            let content = credentials::read_file(file).map_err(usage)?;
            target::check_complete(url, &content.options)
                .map_err(|why| Failure::usage(format!("--credentials-file {}: {why}", file.display())))?;
            content.expiry_warning.inspect(|warning| note(&format!("warning: {warning}")));
            write(&folder.join(CREDENTIALS), read(file)?)?;
        }
        Ok(Self { folder: folder.to_owned(), authority })
    }

    pub(super) fn open(folder: &Path, cluster: &Name) -> Result<Self, Failure> {
        let advice = "give the directory that 'quorate init' wrote for this cluster with --dir";
        let authority = CertificateAuthority::read(&folder.join(CA), &folder.join(CA_KEY));
        let authority = authority.map_err(|error| usage(error).with(advice))?;
        if authority.cluster() != cluster {
            let (folder, other) = (folder.display(), authority.cluster());
            return Err(Failure::usage(format!("{folder} belongs to the cluster {other}, not {cluster}; {advice}")));
        }
        Ok(Self { folder: folder.to_owned(), authority })
    }

    /// Writes a node's folder in `dir`. `origin` has the settings with which the node bootstraps or joins.
    pub(super) fn write_node(
        &self,
        dir: &Path,
        node: &Node,
        origin: &str,
        created: &mut NewFolders,
    ) -> Result<(), Failure> {
        let folder = dir.join(node.name.as_str());
        let common = read(&self.folder.join(COMMON))?;
        let config = format!("{}{origin}{}", node.settings(), String::from_utf8_lossy(&common));
        // The check reads the credentials, which are not installed on this machine.
        let credentials = self.folder.join(CREDENTIALS);
        let local_path = json!(credentials.display().to_string()).to_string();
        let local = config.replace(&json!(INSTALLED_CREDENTIALS).to_string(), &local_path);
        ResolvedConfig::resolve(NodeSettings::from_toml(&local, &folder.join(CONFIG))?)?;
        let issued = self.authority.member(node.name.clone(), &[node.host()], CERTIFICATE_DAYS).map_err(usage)?;
        created.create(&folder)?;
        write(&folder.join("node.crt"), &issued.certificate)?;
        write(&folder.join("node.key"), &issued.key)?;
        write(&folder.join("data.key"), random_secret()?)?;
        for name in [CA, SETUP_SECRET].into_iter().chain(credentials.exists().then_some(CREDENTIALS)) {
            write(&folder.join(name), read(&self.folder.join(name))?)?;
        }
        write(&folder.join("install.sh"), include_str!("install.sh"))?;
        write(&folder.join(CONFIG), config)
    }
}

/// The nodes that have a folder in `dir` and have not been replaced, sorted by name.
pub(super) fn members(dir: &Path) -> Result<Vec<Node>, Failure> {
    let entries = fs::read_dir(dir).map_err(|error| failure("read", dir, &error))?;
    let (mut nodes, mut replaced) = (Vec::<Node>::new(), Vec::<Name>::new());
    for file in entries.flatten().map(|entry| entry.path().join(CONFIG)).filter(|file| file.is_file()) {
        let settings = NodeSettings::from_file(&file)?;
        nodes.push(Node::of(&settings).ok_or_else(|| {
            Failure::usage(format!("{} must set name, advertise_client_url and advertise_peer_addr", file.display()))
        })?);
        replaced.extend(settings.replaces);
    }
    nodes.retain(|node| !replaced.contains(&node.name));
    nodes.sort_by(|one, other| one.name.as_str().cmp(other.name.as_str()));
    Ok(nodes)
}

fn random_secret() -> Result<String, Failure> {
    let mut bytes = [0_u8; 32];
    SystemRandom::new().fill(&mut bytes).map_err(|_| Failure::unavailable("the system gives no random numbers"))?;
    Ok(hex::encode(bytes) + "\n")
}

fn read(path: &Path) -> Result<Vec<u8>, Failure> {
    fs::read(path).map_err(|error| failure("read", path, &error))
}

fn write(path: &Path, content: impl AsRef<[u8]>) -> Result<(), Failure> {
    let file = File::options().write(true).create_new(true).mode(0o600).open(path);
    let written = file.and_then(|mut file| file.write_all(content.as_ref()).and_then(|()| file.sync_all()));
    written.map_err(|error| failure("write", path, &error))
}

pub(super) fn failure(verb: &str, path: &Path, error: &io::Error) -> Failure {
    Failure::usage(format!("can't {verb} {}: {error}", path.display()))
}

fn usage(error: impl std::fmt::Display) -> Failure {
    Failure::usage(error.to_string())
}
