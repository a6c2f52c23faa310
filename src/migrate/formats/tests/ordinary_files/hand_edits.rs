//! Files that were typed, pasted together or appended to.

use super::*;

#[test]
fn a_backslash_continues_a_value_unless_it_ends_a_windows_path() {
    assert_reads(".env", "P=n1=a,\\\nn2=b,\\ \r\nN3=c\nB=1", &["P=n1=a,n2=b,N3=c", "B=1"], "lines 1, 2: the backslash");
    assert_reads(".env", "A=\"-a \\\n-b\"\nB='x\\\ny'", &["A=-a -b", "B=x\\\ny"], "line 1: the backslash continues");
    assert_reads(
        ".env",
        "A=C:\\data\\\nB=x\\",
        &["A=C:\\data\\", "B=x\\"],
        "lines 1, 2: the backslash at the end is kept",
    );
    assert_reads(".env", "A=x\\\\\nB=1 # c\\\nC=2", &["A=x\\\\", "B=1", "C=2"], "");
    assert_rejects(".env", "A=first \\\nB=1\n", "line 1: column 9: the line ends with a backslash");
    assert_reads(".env", "A=secret\\\nB=%TMP%\\\nc=1\n", &["A=secret\\", "B=%TMP%\\", "c=1"], "is kept");
    assert_reads(".env", "A=YWJj\\\nZg==\nB=?a=1&\\\nb=2\n", &["A=YWJjZg==", "B=?a=1&b=2"], "continues");
    assert_reads("a.properties", "a=1,\\ \nb=2\n", &["a=1, ", "b=2"], "line 1: whitespace follows the backslash");
}

#[test]
fn comments_of_other_languages_are_skipped_or_reported() {
    assert_reads(".env", ";PORT=80\n //HOST=old\nPORT=8080\n", &["PORT=8080"], "lines 1, 2: skipped as a comment");
    assert_reads("a.properties", "; a=1\n //old host\nb=2\n", &["b=2"], "lines 1, 2: skipped as a comment");
    // As every release exports these keys.
    assert_reads("a.properties", "//a=1\n;\\ b=2\n", &["//a=1", "; b=2"], "only # and ! begin a comment");
    assert_reads(".env", "REM A=1\nREM =2\n", &["REM=2"], "line 1: skipped");
    assert_rejects(".env", "--PORT=80\n", "only # begins a comment");
    assert_rejects("a.properties", "/*\na=1\n*/\n", "only # and ! begin a comment");
    assert_reads("a.properties", "[web]\n/** = anon\n", &["/**=anon"], "no sections");
    assert_reads("a.csv", "key,value\n// old, unused\n;note\na,1\n", &["a=1"], "lines 2, 3: skipped");
    assert_reads("a.csv", "key,value\n#a,1\n", &["#a=1"], "line 2: the name begins like a comment");
    assert_reads("a.yaml", "db:\n  //a: 1\n", &["db///a=1"], "line 2: the name begins like a comment");
    assert_rejects("a.toml", ";a = 1\n", "only # begins one");
}

#[test]
fn invisible_characters_around_unquoted_names_are_ignored_and_others_reported() {
    for (mark, code) in [('\u{a0}', "U+00A0"), ('\u{200b}', "U+200B"), ('\u{3000}', "U+3000")] {
        let with = |text: &str| text.replace('~', &mark.to_string());
        assert_reads(".env", with("~A~=1\n~# c\n"), &["A=1"], code);
        assert_reads("a.properties", with("~a~=~1\n~# c\n~\n"), &["a=1"], code);
        assert_reads("-", with("db:~\n~ ~ host~: h\n~\n~ ~ port: 1\n"), &["db/host=h", "db/port=1"], code);
        assert_reads("a.json", with(r#"{"~a":1}"#), &[&with("~a=1")], code);
        assert_reads("a.toml", with("'a~b' = 1"), &[&with("a~b=1")], code);
        assert_rejects("a.json", with("{\n~\"a\":1}"), code);
        assert_rejects("a.toml", with("a~= 1"), code);
        assert_rejects("a.yaml", with("db:\n  host:~h\n"), code);
    }
    assert_reads("a.csv", "\u{200b}key,value\na\u{200b},1\n", &["a=1"], "line 2: a zero-width space");
    assert_reads(".env", "A=Room\u{a0}#1", &["A=Room\u{a0}#1"], "the # is kept");
    assert_reads(".env", "A=1\u{200b}", &["A=1\u{200b}"], "the value begins or ends with a zero-width space");
}

#[test]
fn special_spaces_in_yaml_values_are_kept() {
    let with = |text: &str| text.replace('~', "\u{a0}");
    let expected = ["a=~x:~1\n", "b=y ~z", "c=~1~000", "d=~-5", "e=Note:~"].map(with);
    let text = with("a: |\n  ~x:~1\nb: 'y\n  ~z'\nc: ~1~000\nd: ~-5\ne: Note:~\n");
    assert_reads("a.yaml", text, &expected.each_ref().map(String::as_str), "");
    assert_reads(
        "a.yaml",
        with("a: ~\nb:\n- ~#1\n"),
        &[&with("a=~"), &with("b/0=~#1")],
        "lines 1, 3: the value begins",
    );
    assert_reads("a.yaml", with("a: ~\n  b: 1\n"), &["a/b=1"], "U+00A0");
    assert_reads("a.yaml", with("a: |2\n   x\n  ~y\n"), &[&with("a= x\n~y\n")], "");
    assert_reads("a.yaml", with("a:\n~ -~|\n~ ~ x\n~ ~ ~ y\n~ -~z\n"), &["a/0=x\n  y\n", "a/1=z"], "U+00A0");
}

#[test]
fn lines_in_yaml_brackets_and_quotes_need_no_indentation() {
    let text = "app:\n  args: [\n  \"--port\", # it's ]\n  80\n  ]\n";
    for name in ["a.yaml", "-"] {
        assert_reads(name, text, &["app/args/0=--port", "app/args/1=80"], "lines 3, 4, 5: read as part of");
    }
    assert_eq!(settings::yaml_settings(text).unwrap()[0].value, "--port,80");
    let text = "a: |\n  b: [\n  1]\nc:\n- d: {\ne: it's }\n  f: \"x\ny\"\n";
    assert_reads("a.yaml", text, &["a=b: [\n1]\n", "c/0/d/e=it's", "c/0/f=x y"], "lines 6, 8: ");
    assert_rejects("a.yaml", "a: \"x\nb: \"y\"\n", "line 1: column 4");
    assert_rejects("a.yaml", "a: [1,\nb: 2\n", "line 2: ");
}

#[test]
fn a_wide_table_must_name_its_key_and_value_columns() {
    let read = |text: &str, header| {
        let table = TableOptions { separator: None, header };
        parse_with("a.csv", text, ReadOptions { table, ..ReadOptions::default() })
    };
    for text in
        ["id,config_key,config_value\n1,port,80\n", "Nr;Feld;Wert\n1;port;80\n", "app\tkey\tdata\nx\tport\t80\n"]
    {
        for header in [None, Some(Header::Line(1))] {
            assert!(read(text, header).unwrap_err().contains("must be called 'key' and 'value'"), "{text}");
        }
    }
    for names in
        ["Feld;Wert;Notiz", "Feld;Wert;Intervall", "id;value;note", "id;text;note", "option;default;display name"]
    {
        assert_eq!(listed(&read(&format!("{names}\nport;80;x\n"), Some(Header::Line(1))).unwrap()), ["port=80"]);
    }
    assert_rejects("a.jsonl", r#"{"id":1,"config_key":"a"}"#, "must be called key and value");
}

fn confusing_text() -> impl Strategy<Value = String> {
    concat!(
        "(;|//|/\\*|#|---|spring\\.profiles|REM|a|a: |- |\\n|\\r|\\na\\x00=\\x00\\n\\x00|\\x00",
        "|[ \u{a0}\u{200b}\u{feff}\u{3000}]|[\\[\\]{}\"'\\\\@|&=,:]){1,8}"
    )
}

proptest! {
    #[test]
    fn keys_and_values_that_look_like_mistakes_round_trip(key in confusing_text(), value in confusing_text()) {
        for format in ALL {
            let key = if matches!(format, Format::Env | Format::Configmap) { "REM" } else { &key };
            let is_held = format != Format::Env || !value.contains('\0');
            let expected = Vec::from_iter(is_held.then(|| (key.to_owned(), value.clone())));
            prop_assert_eq!(pairs(format, &exported(format, key, &value)), expected);
        }
    }

    #[test]
    fn no_mistake_makes_a_reader_panic(lines in prop::collection::vec(confusing_text(), 1..4)) {
        for format in ALL {
            read(format, &lines.join("\n"));
        }
    }
}

#[test]
fn env_names_that_no_shell_accepts_are_kept_and_reported() {
    for name in ["$env:PORT", "$Env:PORT", "${env:PORT}"] {
        let warning = format!("line 2: a name in PowerShell's syntax, such as '{name}', becomes the key as it is");
        assert_reads(".env", format!("A=1\n{name} = \"8080\"\n"), &["A=1", &format!("{name}=8080")], &warning);
    }
    for name in ["$PORT", "db.host", "my-key", "2FA", "PATH+", "PORT:", "GRÖSSE"] {
        let line = format!("{name}=1");
        assert_reads(".env", &line, &[&line], &format!("line 1: a name that no shell accepts, such as '{name}',"));
    }
    assert_reads(".env", "_a1=1\nB='x\nc.d=2'\n", &["_a1=1", "B=x\nc.d=2"], "");
}

#[test]
fn many_invalid_env_names_cause_one_short_warning() {
    let lines: Vec<_> = (0..1000).map(|number| format!("{}.{number}=1", "a".repeat(500))).collect();
    let parsed = parse(".env", lines.join("\n")).unwrap();
    assert_eq!((parsed.pairs.len(), parsed.warnings.len()), (1000, 1));
    assert!(parsed.warnings[0].len() < 400, "{:?}", parsed.warnings);
}
