//! Decides which command starts a new cluster's data directory, from `--config` and the service's configuration.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use crate::config::NodeSettings;
use crate::migrate::cluster::EtcdDirectory;
use crate::types::Member;

/// The configuration of the packaged service.
pub(crate) const SERVICE_CONFIG: &str = "/etc/quorate.toml";

/// How the member of a new cluster is started.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Start {
    /// By the service, which has this configuration.
    Service(PathBuf),
    /// By `serve` with this configuration, which is not known to be the service's.
    Serve(PathBuf),
    /// Not by the configuration `file`, whose data directory is `configured`.
    OtherDirectory { file: PathBuf, configured: PathBuf },
    /// No configuration is known to describe this member.
    Unknown,
}

/// A configuration file that sets a data directory.
struct Configuration {
    file: PathBuf,
    data_dir: PathBuf,
    settings: Box<NodeSettings>,
}

impl Configuration {
    fn read(file: &Path) -> Option<Self> {
        // A pipe has been read already.
        let settings = Box::new(NodeSettings::from_file(Some(file).filter(|file| file.is_file())?).ok()?);
        Some(Self { file: std::path::absolute(file).ok()?, data_dir: settings.data_dir.clone()?, settings })
    }

    fn has_directory(&self, data_dir: &Path) -> bool {
        self.data_dir.canonicalize().is_ok_and(|own| data_dir.canonicalize().is_ok_and(|other| own == other))
    }

    /// The name and the address may be missing from the file, because the environment can set them.
    fn starts(&self, member: &Member, data_dir: &Path) -> bool {
        let is_own_address = |address: String| member.peer_addr.is_empty() || address == member.peer_addr;
        self.has_directory(data_dir)
            && self.settings.name.as_ref().is_none_or(|name| name.as_str() == member.name)
            && self.settings.configured_peer_addr().map(ToString::to_string).is_none_or(is_own_address)
    }
}

impl Start {
    /// `config` is the file in `--config`. It counts as the service's only if the file `service_config` does not exist.
    pub(crate) fn of(member: &Member, data_dir: &Path, config: Option<&Path>, service_config: &Path) -> Self {
        let given = config.and_then(Configuration::read);
        let service = Configuration::read(service_config);
        let mut known = service.iter().chain(&given);
        if let Some(own) = known.clone().find(|known| known.starts(member, data_dir)) {
            // A service has another working directory, so a relative path means another data directory there.
            let is_service = own.data_dir.is_absolute() && (own.file == service_config || !service_config.exists());
            return if is_service { Self::Service(own.file.clone()) } else { Self::Serve(own.file.clone()) };
        }
        match known.find(|known| !known.has_directory(data_dir)) {
            Some(other) => Self::OtherDirectory { file: other.file.clone(), configured: other.data_dir.clone() },
            None => Self::Unknown,
        }
    }
}

/// Whether the directory is the one that a migration in place has created inside etcd's.
pub(crate) fn is_migrated(data_dir: &Path) -> bool {
    data_dir.parent().map(EtcdDirectory).is_some_and(|etcd| etcd.migrated() == data_dir && etcd.marker().exists())
}

/// The owner that the files need for the service of `config`, as `chown` takes it. `None` unless root has written them.
pub(crate) fn service_owner(data_dir: &Path, config: &Path) -> Option<String> {
    let directory = data_dir.metadata().ok()?;
    let identity = data_dir.join("identity").metadata().ok()?;
    match (identity.uid(), directory.uid()) {
        (0, 0) if config == Path::new(SERVICE_CONFIG) => Some("quorate:".to_owned()),
        (0, user @ 1..) => Some(format!("{user}:{}", directory.gid())),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn the_service_is_started_only_if_its_configuration_has_this_directory_and_member() {
        let folder = tempfile::tempdir().unwrap();
        let [data, old, link, missing] = ["data", "old", "link", "missing"].map(|name| folder.path().join(name));
        fs::create_dir(&data).unwrap();
        std::os::unix::fs::symlink(&data, &link).unwrap();
        let write = |name: &str, data_dir: &Path, more: &str| {
            let file = folder.path().join(format!("{name}.toml"));
            fs::write(&file, format!("data_dir = '{}'\n{more}", data_dir.display())).unwrap();
            file
        };
        let own = write("own", &link, "name = 'n1'\nadvertise_peer_addr = 'h1:7481'");
        let elsewhere = write("elsewhere", &old, "");
        let renamed = write("renamed", &data, "name = 'n2'");
        let moved = write("moved", &data, "advertise_peer_addr = 'h2:7481'");
        let other_directory = || Start::OtherDirectory { file: elsewhere.clone(), configured: old.clone() };
        let member = Member { name: "n1".to_owned(), peer_addr: "h1:7481".to_owned(), ..Member::default() };
        for (config, service, expected) in [
            (None, &own, Start::Service(own.clone())),
            (Some(&own), &missing, Start::Service(own.clone())),
            (Some(&own), &elsewhere, Start::Serve(own.clone())),
            (None, &elsewhere, other_directory()),
            (Some(&elsewhere), &missing, other_directory()),
            (None, &renamed, Start::Unknown),
            (None, &moved, Start::Unknown),
            (None, &missing, Start::Unknown),
        ] {
            let start = Start::of(&member, &data, config.map(PathBuf::as_path), service);
            assert_eq!(start, expected, "{config:?} {service:?}");
        }
    }
}
