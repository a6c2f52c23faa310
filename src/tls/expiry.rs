//! Which certificate of a node's chain expires first: its own, an intermediate, or the root.
//!
//! Other certificates in the CA file do not count, so an old root that is kept during a rotation raises no alarm.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::{Registry, Unit};
use rustls::pki_types::{CertificateDer, UnixTime};

use super::der::{self, not_after};
use super::leaf::Purpose;
use super::trust::TrustStore;
use crate::types::WallTime;

/// A certificate expires soon once less than this time is left.
const EXPIRES_SOON: Duration = Duration::from_hours(14 * 24);

/// The last second of the year 9999, up to which a certificate can be valid.
const END_OF_TIME: u64 = 253_402_300_799;

/// The position of a certificate in a chain.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ChainLink {
    Node,
    Intermediate,
    Root,
    /// The CA of clients, which is not in the node's chain.
    ClientCa,
}

impl ChainLink {
    /// The subject of the alarm.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Node => "node",
            Self::Intermediate => "intermediate",
            Self::Root => "root",
            Self::ClientCa => "client CA",
        }
    }
}

/// When a certificate expires, and the file that holds it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct FileExpiry {
    pub(crate) expiry: Expiry,
    pub(crate) file: PathBuf,
}

/// When a certificate expires.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Expiry {
    /// In seconds of Unix time.
    pub(crate) at: u64,
    pub(crate) link: ChainLink,
}

impl Expiry {
    pub(super) const NEVER: Self = Self { at: END_OF_TIME, link: ChainLink::Node };

    /// The latest expiry among the CAs of clients. The node can't know which of them are still in use.
    pub(super) fn of_client_cas(cas: &[CertificateDer<'_>]) -> Self {
        Self { at: cas.iter().filter_map(|ca| not_after(ca)).max().unwrap_or(END_OF_TIME), link: ChainLink::ClientCa }
    }

    /// The earliest expiry in `chain` and among those of the `cas` that it leads to.
    pub(super) fn earliest(chain: &[CertificateDer<'_>], cas: &[CertificateDer<'_>]) -> Self {
        let link = |at: usize| if at == 0 { ChainLink::Node } else { ChainLink::Intermediate };
        let own = chain.iter().enumerate().filter_map(|(at, der)| Some(Self { at: not_after(der)?, link: link(at) }));
        let roots = roots(chain, cas).into_values().map(|at| Self { at, link: ChainLink::Root });
        own.chain(roots).min().unwrap_or(Self::NEVER)
    }

    /// Whether the certificate expires soon, or has expired.
    pub(crate) fn is_soon(self, now: WallTime) -> bool {
        self.at.saturating_sub(now.get() / 1_000) < EXPIRES_SOON.as_secs()
    }
}

/// When the first of a node's own certificates expires, and the first of the CA certificates that they lead to.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct ChainExpiry {
    node: Option<u64>,
    ca: Option<u64>,
}

impl ChainExpiry {
    pub(super) fn add(&mut self, chain: &[CertificateDer<'_>], cas: &[CertificateDer<'_>]) {
        let mut own = chain.iter().map(|der| not_after(der));
        self.node = self.node.into_iter().chain(own.next().flatten()).min();
        self.ca = self.ca.into_iter().chain(own.flatten()).chain(roots(chain, cas).into_values()).min();
    }
}

/// The metric for a [`ChainExpiry`], which `doctor` reads.
#[derive(Debug, Default)]
pub(super) struct ChainExpiryMetric(Family<Vec<(&'static str, &'static str)>, Gauge>);

impl ChainExpiryMetric {
    pub(super) fn new(expiry: ChainExpiry) -> Self {
        let metric = Self::default();
        metric.set(expiry);
        metric
    }

    pub(super) fn set(&self, expiry: ChainExpiry) {
        for (link, at) in [("node", expiry.node), ("ca", expiry.ca)] {
            let labels = vec![("link", link)];
            if let Some(at) = at {
                self.0.get_or_create(&labels).set(i64::try_from(at).unwrap_or(i64::MAX));
            } else {
                self.0.remove(&labels);
            }
        }
    }

    pub(super) fn register(&self, registry: &mut Registry) {
        registry.register_with_unit(
            "certificate_chain_expires_timestamp",
            "When this node's own certificate (node) and the first of its CA certificates (ca) expire, in Unix time",
            Unit::Seconds,
            self.0.clone(),
        );
    }
}

/// The expiry of each CA that a chain leads to, by subject. Of a CA that was renewed, the newer certificate counts.
fn roots(chain: &[CertificateDer<'_>], cas: &[CertificateDer<'_>]) -> BTreeMap<Vec<u8>, u64> {
    let mut roots = BTreeMap::new();
    let Some(leaf) = chain.first() else { return roots };
    // The CA file may hold an intermediate as well as the root above it.
    let intermediates = [&chain[1..], cas].concat();
    for ca in cas {
        let alone = TrustStore::new(vec![ca.clone().into_owned()]);
        let is_valid = |purpose| alone.verify(leaf, &intermediates, purpose, UnixTime::now()).is_ok();
        let leads_to_it = is_valid(Purpose::Server) || is_valid(Purpose::Client);
        if let (true, Some(subject), Some(at)) = (leads_to_it, der::subject(ca), not_after(ca)) {
            let latest = roots.entry(subject.to_vec()).or_insert(at);
            *latest = at.max(*latest);
        }
    }
    roots
}

#[cfg(test)]
mod tests {
    use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, date_time_ymd};

    use super::*;

    type Signer = Issuer<'static, KeyPair>;

    /// A certificate that expires when `year` begins; self-signed without `by`.
    fn issue(name: &str, year: i32, key: KeyPair, by: Option<&Signer>) -> (CertificateDer<'static>, Signer) {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        params.not_after = date_time_ymd(year, 1, 1);
        if name != "node" {
            params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        }
        let certificate = by.map_or_else(|| params.self_signed(&key), |by| params.signed_by(&key, by)).unwrap();
        (certificate.der().clone(), Issuer::new(params, key))
    }

    fn key() -> KeyPair {
        KeyPair::generate().unwrap()
    }

    fn expiry(year: i32, link: ChainLink) -> Expiry {
        Expiry { at: date_time_ymd(year, 1, 1).unix_timestamp().try_into().unwrap(), link }
    }

    #[test]
    fn a_chain_expires_with_the_earliest_of_its_node_intermediate_and_root_certificates() {
        for (years, expected) in [
            ([2100, 2200, 2300], expiry(2100, ChainLink::Node)),
            ([2200, 2100, 2300], expiry(2100, ChainLink::Intermediate)),
            ([2200, 2300, 2049], expiry(2049, ChainLink::Root)),
            ([2200, 2300, 1999], expiry(1999, ChainLink::Root)),
        ] {
            let (root, by_root) = issue("root", years[2], key(), None);
            let (intermediate, by_intermediate) = issue("intermediate", years[1], key(), Some(&by_root));
            let (node, _) = issue("node", years[0], key(), Some(&by_intermediate));
            assert_eq!(Expiry::earliest(&[node.clone(), intermediate.clone()], std::slice::from_ref(&root)), expected);
            assert_eq!(Expiry::earliest(&[node], &[intermediate, root]).at, expected.at);
        }
    }

    #[test]
    fn chain_expiry_ignores_unrelated_and_superseded_root_certificates() {
        let root_key = key();
        let (old, _) = issue("root", 2001, KeyPair::from_pem(&root_key.serialize_pem()).unwrap(), None);
        let (renewed, by_root) = issue("root", 2100, root_key, None);
        let (unrelated, _) = issue("other", 2002, key(), None);
        let (node, _) = issue("node", 2200, key(), Some(&by_root));
        assert_eq!(Expiry::earliest(&[node], &[old, renewed, unrelated]), expiry(2100, ChainLink::Root));
    }

    #[test]
    fn the_expiries_of_the_node_and_of_its_cas_are_kept_apart() {
        let (root, by_root) = issue("root", 2300, key(), None);
        let (intermediate, by_intermediate) = issue("intermediate", 2100, key(), Some(&by_root));
        let (node, _) = issue("node", 2200, key(), Some(&by_intermediate));
        let at = |year| Some(expiry(year, ChainLink::Node).at);
        let mut found = ChainExpiry::default();
        found.add(std::slice::from_ref(&node), &[]);
        assert_eq!(found, ChainExpiry { node: at(2200), ca: None });
        found.add(&[node, intermediate], &[root]);
        assert_eq!(found, ChainExpiry { node: at(2200), ca: at(2100) });
    }

    #[test]
    fn reading_the_expiry_of_a_truncated_certificate_returns_none() {
        let (der, _) = issue("root", 2100, key(), None);
        assert!((0..der.len()).all(|length| not_after(&der[..length]).is_none()));
    }
}
