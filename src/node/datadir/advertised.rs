//! The addresses and zone that a node was started with, and which of them have changed since its last start.
//!
//! The membership holds a node's addresses, and an operator can change them there (`quorate member set`). So a setting
//! is published only if it differs from the last start, which the file `whereabouts` records. If that file is missing
//! or unreadable, nothing counts as changed. `membership::address_change` publishes the changes.

use std::path::Path;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::error::DirectoryError;
use super::files::write_file;
use crate::codec::framed;
use crate::host::data_files::WHEREABOUTS;
use crate::node::membership::MemberPatch;
use crate::types::Member;

const MAGIC: [u8; 4] = *b"QPLC";
const VERSION: u8 = 1;

/// The addresses and zone that a node was started with.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AdvertisedLocation {
    /// `host:port` at which other members reach it.
    pub peer_addr: Option<AdvertisedAddress>,
    /// The URL under which clients reach it.
    pub client_url: Option<AdvertisedAddress>,
    /// Its data centre.
    pub zone: Option<String>,
}

/// An advertised address, and the listen address that belongs to it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AdvertisedAddress {
    /// The address to call.
    pub address: String,
    /// Whether the address was set explicitly, and not derived from the listen address.
    pub named: bool,
    /// Where the node listens.
    pub listener: String,
}

impl AdvertisedLocation {
    /// The settings that differ from the last start.
    pub(in crate::node) fn changes_since(&self, last: &Self) -> MemberPatch {
        MemberPatch {
            peer_addr: changed_address(self.peer_addr.as_ref(), last.peer_addr.as_ref()),
            client_url: changed_address(self.client_url.as_ref(), last.client_url.as_ref()),
            zone: self.zone.clone().filter(|zone| last.zone.as_ref() != Some(zone)),
            ..MemberPatch::default()
        }
    }

    /// The settings that differ from the membership.
    pub(in crate::node) fn missing_in(&self, member: &Member) -> MemberPatch {
        let address = |advertised: &Option<AdvertisedAddress>, known: &String| {
            advertised.as_ref().map(|advertised| &advertised.address).filter(|address| *address != known).cloned()
        };
        MemberPatch {
            peer_addr: address(&self.peer_addr, &member.peer_addr),
            client_url: address(&self.client_url, &member.client_url),
            zone: self.zone.clone().filter(|zone| *zone != member.zone),
            ..MemberPatch::default()
        }
    }

    /// Fills unset values from an earlier start.
    pub(in crate::node) fn or(self, earlier: Self) -> Self {
        Self {
            peer_addr: self.peer_addr.or(earlier.peer_addr),
            client_url: self.client_url.or(earlier.client_url),
            zone: self.zone.or(earlier.zone),
        }
    }

    /// Reads the settings of the last start.
    pub(in crate::node) fn read(dir: &Path) -> Option<Self> {
        read_file(dir)
    }

    /// Stores the settings in a data directory, if they have changed. `peer_addr` is for [`is_renamed`].
    pub(in crate::node) fn write(&self, dir: &Path, peer_addr: &str) -> Result<(), DirectoryError> {
        let content = (self.clone(), peer_addr.to_owned());
        let body = postcard::to_vec(&content).expect("plain data into a growing vector can't fail");
        if read_file(dir) == Some(content) {
            return Ok(());
        }
        write_file(dir, WHEREABOUTS.name, &framed::seal(MAGIC, VERSION, &body))
    }
}

/// Ignores the bytes after a `T`.
fn read_file<T: DeserializeOwned>(dir: &Path) -> Option<T> {
    let body = WHEREABOUTS.read(dir, |bytes| Some(framed::open(MAGIC, VERSION, bytes).ok()?.1.to_vec())).ok()??;
    postcard::from_bytes(&body).ok()
}

/// Whether a node with another name than its directory's is the same member. With another peer address too, the
/// directory could be a copy from another machine, and two processes would vote as one member.
pub(in crate::node) fn is_renamed(dir: &Path, member: &Member) -> bool {
    read_file::<(AdvertisedLocation, String)>(dir).is_some_and(|(_, peer_addr)| peer_addr == member.peer_addr)
}

/// The new address, if it has changed since the last start. An address derived from an unchanged listen address and
/// scheme is not a change: the operator may have dropped the explicit setting because the membership already has it.
fn changed_address(now: Option<&AdvertisedAddress>, last: Option<&AdvertisedAddress>) -> Option<String> {
    let scheme =
        |advertised: &AdvertisedAddress| advertised.address.split_once("://").map(|(scheme, _)| scheme.to_owned());
    let is_changed = |now: &&AdvertisedAddress| {
        last.is_none_or(|last| {
            last.address != now.address && (now.named || last.listener != now.listener || scheme(last) != scheme(now))
        })
    };
    now.filter(is_changed).map(|now| now.address.clone())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    fn advertised(address: &str, named: bool, listener: &str) -> Option<AdvertisedAddress> {
        Some(AdvertisedAddress { address: address.into(), named, listener: listener.into() })
    }

    #[test]
    fn only_settings_that_differ_from_the_last_start_are_changes() {
        let named = |address| advertised(address, true, "0.0.0.0:1");
        let listens = |address| advertised(address, false, address);
        for (now, last, expected) in [
            (named("b:1"), named("a:1"), Some("b:1")),
            (listens("b:1"), listens("a:1"), Some("b:1")),
            (named("b:1"), listens("a:1"), Some("b:1")),
            (listens("b:1"), named("a:1"), Some("b:1")),
            (named("b:1"), None, Some("b:1")),
            (named("a:1"), listens("a:1"), None),
            // `--initial-cluster`, which gave a host name instead of the IP address, is no longer passed.
            (listens("10.0.0.1:1"), advertised("a:1", true, "10.0.0.1:1"), None),
            (None, named("a:1"), None),
            (advertised("https://a:1", false, "a:1"), advertised("http://a:1", false, "a:1"), Some("https://a:1")),
        ] {
            assert_eq!(changed_address(now.as_ref(), last.as_ref()).as_deref(), expected, "{now:?} after {last:?}");
        }
        let zoned = |zone: &str| AdvertisedLocation { zone: Some(zone.into()), ..AdvertisedLocation::default() };
        assert_eq!(zoned("dc2").changes_since(&zoned("dc1")).zone.as_deref(), Some("dc2"));
        assert_eq!(AdvertisedLocation::default().changes_since(&zoned("dc1")), MemberPatch::default());
        assert_eq!(AdvertisedLocation::default().or(zoned("dc1")), zoned("dc1"));
    }

    #[test]
    fn only_differences_from_the_membership_are_reported() {
        let member = Member { peer_addr: "a:1".into(), client_url: "http://a:2".into(), ..Member::default() };
        let client_url = advertised("http://b:2", false, "b:2");
        let here = AdvertisedLocation { peer_addr: advertised("a:1", true, "a:1"), client_url, zone: None };
        let expected = MemberPatch { client_url: Some("http://b:2".into()), ..MemberPatch::default() };
        assert_eq!(here.missing_in(&member), expected);
    }

    #[test]
    fn format_one_stays_readable_and_a_corrupt_file_counts_as_missing() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(AdvertisedLocation::read(dir.path()), None);
        let here = AdvertisedLocation {
            peer_addr: advertised("h2:1", true, "h:1"),
            client_url: None,
            zone: Some("dc1".into()),
        };
        here.write(dir.path(), "h2:1").unwrap();
        let path = WHEREABOUTS.at(dir.path());
        let written = fs::read(&path).unwrap();
        assert_eq!(written, framed::seal(MAGIC, 1, b"\x01\x04h2:1\x01\x03h:1\x00\x01\x03dc1\x04h2:1"));
        assert_eq!(AdvertisedLocation::read(dir.path()).as_ref(), Some(&here));
        fs::write(&path, framed::seal(MAGIC, 1, b"\x01\x04h2:1\x01\x03h:1\x00\x01\x03dc1")).unwrap();
        assert_eq!(AdvertisedLocation::read(dir.path()), Some(here));
        fs::write(&path, &written[..written.len() - 1]).unwrap();
        assert_eq!(AdvertisedLocation::read(dir.path()), None);
    }
}
