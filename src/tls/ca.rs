//! A private certificate authority (CA) for trials and small sites. It signs member and client certificates.
//!
//! Its member certificates meet the requirements of `members`. The CA can be saved to files and loaded again. The
//! caller must take care not to overwrite existing files.

use std::net::IpAddr;
use std::path::Path;

use chrono::{DateTime, Datelike, TimeDelta, Utc};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose,
    PKCS_ECDSA_P256_SHA256, SanType, date_time_ymd,
};
use rustls::pki_types::DnsName;

use super::identity::Identity;
use super::names::{self, MemberName, client_uri, cluster_uri};
use super::pem;
use crate::clock;
use crate::types::{InvalidValue, Name};

/// The loopback names that every member certificate has.
const LOOPBACK_NAMES: [&str; 3] = ["localhost", "127.0.0.1", "::1"];

/// Signs certificates for one cluster.
pub struct CertificateAuthority {
    cluster: Name,
    issuer: Issuer<'static, KeyPair>,
    certificate: String,
}

/// A certificate and its private key.
pub struct IssuedCertificate {
    /// The certificate, in PEM.
    pub certificate: String,
    /// Its key, in PEM.
    pub key: String,
}

fn failed(error: rcgen::Error) -> InvalidValue {
    InvalidValue::new(format!("can't create the certificate: {error}"))
}

/// The parameters common to all certificates. Validity starts yesterday, because clocks differ.
fn params(common_name: &str, days: u32) -> CertificateParams {
    let today =
        DateTime::from_timestamp_millis(i64::try_from(clock::wall().get()).unwrap_or(i64::MAX)).unwrap_or_default();
    let date = |date: DateTime<Utc>| date_time_ymd(date.year(), date.month() as u8, date.day() as u8);
    let mut params = CertificateParams::default();
    params.not_before = date(today - TimeDelta::days(1));
    params.not_after = date(today + TimeDelta::days(i64::from(days) + 1));
    params.distinguished_name.push(DnType::CommonName, common_name);
    params.use_authority_key_identifier_extension = true;
    params
}

fn ca_params(cluster: &Name, days: u32) -> Result<CertificateParams, InvalidValue> {
    // Existing CAs are loaded by this name, so it can't change.
    let mut params = params(&format!("Quorate authority of {cluster}"), days);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params.subject_alt_names = vec![SanType::URI(cluster_uri(cluster).try_into().map_err(failed)?)];
    Ok(params)
}

impl CertificateAuthority {
    /// Creates a CA for a cluster.
    ///
    /// # Errors
    /// [`InvalidValue`] if the system gives no random numbers.
    pub fn new(cluster: Name, days: u32) -> Result<Self, InvalidValue> {
        let (params, key) =
            (ca_params(&cluster, days)?, KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(failed)?);
        let certificate = params.self_signed(&key).map_err(failed)?.pem();
        Ok(Self { cluster, issuer: Issuer::new(params, key), certificate })
    }

    /// Loads a CA from its certificate and key.
    ///
    /// # Errors
    /// [`InvalidValue`], which names the file; also for a CA that this program did not create.
    pub fn read(certificate: &Path, key: &Path) -> Result<Self, InvalidValue> {
        let identity = Identity::read(certificate, key)?;
        let cluster = names::cluster(&identity.chain[0]);
        let cluster = cluster.ok_or_else(|| {
            pem::file_error(
                certificate,
                "the CA was not created by 'quorate tls init'; ask its owner to sign the certificates",
            )
        })?;
        let pair = KeyPair::try_from(&identity.key).map_err(|error| pem::file_error(key, error))?;
        let text = pem::read(certificate)?;
        // Signing needs only the CA's name and key.
        Ok(Self { issuer: Issuer::new(ca_params(&cluster, 1)?, pair), cluster, certificate: text })
    }

    /// The cluster that it is for.
    #[must_use]
    pub fn cluster(&self) -> &Name {
        &self.cluster
    }

    /// Its certificate and its key.
    #[must_use]
    pub fn files(&self) -> IssuedCertificate {
        IssuedCertificate { certificate: self.certificate.clone(), key: self.issuer.key().serialize_pem() }
    }

    /// Issues a member certificate for these host names or IP addresses.
    ///
    /// # Errors
    /// [`InvalidValue`] for an invalid host.
    pub fn member(&self, node: Name, hosts: &[String], days: u32) -> Result<IssuedCertificate, InvalidValue> {
        let mut params = params(node.as_str(), days);
        for host in hosts.iter().map(String::as_str).chain(LOOPBACK_NAMES) {
            let name = match host.parse::<IpAddr>() {
                Ok(address) => SanType::IpAddress(address),
                Err(_) => {
                    let no_host = |_| InvalidValue::new(format!("'{host}' is not a valid host name or IP address"));
                    DnsName::try_from(host).map_err(no_host)?;
                    SanType::DnsName(host.try_into().map_err(failed)?)
                }
            };
            if !params.subject_alt_names.contains(&name) {
                params.subject_alt_names.push(name);
            }
        }
        let name = MemberName { cluster: self.cluster.clone(), node }.to_string();
        params.subject_alt_names.push(SanType::URI(name.try_into().map_err(failed)?));
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        self.sign(params)
    }

    /// Issues a client certificate for a user.
    ///
    /// # Errors
    /// As [`Self::new`].
    pub fn client(&self, name: &Name, days: u32) -> Result<IssuedCertificate, InvalidValue> {
        let mut params = params(name.as_str(), days);
        let uri = client_uri(&self.cluster, name);
        params.subject_alt_names = vec![SanType::URI(uri.try_into().map_err(failed)?)];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        self.sign(params)
    }

    fn sign(&self, mut params: CertificateParams) -> Result<IssuedCertificate, InvalidValue> {
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(failed)?;
        let certificate = params.signed_by(&key, &self.issuer).map_err(failed)?.pem();
        Ok(IssuedCertificate { certificate, key: key.serialize_pem() })
    }
}
