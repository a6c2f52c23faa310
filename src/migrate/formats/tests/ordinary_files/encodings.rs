//! Files that are not in UTF-8, with and without `--encoding`.

use encoding_rs::{Encoding, SHIFT_JIS, UTF_8, UTF_16BE, UTF_16LE, WINDOWS_1252};

use super::*;

/// The same pairs in each format. The second line has the only character outside ASCII.
const FILES: [(&str, &str); 7] = [
    ("a.properties", "a=1\r\nb=ü\r\n"),
    (".env", "a=1\nb='ü'\n"),
    ("a.toml", "a = 1\nb = 'ü'\n"),
    ("a.yaml", "a: 1\nb: ü\n"),
    ("a.csv", "key,value,encoding\nb,ü,\na,1,\n"),
    ("a.json", "{\"a\": 1,\n\"b\": \"ü\"}"),
    ("a.jsonl", "{\"key\":\"a\",\"value\":1}\n{\"key\":\"b\",\"value\":\"ü\"}\n"),
];

fn utf16(text: &str) -> Vec<u8> {
    text.encode_utf16().flat_map(u16::to_le_bytes).collect()
}

fn parse_in(name: &str, content: impl AsRef<[u8]>, encoding: &'static Encoding) -> Result<Parsed, String> {
    parse_with(name, content, ReadOptions { encoding: Some(encoding), ..ReadOptions::default() })
}

#[test]
fn a_file_in_another_encoding_is_rejected_until_that_encoding_is_named() {
    for (name, text) in FILES {
        let big_endian = text.encode_utf16().flat_map(u16::to_be_bytes).collect();
        let legacy = WINDOWS_1252.encode(text).0.into_owned();
        for (bytes, encoding) in [(legacy, WINDOWS_1252), (utf16(text), UTF_16LE), (big_endian, UTF_16BE)] {
            let error = parse(name, &bytes).unwrap_err();
            assert!(error.starts_with("line 2 ") && error.contains("import --encoding"), "{name}: {error}");
            let parsed = parse_in(name, &bytes, encoding).unwrap();
            assert!(parsed.warnings.is_empty() && parsed.description.ends_with(encoding.name()), "{parsed:?}");
            let mut pairs = listed(&parsed);
            pairs.sort();
            assert_eq!(pairs, ["a=1", "b=ü"], "{name}");
        }
    }
}

#[test]
fn text_with_nuls_is_never_misread() {
    for (name, text) in FILES {
        let text = text.replace('ü', "u");
        let (first, rest) = text.split_at(text.find('\n').unwrap() + 1);
        let utf32: Vec<u8> = text.bytes().flat_map(|byte| [byte, 0, 0, 0]).collect();
        for (bytes, line) in [(utf16(&text), 1), (utf32.clone(), 1), ([first.into(), utf16(rest)].concat(), 2)] {
            let error = parse(name, &bytes).unwrap_err();
            assert!(error.starts_with(&format!("line {line} has a NUL")), "{name}: {error}");
            assert!(error.contains("import --encoding"), "{name}: {error}");
            for wrong in [WINDOWS_1252, UTF_8] {
                assert!(parse_in(name, &bytes, wrong).is_err(), "{name} in {wrong:?}");
            }
        }
        assert!(parse_in(name, utf32, UTF_16LE).unwrap_err().starts_with("line 1 has a NUL"));
    }
}

#[test]
fn other_text_that_is_also_valid_utf16_is_rejected() {
    for (name, text) in FILES {
        let (first, rest) = text.split_at(text.find('\n').unwrap() + 1);
        let mut appended = [utf16(&format!("\u{feff}{first}")), rest.into()].concat();
        appended.resize(appended.len().next_multiple_of(2), b'\n');
        assert!(parse(name, &appended).unwrap_err().contains("line 2"), "{name}");
        assert!(parse_in(name, utf16(text), UTF_16BE).is_err(), "{name}");
    }
    assert!(parse_in("a.properties", "a=1\nb=2\n", UTF_16LE).unwrap_err().contains("import --encoding"));
    assert_reads("a.properties", utf16("\u{feff}名前=\nflag\n"), &["名前=", "flag="], "");
}

#[test]
fn a_byte_order_mark_must_agree_with_the_named_encoding() {
    let marked = "\u{feff}a=ü\n";
    let big_endian: Vec<u8> = marked.encode_utf16().flat_map(u16::to_be_bytes).collect();
    for (bytes, encoding) in [(marked.into(), UTF_8), (utf16(marked), UTF_16LE), (big_endian, UTF_16LE)] {
        let parsed = parse_in(".env", &bytes, encoding).unwrap();
        assert!(listed(&parsed) == ["a=ü"] && parsed.warnings.is_empty(), "{parsed:?}");
        assert!(parse_in(".env", &bytes, WINDOWS_1252).unwrap_err().contains("but --encoding is windows-1252"));
    }
    assert!(parse_in(".env", utf16(marked), UTF_8).unwrap_err().contains("byte order mark of UTF-16LE"));
}

#[test]
fn a_named_encoding_that_does_not_fit_is_reported() {
    let error = parse_in(".env", b"a=1\nb=\x82\n", SHIFT_JIS).unwrap_err();
    assert!(error.starts_with("line 2 has a character that is not in Shift_JIS"), "{error}");
    assert!(parse_in(".env", "a=ü\n", WINDOWS_1252).unwrap().warnings[0].contains("also valid UTF-8"));
}

#[test]
fn base64_values_stay_bytes_in_any_encoding() {
    let parsed = parse_in("a.csv", b"key,value,encoding\nYQ==,/A==,base64\nb,\xfc,\n", WINDOWS_1252).unwrap();
    assert_eq!(listed(&parsed), ["a=\\xfc", "b=ü"]);
}

#[test]
fn an_earlier_export_with_a_nul_in_a_value_is_read_as_utf8_on_request() {
    for (name, text) in [("a.csv", "key,value,encoding\nA,x\0y,\n"), (".env", "A='x\0y'\n")] {
        assert_rejects(name, text, "has a NUL");
        assert_eq!(listed(&parse_in(name, text, UTF_8).unwrap()), ["A=x\0y"]);
    }
    assert_reads("a.csv", exported(Format::Csv, "A", "x\0y"), &["A=x\0y"], "");
}
