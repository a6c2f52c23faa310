//! Command lines of etcdctl are usage errors that name Quorate's equivalent.

use std::process::Command;

fn usage_error(line: &str) -> String {
    let output = Command::new(env!("CARGO_BIN_EXE_quorate")).env_clear().args(line.split(' ')).output().unwrap();
    assert_eq!((output.status.code(), output.stdout.len()), (Some(2), 0), "{line}: {output:?}");
    String::from_utf8(output.stderr).unwrap()
}

#[apply(concurrent_test!)]
fn a_habit_from_etcdctl_gets_the_equivalent_command() {
    for (line, hint) in [
        ("get --prefix app/", "'quorate list PREFIX'"),
        ("del app/ --prefix", "'quorate del --prefix PREFIX'"),
        ("watch a --rev=5", "'quorate watch KEY --from REVISION'"),
        ("snapshot restore a.db", "'quorate restore --from FILE'"),
        ("endpoint health", "'quorate status'"),
        ("--output json endpoint status", "'quorate status'"),
        ("user list", "'quorate auth user'; see 'quorate --help'"),
        ("member list -w table", "--output json"),
        ("--user=root:hunter2 get a", "--login NAME"),
    ] {
        let error = usage_error(line);
        assert!(error.contains(hint) && !error.contains("hunter2"), "{line}: {error}");
    }
}

#[apply(concurrent_test!)]
fn a_hint_replaces_the_advice_to_pass_the_option_as_a_key() {
    assert_eq!(
        usage_error("get app/ --prefix"),
        "quorate: unexpected argument '--prefix' found; to read all keys with a prefix, use 'quorate list PREFIX'; \
         see 'quorate get --help'\n"
    );
}

#[apply(concurrent_test!)]
fn an_option_that_only_shares_its_name_with_one_of_etcdctl_gets_no_hint() {
    let error = usage_error("auth token create --user");
    assert!(error.ends_with("but none was supplied; see 'quorate auth token create --help'\n"), "{error}");
}
