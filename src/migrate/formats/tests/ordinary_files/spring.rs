//! Files with several documents, and Spring's profiles.

use super::*;

const YAML: &str =
    "server:\n  port: 8080\n---\nspring:\n  config:\n    activate:\n      on-profile: prod\nserver:\n  port: 80\n";

fn select(name: &str, text: &str, profiles: &[&str], document: Option<usize>) -> Result<String, String> {
    let selection = Selection { profiles: profiles.iter().map(|name| (*name).to_owned()).collect(), document };
    parse_with(name, text, ReadOptions { selection, ..ReadOptions::default() }).map(|parsed| listed(&parsed).join(" "))
}

#[test]
fn a_profile_is_imported_only_if_it_is_active() {
    assert_reads("a.yml", YAML, &["server/port=8080"], "document 2 at line 4 ('prod'); use --profile");
    assert_eq!(select("a.yml", YAML, &["prod"], None).unwrap(), "server/port=80");
    assert!(select("a.yml", YAML, &["prd"], None).unwrap_err().contains("can be 'default', 'prod'"));
    for divider in ["#---", "!---", "# production\n#---", "# -----", "---"] {
        for condition in ["profiles", "config.activate.onProfile[0]", "config.activate.on-cloud-platform"] {
            let text = format!("a=1\n{divider}\nb=2\nspring.{condition}=prod\n# note\n#---\na=3\n#---\nc=4\n");
            assert_reads("a.properties", &text, &["a=1", "c=4"], "('prod')");
            assert_eq!(select("a.properties", &text, &["prod"], None).unwrap(), "a=3 b=2 c=4");
        }
    }
    assert_reads("a.properties", "b=1\n#---\na=2\n", &["b=1", "a=2"], "");
}

#[test]
fn a_single_document_for_a_profile_is_imported_with_a_warning() {
    let expected = ["spring.profiles=prod", "a=1"];
    assert_reads("a.properties", "spring.profiles=prod\na=1\n", &expected, "only for the profile 'prod'");
    assert_reads("a.yml", "spring:\n  profiles: prod\n", &["spring/profiles=prod"], "only for the profile 'prod'");
}

#[test]
fn a_profile_replaces_lists_and_merges_maps_in_any_spelling() {
    let text = "a: [1, 2]\nb: [1]\nc: {0: x, 1: y}\nd: {max-size: 1}\n---\n\
                spring.profiles: [p, q]\na: [3]\nb: []\nc: {0: z}\nd.maxSize: 2\n";
    assert_eq!(select("a.yml", text, &["q"], None).unwrap(), "a/0=3 c/0=z c/1=y d/max-size=2");
    let text = "a[0].x=1\na[1].x=2\n#---\nspring.profiles=p\na[0].y=3\n";
    assert_eq!(select("a.properties", text, &["p"], None).unwrap(), "a[0].y=3");
}

#[test]
fn the_file_activates_profiles_unless_the_user_does() {
    for (general, given, expected) in [
        ("active: dev", &[][..], "a=dev"),
        ("active: '${PROFILE:dev}'", &[], "a=dev"),
        ("active: '${PROFILE:dev},cloud'", &[], "a=dev"),
        ("active: '${A:cloud},${B:${C:eu,dev}}'", &[], "a=dev"),
        ("active: '${PROFILE}-dev'", &[], "a=default"),
        ("active: '@profile@'", &[], "a=default"),
        ("active: dev", &["default"], "a=default"),
        ("default: dev", &[], "a=dev"),
        ("include: [dev]", &[], "a=dev"),
        ("group: {local: [dev, local]}", &["local"], "a=dev"),
    ] {
        let profiles = ["default", "dev"].map(|name| format!("---\nspring.profiles: {name}\na: {name}\n")).concat();
        let pairs = select("a.yml", &format!("spring.profiles: {{{general}}}\n{profiles}"), given, None).unwrap();
        assert_eq!(pairs.split(' ').next(), Some(expected), "{general}");
    }
}

#[test]
fn profile_expressions_are_evaluated_as_in_spring() {
    let matches = |expression: &str| profiles::matches(expression, &["a".into(), "b".into()].into());
    assert_eq!(["a", "!c", "c, b", "a & (c | b)", "!(a & c)"].map(matches), [Some(true); 5]);
    assert_eq!(["c", "!a", "a & b & c"].map(matches), [Some(false); 3]);
    assert_eq!(["a & b | c", "(a", "a &", &"(".repeat(100_000)].map(matches), [None; 4]);
    assert_rejects("a.yml", YAML.replace("prod", "a &"), "line 4 has the invalid profile expression 'a &'");
}

#[test]
fn one_of_several_conflicting_documents_can_be_chosen() {
    for (name, text) in [("a.yml", "---\na: 1\n---\na: 2\n"), ("a.json", "{\"a\":1}\n{\"a\":2}\n")] {
        assert_rejects(name, text, "this is document 2 of the file; use --document");
        assert_eq!(select(name, text, &[], Some(2)).unwrap(), "a=2");
        assert!(select(name, text, &[], Some(3)).unwrap_err().contains("--document is 3"));
    }
    for (name, text) in [(".env", "A=1"), ("a.csv", "a,1"), ("a.jsonl", r#"{"key":"a","value":"1"}"#)] {
        assert!(select(name, text, &["prod"], None).unwrap_err().contains("apply only to"));
    }
}

#[test]
fn a_maven_placeholder_needs_quotes() {
    assert_rejects("a.yml", "a: 1\nb: @project.version@\n", "line 2: column 4");
    assert_reads("a.yml", "a: '@project.version@'\nb: |\n  c: @d@\n", &["a=@project.version@", "b=c: @d@\n"], "");
}
