//! etcd's v3 discovery: its flags, and the initial members that follow from the keys of a discovery service.
//!
//! The service is any etcd. `_config/size` under the token's prefix has the number of members, and each member writes
//! `NAME=URL` under `members/`. The first ones by revision are the initial members.

use std::fmt;
use std::path::Path;

use xxhash_rust::xxh3::xxh3_64;

use super::flags::{Flag, Flags};
use super::urls::initial_members;
use crate::config::values::{InitialCluster, InitialMember};
use crate::config::{ConfigError, invalid};
use crate::etcd_proto::mvccpb::KeyValue;
use crate::migrate::live::SourceOptions;
use crate::tls::ClientTls;

/// How to reach the discovery service, and what this member registers there.
pub(crate) struct Discovery {
    pub(super) token: Flag,
    urls: Vec<String>,
    ca_file: Option<String>,
    /// The files of the client certificate and its key.
    identity: Option<(String, String)>,
    skips_verification: bool,
    user: Option<(String, String)>,
    /// This member's part of `--initial-cluster`.
    pub(crate) entry: String,
}

/// Omits the token and the password.
impl fmt::Debug for Discovery {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Discovery").field(&self.entry).finish()
    }
}

/// The status of a discovery, for this member.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Registration {
    /// This member is not registered, and the cluster has a place for it.
    Missing,
    /// This member is registered, but others are not yet.
    Waiting {
        registered: usize,
        size: usize,
    },
    Complete(InitialCluster),
}

impl Discovery {
    /// `None` if the flags ask for no v3 discovery. `peer_urls` are those that the member advertises.
    pub(super) fn take(flags: &mut Flags, name: &str, peer_urls: &str) -> Result<Option<Self>, ConfigError> {
        let Some((token, endpoints)) = take_pair(flags, ["discovery-token", "discovery-endpoints"])? else {
            return Ok(None);
        };
        let identity =
            take_pair(flags, ["discovery-cert", "discovery-key"])?.map(|(cert, key)| (cert.value, key.value));
        let ca_file = flags.take("discovery-cacert").map(|flag| flag.value);
        let is_insecure = flags.take_or("discovery-insecure-transport", "true").is_on()?;
        // As in etcd's client, the scheme of an endpoint overrides the other flags.
        let scheme = if is_insecure && identity.is_none() && ca_file.is_none() { "http" } else { "https" };
        let url = |endpoint: &str| match endpoint.split_once("://") {
            None if !endpoint.is_empty() => Ok(format!("{scheme}://{endpoint}")),
            Some(("http" | "https", _)) => Ok(endpoint.to_owned()),
            _ => Err(endpoints.error("each endpoint must be HOST:PORT, or an http or https URL")),
        };
        let user = match (flags.take("discovery-user"), flags.take("discovery-password")) {
            (None, _) => None,
            (Some(user), Some(password)) => Some((user.value, password.value)),
            (Some(user), None) => {
                let (name, password) =
                    user.value.split_once(':').ok_or_else(|| user.error("give --discovery-password too"))?;
                Some((name.to_owned(), password.to_owned()))
            }
        };
        Ok(Some(Self {
            token,
            urls: endpoints.value.split(',').map(str::trim).map(url).collect::<Result<_, _>>()?,
            ca_file,
            identity,
            skips_verification: flags.take_switch("discovery-insecure-skip-tls-verify")?.is_some(),
            user,
            entry: peer_urls.split(',').map(|url| format!("{name}={}", url.trim())).collect::<Vec<_>>().join(","),
        }))
    }

    /// The options for each endpoint. Reads the certificates.
    pub(crate) fn endpoints(&self) -> Result<Vec<SourceOptions>, ConfigError> {
        let identity = self.identity.as_ref().map(|(cert, key)| (Path::new(cert), Path::new(key)));
        let tls = self.urls.iter().any(|url| url.starts_with("https:")).then(|| match self.skips_verification {
            true => ClientTls::without_verification(identity),
            false => ClientTls::new(self.ca_file.as_deref().map(Path::new), identity),
        });
        let tls = tls.transpose().or_else(|error| invalid(format!("the TLS files for discovery: {error}")))?;
        let options = |url: &String| SourceOptions {
            url: url.clone(),
            tls: tls.clone(),
            user: self.user.clone(),
            prefix: self.prefix().into(),
        };
        Ok(self.urls.iter().map(options).collect())
    }

    fn prefix(&self) -> String {
        format!("/_etcd/registry/{}/", self.token.value.trim_matches('/'))
    }

    /// The key for [`Self::entry`]. It is the same at each start, so a member takes only one place.
    pub(crate) fn own_key(&self) -> String {
        format!("{}members/{:x}", self.prefix(), xxh3_64(self.entry.as_bytes()))
    }

    /// Evaluates all keys under the token's prefix.
    pub(crate) fn registration(&self, mut keys: Vec<KeyValue>) -> Result<Registration, ConfigError> {
        let size_key = self.prefix() + "_config/size";
        let members_prefix = self.prefix() + "members/";
        let size = keys.iter().find(|kv| kv.key == size_key);
        let size = size.and_then(|kv| String::from_utf8_lossy(&kv.value).trim().parse::<usize>().ok());
        let Some(size) = size.filter(|size| *size > 0) else {
            return Err(self.token.error(
                "the discovery service has no cluster size for this token; put the number of initial members in its key \
                 /_etcd/registry/TOKEN/_config/size",
            ));
        };
        // etcd skips the same values.
        keys.retain(|kv| kv.key.starts_with(members_prefix.as_bytes()) && kv.value.contains(&b'='));
        keys.sort_by_key(|kv| kv.create_revision);
        let entries = keys.iter().take(size).map(|kv| member_in(&String::from_utf8_lossy(&kv.value)));
        let mut members = entries.collect::<Result<Vec<_>, _>>()?;
        let own = member_in(&self.entry)?;
        let registered = members.len();
        let is_registered = members.contains(&own);
        if !is_registered && registered == size {
            return Err(self.token.error(format!(
                "the cluster's {size} initial members are registered, and {}={} is not one of them; run 'etcdctl member \
                 add', and start with the flags that it prints instead of those for discovery",
                own.name, own.peer_addr
            )));
        }
        members.extend((!is_registered).then_some(own));
        let cluster = InitialCluster::new(members).map_err(|error| {
            self.token.error(format!(
                "among this member and those that are registered, {error}; give each member its own --name and peer URL, \
                 or use a new token"
            ))
        })?;
        Ok(match is_registered {
            false => Registration::Missing,
            true if registered < size => Registration::Waiting { registered, size },
            true => Registration::Complete(cluster),
        })
    }
}

fn take_pair(flags: &mut Flags, [one, other]: [&str; 2]) -> Result<Option<(Flag, Flag)>, ConfigError> {
    match (flags.take(one), flags.take(other)) {
        (Some(one), Some(other)) => Ok(Some((one, other))),
        (None, None) => Ok(None),
        _ => invalid(format!("--{one} and --{other} must be given together")),
    }
}

fn member_in(entry: &str) -> Result<InitialMember, ConfigError> {
    let entry = Flag { value: entry.to_owned(), source: "a member in the discovery service".to_owned() };
    match &initial_members(&entry)?[..] {
        [(name, address)] => Ok(InitialMember { name: entry.parse(name)?, peer_addr: entry.parse(address)? }),
        _ => Err(entry.error("its key must name exactly one member; use a new token")),
    }
}
