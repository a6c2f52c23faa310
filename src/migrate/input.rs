//! Reads the bytes of an import: unpacks gzip, reads etcd snapshots, and names the binary files that are not supported.

use std::io::Read as _;

use flate2::read::MultiGzDecoder;

use super::etcd_snapshot;
use super::formats::read::read;
use super::formats::{Parsed, ReadOptions};
use crate::codec::bbolt;

/// The most that a gzip file may unpack to. The whole input is held in memory, and gzip can expand a thousandfold.
const UNPACKED_BYTES_MAX: u64 = 512 << 20;

pub(super) const GZIP_MAGIC: &[u8] = b"\x1f\x8b";

/// The first bytes of files that are for `quorate restore`, and what to do with them.
const BACKUPS: &[(&[u8], &str)] = &[
    (b"\x89QSN", "this is a Quorate snapshot; use 'quorate restore', with --prefix to restore into a running cluster"),
    (b"\x89QLG", "this is a log segment of a Quorate archive; use 'quorate restore' with the archive's URL"),
    (b"age-encryption.org/", "this file is encrypted with age; decrypt it, or use 'quorate restore' if it is a backup"),
];

/// The first bytes of other files that can't be imported, and what to do instead.
const UNSUPPORTED: &[(&[u8], &str)] = &[
    (b"PK\x03\x04", "this is a workbook (.xlsx, .ods) or a zip archive; save the sheet as CSV, or unzip the archive"),
    (b"\xd0\xcf\x11\xe0", "this is an Excel workbook (.xls); save the sheet as CSV"),
    (b"\x28\xb5\x2f\xfd", "this file is compressed with zstd; use 'zstd -dc FILE | quorate import -'"),
    (b"\xfd7zXZ\0", "this file is compressed with xz; use 'xz -dc FILE | quorate import -'"),
    (b"BZh91AY&SY", "this file is compressed with bzip2; use 'bzip2 -dc FILE | quorate import -'"),
    (GZIP_MAGIC, "this file is compressed twice; use 'gzip -dc FILE | quorate import -'"),
    (b"SQLite format 3\0", "this is an SQLite database; export the table as CSV"),
];

/// Parses the content of the file `name`. `Err` means that the file as a whole is unreadable or ambiguous.
pub(crate) fn parse(name: &str, bytes: Vec<u8>, options: ReadOptions) -> Result<Parsed, String> {
    let is_gzip = bytes.starts_with(GZIP_MAGIC);
    let bytes = if is_gzip { gunzip(&bytes, UNPACKED_BYTES_MAX)? } else { bytes };
    if let Some(advice) = unsupported(&bytes) {
        return Err(advice.to_owned());
    }
    let mut parsed = if bbolt::is_database(&bytes) {
        options.selection.require_none()?;
        if options != ReadOptions::default() {
            return Err(
                "this is an etcd snapshot; import it without --format, --encoding, --separator and --header".to_owned()
            );
        }
        let etcd_snapshot::Snapshot { pairs, leased } = etcd_snapshot::read(&bytes.into())?;
        let mut parsed = Parsed { pairs, ..Parsed::new("an etcd snapshot") };
        parsed.warn_of_leases(leased);
        parsed
    } else {
        read(name, &bytes, options)?
    };
    if is_gzip {
        parsed.description.push_str(", compressed with gzip");
    }
    Ok(parsed)
}

fn gunzip(bytes: &[u8], bytes_max: u64) -> Result<Vec<u8>, String> {
    let mut unpacked = Vec::new();
    let result = MultiGzDecoder::new(bytes).take(bytes_max + 1).read_to_end(&mut unpacked);
    if result.map_err(|error| format!("the gzip data is corrupt or truncated: {error}"))? as u64 > bytes_max {
        return Err(format!(
            "the file unpacks to more than {} MiB; if that is expected, use 'gzip -dc FILE | quorate import -'",
            bytes_max >> 20
        ));
    }
    Ok(unpacked)
}

/// What to do with a backup of Quorate; `None` for any other file.
pub(super) fn backup_advice(bytes: &[u8]) -> Option<&'static str> {
    advice_in(BACKUPS, bytes).filter(|_| !is_tar(bytes))
}

fn advice_in(table: &[(&[u8], &'static str)], bytes: &[u8]) -> Option<&'static str> {
    table.iter().find(|(magic, _)| bytes.starts_with(magic)).map(|(_, advice)| *advice)
}

/// A tar archive begins with a file name that is padded with zeros.
fn is_tar(bytes: &[u8]) -> bool {
    bytes.get(257..262) == Some(b"ustar") && bytes[99] == 0
}

fn unsupported(bytes: &[u8]) -> Option<&'static str> {
    if is_tar(bytes) {
        return Some(if bytes.starts_with(b"meta.json\0") {
            "this is a Consul snapshot; load it with 'consul snapshot restore', then use 'consul kv export | quorate import -'"
        } else {
            "this is a tar archive; unpack it, and import the folder"
        });
    }
    advice_in(BACKUPS, bytes).or_else(|| advice_in(UNSUPPORTED, bytes))
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;

    fn gzip(bytes: &[u8]) -> Vec<u8> {
        let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
        encoder.write_all(bytes).unwrap();
        encoder.finish().unwrap()
    }

    #[test]
    fn gzip_is_unpacked_and_the_inner_name_gives_the_format() {
        let joined = [gzip(b"A=1\n"), gzip(b"B=2\n")].concat();
        let parsed = parse("app.env.gz", joined, ReadOptions::default()).unwrap();
        assert_eq!((parsed.pairs.len(), parsed.description.as_str()), (2, "a .env file, compressed with gzip"));
        let parsed = parse("-", gzip(br#"{"key":"a","value":"1"}"#), ReadOptions::default()).unwrap();
        assert_eq!((&parsed.pairs[0].key[..], &parsed.pairs[0].value[..]), (&b"a"[..], &b"1"[..]));
    }

    #[test]
    fn a_gzipped_etcd_snapshot_is_read() {
        let snapshot = include_bytes!("../../tests/manual/etcd.db.gz").to_vec();
        let parsed = parse("etcd.db.gz", snapshot, ReadOptions::default()).unwrap();
        assert_eq!((parsed.pairs.len(), &parsed.pairs[0].value[..]), (1, &b"3"[..]));
    }

    #[test]
    fn an_encoding_applies_to_the_content_of_gzip_and_not_to_a_snapshot() {
        let options = ReadOptions { encoding: Some(encoding_rs::WINDOWS_1252), ..ReadOptions::default() };
        assert_eq!(parse("a.env.gz", gzip(b"A=\xfc"), options.clone()).unwrap().pairs[0].value, "ü");
        let snapshot = include_bytes!("../../tests/manual/etcd.db.gz").to_vec();
        assert!(parse("etcd.db.gz", snapshot, options).unwrap_err().contains("--encoding"));
    }

    #[test]
    fn truncated_and_oversized_gzip_is_rejected() {
        let packed = gzip(&vec![b'\n'; (1 << 20) + 1]);
        assert!(gunzip(&packed, 1 << 20).unwrap_err().contains("more than 1 MiB"));
        assert_eq!(gunzip(&packed, (1 << 20) + 1).unwrap().len(), (1 << 20) + 1);
        assert!(gunzip(&packed[..packed.len() - 4], 2 << 20).unwrap_err().contains("truncated"));
    }

    #[test]
    fn an_unsupported_binary_file_is_rejected_with_advice_for_its_file_type() {
        let tar = |name: &[u8]| [name, &vec![0; 257 - name.len()], b"ustar\0"].concat();
        for (bytes, advice) in [
            (b"\x89QSN\r\n\x1a\n".to_vec(), "quorate restore"),
            (b"PK\x03\x04\x14\0".to_vec(), "save the sheet as CSV"),
            (gzip(&tar(b"meta.json")), "consul kv export"),
            (gzip(&tar(b"config/")), "import the folder"),
            (gzip(&gzip(b"A=1")), "compressed twice"),
        ] {
            let error = parse("data.csv", bytes, ReadOptions::default()).unwrap_err();
            assert!(error.contains(advice), "{error}");
        }
    }
}
