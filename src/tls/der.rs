//! The few DER operations that rustls and webpki do not expose.

pub(super) const INTEGER: u8 = 0x02;
pub(super) const BIT_STRING: u8 = 0x03;
pub(super) const OCTET_STRING: u8 = 0x04;
pub(super) const OBJECT_ID: u8 = 0x06;
pub(super) const SEQUENCE: u8 = 0x30;

/// The tag of a certificate's optional version.
const VERSION: u8 = 0xA0;

/// The content of the first element.
pub(super) fn content(der: &[u8]) -> Option<&[u8]> {
    elements(der).next().map(|(_, content)| content)
}

/// The content of a certificate's `validity` (RFC 5280, 4.1).
pub(super) fn validity(certificate: &[u8]) -> Option<&[u8]> {
    field(certificate, 3)
}

/// The content of a certificate's `subjectPublicKeyInfo`.
pub(super) fn public_key_info(certificate: &[u8]) -> Option<&[u8]> {
    field(certificate, 5)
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
