//! Certificates and keys in PEM files, as people save them: with a byte order mark, with spaces around lines, all on one
//! line, several in one file.
//!
//! An error names the file and the problem, and never quotes the content. The blocks are split here because rustls needs exact line
//! ends and puts the offending line, which may be a key, into its errors. `identity` checks that the files belong together.

use std::fs;
use std::io::Read as _;
use std::path::Path;

use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, STANDARD_NO_PAD};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

use super::der::{self, INTEGER, OBJECT_ID, OCTET_STRING, SEQUENCE};
use crate::codec::{invisible, text};
use crate::types::InvalidValue;

/// The largest file that is read, in bytes: all root certificates of a system fit several times over.
const FILE_BYTES_MAX: u64 = 4 * 1024 * 1024;

const BEGIN: &str = "-----BEGIN ";
const END: &str = "-----END ";
const DASHES: &str = "-----";

/// The longest label of a block, in bytes. Anything longer is content, and is not shown.
const LABEL_BYTES_MAX: usize = 40;

/// The most labels that an error lists.
const LABELS_MAX: usize = 5;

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

/// An error that names the file. If PEM text was given in place of a path, it is not shown: it may be a key.
pub(super) fn file_error(path: &Path, why: impl std::fmt::Display) -> InvalidValue {
    let path = path.to_string_lossy();
    if path.contains(BEGIN) {
        return InvalidValue::new("PEM text was given in place of a file name; save it in a file and give the path");
    }
    InvalidValue::new(format!("{path}: {why}"))
}

pub(super) fn read_bytes(path: &Path) -> Result<Vec<u8>, InvalidValue> {
    let mut bytes = Vec::new();
    let read = fs::File::open(path).and_then(|file| file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes));
    if read.map_err(|error| file_error(path, error))? as u64 > FILE_BYTES_MAX {
        return Err(file_error(path, format!("a file of certificates or keys has at most {FILE_BYTES_MAX} bytes")));
    }
    Ok(bytes)
}

/// The text of a file, with every kind of line end as `\n`.
pub(super) fn read(path: &Path) -> Result<String, InvalidValue> {
    let bytes = read_bytes(path)?;
    let text = text::read(&bytes);
    if !text.as_ref().is_ok_and(|text| text.contains(BEGIN))
        && let Some((format, command)) = other_format(&bytes)
    {
        return Err(file_error(path, format!("it is {format}; convert it to PEM: {command}")));
    }
    let text = text.map_err(|error| file_error(path, error))?;
    // JSON and environment files escape line ends.
    Ok(text.replace("\\r", "\n").replace("\\n", "\n").replace('\r', "\n"))
}

/// The format of a file that is not PEM, and the command that converts it.
fn other_format(bytes: &[u8]) -> Option<(&'static str, &'static str)> {
    let pkcs12 = ("a PKCS#12 archive (.p12, .pfx)", "openssl pkcs12 -in FILE -nodes -out NEW");
    let fields: Vec<_> = der::elements(der::content(bytes).unwrap_or_default()).take(2).collect();
    Some(match (bytes, fields.as_slice()) {
        ([0xFE, 0xED, 0xFE, 0xED, ..], _) => (
            "a Java keystore (JKS)",
            "keytool -importkeystore -srckeystore FILE -destkeystore NEW.p12, then openssl pkcs12 -in NEW.p12 -nodes",
        ),
        // PKCS#12. The second pattern matches its BER encoding with an indefinite length.
        ([SEQUENCE, ..], [(INTEGER, [3]), ..]) | ([SEQUENCE, 0x80, INTEGER, 1, 3, ..], _) => pkcs12,
        ([SEQUENCE, ..], [(INTEGER, [0 | 1]), _] | [(SEQUENCE, _), (OCTET_STRING, _)]) => {
            ("a private key in DER", "openssl pkey -inform der -in FILE -out NEW")
        }
        ([SEQUENCE, ..], [(OBJECT_ID, _), (0xA0, _)]) => {
            ("a PKCS#7 bundle in DER", "openssl pkcs7 -inform der -print_certs -in FILE -out NEW")
        }
        ([SEQUENCE, 0x81..=0x83, ..], _) => ("a certificate in DER", "openssl x509 -inform der -in FILE -out NEW"),
        // The beginning of a PEM file in base64.
        _ if bytes.starts_with(b"LS0tLS1CRUdJTi") => {
            ("base64-encoded, as in a Kubernetes Secret", "base64 -d FILE > NEW")
        }
        _ => return None,
    })
}

fn is_comment(line: &str) -> bool {
    ["#", ";", "//"].iter().any(|mark| line.trim_start().starts_with(mark))
}

/// The blocks of a text, in order.
fn blocks(text: &str) -> Vec<Block<'_>> {
    let mut parts = text.split(BEGIN);
    let mut before = parts.next().unwrap_or_default();
    let mut blocks = Vec::new();
    let mut in_comment = false;
    for (number, part) in parts.enumerate() {
        let prefix = before.rsplit('\n').next().unwrap_or_default();
        if number == 0 || before.contains('\n') {
            in_comment = is_comment(prefix);
        }
        // Skip a BEGIN marker that follows other text, as it may be commented out, unless the whole block is on that
        // line.
        let begins_line = prefix.ends_with(DASHES) || prefix.chars().all(is_padding);
        let is_one_line = part.split('\n').next().is_some_and(|line| line.contains(END));
        if !in_comment && (begins_line || is_one_line) {
            blocks.extend(block(part));
        }
        before = part;
    }
    blocks
}

fn is_padding(character: char) -> bool {
    invisible::is_blank(character) || "\"'".contains(character)
}

/// The block in the text that follows a `-----BEGIN `.
fn block(text: &str) -> Option<Block<'_>> {
    let (label, rest) = text.split_once(DASHES)?;
    let is_label = label.len() <= LABEL_BYTES_MAX
        && label.bytes().all(|byte| byte.is_ascii_uppercase() || byte.is_ascii_digit() || byte == b' ');
    is_label.then(|| Block { label, body: rest.split_once(END).map(|(body, _)| body) })
}

/// Describes the contents of a file that lacks the expected block, for an error.
fn describe_content(text: &str, blocks: &[Block<'_>]) -> String {
    match blocks.iter().map(|block| block.label).collect::<Vec<_>>().as_slice() {
        [] if text.trim().is_empty() => "the file is empty, so it holds nothing in PEM form".to_owned(),
        [] => "it holds nothing in PEM form, which begins with '-----BEGIN'".to_owned(),
        ["PKCS7", ..] => "it is a PKCS#7 bundle; convert it: openssl pkcs7 -print_certs -in FILE -out NEW".to_owned(),
        ["TRUSTED CERTIFICATE" | "X509 CERTIFICATE", ..] => {
            "it is in an OpenSSL-specific form; convert it: openssl x509 -in FILE -out NEW".to_owned()
        }
        ["OPENSSH PRIVATE KEY"] => "it is an SSH key; give the key of the TLS certificate".to_owned(),
        labels => format!("it holds only: {}", labels[..labels.len().min(LABELS_MAX)].join(", ")),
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
        return Err(file_error(path, format!("there is no certificate; {}", describe_content(&text, &blocks))));
    }
    Ok(certificates)
}

/// A warning if a file has certificates that [`certificates`] ignores, other than those that are commented out.
pub(crate) fn ignored_certificates(path: &Path) -> Option<String> {
    // A pipe can be read only once.
    let text = read(Some(path).filter(|path| path.is_file())?).ok()?;
    let markers = text.lines().filter(|line| !is_comment(line)).flat_map(|line| line.split("END ").skip(1));
    let labels = markers.filter_map(|rest| rest.split(['-', '–', '—']).next());
    let total = labels.filter(|label| label.trim_end().ends_with("CERTIFICATE") || *label == "PKCS7").count();
    let used = blocks(&text).iter().filter(|block| block.label == "CERTIFICATE").count();
    (used > 0 && total > used).then(|| {
        format!(
            "{}: only {used} of its {total} certificate blocks are used; each must start with the line \
             '-----BEGIN CERTIFICATE-----'. Convert other forms with 'openssl x509' or 'openssl pkcs7 -print_certs'",
            path.display()
        )
    })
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
        None => format!("there is no private key; {}", describe_content(&text, &blocks)),
    };
    Err(file_error(path, why))
}

/// The CA certificates of a file.
pub(super) fn trusted_cas(path: &Path) -> Result<Vec<CertificateDer<'static>>, InvalidValue> {
    let cas = certificates(path)?;
    for (number, certificate) in (1..).zip(&cas) {
        let invalid = |_| file_error(path, format!("certificate {number} is not valid X.509; remove or replace it"));
        webpki::anchor_from_trusted_cert(certificate).map_err(invalid)?;
    }
    Ok(cas)
}

/// The revocation lists of a PEM file. Any other file is returned whole, because etcd reads its list in DER.
pub(super) fn revocation_lists(path: &Path) -> Result<Vec<Vec<u8>>, InvalidValue> {
    let bytes = read_bytes(path)?;
    let text = match text::read(&bytes).map(|text| text.replace('\r', "\n")) {
        Err(_) if bytes.starts_with(&[SEQUENCE]) => return Ok(vec![bytes]),
        text => text.map_err(|error| file_error(path, error))?,
    };
    let lists: Result<Vec<_>, _> =
        blocks(&text).iter().filter(|block| block.label == "X509 CRL").map(Block::decode).collect();
    let lists = lists.map_err(|why| file_error(path, format!("a revocation list is corrupt: {why}")))?;
    Ok(if lists.is_empty() { vec![bytes] } else { lists })
}

/// A certificate in PEM, with lines of 64 characters.
pub(super) fn encode_certificate(der: &[u8]) -> String {
    let lines: Vec<String> = der.chunks(48).map(|line| STANDARD.encode(line)).collect();
    format!("{BEGIN}CERTIFICATE{DASHES}\n{}\n{END}CERTIFICATE{DASHES}\n", lines.join("\n"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tls::CertificateAuthority;

    #[test]
    fn a_pem_file_is_read_whatever_its_text_encoding_and_whitespace() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("file");
        let ca = CertificateAuthority::new("prod".parse().unwrap(), 10).unwrap();
        let issued = ca.member("n1".parse().unwrap(), &[], 10).unwrap();
        let clean = format!("{}{}", issued.certificate, issued.key);
        fs::write(&path, &clean).unwrap();
        let certificate = certificates(&path).unwrap();
        let key_ = key(&path).unwrap();
        let utf16: Vec<u8> = [0xFEFF].into_iter().chain(clean.encode_utf16()).flat_map(u16::to_le_bytes).collect();
        let texts: [Vec<u8>; 12] = [
            clean.replace('\n', " ").into(),
            clean.replace('\n', "").into(),
            format!("\"{}\"", clean.replace('\n', "\\n")).into(),
            format!("subject=CN = n1\n{clean}").replace('\n', " ").into(),
            format!("{}\u{feff}{}", issued.key, issued.certificate).into(),
            format!("{}{}", issued.key.trim_end(), issued.certificate).into(),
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
    fn the_error_for_a_missing_pem_block_says_what_the_file_contains() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("file");
        let error_of = |bytes: &[u8], read: fn(&Path) -> Result<(), InvalidValue>| {
            fs::write(&path, bytes).unwrap();
            read(&path).unwrap_err().to_string()
        };
        let a_certificate = |path: &Path| certificates(path).map(drop);
        let a_key = |path: &Path| key(path).map(drop);
        let issued = CertificateAuthority::new("prod".parse().unwrap(), 10)
            .unwrap()
            .member("n1".parse().unwrap(), &[], 10)
            .unwrap();
        assert!(error_of(issued.key.as_bytes(), a_certificate).ends_with("no certificate; it holds only: PRIVATE KEY"));
        assert!(error_of(issued.certificate.as_bytes(), a_key).ends_with("no private key; it holds only: CERTIFICATE"));
        let latin1 = [&b"Bag Attributes\nfriendlyName: m\xFCller\n"[..], issued.key.as_bytes()].concat();
        assert!(error_of(&latin1, a_key).contains("line 2 has a character that is not in UTF-8; save it as UTF-8"));
        assert!(error_of(b"", a_key).contains("nothing in PEM form"));
        assert!(error_of(&[0x30, 0x82, 1, 2], a_certificate).contains("openssl x509 -inform der"));
        let locked = "-----BEGIN ENCRYPTED PRIVATE KEY-----\nMIIB\n-----END ENCRYPTED PRIVATE KEY-----\n";
        assert!(error_of(locked.as_bytes(), a_key).contains("has a passphrase"));
    }

    #[test]
    fn a_file_in_another_format_is_named_with_the_command_that_converts_it() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let key_der = |kind| rcgen::KeyPair::generate_for(kind).unwrap().serialize_der();
        let pem = CertificateAuthority::new("prod".parse().unwrap(), 10).unwrap().files().certificate;
        let pkcs12 = der::encode(SEQUENCE, &[der::encode(INTEGER, &[3]), der::encode(SEQUENCE, &[7; 300])].concat());
        for (bytes, advice) in [
            (key_der(&rcgen::PKCS_ED25519), "a private key in DER; convert it to PEM: openssl pkey -inform der"),
            (key_der(&rcgen::PKCS_ECDSA_P256_SHA256), "a private key in DER"),
            (blocks(&pem)[0].decode().unwrap(), "a certificate in DER; convert it to PEM: openssl x509 -inform der"),
            (pkcs12, "PKCS#12 archive (.p12, .pfx); convert it to PEM: openssl pkcs12"),
            (STANDARD_NO_PAD.encode(&pem).into(), "base64 -d"),
        ] {
            fs::write(&file, bytes).unwrap();
            let error = key(file.path()).unwrap_err().to_string();
            assert!(error.contains(advice), "{error}");
        }
    }

    #[test]
    fn a_certificate_that_is_ignored_gets_a_warning() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let pem = CertificateAuthority::new("prod".parse().unwrap(), 10).unwrap().files().certificate;
        let warning = |second: String| {
            fs::write(&file, format!("{pem}{second}")).unwrap();
            ignored_certificates(file.path())
        };
        for ignored in [pem.replace(" CERT", " TRUSTED CERT"), pem[1..].to_owned(), format!("text{pem}")] {
            assert!(warning(ignored).unwrap().contains("only 1 of its 2 certificate blocks"));
        }
        assert_eq!(warning(format!("\u{feff}{pem}")), None);
        assert_eq!(warning(pem.lines().flat_map(|line| ["# ", line, "\n"]).collect()), None);
    }

    #[test]
    fn a_certificate_that_is_commented_out_is_not_trusted() {
        let certificate = CertificateAuthority::new("prod".parse().unwrap(), 10).unwrap().files().certificate;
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
        let pem = CertificateAuthority::new("prod".parse().unwrap(), 10).unwrap().files().key;
        let secret = pem.lines().nth(2).unwrap();
        let one_line = pem.replace('\n', " ");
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
