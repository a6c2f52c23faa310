//! A private certificate authority (CA) for trials and small sites. It signs member and client certificates.
//!
//! Its member certificates meet the requirements of `verifier`. The CA can be saved to files and loaded again. The
//! caller must take care not to overwrite existing files.

use std::net::IpAddr;
use std::path::Path;

use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyIdMethod, KeyPair,
    KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, SanType, date_time_ymd,
};
use rustls::SignatureScheme;
use rustls::pki_types::{AlgorithmIdentifier, DnsName, PrivateKeyDer, UnixTime, alg_id};

use super::der::{self, BIT_STRING, SEQUENCE, SUBJECT_KEY_ID};
use super::identity::CertifiedChain;
use super::leaf::Purpose;
use super::names::{self, MemberName, client_uri, clients_of_uri, cluster_uri};
use super::pem;
use super::trust::TrustStore;
use crate::clock;
use crate::types::units::to_utc;
use crate::types::{InvalidValue, Name, WallTime};

/// The loopback names that every member certificate has.
const LOOPBACK_NAMES: [&str; 3] = ["localhost", "127.0.0.1", "::1"];

/// How long a generated certificate is valid, in days. Every start of the node generates a new one.
const SELF_SIGNED_DAYS: u32 = 3_650;

/// The signature algorithm for each kind of CA key.
const SIGNATURES: [(SignatureScheme, AlgorithmIdentifier); 5] = [
    (SignatureScheme::ECDSA_NISTP256_SHA256, alg_id::ECDSA_SHA256),
    (SignatureScheme::ECDSA_NISTP384_SHA384, alg_id::ECDSA_SHA384),
    (SignatureScheme::ECDSA_NISTP521_SHA512, alg_id::ECDSA_SHA512),
    (SignatureScheme::ED25519, alg_id::ED25519),
    (SignatureScheme::RSA_PKCS1_SHA256, alg_id::RSA_PKCS1_SHA256),
];

/// Signs certificates for one cluster.
pub struct CertificateAuthority {
    cluster: Name,
    identity: CertifiedChain,
    files: IssuedCertificate,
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
    const DAY_MS: u64 = 86_400_000;
    let now = clock::wall().get();
    let date = |unix_ms| {
        let date = to_utc(WallTime::new(unix_ms));
        date_time_ymd(date.year().into(), date.month() as u8, date.day() as u8)
    };
    let mut params = CertificateParams::default();
    params.not_before = date(now.saturating_sub(DAY_MS));
    params.not_after = date(now.saturating_add((u64::from(days) + 1) * DAY_MS));
    params.distinguished_name.push(DnType::CommonName, common_name);
    params.use_authority_key_identifier_extension = true;
    params
}

fn ca_params(cluster: &Name, days: u32) -> Result<CertificateParams, InvalidValue> {
    // Older releases load a CA by this name, so it can't change.
    let mut params = params(&format!("Quorate authority of {cluster}"), days);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params.subject_alt_names = vec![SanType::URI(cluster_uri(cluster).try_into().map_err(failed)?)];
    Ok(params)
}

/// Generates a key and a self-signed certificate.
fn generate(params: &CertificateParams) -> Result<(CertifiedChain, IssuedCertificate), InvalidValue> {
    let pair = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(failed)?;
    let certificate = params.self_signed(&pair).map_err(failed)?;
    let identity = CertifiedChain {
        chain: vec![certificate.der().clone()],
        key: PrivateKeyDer::Pkcs8(pair.serialize_der().into()),
    };
    Ok((identity, IssuedCertificate { certificate: certificate.pem(), key: pair.serialize_pem() }))
}

/// The certificate of a node with `--tls-auto` or `--tls-peer-auto`.
pub(super) fn self_signed(node: &str) -> Result<CertifiedChain, InvalidValue> {
    generate(&params(node, SELF_SIGNED_DAYS)).map(|(identity, _)| identity)
}

/// The host names and IP addresses of the first certificate in a file; none if it can't be read.
pub(crate) fn hosts_in(certificate: &Path) -> Vec<String> {
    pem::certificates(certificate).map(|chain| names::hosts(&chain[0])).unwrap_or_default()
}

impl CertificateAuthority {
    /// Creates a CA for a cluster.
    ///
    /// # Errors
    /// [`InvalidValue`] if the system gives no random numbers.
    pub fn new(cluster: Name, days: u32) -> Result<Self, InvalidValue> {
        let (identity, files) = generate(&ca_params(&cluster, days)?)?;
        Ok(Self { cluster, identity, files })
    }

    /// Loads a CA from its certificate and key.
    ///
    /// # Errors
    /// [`InvalidValue`], which names the file; also for a CA that this program did not create.
    pub fn read(certificate: &Path, key: &Path) -> Result<Self, InvalidValue> {
        Self::read_any(certificate, key, None)
    }

    /// Like [`Self::read`]. With `cluster`, it also loads a CA of another program, to sign for that cluster.
    pub(crate) fn read_any(certificate: &Path, key: &Path, cluster: Option<Name>) -> Result<Self, InvalidValue> {
        let identity = CertifiedChain::read(certificate, key)?;
        let own = &identity.chain[0];
        let foreign =
            "the CA was not created by 'quorate tls init'; to sign with it, give --issuer-cert and --issuer-key";
        let cluster = names::cluster(own).or(cluster).ok_or_else(|| pem::file_error(certificate, foreign))?;
        if !der::can_issue(own) {
            let why = "the certificate is not allowed to sign others (CA:TRUE, keyCertSign); give that of the CA";
            return Err(pem::file_error(certificate, why));
        }
        if !names::has_uri(own) && der::not_after(own).is_some_and(|at| at < clock::wall().get() / 1_000) {
            return Err(pem::file_error(certificate, "the CA's certificate has expired; renew it first"));
        }
        let files = IssuedCertificate { certificate: pem::read(certificate)?, key: pem::read(key)? };
        Ok(Self { cluster, identity, files })
    }

    /// The cluster that it is for.
    #[must_use]
    pub fn cluster(&self) -> &Name {
        &self.cluster
    }

    /// Its certificate and its key.
    #[must_use]
    pub fn files(&self) -> IssuedCertificate {
        IssuedCertificate { certificate: self.files.certificate.clone(), key: self.files.key.clone() }
    }

    /// Issues a member certificate for these host names or IP addresses.
    ///
    /// # Errors
    /// [`InvalidValue`] for an invalid host.
    pub fn member(&self, node: Name, hosts: &[String], days: u32) -> Result<IssuedCertificate, InvalidValue> {
        self.member_of(&self.cluster, node, hosts, days)
    }

    /// Like [`Self::member`], also for a standby of the CA's cluster. Its members are no peers of that cluster, but
    /// accept its client certificates.
    pub(crate) fn member_of(
        &self,
        cluster: &Name,
        node: Name,
        hosts: &[String],
        days: u32,
    ) -> Result<IssuedCertificate, InvalidValue> {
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
        let name = MemberName { cluster: cluster.clone(), node }.to_string();
        params.subject_alt_names.push(SanType::URI(name.try_into().map_err(failed)?));
        if *cluster != self.cluster {
            params.subject_alt_names.push(SanType::URI(clients_of_uri(&self.cluster).try_into().map_err(failed)?));
        }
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

    /// Whether the files have an unexpired member certificate from this CA, and its key.
    pub(crate) fn has_issued(&self, certificate: &Path, key: &Path) -> bool {
        let trust = TrustStore::new(vec![self.identity.chain[0].clone()]);
        let is_trusted =
            |own: CertifiedChain| trust.verify(&own.chain[0], &[], Purpose::Server, UnixTime::now()).is_ok();
        CertifiedChain::read(certificate, key).is_ok_and(is_trusted)
    }

    fn sign(&self, mut params: CertificateParams) -> Result<IssuedCertificate, InvalidValue> {
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(failed)?;
        let key_id = der::extension(&self.identity.chain[0], SUBJECT_KEY_ID);
        params.use_authority_key_identifier_extension = key_id.is_some();
        let mut placeholder = CertificateParams::default();
        placeholder.key_identifier_method = KeyIdMethod::PreSpecified(key_id.unwrap_or_default().to_vec());
        let draft = params.signed_by(&key, &Issuer::new(placeholder, &key)).map_err(failed)?;
        let signed = self.sign_draft(draft.der());
        let signed = signed.ok_or_else(|| InvalidValue::new("can't sign the certificate with the CA's key"))?;
        let mut certificate = pem::encode_certificate(&signed);
        let intermediates = self.identity.chain.iter().take_while(|ca| !der::is_self_issued(ca));
        certificate.extend(intermediates.map(|ca| pem::encode_certificate(ca)));
        Ok(IssuedCertificate { certificate, key: key.serialize_pem() })
    }

    /// Replaces the issuer and the signature of a certificate. The issuer must equal the CA's subject byte for byte.
    /// rcgen can't write every subject, and reads neither PKCS#1 nor P-521 keys.
    fn sign_draft(&self, draft: &[u8]) -> Option<Vec<u8>> {
        let key = self.identity.signing_key().ok()?;
        let (signer, id) = SIGNATURES.into_iter().find_map(|(scheme, id)| Some((key.choose_scheme(&[scheme])?, id)))?;
        let mut fields = der::split(der::content(der::content(draft)?)?)?;
        let [_version, _serial, algorithm, issuer, ..] = &mut fields[..] else { return None };
        algorithm.1 = id.as_ref();
        issuer.1 = der::subject(&self.identity.chain[0])?;
        let signed = der::encode(SEQUENCE, &der::join(&fields));
        // A bit string begins with its number of unused bits.
        let signature = der::encode(BIT_STRING, &[vec![0], signer.sign(&signed).ok()?].concat());
        Some(der::encode(SEQUENCE, &[signed, der::encode(SEQUENCE, id.as_ref()), signature].concat()))
    }
}
