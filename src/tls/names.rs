//! The identity in a member's certificate: `quorate://CLUSTER/NODE` as a subject alternative name.
//!
//! A member certificate has exactly one such name. Signatures are not checked here.

use std::fmt;

use percent_encoding::percent_decode_str;
use rustls::pki_types::CertificateDer;

use crate::types::{InvalidValue, Name, UserName};

const SCHEME: &str = "quorate://";

/// The path segment before the user name in a client URI.
const CLIENTS: &str = "client/";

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

fn names<'a>(certificate: &'a CertificateDer<'_>) -> Result<Vec<&'a str>, InvalidValue> {
    let certificate = webpki::EndEntityCert::try_from(certificate);
    let certificate = certificate.map_err(|_| InvalidValue::new("is not valid X.509"))?;
    Ok(certificate.valid_uri_names().filter_map(|uri| uri.strip_prefix(SCHEME)).collect())
}

/// The member that a certificate names.
///
/// # Errors
/// [`InvalidValue`], with a message that continues "the certificate …".
pub(super) fn member(certificate: &CertificateDer<'_>) -> Result<MemberName, InvalidValue> {
    let names = names(certificate)?;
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
pub(super) fn client(certificate: &CertificateDer<'_>, cluster: &Name) -> Option<UserName> {
    match names(certificate).ok()?.as_slice() {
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
    names(certificate).ok()?.first()?.parse().ok()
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
            let (der, file) = (CertificateDer::from(bytes), file(bytes));
            member(&der).is_ok()
                | client(&der, &cluster).is_some()
                | crate::tls::pem::trusted_cas(file.path()).is_ok()
                | crate::tls::identity::Identity::read(file.path(), file.path()).is_ok()
                | crate::tls::pem::key(file.path()).is_ok()
        });
    }
}
