//! Gathers the TLS settings of a node, and checks that they fit together.

use super::error::{ConfigError, invalid};
use super::settings::NodeSettings;
use crate::tls::TlsSettings;

pub(super) fn resolve(settings: &NodeSettings) -> Result<TlsSettings, ConfigError> {
    let basic = TlsSettings {
        cert: settings.tls_cert.clone(),
        key: settings.tls_key.clone(),
        ca: settings.tls_ca.clone(),
        client_ca: settings.tls_client_ca.clone(),
        optional: settings.tls_optional.unwrap_or(false),
        ..TlsSettings::default()
    };
    let tls = TlsSettings {
        client_crl: settings.tls_client_crl.clone(),
        peer_cert: settings.tls_peer_cert.clone(),
        peer_key: settings.tls_peer_key.clone(),
        peer_client_cert: settings.tls_peer_client_cert.clone(),
        peer_client_key: settings.tls_peer_client_key.clone(),
        peer_crl: settings.tls_peer_crl.clone(),
        auto: settings.tls_auto.unwrap_or(false),
        peer_auto: settings.tls_peer_auto.unwrap_or(false),
        peer_plaintext: settings.tls_peer_plaintext.unwrap_or(false),
        client_common_name: settings.tls_client_common_name.unwrap_or(false),
        client_allowed_hostname: settings.tls_client_allowed_hostname.clone().unwrap_or_default().0,
        peer_allowed_cn: settings.tls_peer_allowed_cn.clone().unwrap_or_default().0,
        peer_allowed_hostname: settings.tls_peer_allowed_hostname.clone().unwrap_or_default().0,
        cipher_suites: settings.tls_cipher_suites.clone().unwrap_or_default().0,
        peer_identity: settings.tls_peer_identity.unwrap_or_default(),
        min_version: settings.tls_min_version,
        max_version: settings.tls_max_version,
        ..basic.clone()
    };
    match tls.check() {
        Ok(()) => Ok(tls),
        Err(_) if tls == basic => {
            invalid("TLS needs --tls-cert, --tls-key and --tls-ca; give all three, or no TLS settings")
        }
        Err(error) => invalid(error.to_string()),
    }
}
