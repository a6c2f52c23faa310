//! Certificate revocation lists (CRLs), in PEM or DER.
//!
//! As in etcd, the file is trusted configuration, and only its serial numbers count. webpki's check would reject the
//! lists of version 1 that `openssl ca -gencrl` writes by default.

use std::collections::BTreeSet;
use std::path::Path;

use super::der::{self, GENERALIZED_TIME, INTEGER, SEQUENCE, UTC_TIME};
use super::pem::{self, file_error};
use crate::types::InvalidValue;

/// The serial numbers of revoked certificates.
#[derive(Debug, Default)]
pub(super) struct RevokedSerials(BTreeSet<Vec<u8>>);

impl RevokedSerials {
    pub(super) fn read(path: Option<&Path>) -> Result<Self, InvalidValue> {
        let mut revoked = Self::default();
        let Some(path) = path else { return Ok(revoked) };
        for list in pem::revocation_lists(path)? {
            let why = "it is not a certificate revocation list in PEM or DER; inspect it with 'openssl crl -text'";
            revoked.0.extend(serials(&list).ok_or_else(|| file_error(path, why))?);
        }
        Ok(revoked)
    }

    pub(super) fn contains(&self, certificate: &[u8]) -> bool {
        der::serial(certificate).is_some_and(|serial| self.0.contains(serial))
    }
}

/// The serial numbers in a list (RFC 5280, 5.1); `None` if it is malformed.
fn serials(list: &[u8]) -> Option<Vec<Vec<u8>>> {
    let [(SEQUENCE, whole)] = der::split(list)?[..] else { return None };
    let mut fields = der::split(der::content(whole)?)?;
    // The version is optional.
    fields.retain(|(tag, _)| *tag != INTEGER);
    let [(SEQUENCE, _), (SEQUENCE, _), (UTC_TIME | GENERALIZED_TIME, _), rest @ ..] = &fields[..] else { return None };
    let entries = rest.iter().find(|(tag, _)| *tag == SEQUENCE).map(|(_, entries)| *entries).unwrap_or_default();
    der::split(entries)?.into_iter().map(|(_, entry)| der::content(entry).map(<[u8]>::to_vec)).collect()
}
