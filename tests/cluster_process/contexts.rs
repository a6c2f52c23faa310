//! `restore --into` uses a CLI context's credentials only if its target is an endpoint of that context.

use std::fs;

use crate::cluster_process::bundle::{quorate, run};
use crate::cluster_process::process::{Cluster, Settings};

#[apply(concurrent_test!)]
async fn restore_sends_the_credentials_of_a_context_only_to_that_contexts_endpoints() {
    let cluster = Cluster::start(&Settings::default()).await;
    let (home, own, other) = (cluster.dir.path(), cluster.nodes[0].url(""), cluster.nodes[1].url(""));
    fs::create_dir(home.join("archive")).unwrap();
    let archive = format!("file://{}/archive", home.display());
    quorate(home, &format!("context set test --endpoint {own} --timeout 60s"));
    quorate(home, "context use test");
    quorate(home, "put a/1 archived");
    quorate(home, &format!("backup add main {archive}"));
    quorate(home, "backup run main --wait");
    fs::write(home.join("root"), quorate(home, "auth enable")).unwrap();
    quorate(home, "context set test --token-file root");

    let restore = format!("restore --yes --from {archive} --prefix a/ --replace --into");
    for (more, code, why) in [("", 1, "authentication required"), (" --context test", 2, "not an endpoint of")] {
        let output = run(home, &format!("{restore} {other}{more}"));
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.code() == Some(code) && stderr.contains(why), "{more}: {stderr}");
    }
    quorate(home, &format!("{restore} {own}"));
    assert_eq!(quorate(home, "get a/1"), "archived");
}
