//! The names in a certificate: hosts, the Common Name, and `quorate://CLUSTER/NODE` as a subject alternative name.
//!
//! A member certificate has at most one `quorate://` name. Signatures are not checked here.

use std::fmt;
use std::net::IpAddr;

use percent_encoding::percent_decode_str;
use rustls::pki_types::CertificateDer;

use super::der::{self, ALTERNATIVE_NAMES};
use crate::types::{InvalidValue, Name, UserName};

const SCHEME: &str = "quorate://";

/// The scheme of the URI with which a standby's member accepts the client certificates of its primary.
const CLIENTS_OF: &str = "quorate-clients://";

/// The path segment before the user name in a client URI.
const CLIENTS: &str = "client/";

/// The object id of the Common Name.
const COMMON_NAME: &[u8] = b"\x55\x04\x03";

/// The tags of string types.
const UTF8_STRING: u8 = 0x0C;
const PRINTABLE_STRING: u8 = 0x13;
const T61_STRING: u8 = 0x14;
const IA5_STRING: u8 = 0x16;
const BMP_STRING: u8 = 0x1E;

/// The tags of subject alternative names.
const DNS_NAME: u8 = 0x82;
const URI: u8 = 0x86;
const IP_ADDRESS: u8 = 0x87;

/// The identity in a member certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct MemberName {
    pub(super) cluster: Name,
    pub(super) node: Name,
}

impl fmt::Display for MemberName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", cluster_uri(&self.cluster), self.node)
    }
}

/// The URI in a client certificate. A node name can't contain a slash, so this is never a member's URI.
pub(super) fn client_uri(cluster: &Name, user: &Name) -> String {
    format!("{SCHEME}{cluster}/{CLIENTS}{user}")
}

/// The URI in a CA certificate.
pub(super) fn cluster_uri(cluster: &Name) -> String {
    format!("{SCHEME}{cluster}")
}

/// The URI in the certificate of a member whose clients have certificates for another cluster.
pub(super) fn clients_of_uri(cluster: &Name) -> String {
    format!("{CLIENTS_OF}{cluster}")
}

/// The cluster in a [`clients_of_uri`].
pub(super) fn clients_of(certificate: &[u8]) -> Option<Name> {
    alternative_names(certificate, URI).find_map(|uri| str::from_utf8(uri).ok()?.strip_prefix(CLIENTS_OF)?.parse().ok())
}

fn alternative_names(certificate: &[u8], kind: u8) -> impl Iterator<Item = &[u8]> {
    let all = der::elements(der::extension(certificate, ALTERNATIVE_NAMES).unwrap_or_default());
    all.filter(move |(tag, _)| *tag == kind).map(|(_, name)| name)
}

/// The `quorate://` names, without the scheme.
fn names(certificate: &[u8]) -> Vec<&str> {
    alternative_names(certificate, URI).filter_map(|uri| str::from_utf8(uri).ok()?.strip_prefix(SCHEME)).collect()
}

/// Whether a certificate has a `quorate://` name.
pub(super) fn has_uri(certificate: &[u8]) -> bool {
    !names(certificate).is_empty()
}

/// Whether a certificate has the `quorate://` name of a member or a client.
pub(super) fn has_leaf_uri(certificate: &[u8]) -> bool {
    names(certificate).iter().any(|name| name.contains('/'))
}

/// Whether a certificate has a DNS name or an IP address.
pub(super) fn has_hosts(certificate: &[u8]) -> bool {
    [DNS_NAME, IP_ADDRESS].into_iter().any(|kind| alternative_names(certificate, kind).next().is_some())
}

pub(super) fn dns_names(certificate: &[u8]) -> Vec<String> {
    alternative_names(certificate, DNS_NAME).map(|name| String::from_utf8_lossy(name).into_owned()).collect()
}

/// The DNS names and IP addresses.
pub(super) fn hosts(certificate: &[u8]) -> Vec<String> {
    let address = |bytes: &[u8]| {
        let ipv4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
        ipv4.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from)).ok().map(|address| address.to_string())
    };
    dns_names(certificate).into_iter().chain(alternative_names(certificate, IP_ADDRESS).filter_map(address)).collect()
}

/// The subject's Common Name. Of several, the last one counts, as in etcd.
pub(super) fn common_name(certificate: &[u8]) -> Option<String> {
    let attributes = der::elements(der::subject(certificate)?).flat_map(|(_, set)| der::elements(set));
    let (_, attribute) = attributes.filter(|(_, attribute)| der::content(attribute) == Some(COMMON_NAME)).last()?;
    match der::elements(attribute).nth(1)? {
        (UTF8_STRING | PRINTABLE_STRING | IA5_STRING, text) => String::from_utf8(text.to_vec()).ok(),
        (T61_STRING, latin1) => Some(latin1.iter().copied().map(char::from).collect()),
        (BMP_STRING, text) => {
            let (units, []) = text.as_chunks::<2>() else { return None };
            char::decode_utf16(units.iter().copied().map(u16::from_be_bytes)).map(Result::ok).collect()
        }
        _ => None,
    }
}

/// The user of a verified client certificate. `cluster` is the one that the node's clients are named in.
///
/// A member's Common Name is its node name, and must not give it the permissions of a user with the same name.
pub(super) fn user(certificate: &CertificateDer<'_>, cluster: Option<&Name>, by_common_name: bool) -> Option<UserName> {
    match cluster {
        Some(cluster) if has_uri(certificate) => client(certificate, cluster),
        _ if by_common_name && member(certificate).is_err() => UserName::of_etcd(&common_name(certificate)?).ok(),
        _ => None,
    }
}

/// The member that a certificate names.
///
/// # Errors
/// [`InvalidValue`], with a message that continues "the certificate …".
pub(super) fn member(certificate: &CertificateDer<'_>) -> Result<MemberName, InvalidValue> {
    let names = names(certificate);
    let parsed = match names.as_slice() {
        [name] => name
            .split_once('/')
            .and_then(|(cluster, node)| Some(MemberName { cluster: cluster.parse().ok()?, node: node.parse().ok()? })),
        _ => None,
    };
    parsed.ok_or_else(|| {
        InvalidValue::new(
            "names no member: it must have one URI like quorate://CLUSTER/NODE among its subject alternative names; \
             'quorate tls init' creates such certificates",
        )
    })
}

/// The user that a client's certificate names in this cluster, if any. The name is percent-encoded in the URI.
fn client(certificate: &CertificateDer<'_>, cluster: &Name) -> Option<UserName> {
    match names(certificate).as_slice() {
        [name] => user_in(name, cluster),
        _ => None,
    }
}

/// The user in `CLUSTER/client/NAME`.
fn user_in(name: &str, cluster: &Name) -> Option<UserName> {
    let encoded = name.strip_prefix(cluster.as_str())?.strip_prefix('/')?.strip_prefix(CLIENTS)?;
    // These characters end a URI's path segment, so a CA may have approved only the name before them.
    if encoded.contains(['/', '?', '#']) {
        return None;
    }
    UserName::of_caller(&percent_decode_str(encoded).decode_utf8().ok()?).ok()
}

/// The cluster of a CA; `None` if this program did not create the CA.
pub(super) fn cluster(certificate: &CertificateDer<'_>) -> Option<Name> {
    names(certificate).first()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_client_certificate_can_name_a_user_by_email_address_or_oidc_subject() {
        let user = |name: &str| user_in(name, &"test".parse().unwrap()).map(|user| user.to_string());
        assert_eq!(user("test/client/ada@corp.example").as_deref(), Some("ada@corp.example"));
        assert_eq!(user("test/client/auth0%7C5f%2F7").as_deref(), Some("auth0|5f/7"));
        for name in ["test/client/a/b", "test/client/a%0Ab", "test/client/claim:groups=ops", "other/client/ada"] {
            assert_eq!(user(name), None, "{name}");
        }
    }

    #[test]
    fn fuzzed_certificates_and_keys_are_read_or_refused() {
        let cluster: Name = "test".parse().unwrap();
        let issued = crate::tls::CertificateAuthority::new(cluster.clone(), 9)
            .unwrap()
            .member("n1".parse().unwrap(), &[], 9)
            .unwrap();
        let file =
            |bytes: &[u8]| tempfile::NamedTempFile::new().inspect(|file| std::fs::write(file, bytes).unwrap()).unwrap();
        let der = crate::tls::pem::certificates(file(issued.certificate.as_bytes()).path()).unwrap();
        crate::test_support::fuzz::run([&der[0][..], issued.certificate.as_bytes(), issued.key.as_bytes()], |bytes| {
            let der = CertificateDer::from(bytes);
            let file = file(bytes);
            member(&der).is_ok()
                | user(&der, None, true).is_some()
                | crate::tls::leaf::Leaf::new(bytes).has_host("localhost")
                | crate::tls::verifier::RevokedSerials::read(Some(file.path())).is_ok()
                | client(&der, &cluster).is_some()
                | crate::tls::pem::trusted_cas(file.path()).is_ok()
                | crate::tls::identity::CertifiedChain::read(file.path(), file.path()).is_ok()
                | crate::tls::pem::key(file.path()).is_ok()
        });
    }
}
