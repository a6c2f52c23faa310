//! Tests of keys, keyrings and encrypted files, with valid and invalid input.

use std::fs;
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::FileExt as _;
use std::time::Duration;

use proptest::prelude::*;
use tempfile::TempDir;

use super::file::BLOCK_BYTES;
use super::*;
use crate::codec::framed;
use crate::test_support::{fuzz, golden};

const BLOCK: usize = BLOCK_BYTES as usize;

/// One master key for each byte, which is repeated 32 times.
fn masters(bytes: &[u8]) -> MasterKeys {
    let lines: Vec<_> = bytes.iter().map(|byte| hex::encode([*byte; 32])).collect();
    MasterKeys::parse(lines.join("\n").as_bytes()).unwrap()
}

/// An encrypted directory, and the name of a file in it.
fn unlocked() -> (TempDir, PathBuf) {
    let dir = TempDir::new().unwrap();
    unlock(dir.path(), Keyring::ephemeral());
    let path = dir.path().join("file");
    (dir, path)
}

fn read(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    DataFile::open(path)?.read_to_end(&mut bytes).map(|_| bytes)
}

#[test]
fn a_message_decrypts_only_if_unmodified_and_with_its_location_and_keyring() {
    let keyring = Keyring::ephemeral();
    let stored = keyring.encrypt(b"here", b"secret");
    assert_eq!((stored.len(), keyring.decrypt(b"here", &stored)), (6 + OVERHEAD_BYTES, Ok(b"secret".to_vec())));
    assert_ne!(keyring.encrypt(b"here", b"secret")[20..], stored[20..]);
    assert_eq!(keyring.decrypt(b"there", &stored), Err(NotAuthentic));
    assert_eq!(Keyring::ephemeral().decrypt(b"here", &stored), Err(NotAuthentic));
    for bit in 0..stored.len() * 8 {
        let mut changed = stored.clone();
        changed[bit / 8] ^= 1 << (bit % 8);
        assert_eq!(keyring.decrypt(b"here", &changed), Err(NotAuthentic));
        assert_eq!(keyring.decrypt(b"here", &stored[..bit / 8]), Err(NotAuthentic));
    }
}

#[test]
fn after_a_rotation_the_new_key_decrypts_everything_and_the_old_key_nothing_new() {
    let home = TempDir::new().unwrap();
    let dir = home.path();
    let keyring = Keyring::create(dir, &masters(&[1])).unwrap();
    let stolen = Keyring::open(dir, &masters(&[1])).unwrap();
    let before = keyring.encrypt(b"", b"before");
    assert!(matches!(keyring.rotate(dir, &masters(&[2])), Err(KeyringError::WrongKey { .. })));
    assert!(!keyring.rotate(dir, &masters(&[1, 2])).unwrap());
    assert!(keyring.rotate(dir, &masters(&[2, 1])).unwrap());
    let after = keyring.encrypt(b"", b"after");
    assert_eq!(stolen.decrypt(b"", &after), Err(NotAuthentic));
    let refused = Keyring::open(dir, &masters(&[1])).unwrap_err().to_string();
    assert!(
        refused.ends_with("fingerprint 75877bb41d393b5f; --encryption-key-from gives 72cd6e8422c407fb"),
        "{refused}"
    );
    let again = Keyring::open(dir, &masters(&[2])).unwrap();
    assert_eq!([before, after].map(|stored| again.decrypt(b"", &stored).unwrap()).concat(), b"beforeafter");
}

/// The fixture was made from the description of the formats, with another library.
#[test]
fn keyrings_and_files_of_the_first_format_stay_readable() {
    let dir = TempDir::new().unwrap();
    for (name, bytes) in golden::read("encryption-v1") {
        fs::write(dir.path().join(name), bytes).unwrap();
    }
    unlock(dir.path(), Keyring::open(dir.path(), &masters(&[1])).unwrap());
    assert_eq!(read(&dir.path().join("file")).unwrap(), b"kept for years");
}

#[test]
fn fuzzed_keyrings_are_refused_whatever_their_checksum() {
    let dir = TempDir::new().unwrap();
    let stored = golden::read("encryption-v1");
    let (_, valid) = framed::open(*b"QKEY", 1, &stored[KEYRING]).unwrap();
    fuzz::run([valid], |body| {
        fs::write(dir.path().join(KEYRING), framed::seal(*b"QKEY", 1, body)).unwrap();
        assert_eq!(Keyring::open(dir.path(), &masters(&[1])).is_ok(), body == valid);
        fs::remove_file(dir.path().join(KEYRING)).unwrap();
        body == valid
    });
}

#[test]
fn a_master_key_parses_the_same_in_every_encoding_and_never_appears_in_errors() {
    let hex = "fb".repeat(32);
    let base64 = format!("{}+/s=", "+/v7".repeat(10));
    let utf16: Vec<u8> = format!("\u{feff}{hex}\r\n").encode_utf16().flat_map(u16::to_le_bytes).collect();
    let texts =
        [hex.to_uppercase(), format!("\u{feff}# ours\r\n\r\n \"{hex}\" # new\r"), base64.replace("+/", "-_"), base64];
    for bytes in texts.map(String::into_bytes).into_iter().chain([utf16]) {
        assert_eq!(MasterKeys::parse(&bytes).unwrap().first().bytes, [0xfb; 32]);
    }
    for (source, expected) in [
        (KeySource::Command(format!("echo; echo {}", &hex[1..])), "the command: line 2 is not a valid key"),
        (KeySource::Command(format!("echo {hex}; exit 3")), "the command: it failed with exit status: 3"),
        (KeySource::Command("yes".into()), "more than 65536 bytes"),
        (KeySource::File("/dev/null".into()), "/dev/null: there is no key"),
        (KeySource::File(hex.clone().into()), "is a key, not a key source"),
        (KeySource::Variable(hex), "is a key, not a key source"),
        (KeySource::Variable("NO_SUCH_KEY".into()), "the variable NO_SUCH_KEY: it is not set"),
    ] {
        let error = source.read().unwrap_err().to_string();
        assert!(error.contains(expected) && !error.contains("fbfb"), "{error}");
    }
    let endless = source::output("sleep 600", Duration::from_millis(10)).unwrap_err();
    assert_eq!(endless.to_string(), "it did not exit within 10ms");
}

#[test]
fn only_paths_under_an_unlocked_directory_are_encrypted() {
    let (dir, _) = unlocked();
    let is_encrypted = |more| keyring_of(Path::new(&format!("{}{more}", dir.path().display()))).is_some();
    assert_eq!(["", "/./a/b", "/a/../b", "/../b", "2/a"].map(is_encrypted), [true, true, true, false, false]);
}

#[test]
fn swapped_foreign_and_truncated_blocks_and_plaintext_files_are_rejected() {
    let (_dir, path) = unlocked();
    let written = || DataFile::create(&path).unwrap().write_all(&vec![7; 2 * BLOCK]).map(|()| fs::read(&path).unwrap());
    let one = written().unwrap();
    let other = written().unwrap();
    let second = one.len() - BLOCK - OVERHEAD_BYTES;
    let swapped = [&one[..24], &one[second..], &one[24..second]].concat();
    for forged in
        [swapped, [&one[..second], &other[second..]].concat(), one[..second + 9].to_vec(), vec![7; 99], vec![]]
    {
        fs::write(&path, forged).unwrap();
        assert_eq!(read(&path).unwrap_err().kind(), io::ErrorKind::InvalidData);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    fn writes_at_any_offset_read_back(writes in prop::collection::vec((0..3 * BLOCK, 0..2 * BLOCK), 0..8)) {
        let ((_dir, path), mut model) = (unlocked(), Vec::new());
        let file = DataFile::create(&path).unwrap();
        for (byte, (at, len)) in (1..).zip(writes) {
            let at = at.min(model.len());
            file.write_all_at(&vec![byte; len], at as u64).unwrap();
            model.splice(at..model.len().min(at + len), vec![byte; len]);
            prop_assert_eq!(file.size().unwrap(), model.len() as u64);
        }
        prop_assert!(read(&path).unwrap() == model);
    }

    #[test]
    fn writing_resumes_after_a_truncation_at_any_offset(cut in prop_oneof![0..60_usize, 0..3 * BLOCK]) {
        let ((_dir, path), whole) = (unlocked(), b"1234567".repeat(BLOCK / 2));
        DataFile::create(&path).unwrap().write_all(&whole).unwrap();
        fs::write(&path, &fs::read(&path).unwrap()[..cut]).unwrap();
        let file = DataFile::resume(&path).unwrap();
        let kept = file.size().unwrap();
        prop_assert!(kept as usize + BLOCK + 200 > cut);
        file.write_all_at(&whole[kept as usize..], kept).unwrap();
        prop_assert!(read(&path).unwrap() == whole);
    }
}
