//! Certificates and keys in PEM files, as people save them: with a byte order mark, in UTF-16, with spaces around lines, all on one
//! line, several in one file.
//!
//! An error names the file and the problem, and never quotes the content. The blocks are split here because rustls needs exact line
//! ends and puts the offending line, which may be a key, into its errors. `node` and `client` check that the files belong together.

use std::fs;
use std::path::Path;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use rustls::RootCertStore;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

use crate::codec::text;
use crate::types::InvalidValue;

/// The largest file that is read, in bytes: all authorities of a system fit several times over.
const FILE_BYTES_MAX: u64 = 4 * 1024 * 1024;

/// The first byte of a DER file: the tag of a sequence.
const DER_SEQUENCE: u8 = 0x30;

const BEGIN: &str = "-----BEGIN ";
const END: &str = "-----END ";
const DASHES: &str = "-----";

/// The longest label of a block, in bytes. Anything longer is content, and is not shown.
const LABEL_BYTES_MAX: usize = 40;

/// One PEM block.
struct Block<'a> {
    label: &'a str,
    /// The text between the markers; `None` if the end marker is missing.
    body: Option<&'a str>,
}

impl Block<'_> {
    fn decode(&self) -> Result<Vec<u8>, &'static str> {
        let body = self.body.ok_or("its '-----END' line is missing")?;
        let base64: String = body.split_whitespace().collect();
        STANDARD_NO_PAD.decode(base64.trim_end_matches('=')).map_err(|_| "it is not valid base64")
    }
}

/// An error about a file. A path that is PEM text is not shown.
pub(super) fn file_error(path: &Path, why: impl std::fmt::Display) -> InvalidValue {
    let path = path.to_string_lossy();
    if path.contains(BEGIN) {
        return InvalidValue::new("PEM text was given in place of a file name; save it in a file and give the path");
    }
    InvalidValue::new(format!("{path}: {why}"))
}

/// The text of a file, with every kind of line end as `\n`.
fn read(path: &Path) -> Result<String, InvalidValue> {
    let size = fs::metadata(path).map_err(|error| file_error(path, error))?.len();
    if size > FILE_BYTES_MAX {
        let why = format!("it has {size} bytes; a file of certificates or keys has at most {FILE_BYTES_MAX}");
        return Err(file_error(path, why));
    }
    let bytes = fs::read(path).map_err(|error| file_error(path, error))?;
    let text = text::read_in_part(&bytes);
    if bytes.first() == Some(&DER_SEQUENCE) && !text.contains(BEGIN) && text::read(&bytes).is_err() {
        let why = "it is in a binary form (DER or PKCS#12); convert it to PEM with 'openssl x509 -inform der', \
                   'openssl pkey -inform der' or 'openssl pkcs12 -nodes'";
        return Err(file_error(path, why));
    }
    // JSON and environment files escape line ends.
    Ok(text.replace("\\r", "\n").replace("\\n", "\n").replace('\r', "\n"))
}

/// The blocks of a text, in order.
fn blocks(text: &str) -> Vec<Block<'_>> {
    let mut parts = text.split(BEGIN);
    let mut before = parts.next().unwrap_or_default();
    let (mut blocks, mut is_comment) = (Vec::new(), false);
    for (number, part) in parts.enumerate() {
        let prefix = before.rsplit('\n').next().unwrap_or_default();
        if number == 0 || before.contains('\n') {
            is_comment = ["#", ";", "//"].iter().any(|mark| prefix.trim_start().starts_with(mark));
        }
        // A marker after other text may have been disabled on purpose, unless the whole block is on that line.
        let begins_line = prefix.ends_with(DASHES) || prefix.chars().all(is_padding);
        let is_one_line = part.split('\n').next().is_some_and(|line| line.contains(END));
        if !is_comment && (begins_line || is_one_line) {
            blocks.extend(block(part));
        }
        before = part;
    }
    blocks
}

fn is_padding(character: char) -> bool {
    character.is_whitespace() || "\u{feff}\"'".contains(character)
}

/// The block in the text that follows a `-----BEGIN `.
fn block(text: &str) -> Option<Block<'_>> {
    let (label, rest) = text.split_once(DASHES)?;
    let is_label = label.len() <= LABEL_BYTES_MAX
        && label.bytes().all(|byte| byte.is_ascii_uppercase() || byte.is_ascii_digit() || byte == b' ');
    is_label.then(|| Block { label, body: rest.split_once(END).map(|(body, _)| body) })
}

/// What a file holds instead of what was looked for.
fn instead(blocks: &[Block<'_>]) -> String {
    match blocks.iter().map(|block| block.label).collect::<Vec<_>>().as_slice() {
        [] => "it holds nothing in PEM form, which begins with '-----BEGIN'".to_owned(),
        labels => format!("it holds only: {}", labels.join(", ")),
    }
}

/// The certificates of a file, in their order; at least one.
pub(super) fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, InvalidValue> {
    let text = read(path)?;
    let blocks = blocks(&text);
    let mut certificates = Vec::new();
    for block in blocks.iter().filter(|block| block.label == "CERTIFICATE") {
        let number = certificates.len() + 1;
        let der = block.decode().map_err(|why| file_error(path, format!("certificate {number} is corrupt: {why}")))?;
        certificates.push(der.into());
    }
    if certificates.is_empty() {
        return Err(file_error(path, format!("there is no certificate; {}", instead(&blocks))));
    }
    Ok(certificates)
}

/// The first private key of a file.
pub(super) fn key(path: &Path) -> Result<PrivateKeyDer<'static>, InvalidValue> {
    let text = read(path)?;
    let blocks = blocks(&text);
    let found = blocks.iter().find_map(|block| match block.label {
        "PRIVATE KEY" => Some(block.decode().map(|der| PrivateKeyDer::Pkcs8(der.into()))),
        "RSA PRIVATE KEY" => Some(block.decode().map(|der| PrivateKeyDer::Pkcs1(der.into()))),
        "EC PRIVATE KEY" => Some(block.decode().map(|der| PrivateKeyDer::Sec1(der.into()))),
        _ => None,
    });
    let why = match found {
        Some(Ok(key)) => return Ok(key),
        _ if text.contains("ENCRYPTED") => {
            "its key has a passphrase; write it without one: openssl pkey -in FILE -out NEW".to_owned()
        }
        Some(Err(why)) => format!("the private key is corrupt: {why}"),
        None => format!("there is no private key; {}", instead(&blocks)),
    };
    Err(file_error(path, why))
}

/// The authorities of a file.
pub(super) fn authorities(path: &Path) -> Result<RootCertStore, InvalidValue> {
    let mut roots = RootCertStore::empty();
    for certificate in certificates(path)? {
        roots.add(certificate).map_err(|error| file_error(path, format!("a certificate can't be used ({error})")))?;
    }
    Ok(roots)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tls::Authority;

    #[test]
    fn a_file_is_read_however_it_was_saved() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("file");
        let authority = Authority::new("prod".parse().unwrap(), 10).unwrap();
        let issued = authority.member("n1".parse().unwrap(), &[], 10).unwrap();
        let clean = format!("{}{}", issued.certificate, issued.key);
        fs::write(&path, &clean).unwrap();
        let (certificate, key_) = (certificates(&path).unwrap(), key(&path).unwrap());
        let utf16: Vec<u8> = [0xFEFF].into_iter().chain(clean.encode_utf16()).flat_map(u16::to_le_bytes).collect();
        let texts: [Vec<u8>; 13] = [
            clean.replace('\n', " ").into(),
            clean.replace('\n', "").into(),
            format!("\"{}\"", clean.replace('\n', "\\n")).into(),
            format!("subject=CN = n1\n{clean}").replace('\n', " ").into(),
            format!("{}\u{feff}{}", issued.key, issued.certificate).into(),
            format!("{}{}", issued.key.trim_end(), issued.certificate).into(),
            [&b"friendlyName: m\xFCller\n"[..], clean.as_bytes()].concat(),
            clean.replace('\n', "\r\n").into(),
            clean.replace('\n', "\r").into(),
            format!("\u{feff}{clean}").into(),
            clean.replace('\n', "  \n    ").into(),
            format!("subject=CN = n1\n\n{}", clean.trim_end()).into(),
            utf16,
        ];
        for text in texts {
            fs::write(&path, &text).unwrap();
            assert_eq!(certificates(&path).unwrap(), certificate, "{}", text.escape_ascii());
            assert_eq!(key(&path).unwrap(), key_);
        }
    }

    #[test]
    fn what_is_missing_is_told_with_what_is_there() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("file");
        let said = |bytes: &[u8], read: fn(&Path) -> Result<(), InvalidValue>| {
            fs::write(&path, bytes).unwrap();
            read(&path).unwrap_err().to_string()
        };
        let a_certificate = |path: &Path| certificates(path).map(drop);
        let a_key = |path: &Path| key(path).map(drop);
        let issued =
            Authority::new("prod".parse().unwrap(), 10).unwrap().member("n1".parse().unwrap(), &[], 10).unwrap();
        assert!(said(issued.key.as_bytes(), a_certificate).ends_with("no certificate; it holds only: PRIVATE KEY"));
        assert!(said(issued.certificate.as_bytes(), a_key).ends_with("no private key; it holds only: CERTIFICATE"));
        assert!(said(b"", a_key).contains("nothing in PEM form"));
        assert!(said(&[0x30, 0x82, 1, 2], a_certificate).contains("openssl x509 -inform der"));
        let locked = "-----BEGIN ENCRYPTED PRIVATE KEY-----\nMIIB\n-----END ENCRYPTED PRIVATE KEY-----\n";
        assert!(said(locked.as_bytes(), a_key).contains("has a passphrase"));
    }

    #[test]
    fn a_certificate_that_is_commented_out_is_not_trusted() {
        let certificate = Authority::new("prod".parse().unwrap(), 10).unwrap().files().certificate;
        for text in [
            certificate.lines().flat_map(|line| ["# ", line, "\n"]).collect(),
            format!("# {}", certificate.repeat(2).replace('\n', " ")),
            format!("disabled{certificate}"),
        ] {
            assert_eq!(blocks(&text).len(), 0, "{text}");
        }
    }

    #[test]
    fn no_error_quotes_a_key() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("file");
        let pem = Authority::new("prod".parse().unwrap(), 10).unwrap().files().key;
        let (secret, one_line) = (pem.lines().nth(2).unwrap(), pem.replace('\n', " "));
        let mut errors = vec![key(Path::new(&pem)).unwrap_err().to_string()];
        for text in [
            one_line.replacen("KEY-----", "KEY", 1),
            one_line.replace("-----END", "END"),
            one_line.replace(secret, &format!("{secret}!")),
            one_line.replace("PRIVATE KEY", "CERTIFICATE").replace(secret, &format!("{secret}!")),
        ] {
            fs::write(&path, text).unwrap();
            errors.extend([key(&path).unwrap_err().to_string(), certificates(&path).unwrap_err().to_string()]);
        }
        for error in errors {
            let error = error.replace(&path.display().to_string(), "");
            assert!(!error.contains(&secret[..8]) && error.len() < 120, "{error}");
        }
    }
}
