//! `tls`: generates a CA and certificates, for tests and small deployments.
//!
//! An existing CA is reused, never overwritten. Files are written atomically, and only their owner can read private
//! keys.

use std::collections::BTreeMap;
use std::fs::{self, Permissions};
use std::io::Write as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::str::FromStr;

use serde_json::json;
use tempfile::NamedTempFile;

use crate::cli::Failure;
use crate::cli::support::connect::Global;
use crate::tls::{CertificateAuthority, IssuedCertificate};
use crate::types::{InvalidValue, Name};

/// How long the CA is valid, in days: about the lifetime of the machines that trust it.
pub(in crate::cli) const CA_DAYS: u32 = 3_650;

/// How long other certificates are valid by default, in days.
pub(in crate::cli) const CERTIFICATE_DAYS: u32 = 365;

/// The base name of the CA's files, which no node or client may use.
const CA_NAME: &str = "ca";

/// Generate certificates for TLS and mTLS
#[derive(Debug, clap::Subcommand)]
pub(in crate::cli) enum TlsCommand {
    Init(Init),
}

/// Generate a private CA, and certificates for nodes and clients
///
/// It writes ca.crt and ca.key, plus NAME.crt and NAME.key for each node and client. A later run keeps the CA and
/// issues new certificates for the given names. Use that to add nodes, and to renew certificates before they expire.
///
/// A node needs ca.crt and its own two files. Anyone with ca.key can impersonate any node, so do not store it on the
/// nodes.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Example:\n  quorate tls init --node n1=10.0.0.1 --node n2=10.0.0.2 --node n3=10.0.0.3,db3.example.org\n  \
                        quorate serve --name n1 --tls-cert tls/n1.crt --tls-key tls/n1.key --tls-ca tls/ca.crt ..."
)]
pub(in crate::cli) struct Init {
    /// A node, with the host names and IP addresses that clients use for it; localhost is always included
    #[arg(long = "node", value_name = "NAME[=HOST,...]")]
    nodes: Vec<Node>,
    /// A client certificate for mTLS, for nodes with --tls-client-ca
    #[arg(long = "client", value_name = "NAME")]
    clients: Vec<Name>,
    /// Directory for the certificates and keys
    #[arg(long, value_name = "DIR", default_value = "tls")]
    dir: PathBuf,
    /// Cluster name in the certificates; members reject nodes with another one [default: quorate, or that of the
    /// existing CA]
    #[arg(long, value_name = "NAME")]
    cluster: Option<Name>,
    /// How long the certificates are valid
    #[arg(long, value_name = "DAYS", default_value_t = CERTIFICATE_DAYS)]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=3_650))]
    days: u32,
    /// Sign with this existing CA, such as kubeadm's; its files are only read, and no ca.crt or ca.key is written
    #[arg(long, value_name = "FILE", requires = "issuer_key")]
    issuer_cert: Option<PathBuf>,
    /// The private key of --issuer-cert
    #[arg(long, value_name = "FILE", requires = "issuer_cert")]
    issuer_key: Option<PathBuf>,
}

/// A node and its hosts.
#[derive(Debug, Clone)]
struct Node {
    name: Name,
    hosts: Vec<String>,
}

impl FromStr for Node {
    type Err = InvalidValue;

    fn from_str(text: &str) -> Result<Self, InvalidValue> {
        let (name, hosts) = text.split_once('=').unwrap_or((text, ""));
        let hosts = hosts.split(',').map(str::trim).filter(|host| !host.is_empty()).map(str::to_owned).collect();
        Ok(Self { name: name.trim().parse()?, hosts })
    }
}

impl Init {
    pub(in crate::cli) fn run(self, global: &Global) -> Result<(), Failure> {
        if !self.nodes.is_empty() && self.is_folder_of_standby() {
            return Err(Failure::usage(format!(
                "{} belongs to a standby, whose CA would name a member of its primary; use 'quorate init' with --add or \
                 --renew",
                self.dir.display()
            )));
        }
        let mut files = BTreeMap::new();
        let (authority, is_new) = self.authority()?;
        if is_new {
            files.insert(CA_NAME.to_owned(), authority.files());
        }
        let nodes =
            self.nodes.iter().map(|node| (&node.name, authority.member(node.name.clone(), &node.hosts, self.days)));
        let clients = self.clients.iter().map(|client| (client, authority.client(client, self.days)));
        // Issue all certificates before writing any, so that an error changes nothing.
        for (name, issued) in nodes.chain(clients) {
            let issued = issued.map_err(|error| Failure::usage(format!("{name}: {error}")))?;
            if self.is_reserved(name.as_str()) || files.insert(name.to_string(), issued).is_some() {
                return Err(Failure::usage(format!(
                    "{name} is given twice, or is reserved for the CA's files; choose another name"
                )));
            }
        }
        let written = self.write(&files).map_err(|error| Failure::usage(format!("{}: {error}", self.dir.display())))?;
        global.print_with(&json!({ "cluster": authority.cluster().as_str(), "files": written }), |out| {
            written.iter().try_for_each(|path| out.text(&format!("{path}\n")))
        })
    }

    /// Whether `quorate init --standby-of` has written the directory.
    fn is_folder_of_standby(&self) -> bool {
        let state = std::fs::read(self.dir.join("cluster.json")).unwrap_or_default();
        serde_json::from_slice::<serde_json::Value>(&state).is_ok_and(|state| !state["primary"].is_null())
    }

    /// Reads the existing CA or creates one. Also returns whether it is new.
    fn authority(&self) -> Result<(CertificateAuthority, bool), Failure> {
        let issuer = self.issuer_cert.clone().zip(self.issuer_key.clone());
        let has_issuer = issuer.is_some();
        let [certificate, key] = issuer.map_or_else(|| self.paths(CA_NAME), Into::into);
        let usage = |error: InvalidValue| Failure::usage(error.to_string());
        let is_new = !has_issuer && !certificate.exists() && !key.exists();
        if (is_new || has_issuer) && self.nodes.is_empty() && self.clients.is_empty() {
            return Err(Failure::usage("no node was given; give each one, like --node n1=10.0.0.1"));
        }
        let cluster = self.cluster.clone().map_or_else(|| "quorate".parse(), Ok).map_err(usage)?;
        if is_new {
            return Ok((CertificateAuthority::new(cluster, CA_DAYS).map_err(usage)?, true));
        }
        let authority =
            CertificateAuthority::read_any(&certificate, &key, has_issuer.then_some(cluster)).map_err(usage)?;
        match &self.cluster {
            Some(cluster) if cluster != authority.cluster() => Err(Failure::usage(format!(
                "{} is the CA of the cluster {}, not of {cluster}; omit --cluster, or give another --dir",
                certificate.display(),
                authority.cluster()
            ))),
            _ => Ok((authority, false)),
        }
    }

    /// Whether the files of this name would replace those of a CA.
    fn is_reserved(&self, name: &str) -> bool {
        let issuer: Vec<_> = self.issuer_cert.iter().chain(&self.issuer_key).flat_map(fs::canonicalize).collect();
        name == CA_NAME || self.paths(name).iter().flat_map(fs::canonicalize).any(|path| issuer.contains(&path))
    }

    fn paths(&self, name: &str) -> [PathBuf; 2] {
        ["crt", "key"].map(|kind| self.dir.join(format!("{name}.{kind}")))
    }

    fn write(&self, files: &BTreeMap<String, IssuedCertificate>) -> std::io::Result<Vec<String>> {
        fs::create_dir_all(&self.dir)?;
        let mut written = Vec::new();
        for (name, IssuedCertificate { certificate, key }) in files {
            let [certificate_path, key_path] = self.paths(name);
            write(&key_path, key, 0o600)?;
            write(&certificate_path, certificate, 0o644)?;
            written.extend([certificate_path, key_path].map(|path| path.display().to_string()));
        }
        Ok(written)
    }
}

/// Replaces a file atomically, because a node may be reading the old one.
fn write(path: &Path, text: &str, mode: u32) -> std::io::Result<()> {
    let mut file = NamedTempFile::new_in(path.parent().unwrap_or(Path::new(".")))?;
    file.write_all(text.as_bytes())?;
    file.as_file().set_permissions(Permissions::from_mode(mode))?;
    file.as_file().sync_all()?;
    file.persist(path).map(drop).map_err(|error| error.error)
}
