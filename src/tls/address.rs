//! Checks that a member calls from an address in its certificate, by etcd's rules.
//!
//! The address must be among the certificate's IP addresses, or belong to one of its DNS names. A certificate that has
//! neither is valid for any address. Only a certificate that a trusted CA has signed causes DNS lookups.

use std::collections::{BTreeMap, VecDeque};
use std::net::{IpAddr, ToSocketAddrs as _};
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use super::leaf::Leaf;
use super::names;
use crate::clock::{self, Instant};
use crate::host;
use crate::net::names::{Names, Server};

/// The most threads that wait for DNS. A lookup can't be cancelled.
const LOOKUPS_MAX: usize = 8;

/// The most entries of each list in [`AddressCheck`].
const REMEMBERED_MAX: usize = 256;

/// How long a result from DNS is reused. A lookup that outlasts its handshake then serves the next one.
const RESOLVED_TTL: Duration = Duration::from_secs(60);

/// The DNS state that the checks of one node share.
#[derive(Debug)]
pub(super) struct AddressCheck {
    lookups: Arc<Semaphore>,
    /// One lookup at a time per caller, so that a caller whose names time out can't use up `lookups`.
    callers: Mutex<BTreeMap<IpAddr, Arc<Semaphore>>>,
    /// The hosts that this node has called. They match a wildcard even if reverse DNS returns another name.
    called: Mutex<VecDeque<String>>,
    resolved: Mutex<VecDeque<(IpAddr, String, Instant)>>,
}

fn remember<T: PartialEq>(list: &Mutex<VecDeque<T>>, entry: T) {
    let mut list = list.lock();
    if !list.contains(&entry) {
        list.push_front(entry);
        list.truncate(REMEMBERED_MAX);
    }
}

/// Whether a DNS name of a certificate covers a host. As in etcd's check, a wildcard covers any number of labels.
fn covers(name: &str, host: &str) -> bool {
    let [name, host] = [name, host].map(|text| text.trim_end_matches('.').to_ascii_lowercase());
    name == host || (name.starts_with("*.") && host.ends_with(&name[1..]))
}

impl AddressCheck {
    pub(super) fn new() -> Self {
        Self {
            lookups: Arc::new(Semaphore::new(LOOKUPS_MAX)),
            callers: Mutex::default(),
            called: Mutex::default(),
            resolved: Mutex::default(),
        }
    }

    pub(super) fn note_call(&self, host: &str) {
        remember(&self.called, host.to_owned());
    }

    /// Whether a verified certificate is valid for a caller at `ip`.
    pub(super) async fn allows(self: &Arc<Self>, certificate: &[u8], ip: IpAddr) -> bool {
        if !names::has_hosts(certificate) || Leaf::new(certificate).has_host(&ip.to_string()) {
            return true;
        }
        let dns_names = names::dns_names(certificate);
        if self.is_called_host(&dns_names, ip).await {
            return true;
        }
        let caller_permit = self.caller_limiter(ip).acquire_owned().await;
        let is_known = self.resolved.lock().iter().any(|(known, host, at)| {
            *known == ip && at.elapsed() < RESOLVED_TTL && dns_names.iter().any(|name| covers(name, host))
        });
        if is_known || dns_names.is_empty() {
            return is_known;
        }
        let permit = Arc::clone(&self.lookups).acquire_owned().await;
        let check = Arc::clone(self);
        let lookup = move || {
            let _permits = (permit, caller_permit);
            let Some(host) = check.find_host(&dns_names, ip) else { return false };
            remember(&check.resolved, (ip, host, clock::now()));
            true
        };
        host::blocking(lookup).await.unwrap_or(false)
    }

    /// Whether one of the names covers a host at `ip` that this node calls. Those stay known while DNS is down.
    async fn is_called_host(&self, dns_names: &[String], ip: IpAddr) -> bool {
        let mut hosts = self.called.lock().clone();
        hosts.retain(|host| dns_names.iter().any(|name| covers(name, host)));
        let lookups = hosts.iter().map(|host| Names::system().resolve(host, Server::Unverified));
        let mut lookups: FuturesUnordered<_> = lookups.collect();
        while let Some(addresses) = lookups.next().await {
            if addresses.is_ok_and(|all| all.iter().any(|one| one.ip().to_canonical() == ip)) {
                return true;
            }
        }
        false
    }

    fn caller_limiter(&self, ip: IpAddr) -> Arc<Semaphore> {
        let mut callers = self.callers.lock();
        callers.retain(|_, limiter| Arc::strong_count(limiter) > 1);
        Arc::clone(callers.entry(ip).or_insert_with(|| Arc::new(Semaphore::new(1))))
    }

    /// A host at `ip` that one of the names covers. Blocks on DNS.
    fn find_host(&self, dns_names: &[String], ip: IpAddr) -> Option<String> {
        let is_covered = |host: &String| dns_names.iter().any(|name| covers(name, host));
        let is_at_ip = |host: &String| {
            (host.as_str(), 0).to_socket_addrs().is_ok_and(|mut all| all.any(|one| one.ip().to_canonical() == ip))
        };
        let found = dns_names.iter().find(|name| !name.starts_with('*') && is_at_ip(name)).cloned();
        found.or_else(|| dns_lookup::lookup_addr(&ip).ok().filter(is_covered))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wildcard_covers_the_hosts_below_its_domain() {
        for (host, is_covered) in
            [("a.etcd.test.", true), ("a.b.ETCD.test", true), ("etcd.test", false), ("myetcd.test", false)]
        {
            assert_eq!(covers("*.etcd.test", host), is_covered, "{host}");
        }
    }
}
