//! Files as people and their tools save them: each gives the right pairs, or a message that names the cause.

use super::*;

mod encodings;
mod hand_edits;
mod spring;

fn parse_with(name: &str, content: impl AsRef<[u8]>, options: ReadOptions) -> Result<Parsed, String> {
    let parsed = read::read(name, content.as_ref(), options)?;
    if parsed.errors.is_empty() { Ok(parsed) } else { Err(summarize(&parsed.errors)) }
}

fn parse(name: &str, content: impl AsRef<[u8]>) -> Result<Parsed, String> {
    parse_with(name, content, ReadOptions::default())
}

/// The pairs as `key=value`.
fn listed(parsed: &Parsed) -> Vec<String> {
    let text = |bytes: &[u8]| str::from_utf8(bytes).map_or_else(|_| bytes.escape_ascii().to_string(), str::to_owned);
    parsed.pairs.iter().map(|pair| format!("{}={}", text(&pair.key), text(&pair.value))).collect()
}

/// Checks the pairs and the warnings. An empty `warning` means that there must be none.
#[track_caller]
fn assert_reads(name: &str, content: impl AsRef<[u8]>, expected: &[&str], warning: &str) {
    let parsed = parse(name, content).unwrap();
    assert_eq!(listed(&parsed), expected);
    let warnings = parsed.warnings.join("; ");
    assert!(warnings.contains(warning) && warnings.is_empty() == warning.is_empty(), "{warnings}");
}

#[track_caller]
fn assert_rejects(name: &str, content: impl AsRef<[u8]>, message: &str) {
    let error = parse(name, content).map(|parsed| listed(&parsed)).unwrap_err();
    assert!(error.contains(message), "{error}");
}

fn with_format(format: Format) -> ReadOptions {
    ReadOptions { format: Some(format), ..ReadOptions::default() }
}

fn exported(format: Format, key: &str, value: &str) -> String {
    written(format, &BTreeMap::from([(key.into(), value.into())])).0
}

#[test]
fn json_lines_are_read_under_any_name() {
    let text = "{\"key\":\"e/a\",\"value\":\"1\"}\n{\"key\":\"e/b\",\"value\":\"2\"}\n";
    for name in ["out.csv", "out.env", "out.properties", "out.yaml", "out.toml", "out.json", "-"] {
        assert_reads(name, text, &["e/a=1", "e/b=2"], "");
    }
    assert!(parse_with("out.csv", text, with_format(Format::Csv)).unwrap_err().contains("--format jsonl"));
}

#[test]
fn records_are_read_in_every_common_spelling() {
    for text in [
        "{\n  \"key\": \"a\",\n  \"value\": \"1\"\n}\n",
        r#"{"Key":"a","Value":"1"}"#,
        r#"{"key":"a","value":1}"#,
        r#"[{"name":"a","value":"1"}]"#,
        "{\"revision\":1,\"count\":1,\"items\":[\n{\"key\":\"a\",\"value\":\"1\",\"lease\":0}\n]}\n",
        r#"{"header":{"revision":2},"kvs":[{"key":"YQ==","version":1,"value":"MQ=="}],"count":1}"#,
    ] {
        assert_reads("a.json", text, &["a=1"], "");
        assert_reads("a.jsonl", text, &["a=1"], "");
    }
    assert_reads("a.yaml", "- key: a\n  value: 1.10\n", &["a=1.10"], "");
    assert_reads(
        "-",
        "{\"key\":\"a\",\"value\":{\"b\": 1}}\r\u{feff}{\"key\":2,\"value\":true}",
        &["a={\"b\": 1}", "2=true"],
        "",
    );
    let leased = parse("-", r#"{"key":"a","value":"1","lease":7}"#).unwrap();
    assert_eq!((leased.pairs.len(), leased.leased.len()), (0, 1));
    assert_rejects("-", r#"{"key":"a","value":"1","value":"2"}"#, "value is given twice");
    assert_rejects("-", r#"{"revision":1,"count":1,"items":[{"key":"a"}]}"#, "value is missing");
}

#[test]
fn etcdctl_listings_report_leases_and_missing_data() {
    let listing = |rest: &str| format!(r#"{{"header":{{"revision":2}},"kvs":[{{"key":"YQ=="{rest}"#);
    assert_reads("-", listing(r#","value":"MQ==","lease":7587}]}"#), &[], "leases were skipped (1)");
    assert_reads("-", listing(r#","value":"MQ=="}],"more":true}"#), &["a=1"], "--limit");
    assert_reads("-", listing("}]}"), &["a="], "--keys-only");
    assert_reads("-", r#"{"header":{"revision":2}}"#, &[], "no keys");
}

#[test]
fn a_json_array_is_detected_as_a_consul_export_only_if_entries_have_a_flags_field() {
    let plain = r#"[{"key":"port","value":"8080"},{"key":"debug","value":"true"}]"#;
    assert_reads("a.json", plain, &["port=8080", "debug=true"], "");
    let binary = r#"[{"key":"logo","value_base64":"AP8B"}]"#;
    assert_reads("a.json", binary, &["logo=\\x00\\xff\\x01"], "");
    assert!(parse_with("-", binary, with_format(Format::Consul)).is_err());
    assert_reads("a.json", r#"[{"key":"a","flags":42,"value":"MQ=="}]"#, &["a=1"], "keys with flags (1)");
    let either = r#"[{"key":"a","value":"MQ=="}]"#;
    assert_rejects("a.json", either, "--format consul to decode them, or --format jsonl");
    assert_eq!(listed(&parse_with("-", either, with_format(Format::Consul)).unwrap()), ["a=1"]);
    assert_eq!(listed(&parse_with("-", either, with_format(Format::Jsonl)).unwrap()), ["a=MQ=="]);
    assert_rejects("a.json", "[1, 2]", "--format json");
}

#[test]
fn manifests_are_read_from_yaml_and_json() {
    let map = "apiVersion: v1\ndata:\n  port: \"80\"\nkind: ConfigMap\nmetadata:\n  name: app\n";
    assert_reads("configmap.yaml", map, &["port=80"], "");
    assert_reads("-", map, &["port=80"], "");
    assert_eq!(pairs(Format::Configmap, map), [("port".into(), "80".into())]);
    assert!(parse_with("-", map, with_format(Format::Yaml)).unwrap().warnings[0].contains("--format configmap"));
    let secret =
        "kind: Secret\nmetadata: {name: db}\ndata:\n  pw: |\n    c2Vj\n    cmV0\nstringData:\n  pin: 007\n  none:\n";
    let all = format!("---\n{map}---\n{secret}---\napiVersion: v1\nkind: Service\n---\n");
    assert_reads("all.yaml", all, &["app/port=80", "db/pw=secret", "db/pin=007", "db/none="], "line 19: skipped");
    assert_rejects("a.yaml", "apiVersion: v1\nkind: Service\n", "kind is Service");
    let json = |name: &str| {
        format!(
            "{{\n \"kind\": \"ConfigMap\",\n \"metadata\": {{\"name\": \"{name}\"}},\n \"data\": {{\"x\": \"1\"}}\n}}\n"
        )
    };
    assert_reads("two.json", json("a") + &json("b"), &["a/x=1", "b/x=1"], "");
    let list = r#"{"kind":"ConfigMapList","items":[{"metadata":{"name":"app"},"data":{"a":"1"}}]}"#;
    assert_reads("list.json", list, &["app/a=1"], "");
}

#[test]
fn a_syntax_error_in_a_json_document_is_reported_once() {
    let error = parse("a.json", "{\n \"kind\": \"ConfigMap\",\n \"data\": {\"a\": \"1\",}\n}\n").unwrap_err();
    assert_eq!(error, "line 3: column 19: trailing comma; remove it");
    assert_rejects("a.json", "{\n // why\n \"a\": 1\n}", "line 2: column 2: JSON does not allow comments");
}

#[test]
fn nested_settings_become_key_paths_and_scalars_keep_their_source_text() {
    let expected = ["db/host=h", "db/ports/0=1", "db/ports/1=1e3", "on=true", "version=1.10"];
    for (name, text) in [
        ("a.json", r#"{"version": 1.10, "on": true, "db": {"host": "h", "ports": [1, 1e3]}}"#),
        ("a.yaml", "version: 1.10\non: true\ndb:\n  host: h # main\n  ports: [1, 1e3]\n"),
        ("a.toml", "version = 1.10\non = true\n[db]\nhost = \"h\"\nports = [1, 1e3]\n"),
    ] {
        assert_reads(name, text, &expected, "");
        assert_reads("-", text.replace('\n', "\r\n"), &expected, "");
    }
    assert_reads(
        "a.yaml",
        "a: 007\nb: no\nc: ~\nd:\ne: !!binary /w==\n",
        &["a=007", "b=no", "c=~", "d=", "e=\\xff"],
        "",
    );
    assert_reads(
        "a.toml",
        "a = 0x1F\nb = 1_000\nc = 2026-01-02 03:04:05Z",
        &["a=0x1F", "b=1_000", "c=2026-01-02 03:04:05Z"],
        "",
    );
    assert_reads("a.json", r#"{"key": "k", "list": []}"#, &["key=k"], "gives no key");
    assert_rejects("a.json", r#"{"a/b": 1, "a": {"b": 2}}"#, "'a/b' already has another value");
    assert_rejects("a.yaml", "a: 1\n---\na: 2\n", "line 3: column 4: the key 'a' already has");
    assert_rejects("a.yaml", "a: !vault x\n", "the tag !vault");
    assert_rejects("a.yaml", "a: {{ .Values.a }}\n", "template");
    assert_rejects("a.toml", "a = 1\nb = \n", "line 2: ");
}

#[test]
fn yaml_aliases_and_merge_keys_are_resolved() {
    let text = "base: &base {a: 1, b: 2}\nprod:\n  b: 3\n  <<: *base\ncopy: *base\n";
    assert_reads("a.yaml", text, &["base/a=1", "base/b=2", "copy/a=1", "copy/b=2", "prod/a=1", "prod/b=3"], "");
}

#[test]
fn yaml_alias_expansion_env_references_and_nesting_depth_are_limited() {
    let chain = |first: &str, next: fn(usize) -> String| first.to_owned() + &(1..100).map(next).collect::<String>();
    assert_rejects(
        "a.yaml",
        chain("a0: &a0 x\n", |n| format!("a{n}: &a{n} [*a{0}, *a{0}]\n", n - 1)),
        "aliases expand",
    );
    assert_rejects("a.yaml", chain("a0: &a0 x\n", |n| format!("a{n}: &a{n} [*a{}]\n", n - 1)), "64 levels");
    assert_rejects("a.yaml", "a: &a [*a]\n", "contains itself");
    assert_rejects(".env", chain("A0=x\n", |n| format!("A{n}=${{A{0}}}${{A{0}}}\n", n - 1)), "references expand");
    let nested = format!("{}{}", "[".repeat(10_000), "]".repeat(10_000));
    assert_rejects("a.json", &nested, "64 levels");
    assert_rejects("a.yaml", "- ".repeat(10_000), "64 levels");
    assert_rejects("a.toml", format!("a = {nested}"), "line 1: ");
}

#[test]
fn the_header_is_found_below_titles_and_empty_rows() {
    for text in [
        "sep=;\nkey;value\na;1\n",
        ",\nvalue,key\n1,a\n",
        "Name,Value\na,1\n",
        "\nkey;value\na;1\n",
        "key,value\na,1\n \n",
        "key|value\na|1\n",
        "| key | value |\n|---|---|\n| a | 1 |\n",
        "key, value\na, \"1\"\n",
        "key,value\ra,1\r",
    ] {
        assert_reads("a.csv", text, &["a=1"], "");
    }
    assert_reads("title.csv", "Settings,\nkey,value\na,1\n", &["a=1"], "line 1: skipped as a title");
    assert_reads("comment.csv", "# made by hand, keep\nkey,value\na,1\n", &["a=1"], "line 1: skipped");
    assert_reads(
        "twice.csv",
        "key,value\na,1\n\u{feff}value,key\n2,b\n",
        &["a=1", "b=2"],
        "line 3: skipped as a repeated",
    );
    assert_reads("more.csv", "name,key,value\nx,a,1\n", &["a=1"], "not imported: 'name'");
    let utf16: Vec<u8> = "\u{feff}key\tvalue\r\na\t1\r\n".encode_utf16().flat_map(u16::to_le_bytes).collect();
    assert_reads("table.txt", utf16, &["a=1"], "");
    assert_reads("-", exported(Format::Csv, "a", "1"), &["a=1"], "");
    let description = parse("a.csv", "\nkey;value\n").unwrap().description;
    assert_eq!(description, "CSV with the separator ';' and a header in line 2");
}

#[test]
fn a_table_without_a_header_says_that_its_first_row_is_data() {
    assert_reads("a.csv", "price;1,5\n", &["price=1,5"], "line 1: read as data");
    assert_reads("a.csv", "a, 1\nb, 2\n", &["a=1", "b=2"], "--header 1");
    assert_reads("a.csv", "a, 1\nb,2\n", &["a= 1", "b=2"], "--header 1");
    assert_reads("a.tsv", "hosts\th1,h2\n", &["hosts=h1,h2"], "--header 1");
    assert_reads("a.csv", "db,host=h;port=1\n", &["db=host=h;port=1"], "--header 1");
}

#[test]
fn the_error_for_an_ambiguous_csv_file_suggests_the_separator_or_header_flag() {
    let read = |text: &str, separator, header| {
        let options = ReadOptions { table: TableOptions { separator, header }, ..ReadOptions::default() };
        parse_with("-", text, options).map(|parsed| listed(&parsed).join(" "))
    };
    assert_rejects("a.csv", "a;b,c\n", "',' and ';' both fit; use --separator");
    assert_eq!(read("a;b,c\n", Some(','), None).unwrap(), "a;b=c");
    assert_eq!(read("a;b,c\n", Some(';'), None).unwrap(), "a=b,c");
    let text = "Saved,today\nkey,value\na,1\n";
    assert_rejects("a.csv", text, "--header 2 to skip the lines above it, or --header none");
    assert_eq!(read(text, None, Some(Header::Line(2))).unwrap(), "a=1");
    assert_eq!(read(text, None, Some(Header::Absent)).unwrap(), "Saved=today key=value a=1");
    assert_eq!(read("Feld;Wert\na;1\n", None, Some(Header::Line(1))).unwrap(), "a=1");
    assert!(read(text, None, Some(Header::Line(9))).unwrap_err().contains("--header is 9"));
    assert_rejects("a.csv", "key,value,Value\na,1,2\n", "two columns 'value'");
}

#[test]
fn invalid_quoting_in_a_table_never_changes_a_value() {
    assert_rejects(
        "a.csv",
        "key,value\na,\"1\nb,2\n",
        "line 2: column 2: the quote that begins this cell is never closed",
    );
    assert_rejects("a.csv", "key,value\na,\"1\nb,\"2\"\n", "line 2: column 2: text follows the quote");
    assert_reads("a.tsv", "key\tvalue\na\t\"x\" y\n", &["a=\"x\" y"], "");
}

#[test]
fn the_csv_encoding_column_applies_to_both_key_and_value() {
    let header = "key,value,encoding\n";
    // `cert` is valid base64 for the bytes 71 EA ED. An export of that key looks the same, so the row is accepted.
    assert_reads("a.csv", format!("{header}cert,MQ==,base64\n"), &["q\\xea\\xed=1"], "the key must be base64 too");
    assert_rejects("a.csv", format!("{header}tls.crt,MQ==,base64\n"), "the key must be base64 too");
}

#[test]
fn exports_of_earlier_versions_are_read_unchanged() {
    let table = "key,value,encoding\n ,,\n# a,1,\nb, =1 ,\nc,\"x\r\ny\",\nkey,value,\n\u{feff}d,007,\n";
    assert_reads("a.csv", table, &[" =", "# a=1", "b= =1 ", "c=x\r\ny", "key=value", "\u{feff}d=007"], "");
    let env = "A=1\nB=\"pa\\$A \\${A} \\`x\\` \\\"it's\\\" \\\\\\r\n\u{feff}# c\"\n";
    assert_reads(".env", env, &["A=1", "B=pa$A ${A} `x` \"it's\" \\\r\n\u{feff}# c"], "");
}

#[test]
fn an_exported_table_has_no_formulas_and_keeps_plain_numbers() {
    for value in [
        "=1+1", "+1", "-1+2", "@SUM(A1)", " =1", "\t=1", "\r=1", "a;=1", "＝1", "007", "-inf", " 007", "01.02", "-00.5",
    ] {
        let text = exported(Format::Csv, "k", value);
        assert!(text.starts_with("key,value,encoding\naw==,") && text.ends_with(",base64\n"), "{text}");
        assert_reads("a.csv", text, &[&format!("k={value}")], "");
    }
    assert_eq!(exported(Format::Csv, "=k", "1"), "key,value,encoding\nPWs=,MQ==,base64\n");
    for value in ["-5", "-1.5", "-1e3", "0", "0.5", "80", "a=b", "a-b"] {
        assert_eq!(exported(Format::Csv, "k", value), format!("key,value,encoding\nk,{value},\n"));
    }
}

#[test]
fn env_files_are_read_as_the_dotenv_libraries_read_them() {
    assert_reads("cr.env", "A=1\rB=2\r", &["A=1", "B=2"], "");
    assert_reads("joined.env", "A=1\n\u{feff}B=2\n", &["A=1", "B=2"], "");
    assert_reads(".env", "export\tA=1\nexport =2\n'B'=3", &["A=1", "export=2", "B=3"], "");
    assert_reads(".env", "A='it\\'s'\nB='C:\\'\n", &["A=it's", "B=C:\\"], "");
    assert_reads(".env", "A=`x #1`\n", &["A=x #1"], "no command is run");
}

#[test]
fn references_in_env_files_are_resolved_from_earlier_lines_only() {
    let text = "HOST=h\nURL=http://${HOST}/\nB=\"${HOST:-x}\"\nC='${HOST}'\nD=pa$word\n";
    assert_reads(
        ".env",
        text,
        &["HOST=h", "URL=http://h/", "B=h", "C=${HOST}", "D=pa$word"],
        "lines 2, 3: ${NAME} was",
    );
    assert_reads(".env", "A=${PATH}\n", &["A=${PATH}"], "line 1: ${...} is kept");
    assert_reads(".env", "A=${PORT:-80}\n", &["A=80"], "line 1: ${NAME:-default}");
    assert_reads(".env", "A=1\nB=$A\n", &["A=1", "B=$A"], "line 2: $NAME is kept");
}

#[test]
fn env_values_are_exported_in_single_quotes_where_all_readers_agree() {
    for (value, line) in [
        ("pa$word", r"A='pa$word'"),
        (r#"{"a":1}"#, r#"A='{"a":1}'"#),
        ("it's", r#"A="it's""#),
        (r"\\host\", r#"A="\\\\host\\""#),
    ] {
        assert_eq!(exported(Format::Env, "A", value), format!("{line}\n"));
    }
}

/// With quadratic parsing, this takes hours.
#[test]
fn long_multi_line_values_are_parsed_in_one_pass() {
    let lines = "KEY_12345=value\n".repeat(100_000);
    assert_rejects(".env", format!("A=\"oops\n{lines}"), "line 1: column 3: the quoted value has no closing quote");
    assert_eq!(parse(".env", format!("A=\"{lines}\"")).unwrap().pairs[0].value, lines);
    let continued = format!("a={}", "\\\\\\\n".repeat(100_000));
    assert_eq!(parse("a.properties", continued).unwrap().pairs[0].value, "\\".repeat(100_000));
}

#[test]
fn properties_have_the_line_ends_and_whitespace_of_java() {
    assert_reads("cr.properties", "a=1\rb=2\r", &["a=1", "b=2"], "");
    assert_reads("a.properties", "姓\u{3000}名=\u{a0}x\n", &["姓\u{3000}名=\u{a0}x"], "");
    assert_eq!(parse("a.properties", "姓\u{3000}名=x").unwrap().pairs[0].key, "姓\u{3000}名");
    assert_reads("a.properties", "a=\"1\"", &["a=\"1\""], "line 1: the quotes are part of the value");
}

#[test]
fn errors_name_code_fences_no_break_spaces_and_nan() {
    assert_rejects("a.properties", "```\na=1\n```\n", "Markdown code block");
    assert_rejects("a.yaml", "a:\u{a0}1\nb: 2\n", "line 1 has a no-break space");
    assert_rejects("a.json", r#"{"a": NaN}"#, "JSON has no NaN");
}

#[test]
fn a_yaml_file_with_csv_inside_a_value_is_not_detected_as_csv() {
    let text = "kind: ConfigMap\ndata:\n  t.csv: |\n    key,value\n    a,1\n";
    assert_reads("-", text, &["t.csv=key,value\na,1\n"], "");
}

#[test]
fn json_record_fields_that_are_not_imported_cause_a_warning() {
    assert_reads("a.json", r#"{"key":"a","value":"1","port":80}"#, &["a=1"], "fields that are not imported: 'port'");
    let records = r#"[{"name":"x","key":"a","value":"MQ","encoding":"base64"}]"#;
    assert_reads("a.json", records, &["a=MQ"], "not imported: 'encoding', 'name'");
}

#[test]
fn importing_a_key_listing_with_missing_pages_causes_a_warning() {
    let page =
        |key: &str| format!("{{\"revision\":1,\"count\":2,\"items\":[{{\"key\":\"{key}\",\"value\":\"1\"}}]}}\n");
    assert_reads("-", page("a"), &["a=1"], "only 1 of 2 keys");
    assert_reads("-", page("a") + &page("b"), &["a=1", "b=1"], "");
}

#[test]
fn etcdctl_entries_without_the_enclosing_response_are_rejected_unless_a_format_is_given() {
    let entry = r#"{"key":"YQ==","create_revision":2,"mod_revision":2,"version":1,"value":"MQ=="}"#;
    for text in [format!("[{entry}]"), format!("{entry}\n{entry}\n")] {
        assert_rejects("-", &text, "import the whole output of 'etcdctl get -w json'");
        assert_eq!(listed(&parse_with("-", text, with_format(Format::Jsonl)).unwrap())[0], "YQ===MQ==");
    }
    assert_reads("-", r#"{"key":"YQ==","value":"1","mod_revision":2,"lease":0}"#, &["YQ===1"], "");
    assert_reads("a.json", r#"{"header":"h","kvs":"k"}"#, &["header=h", "kvs=k"], "");
}

#[test]
fn invisible_characters_around_the_key_of_a_row_are_dropped_or_reported() {
    assert_reads("joined.csv", "a,1\n\u{feff}b,2\n", &["a=1", "b=2"], "--header 1");
    assert_reads("a.csv", "key,value\na ,1\nb\u{a0},2\n", &["a =1", "b\u{a0}=2"], "lines 2, 3: the key begins or ends");
}

#[test]
fn a_backtick_in_an_env_file_is_literal_unless_it_quotes_the_whole_value() {
    assert_reads(".env", "A=`x\nB=a`b\nC=`x`y\nD=`z\n", &["A=`x", "B=a`b", "C=`x`y", "D=`z"], "");
    assert_reads(".env", "A=`x\ny` # two lines\n", &["A=x\ny"], "no command is run");
}

#[test]
fn an_error_in_an_env_file_does_not_quote_the_value() {
    let error = parse(".env", "PASSWORD='it's-secret'\n").unwrap_err();
    assert!(error.starts_with("line 1: column 14: ") && !error.contains("secret"), "{error}");
}
