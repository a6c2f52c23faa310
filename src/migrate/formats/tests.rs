//! Round trips through every format, and files as real tools write them.

use std::collections::BTreeMap;

use proptest::prelude::*;

use super::read::detect_format;
use super::write::{WriteError, Writer};
use super::*;

mod ordinary_files;

const ALL: [Format; 10] = [
    Format::Jsonl,
    Format::Csv,
    Format::Tsv,
    Format::Env,
    Format::Properties,
    Format::Configmap,
    Format::Consul,
    Format::Json,
    Format::Yaml,
    Format::Toml,
];

/// Reads with `--format`. An error for the whole file is returned like any other.
fn read(format: Format, text: &str) -> (Vec<Pair>, Vec<ItemError>) {
    match read::read("", text.as_bytes(), ReadOptions { format: Some(format), ..ReadOptions::default() }) {
        Ok(parsed) => (parsed.pairs, parsed.errors),
        Err(reason) => (Vec::new(), vec![ItemError::at_line(0, reason)]),
    }
}

fn pairs(format: Format, text: &str) -> Vec<(String, String)> {
    let (pairs, errors) = read(format, text);
    assert_eq!(errors, [], "{text}");
    let text = |bytes: &Bytes| String::from_utf8(bytes.to_vec()).unwrap();
    pairs.iter().map(|pair| (text(&pair.key), text(&pair.value))).collect()
}

fn errors(format: Format, text: &str) -> Vec<String> {
    read(format, text).1.iter().map(ToString::to_string).collect()
}

/// The exported file, and the keys that the format can't hold.
fn written(format: Format, all: &BTreeMap<Vec<u8>, Vec<u8>>) -> (String, Vec<ItemError>) {
    let mut writer = Writer::new(format, Vec::new()).unwrap();
    let mut skipped = Vec::new();
    for (key, value) in all {
        match writer.put(&key.clone().into(), &value.clone().into(), 0) {
            Ok(()) => {}
            Err(WriteError::Unsupported(error)) => skipped.push(error),
            Err(WriteError::Failed(error)) => panic!("{error}"),
        }
    }
    (String::from_utf8(writer.finish().unwrap()).unwrap(), skipped)
}

proptest! {
    #[test]
    fn every_format_round_trips_the_pairs_that_it_can_hold(
        all in prop::collection::btree_map(
            prop_oneof!["[a-zA-Z_][a-zA-Z0-9_]{0,9}", "\\PC{1,9}", "[ =:#!/a\\\\\"']{1,9}"].prop_map(String::into_bytes),
            prop_oneof![
                any::<String>().prop_map(String::into_bytes),
                "[ \\n\\r\\t\"'\\\\$`#=a]{0,12}".prop_map(String::into_bytes),
                "[-+=@0;1.{}$a]{0,6}".prop_map(String::into_bytes),
                prop::collection::vec(any::<u8>(), 0..9),
            ],
            0..9,
        )
    ) {
        for format in ALL {
            let (text, skipped) = written(format, &all);
            let (pairs, errors) = read(format, &text);
            prop_assert_eq!(&errors, &[][..], "{:?}: {}", format, text);
            prop_assert_eq!(pairs.len() + skipped.len(), all.len(), "{:?}: {}", format, text);
            for pair in pairs {
                prop_assert_eq!(all.get(&pair.key[..]).map(|value| &value[..]), Some(&pair.value[..]), "{:?}: {}", format, text);
            }
            if matches!(format, Format::Jsonl | Format::Csv | Format::Tsv | Format::Yaml) {
                prop_assert_eq!(skipped.len(), 0);
            }
        }
    }

    #[test]
    fn no_text_makes_a_reader_panic(text in prop_oneof![any::<String>(), "[ \\n\\r\"\\\\=,ué]{0,24}", "[-\\n\\t \"'`:;=$&*<{}\\[\\]aé]{0,24}"]) {
        for format in ALL {
            let _ = read(format, &text);
        }
        let _ = read::read("file", text.as_bytes(), ReadOptions::default());
    }

    #[test]
    fn valid_tables_are_split_as_the_csv_crate_wrote_them(
        table in prop::collection::vec(prop::collection::vec("[ \\n\\r\\t\",;aé]{0,5}", 2..4), 0..5),
        separator in prop::sample::select(&b",;\t"[..]),
        end in prop::sample::select(vec![csv::Terminator::CRLF, csv::Terminator::Any(b'\n')]),
    ) {
        let mut writer = csv::WriterBuilder::new().flexible(true).delimiter(separator).terminator(end).from_writer(Vec::new());
        table.iter().for_each(|row| writer.write_record(row).unwrap());
        let text = String::from_utf8(writer.into_inner().unwrap()).unwrap();
        let rows: Vec<_> = table::Rows::new(&text, separator.into()).map(|row| row.unwrap().cells).collect();
        prop_assert_eq!(rows, table);
    }
}

#[test]
fn an_env_file_is_read_as_docker_compose_and_shells_do() {
    let text = "# settings\nexport HOST=db.example # the primary\r\n\r\nPORT = 5432\nEMPTY=\nNAME=\"Ada \\\"L\\\" \\$5\"\n\
                RAW='a \\n $b'\nURL=http://h/#part\nKEY=\"line 1\nline 2\"\nLAST=x";
    let expected = [
        ("HOST", "db.example"),
        ("PORT", "5432"),
        ("EMPTY", ""),
        ("NAME", "Ada \"L\" $5"),
        ("RAW", "a \\n $b"),
        ("URL", "http://h/#part"),
        ("KEY", "line 1\nline 2"),
        ("LAST", "x"),
    ];
    assert_eq!(pairs(Format::Env, text), expected.map(|(key, value)| (key.to_owned(), value.to_owned())));
    assert_eq!(
        errors(Format::Env, "A=1\nnonsense\nB='x"),
        [
            "line 2: column 9: missing '='; expected NAME=value",
            "line 3: column 3: the quoted value has no closing quote"
        ]
    );
    assert_eq!(
        pairs(Format::Env, "PASSWORD= # set me\nA='x' # why\nB=\"1  \n2\"")
            .iter()
            .map(|(_, value)| &value[..])
            .collect::<Vec<_>>(),
        ["", "x", "1  \n2"]
    );
    for pieces in ["A='it'\\''s'", "A='it's'", "A=\"b\"c"] {
        assert!(errors(Format::Env, pieces)[0].contains(" after the closing quote; "), "{pieces}");
    }
}

#[test]
fn properties_are_read_as_java_does() {
    let text = "! old\n# new\nfruits apple, banana, \\\n    pear\ncheeses\na\\ b:c\npath=c\\:\\\\dir\nuni=\\u00e9\\ud83d\\ude00\n  x  =  y  ";
    let expected = [
        ("fruits", "apple, banana, pear"),
        ("cheeses", ""),
        ("a b", "c"),
        ("path", "c:\\dir"),
        ("uni", "é😀"),
        ("x", "y  "),
    ];
    assert_eq!(pairs(Format::Properties, text), expected.map(|(key, value)| (key.to_owned(), value.to_owned())));
    for wrong in ["\\u12g4", "\\u+123"] {
        assert!(
            errors(Format::Properties, &format!("a={wrong}"))[0].starts_with(&format!("line 1: column 3: {wrong}"))
        );
    }
}

#[test]
fn a_table_is_read_whatever_spreadsheet_has_saved_it() {
    let expected = [("a", "1,5"), ("b", "say \"hi\"\nthere")].map(|(key, value)| (key.to_owned(), value.to_owned()));
    for text in [
        "key,value\r\na,\"1,5\"\r\nb,\"say \"\"hi\"\"\nthere\"\r\n",
        "Key;Value\na;1,5\nb;\"say \"\"hi\"\"\nthere\"",
        "value\tkey\n1,5\ta\n\"say \"\"hi\"\"\nthere\"\tb\n",
    ] {
        assert_eq!(pairs(Format::Csv, text), expected, "{text}");
    }
    assert_eq!(pairs(Format::Csv, "a,1\nb,2\n").len(), 2, "without a header");
    assert_eq!(
        pairs(Format::Csv, "db,postgres://h;x\n,\n\"a;b;c\",1\n"),
        [("db", "postgres://h;x"), ("a;b;c", "1")].map(|(key, value)| (key.to_owned(), value.to_owned()))
    );
    assert!(
        errors(Format::Csv, "key,value\na,1,5\n")[0].starts_with("line 2: column 3: the row has 3 cells, expected 2")
    );
    assert!(errors(Format::Csv, "key,value\nonly\n")[0].starts_with("line 2: column 2: expected two columns"));
}

#[test]
fn kubernetes_manifests_and_consul_exports_are_read() {
    let map = r#"{"kind":"ConfigMap","metadata":{"name":"app"},"data":{"a":"1"},"binaryData":{"b":"Mg=="}}"#;
    let secret = r#"{"kind":"Secret","metadata":{"name":"db"},"data":{"password":"c2VjcmV0"}}"#;
    assert_eq!(pairs(Format::Configmap, map), [("a".into(), "1".into()), ("b".into(), "2".into())]);
    let list = format!(r#"{{"kind":"List","items":[{map},{secret}]}}"#);
    let keys: Vec<String> = pairs(Format::Configmap, &list).into_iter().map(|(key, _)| key).collect();
    assert_eq!(keys, ["app/a", "app/b", "db/password"]);
    let of = |namespace: &str| {
        format!(r#"{{"kind":"ConfigMap","metadata":{{"name":"ca","namespace":"{namespace}"}},"data":{{"a":"1"}}}}"#)
    };
    let all = format!(r#"{{"kind":"List","items":[{},{}]}}"#, of("dev"), of("prod"));
    let keys: Vec<String> = pairs(Format::Configmap, &all).into_iter().map(|(key, _)| key).collect();
    assert_eq!(keys, ["dev/ca/a", "prod/ca/a"]);
    assert_eq!(pairs(Format::Consul, r#"[{"Key":"a","Flags":0,"Value":"MQ=="}]"#), [("a".into(), "1".into())]);
    let consul = r#"[{"key":"app/","flags":0,"value":""},{"key":"app/a","flags":0,"value":"MQ=="}]"#;
    assert_eq!(pairs(Format::Consul, consul), [("app/".into(), String::new()), ("app/a".into(), "1".into())]);
    assert_eq!(errors(Format::Consul, "[{\"key\":\"a\",\n\"value\":}]"), ["line 2: column 9: expected value"]);
}

#[test]
fn every_invalid_line_is_reported_with_its_position() {
    let text = "{\"key\":\"a\",\"value\":\"1\",\"mod_revision\":7}\n{\"key\":\"b\"\n\n{\"key\":\"c\"}\n{\"key_base64\":\"YQ==\",\"value\":\"\"}";
    assert_eq!(read(Format::Jsonl, text).0.len(), 2);
    assert_eq!(
        errors(Format::Jsonl, text),
        ["line 2: column 10: EOF while parsing an object", "line 4: column 1: value is missing"]
    );
}

#[test]
fn every_format_reports_all_errors_with_their_positions() {
    for (format, text, places) in [
        (Format::Env, "export a b=1\nA=\"1\né\" x \n", [(1, 8), (3, 4)]),
        (Format::Properties, " =1\na=b\\\n  é\\ud83d!", [(1, 2), (3, 4)]),
        (Format::Csv, "key,value,encoding\r\nYQ==,!,base64\r\n\r\na,1,hex\r\n", [(2, 2), (4, 3)]),
        (Format::Jsonl, "{\"key\":\"a\",\"value_base64\":\"!\"}\n{}", [(1, 27), (2, 1)]),
        (Format::Configmap, "{\"kind\":\"Secret\",\"data\":{\n\"z\": 1,\n\"a\": \"!\"}}", [(2, 6), (3, 6)]),
        (Format::Configmap, "{\"items\":[\n{\"kind\":\"ConfigMap\",\n\"data\":[]}]}", [(2, 1), (3, 8)]),
        (Format::Consul, "[{},\r\n{\"key\":\"a\",\"value\":5},{\"key\":\"b/\",\"value\":null}]", [(1, 2), (2, 20)]),
    ] {
        let found: Vec<String> = read(format, text).1.into_iter().map(|error| error.place).collect();
        assert_eq!(found, places.map(|(line, column)| format!("line {line}: column {column}")), "{text}");
    }
}

#[test]
fn the_format_is_detected_from_name_and_content() {
    for (name, text, format) in [
        ("a.jsonl", "", Some(Format::Jsonl)),
        ("conf/.env.local", "", Some(Format::Env)),
        ("prod.env", "", Some(Format::Env)),
        ("app.CSV.gz", "", Some(Format::Csv)),
        (".env.yml", "", Some(Format::Yaml)),
        ("-", " [{", Some(Format::Json)),
        ("x.json", "{\"kind\":\"Secret\"}", Some(Format::Json)),
        ("x", "{\"key\":\"a\"}\n{", Some(Format::Json)),
        ("-", "export A=1", Some(Format::Env)),
        ("-", "[db]\nhost = 'h'", Some(Format::Toml)),
        ("-", "db:\n  host: h", Some(Format::Yaml)),
        ("x", "A=1", None),
        ("x", "a: 1", None),
        ("x", "", None),
    ] {
        assert_eq!(detect_format(name, text, TableOptions::default()).ok(), format, "{name}");
    }
}

#[test]
fn fuzzed_files_of_every_format_are_read_or_refused() {
    let all =
        BTreeMap::from([("a".into(), "one \"é\"\ntwo".into()), ("B_2".into(), "7".into()), ("c".into(), vec![0xff])]);
    crate::test_support::fuzz::run(ALL.map(|format| written(format, &all).0), |bytes| {
        let text = String::from_utf8_lossy(bytes);
        for format in ALL {
            read(format, &text);
        }
        read::read("", bytes, ReadOptions::default()).is_ok_and(|parsed| parsed.errors.is_empty())
    });
}
