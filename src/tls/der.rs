//! The few DER operations that rustls and webpki do not expose.

use crate::types::units::parse_time;

const BOOLEAN: u8 = 0x01;
pub(super) const INTEGER: u8 = 0x02;
pub(super) const BIT_STRING: u8 = 0x03;
pub(super) const OCTET_STRING: u8 = 0x04;
pub(super) const OBJECT_ID: u8 = 0x06;
/// A time with a two-digit year.
pub(super) const UTC_TIME: u8 = 0x17;
pub(super) const GENERALIZED_TIME: u8 = 0x18;
pub(super) const SEQUENCE: u8 = 0x30;

/// The tags of a certificate's optional fields.
pub(super) const VERSION: u8 = 0xA0;
pub(super) const EXTENSIONS: u8 = 0xA3;

/// The object ids of extensions.
pub(super) const SUBJECT_KEY_ID: &[u8] = b"\x55\x1D\x0E";
const KEY_USAGE: &[u8] = b"\x55\x1D\x0F";
pub(super) const ALTERNATIVE_NAMES: &[u8] = b"\x55\x1D\x11";
pub(super) const BASIC_CONSTRAINTS: &[u8] = b"\x55\x1D\x13";
pub(super) const EXTENDED_KEY_USAGE: &[u8] = b"\x55\x1D\x25";

/// The bit of the key usage that allows signing certificates.
const KEY_CERT_SIGN: u8 = 0x04;

/// The content of the first element.
pub(super) fn content(der: &[u8]) -> Option<&[u8]> {
    elements(der).next().map(|(_, content)| content)
}

/// The content of a certificate's `validity` (RFC 5280, 4.1).
fn validity(certificate: &[u8]) -> Option<&[u8]> {
    field(certificate, 3)
}

/// The content of a certificate's `subjectPublicKeyInfo`.
pub(super) fn public_key_info(certificate: &[u8]) -> Option<&[u8]> {
    field(certificate, 5)
}

/// The `notAfter` field of a certificate (RFC 5280, 4.1). webpki does not expose it, and does not read it from roots.
pub(super) fn not_after(certificate: &[u8]) -> Option<u64> {
    validity_time(certificate, 1)
}

/// The `notBefore` field; `None` if it is before 1970.
pub(super) fn not_before(certificate: &[u8]) -> Option<u64> {
    validity_time(certificate, 0)
}

fn validity_time(certificate: &[u8], position: usize) -> Option<u64> {
    let (tag, time) = elements(validity(certificate)?).nth(position)?;
    let century = match (tag, time.first()?) {
        (UTC_TIME, b'5'..) => "19",
        (UTC_TIME, _) => "20",
        _ => "",
    };
    let time = format!("{century}{}", str::from_utf8(time).ok()?);
    let (date, time) = time.split_at_checked("YYYYMMDD".len()).filter(|(_, time)| time.len() == "HHMMSSZ".len())?;
    Some(parse_time(&format!("{date}T{time}")).ok()?.get() / 1_000)
}

/// How many intermediates a CA allows below itself.
pub(super) fn intermediates_max(certificate: &[u8]) -> usize {
    match extension(certificate, BASIC_CONSTRAINTS) {
        Some([BOOLEAN, 1, _, INTEGER, 1, max]) => usize::from(*max),
        _ => usize::MAX,
    }
}

pub(super) fn serial(certificate: &[u8]) -> Option<&[u8]> {
    field(certificate, 0)
}

pub(super) fn subject(certificate: &[u8]) -> Option<&[u8]> {
    field(certificate, 4)
}

/// Whether a certificate's issuer is its subject.
pub(super) fn is_self_issued(certificate: &[u8]) -> bool {
    field(certificate, 2) == subject(certificate)
}

pub(super) fn is_version_1(certificate: &[u8]) -> bool {
    content(certificate).and_then(content).is_some_and(|fields| fields.starts_with(&[INTEGER]))
}

/// Whether a certificate has `CA:TRUE`.
pub(super) fn has_ca_flag(certificate: &[u8]) -> bool {
    matches!(extension(certificate, BASIC_CONSTRAINTS), Some([BOOLEAN, 1, 0xFF, ..]))
}

/// Whether a trusted certificate is allowed to sign others. Version 1 has no field that could forbid it.
pub(super) fn can_issue(certificate: &[u8]) -> bool {
    let is_allowed = |bits: &[u8]| bits.get(1).is_some_and(|first| first & KEY_CERT_SIGN != 0);
    is_version_1(certificate) || (has_ca_flag(certificate) && extension(certificate, KEY_USAGE).is_none_or(is_allowed))
}

/// The content of the value of a certificate's extension.
pub(super) fn extension<'a>(certificate: &'a [u8], id: &[u8]) -> Option<&'a [u8]> {
    let (_, all) = elements(content(content(certificate)?)?).find(|(tag, _)| *tag == EXTENSIONS)?;
    let (_, extension) = elements(content(all)?).find(|(_, extension)| content(extension) == Some(id))?;
    content(elements(extension).last()?.1)
}

/// A certificate's field by position: serial number, signature algorithm, issuer, validity, subject, public key.
fn field(certificate: &[u8], position: usize) -> Option<&[u8]> {
    let fields = elements(content(content(certificate)?)?);
    fields.filter(|(tag, _)| *tag != VERSION).nth(position).map(|(_, content)| content)
}

/// Encodes one element.
pub(super) fn encode(tag: u8, content: &[u8]) -> Vec<u8> {
    let mut length: Vec<u8> = content.len().to_be_bytes().into_iter().skip_while(|byte| *byte == 0).collect();
    if !(1..0x80).contains(&content.len()) {
        length.insert(0, if content.is_empty() { 0 } else { 0x80 | length.len() as u8 });
    }
    [&[tag][..], &length, content].concat()
}

/// Encodes elements one after another.
pub(super) fn join(elements: &[(u8, &[u8])]) -> Vec<u8> {
    elements.iter().flat_map(|(tag, content)| encode(*tag, content)).collect()
}

/// All elements of a sequence; `None` unless [`join`] restores every byte.
pub(super) fn split(der: &[u8]) -> Option<Vec<(u8, &[u8])>> {
    let all: Vec<_> = elements(der).collect();
    (join(&all) == der).then_some(all)
}

/// Tag and content of each DER element in a sequence, up to the first that is malformed.
pub(super) fn elements(mut der: &[u8]) -> impl Iterator<Item = (u8, &[u8])> {
    std::iter::from_fn(move || {
        let (&[tag, first], rest) = der.split_first_chunk::<2>()?;
        let (length, rest) = match first {
            0..=0x7F => (usize::from(first), rest),
            0x81..=0x83 => {
                let (digits, rest) = rest.split_at_checked(usize::from(first - 0x80))?;
                (digits.iter().fold(0, |length, digit| length * 256 + usize::from(*digit)), rest)
            }
            _ => return None,
        };
        let (content, rest) = rest.split_at_checked(length)?;
        der = rest;
        Some((tag, content))
    })
}
