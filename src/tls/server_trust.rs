//! The certificates that a client trusts, collected from several sources.

use std::path::Path;

use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;

use super::trust::TrustStore;
use super::{ClientTls, pem};
use crate::types::InvalidValue;

/// CAs, and servers' own certificates. It may be empty, and then trusts no server.
#[derive(Debug, Default)]
pub(crate) struct ServerTrust(Vec<CertificateDer<'static>>);

impl ServerTrust {
    pub(crate) fn add_system(&mut self) {
        self.0.extend(rustls_native_certs::load_native_certs().certs);
    }

    pub(crate) fn add_file(&mut self, path: &Path) -> Result<(), InvalidValue> {
        self.0.extend(pem::trusted_cas(path)?);
        Ok(())
    }

    pub(crate) fn add_pem(&mut self, text: &str) -> Result<(), InvalidValue> {
        for certificate in CertificateDer::pem_slice_iter(text.as_bytes()) {
            self.0.push(certificate.map_err(|error| InvalidValue::new(format!("it is not valid PEM: {error}")))?);
        }
        Ok(())
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn client_tls(&self) -> Result<ClientTls, InvalidValue> {
        ClientTls::build(Some(TrustStore::new(self.0.clone())), None)
    }
}
