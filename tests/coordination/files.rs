//! `import` and `export`, by the program itself against a running member.

use std::path::Path;
use std::process::{Command, Output, Stdio};

use serde_json::Value;

use crate::coordination::syncs::pairs;
use crate::http::Http;
use crate::support;

fn run(url: &str, folder: &Path, arguments: &[&str]) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_quorate"));
    command.args(["--endpoint", url, "--output", "json"]).args(arguments).current_dir(folder).stdin(Stdio::null());
    command.output().unwrap()
}

async fn run_cli(url: &str, folder: &Path, arguments: &[&str]) -> (Option<i32>, Value, String) {
    let (url, folder) = (url.to_owned(), folder.to_owned());
    let arguments: Vec<String> = arguments.iter().map(|argument| (*argument).to_owned()).collect();
    let running = tokio::task::spawn_blocking(move || {
        run(&url, &folder, &arguments.iter().map(String::as_str).collect::<Vec<_>>())
    });
    let output = running.await.unwrap();
    let report = serde_json::from_slice(&output.stdout).unwrap_or_default();
    (output.status.code(), report, String::from_utf8(output.stderr).unwrap())
}

#[apply(concurrent_test!)]
async fn an_invalid_file_imports_nothing_and_an_interrupted_import_resumes() {
    let (node, folder) = (support::single_node().await, tempfile::tempdir().unwrap());
    let (http, folder) = (Http::new(&node.url), folder.path());
    let lines: String = (0..1_200).map(|at| format!("{{\"key\":\"k/{at:04}\",\"value\":\"{at}\"}}\n")).collect();
    std::fs::write(folder.join("broken.jsonl"), format!("{lines}{{\"key\"\n")).unwrap();
    let (code, _, stderr) = run_cli(&node.url, folder, &["import", "broken.jsonl"]).await;
    assert!(code == Some(2) && stderr.contains("line 1201: column 6"), "{code:?} {stderr}");
    assert_eq!(http.revision().await, 0, "nothing was written");

    std::fs::write(folder.join("keys.jsonl"), &lines).unwrap();
    // Simulate an import that was interrupted after these keys.
    http.put("k/0000", "0").await;
    http.put("k/0700", "700").await;
    let (code, report, stderr) = run_cli(&node.url, folder, &["import", "keys.jsonl"]).await;
    assert_eq!((code, &report["written"], &report["same"]), (Some(0), &1_198.into(), &2.into()), "{stderr}");
    let revision = http.revision().await;
    let (_, report, _) = run_cli(&node.url, folder, &["import", "keys.jsonl", "--existing", "replace"]).await;
    assert_eq!(
        (&report["same"], http.revision().await),
        (&1_200.into(), revision),
        "what is there is not written again"
    );

    http.put("k/0500", "another").await;
    let (code, _, stderr) = run_cli(&node.url, folder, &["import", "keys.jsonl"]).await;
    assert!(code == Some(1) && stderr.contains("'k/0500': it has another value"), "{code:?} {stderr}");
    let (_, report, _) = run_cli(&node.url, folder, &["import", "keys.jsonl", "--existing", "skip"]).await;
    assert_eq!(report["skipped"], 1);
    assert_eq!(http.get("/v1/kv/k/0500").await.text().await.unwrap(), "another");
    let (_, report, _) = run_cli(&node.url, folder, &["import", "keys.jsonl", "--existing", "replace"]).await;
    assert_eq!(report["replaced"], 1);

    let (code, _, stderr) = run_cli(&node.url, folder, &["export", "--prefix", "k/", "again.jsonl"]).await;
    assert_eq!(code, Some(0), "{stderr}");
    assert_eq!(std::fs::read_to_string(folder.join("again.jsonl")).unwrap(), lines);
}

#[apply(concurrent_test!)]
async fn a_value_above_the_clusters_limit_fails_the_import_before_any_write() {
    let folder = tempfile::tempdir().unwrap();
    let long = "x".repeat(5 * 1024 * 1024);
    let lines = format!("{{\"key\":\"short\",\"value\":\"1\"}}\n{{\"key\":\"long\",\"value\":\"{long}\"}}\n");
    std::fs::write(folder.path().join("keys.jsonl"), lines).unwrap();
    let (few, many) =
        (support::single_node().await, support::single_node_with(|api| api.value_bytes_max = 6 << 20).await);
    let (code, _, stderr) = run_cli(&few.url, folder.path(), &["import", "keys.jsonl"]).await;
    assert!(code == Some(1) && stderr.contains("--value-bytes-max"), "{code:?} {stderr}");
    assert_eq!(Http::new(&few.url).revision().await, 0, "nothing was written");
    let (code, report, stderr) = run_cli(&many.url, folder.path(), &["import", "keys.jsonl"]).await;
    assert_eq!((code, &report["written"]), (Some(0), &2.into()), "{stderr}");
}

#[apply(concurrent_test!)]
async fn a_dry_run_predicts_the_import_and_writes_nothing() {
    let (node, folder) = (support::single_node().await, tempfile::tempdir().unwrap());
    let (http, folder) = (Http::new(&node.url), folder.path());
    std::fs::write(folder.join(".env"), "SAME=1\nOTHER=2\nNEW=3\nNEWER=4\n").unwrap();
    http.put("SAME", "1").await;
    http.put("OTHER", "1").await;
    for (flags, counts, revision) in [
        (&["skip", "--dry-run"][..], [2, 0, 1, 1], 2),
        (&["replace", "--dry-run"], [2, 1, 1, 0], 2),
        (&["replace"], [2, 1, 1, 0], 3),
    ] {
        let (_, report, stderr) =
            run_cli(&node.url, folder, &[&["import", ".env", "--existing"], flags].concat()).await;
        assert_eq!(
            ["written", "replaced", "same", "skipped"].map(|name| report[name].as_u64()),
            counts.map(Some),
            "{stderr}"
        );
        assert_eq!(http.revision().await, revision, "{flags:?}");
    }
}

#[apply(concurrent_test!)]
async fn the_options_choose_a_spring_profile_or_a_document() {
    let (node, folder) = (support::single_node().await, tempfile::tempdir().unwrap());
    let (http, folder) = (Http::new(&node.url), folder.path());
    std::fs::write(folder.join("app.yml"), "port: 8080\n---\nspring.profiles: prod & eu\nport: 80\n").unwrap();
    for (flags, port) in [(&["--profile", "prod,eu"][..], "80"), (&[], "8080"), (&["--document", "2"], "80")] {
        let arguments = [&["import", "app.yml", "--existing", "replace"], flags].concat();
        let (code, _, stderr) = run_cli(&node.url, folder, &arguments).await;
        assert_eq!(code, Some(0), "{stderr}");
        assert_eq!(http.get("/v1/kv/port").await.text().await.unwrap(), port, "{flags:?}");
    }
}

#[apply(concurrent_test!)]
async fn empty_credentials_are_reported_once_they_are_needed() {
    let (node, folder) = (support::single_node().await, tempfile::tempdir().unwrap());
    std::fs::write(folder.path().join("secret"), "\n").unwrap();
    for command in ["list k --login ada --password-file secret", "auth enable --token-file secret"] {
        let (code, _, stderr) = run_cli(&node.url, folder.path(), &Vec::from_iter(command.split(' '))).await;
        assert_eq!(code, Some(0), "{command}: {stderr}");
    }
    for (command, exit, message) in [
        ("list k --token-file secret", 1, "secret: the file is empty"),
        ("put k v --token-file secret", 1, "secret: the file is empty"),
        ("list k --login ada --password-file secret", 1, "secret: the file is empty"),
        ("list k --cacert secret", 2, "the file is empty"),
        ("auth sign-in ada", 2, "standard input is empty"),
    ] {
        let (code, _, stderr) = run_cli(&node.url, folder.path(), &Vec::from_iter(command.split(' '))).await;
        assert!(code == Some(exit) && stderr.contains(message), "{command}: {code:?} {stderr}");
    }
}

/// Saved by etcd 3.4.23 after these writes: `k/000` to `k/099` with their numbers, an update of `k/001`, a delete of
/// `k/002`, `long`, and a key with a lease.
const ETCD_SNAPSHOT: &[u8] = include_bytes!("etcd-3.4.snapshot.zst");

#[apply(concurrent_test!)]
async fn the_newest_values_of_an_etcd_snapshot_are_imported() {
    let (node, folder) = (support::single_node().await, tempfile::tempdir().unwrap());
    std::fs::write(folder.path().join("etcd.db"), zstd::decode_all(ETCD_SNAPSHOT).unwrap()).unwrap();
    let (code, _, stderr) = run_cli(&node.url, folder.path(), &["import", "etcd.db", "--prefix", "old/"]).await;
    assert!(code == Some(0) && stderr.contains("leases were skipped (1)"), "{stderr}");
    let mut expected: Vec<_> = (0..100).map(|at| (format!("k/{at:03}"), format!("{at}"))).collect();
    expected[1].1 = "anew".to_owned();
    expected.remove(2);
    expected.push(("long".to_owned(), "x".repeat(10_000)));
    assert_eq!(pairs(&Http::new(&node.url), "old/").await, expected);
}

#[apply(concurrent_test!)]
async fn a_folder_is_imported_and_the_file_extension_selects_the_export_format() {
    let (node, folder) = (support::single_node().await, tempfile::tempdir().unwrap());
    let folder = folder.path();
    std::fs::create_dir(folder.join("settings")).unwrap();
    std::fs::write(folder.join("settings/A"), "1").unwrap();
    let (code, _, stderr) = run_cli(&node.url, folder, &["import", "settings"]).await;
    assert!(code == Some(0) && stderr.contains("read as a folder"), "{stderr}");
    for (name, start) in [
        ("out.csv", &b"key,value,encoding\nA,1,\n"[..]),
        ("out.env", b"A=1\n"),
        ("out.properties", b"A=1\n"),
        ("out.yaml", b"\"A\": \"1\"\n"),
        ("out.json", b"{\"key\":\"A\",\"value\":\"1\"}\n"),
        ("out.csv.gz", b"\x1f\x8b"),
    ] {
        let (code, _, stderr) = run_cli(&node.url, folder, &["export", name]).await;
        assert!(code == Some(0) && std::fs::read(folder.join(name)).unwrap().starts_with(start), "{name}: {stderr}");
        let (_, result, stderr) = run_cli(&node.url, folder, &["import", name]).await;
        assert_eq!((&result["same"], &result["written"]), (&1.into(), &0.into()), "{name}: {stderr}");
    }
}

#[apply(concurrent_test!)]
async fn a_file_that_is_not_utf8_is_imported_only_with_its_encoding() {
    let (node, folder) = (support::single_node().await, tempfile::tempdir().unwrap());
    let (http, folder) = (Http::new(&node.url), folder.path());
    std::fs::write(folder.join("a.properties"), b"a=1\ncity=Z\xfcrich\n").unwrap();
    for (line, message) in [
        ("import a.properties", "line 2 has a character that is not in UTF-8"),
        ("import a.properties", "import --encoding"),
        ("import a.properties --encoding utf-32", "convert other encodings"),
        ("import . --encoding latin1", "--encoding does not apply"),
        (&format!("import {} --encoding latin1", node.url), "--encoding does not apply"),
    ] {
        let (code, _, stderr) = run_cli(&node.url, folder, &Vec::from_iter(line.split(' '))).await;
        assert!(code == Some(2) && stderr.contains(message), "{line}: {stderr}");
    }
    assert!(pairs(&http, "").await.is_empty());
    let (code, _, stderr) = run_cli(&node.url, folder, &["import", "a.properties", "--encoding", "ISO-8859-1"]).await;
    assert_eq!(code, Some(0), "{stderr}");
    assert_eq!(pairs(&http, "city").await[0].1, "Zürich");
}

#[apply(concurrent_test!)]
async fn export_and_import_make_a_leased_key_permanent_only_on_request() {
    let (node, folder) = (support::single_node().await, tempfile::tempdir().unwrap());
    let (http, folder) = (Http::new(&node.url), folder.path());
    let run = async |line: &str| {
        let (code, report, stderr) = run_cli(&node.url, folder, &Vec::from_iter(line.split(' '))).await;
        assert_eq!(code, Some(0), "{line}: {stderr}");
        (report, stderr)
    };
    for line in ["put A 1", "put LEADER n1 --ttl 1h", "export all.jsonl", "export all.env --include-leased"] {
        run(line).await;
    }
    assert!(run("export some.env").await.1.contains("skipped (1)"));
    let read = |name| std::fs::read_to_string(folder.join(name)).unwrap();
    assert_eq!([read("some.env"), read("all.env")], ["A=1\n", "A=1\nLEADER=n1\n"]);
    assert_eq!(run("import all.jsonl --prefix copy/").await.0["written"], 1);
    assert_eq!(run("import all.jsonl --prefix copy/ --include-leased").await.0["written"], 1);

    run("put LEADER n2 --ttl 1h").await;
    for options in [" --dry-run", ""] {
        let (report, stderr) = run(&format!("import all.env --existing replace{options}")).await;
        assert!(report["live_lease"] == 1 && report["replaced"] == 0 && stderr.contains("'LEADER'"), "{stderr}");
    }
    assert_ne!(http.list("prefix=LEADER").await.items[0].lease, 0);
    assert_eq!(run("import all.env --existing replace --include-leased").await.0["replaced"], 1);
}

#[apply(concurrent_test!)]
async fn an_empty_or_partial_export_replaces_a_file_only_on_request() {
    let (node, folder) = (support::single_node().await, tempfile::tempdir().unwrap());
    let (http, folder) = (Http::new(&node.url), folder.path());
    http.put("app/A", "1").await;
    http.put("app/no variable", "2").await;
    let read = || std::fs::read_to_string(folder.join("app.env")).unwrap();
    for (prefix, reason, code, content) in [("typo/", "no key was exported", 0, ""), ("app/", "can't hold", 1, "A=1\n")]
    {
        std::fs::write(folder.join("app.env"), "OLD=1\n").unwrap();
        let export = ["export", "app.env", "--prefix", prefix];
        let (refused, _, stderr) = run_cli(&node.url, folder, &export).await;
        assert!(refused == Some(1) && stderr.contains(reason) && stderr.contains("--overwrite"), "{stderr}");
        assert_eq!(read(), "OLD=1\n");
        // The second export changes nothing, so it needs no option.
        for arguments in [&[&export[..], &["--overwrite"]].concat()[..], &export] {
            let (exit, _, stderr) = run_cli(&node.url, folder, arguments).await;
            assert!(exit == Some(code) && !stderr.contains("--overwrite") && read() == content, "{stderr}");
        }
    }
}
