//! `doctor --bundle` through a context, on a cluster with mTLS, authentication and encryption: complete, without
//! secrets or values, and still written without permissions or a quorum.

use crate::bundle as archive;

use std::fs;
use std::path::Path;
use std::process::{Command, Output};

use quorate::internals::tls::ClientTls;

use self::archive::Bundle;
use crate::cluster_process::process::{Cluster, Settings, address};

/// Part of every secret and value that the test makes up.
const PLANTED: &str = "hunter2";

pub(crate) fn run(home: &Path, line: &str) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_quorate"));
    command.env_clear().env("HOME", home).current_dir(home).args(line.split(' ')).output().unwrap()
}

pub(crate) fn quorate(home: &Path, line: &str) -> String {
    let output = run(home, line);
    assert!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

fn bundle(home: &Path, name: &str, more: &str) -> Bundle {
    let printed = quorate(home, &format!("doctor --bundle {name}{more}"));
    assert!(printed.contains("it has no tokens"), "{printed}");
    Bundle::unpack(&fs::read(home.join(name)).unwrap())
}

/// Three nodes whose settings have secrets. The object store and the webhook are down, so errors about them are
/// reported.
async fn cluster(home: &Path, key: &str) -> Cluster {
    quorate(home, "tls init --node n1 --node n2 --node n3 --client operator");
    let (path, down) = (|name: &str| home.join(name), address());
    fs::write(path("store.env"), format!("aws_secret_access_key={PLANTED}-file\n")).unwrap();
    let mut cluster = Cluster::prepare(&Settings::default()).await;
    for node in &mut cluster.nodes {
        let (home, name) = (home.display(), &node.name);
        let config = format!(
            "tls_cert = '{home}/tls/{name}.crt'\ntls_key = '{home}/tls/{name}.key'\n\
             tls_ca = '{home}/tls/ca.crt'\ntls_client_ca = '{home}/tls/ca.crt'\n\
             encryption_key_from = 'command:TOKEN={PLANTED} echo {key}'\n\
             [[backup]]\nname = 'main'\nurl = 's3://bucket/prefix'\ncredentials_file = '{home}/store.env'\n\
             options = {{ endpoint = 'http://{down}', allow_http = 'true', region = 'r', access_key_id = '{PLANTED}-id' }}\n\
             [[sync]]\nname = 'hook'\nsink = 'http://{down}/{PLANTED}-path?key={PLANTED}-query'\ndata = 'app/'\n"
        );
        let file = path(&format!("{name}.toml"));
        fs::write(&file, config).unwrap();
        let identity = (path("tls/operator.crt"), path("tls/operator.key"));
        let tls = ClientTls::new(Some(&path("tls/ca.crt")), Some((&identity.0, &identity.1))).unwrap();
        node.settings =
            Settings { tls: Some(tls), ..Settings::flags(&["--config", file.to_str().unwrap(), "--ignore-archive"]) };
    }
    cluster.start_all().await;
    cluster
}

#[apply(concurrent_test!)]
async fn a_support_bundle_covers_every_member_and_has_no_secret_even_when_the_cluster_is_broken() {
    let (dir, key) = (tempfile::tempdir().unwrap(), "5e".repeat(32));
    let home = dir.path();
    let mut cluster = cluster(home, &key).await;
    let tls = "--cacert tls/ca.crt --cert tls/operator.crt --cert-key tls/operator.key";
    quorate(home, &format!("context set test --endpoint {} {tls} --timeout 30s", cluster.nodes[0].url("")));
    quorate(home, "context use test");
    let root = quorate(home, "auth enable");
    fs::write(home.join("root"), &root).unwrap();
    quorate(home, "context set test --token-file root");
    quorate(home, &format!("put app/a {PLANTED}-value"));
    quorate(home, "auth user set ada");
    let ada = quorate(home, "auth token create --user ada");
    fs::write(home.join("ada"), &ada).unwrap();
    let stuck = async {
        while !quorate(home, "sync list --output json").contains("refused") {
            tokio::time::sleep(crate::cluster_process::process::POLL).await;
        }
    };
    tokio::time::timeout(crate::cluster_process::process::PATIENCE, stuck).await.expect("the feed reports its error");

    let whole = bundle(home, "whole", "");
    assert_eq!(whole.errors(), [""; 0]);
    for name in ["n1", "n2", "n3"] {
        let json = |file: &str| whole.json(&format!("members/{name}/{file}.json"));
        assert_eq!(json("status")["name"], name);
        assert!(json("status")["state_hash"].as_str().unwrap().starts_with("hash-"));
        assert!(json("alarms")["alarms"].is_array());
        let settings = &json("settings")["settings"];
        assert_eq!((&settings["name"], &settings["encryption_key_from"]), (&name.into(), &"command:***".into()));
        assert_eq!(settings["backup"][0]["options"]["aws_secret_access_key"], "***");
        assert_eq!(json("syncs")["syncs"][0]["name"], "hook");
        assert!(whole.0[&format!("members/{name}/metrics.txt")].contains("\nquorate_"));
    }
    assert_eq!(whole.json("diagnosis.json")["members"].as_array().unwrap().len(), 3);

    let limited = bundle(home, "limited", " --token-file ada");
    let errors = limited.errors();
    assert!(errors.iter().any(|error| error.starts_with("n2 settings.json") && error.contains("admin")), "{errors:#?}");
    assert!(limited.0.contains_key("members/n2/metrics.txt") && !limited.0.contains_key("members/n2/settings.json"));

    cluster.nodes[1].kill();
    cluster.nodes[2].kill();
    let broken = bundle(home, "broken", "");
    let errors = broken.errors();
    assert!(
        ["n2 all files", "n3 all files"].iter().all(|start| errors.iter().any(|error| error.starts_with(start))),
        "{errors:#?}"
    );
    assert_eq!(broken.json("members/n1/settings.json")["settings"]["name"], "n1");
    assert_eq!(broken.json("members/n1/alarms.json")["silent"].as_array().unwrap().len(), 2);

    let pem = |name: &str| fs::read_to_string(home.join("tls").join(name)).unwrap().lines().nth(2).unwrap().to_owned();
    let secret_of = |token: &str| token.trim().splitn(3, '_').nth(2).unwrap().to_owned();
    for secret in [PLANTED.to_owned(), key, secret_of(&root), secret_of(&ada), pem("n1.key"), pem("operator.key")] {
        [&whole, &limited, &broken].iter().for_each(|bundle| bundle.assert_lacks(&secret));
    }
}
