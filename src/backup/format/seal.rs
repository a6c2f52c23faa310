//! Compresses objects with zstd, then encrypts them with age to the recipients' public keys.
//!
//! Both are standard formats, so `age -d -i key.txt OBJECT | zstd -d` opens an object without Quorate. Reading needs
//! one of the private keys; writing does not. A changed or truncated encrypted object gives an error, never wrong
//! bytes. An unencrypted object is protected by the zstd checksum and by its SHA-256 in the manifest.

use std::fmt;
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::str::FromStr;

use age::secrecy::ExposeSecret as _;

use crate::backup::store::text_file;
use crate::codec::sha256::Sha256;

/// The compression level. Snapshot blocks are already compressed, and this level costs little on them.
const ZSTD_LEVEL: i32 = 3;

/// The size limit for an identity file, in bytes.
const IDENTITY_FILE_BYTES_MAX: u64 = 1024 * 1024;

#[expect(deprecated, reason = "not post-quantum, but users have such keys, and every age program reads them")]
type Recipient = age::x25519::Recipient;

/// Public keys to which objects are encrypted; none means plaintext.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Recipients(Vec<Recipient>);

/// Private keys that decrypt objects.
#[derive(Clone, Default)]
pub struct Identities(Vec<age::x25519::Identity>);

/// Why a key can't be used. Never shows a private key.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum KeyError {
    /// Not a public key.
    #[error(
        "\"{text}\" is not an age public key ({why}); a public key begins with age1 and is printed by `age-keygen`"
    )]
    Recipient {
        /// The rejected text.
        text: String,
        /// What is wrong with it.
        why: &'static str,
    },
    /// A private key was given where the server's configuration needs a public one.
    #[error(
        "a private key (AGE-SECRET-KEY-…) was given where a public one (age1…) belongs; servers need no private key"
    )]
    SecretAsRecipient,
    /// The file of private keys can't be read.
    #[error("can't read the identity file {}: {why}", .path.display())]
    File {
        /// The file.
        path: PathBuf,
        /// The operating system's error.
        why: String,
    },
    /// A file for a new private key can't be made.
    #[error("can't create the identity file {}: {why}", .path.display())]
    New {
        /// The file.
        path: PathBuf,
        /// The operating system's error.
        why: String,
    },
    /// A line of the file is not a private key.
    #[error("{}:{line}: not an age identity ({why}); an identity begins with AGE-SECRET-KEY-1", .path.display())]
    Identity {
        /// The file.
        path: PathBuf,
        /// The line, from 1.
        line: usize,
        /// What is wrong with it.
        why: &'static str,
    },
    /// The file holds no key at all.
    #[error("{} holds no age identity: a line that begins with AGE-SECRET-KEY-1", .0.display())]
    NoIdentity(PathBuf),
}

impl Recipients {
    /// Reads public keys in the form of age (`age1…`).
    ///
    /// # Errors
    /// [`KeyError`] for the first invalid key.
    pub fn parse<S: AsRef<str>>(keys: &[S]) -> Result<Self, KeyError> {
        let parse = |text: &S| {
            let text = text.as_ref().trim();
            if text.to_ascii_uppercase().starts_with("AGE-SECRET-KEY-") {
                return Err(KeyError::SecretAsRecipient);
            }
            Recipient::from_str(text).map_err(|why| KeyError::Recipient { text: text.to_owned(), why })
        };
        keys.iter().map(parse).collect::<Result<_, _>>().map(Self)
    }

    /// Whether there is no key, so that objects are stored as plaintext.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The keys, as text.
    #[must_use]
    pub fn names(&self) -> Vec<String> {
        self.0.iter().map(ToString::to_string).collect()
    }
}

impl fmt::Debug for Recipients {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.names()).finish()
    }
}

impl Identities {
    /// Reads private keys from a file as `age-keygen` writes it: one per line, with `#` comments.
    ///
    /// # Errors
    /// [`KeyError`].
    pub fn from_file(path: &Path) -> Result<Self, KeyError> {
        Self::parse(text_file::read(path, IDENTITY_FILE_BYTES_MAX), path)
    }

    /// Like [`Self::from_file`], for a stream. Errors call it `name`.
    pub(crate) fn from_stream(source: impl Read, name: &str) -> Result<Self, KeyError> {
        Self::parse(text_file::read_from(source, IDENTITY_FILE_BYTES_MAX), Path::new(name))
    }

    fn parse(text: io::Result<String>, path: &Path) -> Result<Self, KeyError> {
        let text = text.map_err(|error| KeyError::File { path: path.to_owned(), why: error.to_string() })?;
        let mut keys = Vec::new();
        for (line, content) in (1..).zip(text.lines()).filter(|(_, content)| !text_file::is_comment(content)) {
            let key = text_file::value(content).and_then(age::x25519::Identity::from_str);
            keys.push(key.map_err(|why| KeyError::Identity { path: path.to_owned(), line, why })?);
        }
        if keys.is_empty() { Err(KeyError::NoIdentity(path.to_owned())) } else { Ok(Self(keys)) }
    }

    /// A new key pair: the private key, and its public one as text.
    #[must_use]
    pub fn generate() -> (Self, String) {
        #[expect(deprecated, reason = "its public key must be a `Recipient`")]
        let key = age::x25519::Identity::generate();
        let public = key.to_public().to_string();
        (Self(vec![key]), public)
    }

    /// Generates a key pair, and writes the private key to a new file that only its owner can read, as `age-keygen`
    /// does. Returns the public key.
    ///
    /// # Errors
    /// [`KeyError::New`]; a file that exists stays as it is.
    pub fn generate_into(path: &Path) -> Result<String, KeyError> {
        let (keys, public) = Self::generate();
        let failed = |error: io::Error| KeyError::New { path: path.to_owned(), why: error.to_string() };
        let mut options = std::fs::File::options();
        std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
        let mut file = options.write(true).create_new(true).open(path).map_err(failed)?;
        let mut text = format!("# public key: {public}\n");
        for key in &keys.0 {
            text.push_str(key.to_string().expose_secret());
            text.push('\n');
        }
        file.write_all(text.as_bytes()).and_then(|()| file.sync_all()).map_err(failed)?;
        Ok(public)
    }

    /// Adds more keys.
    pub fn add(&mut self, others: Self) {
        self.0.extend(others.0);
    }

    /// Whether there is no key.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The matching public keys.
    #[must_use]
    pub fn public(&self) -> Vec<String> {
        self.0.iter().map(|key| key.to_public().to_string()).collect()
    }
}

impl fmt::Debug for Identities {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} private keys", self.0.len())
    }
}

/// The sizes and the digest of a compressed and optionally encrypted object.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SealSummary {
    /// Length as it is stored.
    pub bytes: u64,
    /// SHA-256 of what is stored.
    pub sha256: [u8; 32],
    /// Length of the content.
    pub plain_bytes: u64,
}

/// Counts and hashes the bytes written through it.
struct HashingWriter<W> {
    inner: W,
    hash: Sha256,
    bytes: u64,
}

impl<W: Write> Write for HashingWriter<W> {
    fn write(&mut self, buf: &[u8]) -> io::Result<usize> {
        let written = self.inner.write(buf)?;
        self.hash.update(&buf[..written]);
        self.bytes += written as u64;
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}

/// The optional encryption layer.
enum Cipher<W: Write> {
    Plain(HashingWriter<W>),
    Age(age::stream::StreamWriter<HashingWriter<W>>),
}

impl<W: Write> Write for Cipher<W> {
    fn write(&mut self, buf: &[u8]) -> io::Result<usize> {
        match self {
            Self::Plain(out) => out.write(buf),
            Self::Age(out) => out.write(buf),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        match self {
            Self::Plain(out) => out.flush(),
            Self::Age(out) => out.flush(),
        }
    }
}

/// Compresses and optionally encrypts the bytes written to it. The object is incomplete until [`Self::finish`].
pub struct SealWriter<W: Write> {
    zstd: zstd::Encoder<'static, Cipher<W>>,
    plain_bytes: u64,
}

impl<W: Write> SealWriter<W> {
    /// Starts an object that is written to `out`.
    ///
    /// # Errors
    /// `out` failed, or the encryption can't be set up.
    pub fn new(out: W, recipients: &Recipients) -> io::Result<Self> {
        let hashed = HashingWriter { inner: out, hash: Sha256::new(), bytes: 0 };
        let cipher = if recipients.is_empty() {
            Cipher::Plain(hashed)
        } else {
            let keys = recipients.0.iter().map(|key| key as &dyn age::Recipient);
            let encryptor = age::Encryptor::with_recipients(keys).map_err(io::Error::other)?;
            Cipher::Age(encryptor.wrap_output(hashed)?)
        };
        let mut zstd = zstd::Encoder::new(cipher, ZSTD_LEVEL)?;
        zstd.include_checksum(true)?;
        Ok(Self { zstd, plain_bytes: 0 })
    }

    /// Completes the object, and returns its summary and the underlying writer.
    ///
    /// # Errors
    /// The underlying writer failed.
    pub fn finish(self) -> io::Result<(SealSummary, W)> {
        let mut out = match self.zstd.finish()? {
            Cipher::Plain(out) => out,
            Cipher::Age(out) => out.finish()?,
        };
        out.flush()?;
        let sealed = SealSummary { bytes: out.bytes, sha256: out.hash.finalize(), plain_bytes: self.plain_bytes };
        Ok((sealed, out.inner))
    }
}

impl<W: Write> Write for SealWriter<W> {
    fn write(&mut self, buf: &[u8]) -> io::Result<usize> {
        let written = self.zstd.write(buf)?;
        self.plain_bytes += written as u64;
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.zstd.flush()
    }
}

/// Why an object can't be unpacked.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// It is encrypted, and no private key was given.
    #[error("it is encrypted, and no private key was given: pass its file with --identity")]
    NoIdentity,
    /// It is encrypted to other keys.
    #[error(
        "none of the given private keys opens it: it was encrypted to other public keys, or, if the key is known to \
         be right, its first bytes are corrupt"
    )]
    WrongIdentity,
    /// The object is corrupt, or is not in the format that its name indicates.
    #[error("corrupt: {0}")]
    Damaged(String),
    /// It can't be read.
    #[error("{0}")]
    Io(#[from] io::Error),
}

/// Decrypts and decompresses an object. The content is known to be complete only once it was read to the end without an
/// error.
pub struct OpenReader<'a>(Box<dyn Read + 'a>);

impl<'a> OpenReader<'a> {
    /// Unpacks an object; `encrypted` follows from its name ([`super::layout`]).
    ///
    /// # Errors
    /// [`OpenError`].
    pub fn new(input: impl Read + 'a, encrypted: bool, identities: &Identities) -> Result<Self, OpenError> {
        if !encrypted {
            return Ok(Self(Box::new(zstd::Decoder::new(input)?)));
        }
        if identities.is_empty() {
            return Err(OpenError::NoIdentity);
        }
        let refused = |error: age::DecryptError| match error {
            age::DecryptError::NoMatchingKeys => OpenError::WrongIdentity,
            age::DecryptError::Io(error) if error.kind() != io::ErrorKind::UnexpectedEof => OpenError::Io(error),
            error => OpenError::Damaged(error.to_string()),
        };
        let decryptor = age::Decryptor::new(input).map_err(refused)?;
        let keys = identities.0.iter().map(|key| key as &dyn age::Identity);
        let plain = decryptor.decrypt(keys).map_err(refused)?;
        Ok(Self(Box::new(zstd::Decoder::new(plain)?)))
    }
}

impl Read for OpenReader<'_> {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        self.0.read(buf)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sealed(content: &[u8], recipients: &Recipients) -> Vec<u8> {
        let mut writer = SealWriter::new(Vec::new(), recipients).unwrap();
        writer.write_all(content).unwrap();
        let (sealed, bytes) = writer.finish().unwrap();
        assert_eq!(sealed.bytes, bytes.len() as u64);
        assert_eq!(sealed.sha256[..], <sha2::Sha256 as sha2::Digest>::digest(&bytes)[..]);
        assert_eq!(sealed.plain_bytes, content.len() as u64);
        bytes
    }

    fn opened(bytes: &[u8], encrypted: bool, identities: &Identities) -> Result<Vec<u8>, OpenError> {
        let mut out = Vec::new();
        OpenReader::new(bytes, encrypted, identities)?.read_to_end(&mut out)?;
        Ok(out)
    }

    fn content() -> Vec<u8> {
        (0..200_000_u32).flat_map(u32::to_le_bytes).collect()
    }

    #[test]
    fn each_recipient_can_decrypt_and_nobody_else() {
        let (ops, ops_public) = Identities::generate();
        let (escrow, escrow_public) = Identities::generate();
        let (stranger, _) = Identities::generate();
        let bytes = sealed(&content(), &Recipients::parse(&[ops_public, escrow_public]).unwrap());
        for key in [&ops, &escrow] {
            assert_eq!(opened(&bytes, true, key).unwrap(), content());
        }
        assert!(matches!(opened(&bytes, true, &stranger), Err(OpenError::WrongIdentity)));
        assert!(matches!(opened(&bytes, true, &Identities::default()), Err(OpenError::NoIdentity)));
    }

    #[test]
    fn a_changed_or_truncated_object_never_yields_wrong_bytes() {
        let (key, public) = Identities::generate();
        let plain = b"some content, and more of it".repeat(50);
        for recipients in [Recipients::default(), Recipients::parse(&[public]).unwrap()] {
            let encrypted = !recipients.is_empty();
            let bytes = sealed(&plain, &recipients);
            assert_eq!(opened(&bytes, encrypted, &key).unwrap(), plain);
            for cut in 0..bytes.len() {
                assert!(opened(&bytes[..cut], encrypted, &key).is_err(), "cut to {cut}");
            }
            for at in 0..bytes.len() {
                let mut bad = bytes.clone();
                bad[at] ^= 1;
                // Without encryption, a few bits of the zstd header have no effect.
                assert!(opened(&bad, encrypted, &key).map_or(true, |read| read == plain), "byte {at}");
            }
        }
    }

    #[test]
    fn invalid_keys_are_reported_and_private_keys_are_never_shown() {
        let bad = Recipients::parse(&["age1nonsense"]).unwrap_err().to_string();
        assert!(bad.contains("age1nonsense") && bad.contains("age-keygen"), "{bad}");
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("key.txt");
        for (text, expected) in [("# nothing\n", "holds no age identity"), ("# c\nAGE-SECRET-KEY-1X\n", "key.txt:2")] {
            std::fs::write(&file, text).unwrap();
            let error = Identities::from_file(&file).unwrap_err().to_string();
            assert!(error.contains(expected) && !error.contains("KEY-1X"), "{error}");
        }
        let (key, public) = Identities::generate();
        let secret = key.0[0].to_string();
        let secret = secret.expose_secret();
        for text in [
            format!("\u{FEFF}# public key: {public}\r\n{secret}\r\n"),
            format!("{secret} # of operations\n"),
            format!("“{secret}”;\n"),
        ] {
            std::fs::write(&file, &text).unwrap();
            assert_eq!(Identities::from_file(&file).unwrap().public(), [public.as_str()], "{text}");
        }
        let secret = Recipients::parse(&["AGE-SECRET-KEY-1QQQ"]).unwrap_err();
        assert!(secret == KeyError::SecretAsRecipient && !secret.to_string().contains("QQQ"));
    }
}
