//! Parses etcd's member names, its lists of URLs, and `--initial-cluster`.

use super::flags::Flag;
use crate::config::ConfigError;
use crate::config::values::ListenUrls;
use crate::types::{HostPort, ListenUrl, NAME_CHARS_MAX};

pub(super) const NEEDS_TCP: &str =
    "a member has only Unix sockets, but this one uses TCP; give all members the same scheme";

/// etcd allows any name. A changed name ends with a checksum, so that two members do not become one.
pub(super) fn valid_name(name: &str) -> String {
    let valid =
        |character: char| if character.is_ascii_alphanumeric() || "._".contains(character) { character } else { '-' };
    let name = name.trim();
    let shortened = |len| name.chars().map(valid).take(len).collect::<String>();
    if shortened(NAME_CHARS_MAX) == name {
        return name.to_owned();
    }
    let suffix = format!("-{:08x}", crc32c::crc32c(name.as_bytes()));
    shortened(NAME_CHARS_MAX - suffix.len()) + &suffix
}

pub(super) fn urls(flag: &Flag) -> Result<Vec<ListenUrl>, ConfigError> {
    Ok(flag.parse::<ListenUrls>(&flag.value)?.0)
}

/// The `host:port` at which a URL is reached. Go connects to this machine if it is given a wildcard address.
pub(super) fn dial_address(url: &ListenUrl) -> Option<String> {
    let address = url.host_port()?;
    Some(if address.is_unspecified() { format!("127.0.0.1:{}", address.port()) } else { address.to_string() })
}

/// A member advertises one address, so prefer one that other machines can reach.
pub(super) fn preferred(urls: &[ListenUrl]) -> Option<(String, bool)> {
    let addresses = urls.iter().filter_map(|url| Some((dial_address(url)?, url.uses_tls())));
    addresses.min_by_key(|(address, _)| HostPort::names_loopback(address))
}

/// The names and URLs in `--initial-cluster`. A name is repeated for each URL of its member.
pub(super) fn listed_urls(list: &Flag) -> Result<Vec<(String, Vec<ListenUrl>)>, ConfigError> {
    let mut members: Vec<(String, Vec<ListenUrl>)> = Vec::new();
    for entry in list.value.split(',').filter(|entry| !entry.trim().is_empty()) {
        let (name, url) = entry.split_once('=').ok_or_else(|| list.error(format!("'{entry}' is not NAME=URL")))?;
        let name = valid_name(name);
        let url = list.parse(url)?;
        match members.iter_mut().find(|member| member.0 == name) {
            Some(member) => member.1.push(url),
            None => members.push((name, vec![url])),
        }
    }
    Ok(members)
}

/// The name and the address of each member in `--initial-cluster`.
pub(super) fn initial_members(list: &Flag) -> Result<Vec<(String, String)>, ConfigError> {
    listed_urls(list)?
        .into_iter()
        .map(|(name, urls)| Ok((name, preferred(&urls).ok_or_else(|| list.error(NEEDS_TCP))?.0)))
        .collect()
}
