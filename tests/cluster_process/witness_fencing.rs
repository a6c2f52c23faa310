//! `recover --fence-witness` keeps the old cluster's other site from serving.

use std::fs;

use crate::cluster_process::alarms::reaches;
use crate::cluster_process::newest_data::with_warnings;
use crate::cluster_process::operator::quorate;
use crate::cluster_process::witness::{until, with_witness};

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn the_old_site_serves_after_a_rehearsal_but_not_after_a_recovery_that_fences_the_witness() {
    let mut cluster = with_witness().await;
    until(&cluster.nodes[1], "snapshot save copy", "revision").await;
    cluster.nodes[1].kill();
    reaches(&cluster.nodes[0], "quorate_witness_engaged", 1.0).await;
    cluster.nodes[0].kill();

    let rehearsal = "recover --from copy --data-dir new --name n2 --peer-addr 127.0.0.1:1 --as-new-cluster --yes";
    let (code, error) = quorate(&cluster.nodes[1], "", rehearsal).unwrap_err();
    assert!(code == 2 && error.contains("add --rehearse"), "{error}");
    let (done, _) = with_warnings(&cluster, &format!("{rehearsal} --rehearse --fence-witness"));
    assert!(done["witness_fenced"] == false && done["replaces_old_cluster"] == false, "{done}");
    let (code, error) =
        quorate(&cluster.nodes[1], "", "recover --data-dir new --fence-former-witness --yes").unwrap_err();
    assert!(code == 2 && error.contains("no readable record of a former witness"), "{error}");
    assert_eq!(with_warnings(&cluster, "recover --data-dir n2 --fence-witness").1, "");
    cluster.nodes[0].start();
    cluster.nodes[0].ready().await;
    cluster.nodes[0].kill();

    let line = "recover --data-dir n2 --as-new-cluster --yes --fence-witness";
    let [store, unmounted] = ["witness", "unmounted"].map(|name| cluster.dir.path().join(name));
    fs::rename(&store, &unmounted).unwrap();
    let (code, error) = quorate(&cluster.nodes[1], "", line).unwrap_err();
    assert!(code == 3 && error.contains("can't fence"), "{error}");
    fs::rename(&unmounted, &store).unwrap();
    assert_eq!(with_warnings(&cluster, line).0["witness_fenced"], true);

    cluster.nodes[0].start();
    cluster.nodes[1].start();
    cluster.nodes[1].ready().await;
    until(&cluster.nodes[0], "doctor", "the witness was fenced").await;
    assert_eq!(quorate(&cluster.nodes[0], "", "put split yes --timeout 1s").unwrap_err().0, 3);
}

#[apply(concurrent_test!)]
async fn a_witness_that_only_the_archive_names_is_fenced() {
    let mut cluster = with_witness().await;
    let [archive, second] = ["archive", "second"].map(|name| {
        let folder = cluster.dir.path().join(name);
        fs::create_dir(&folder).unwrap();
        folder.display().to_string()
    });
    let node = &cluster.nodes[0];
    until(node, &format!("backup add main {archive}"), "main").await;
    until(node, "put early yes --offsite --output json", "mod_revision").await;
    until(node, "snapshot save copy", "revision").await;
    until(node, &format!("member add --witness {second} --replaces witness"), "is a voter").await;
    until(node, "put late yes --offsite --output json", "mod_revision").await;
    cluster.nodes[0].kill();
    cluster.nodes[1].kill();
    let line = "recover --from copy --data-dir new --name n2 --peer-addr 127.0.0.1:1 --as-new-cluster --yes";
    let (done, _) = with_warnings(&cluster, &format!("{line} --archive {archive} --fence-witness"));
    assert!(done["witness"].as_str().unwrap().contains(&second) && done["witness_fenced"] == true, "{done}");
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_forgotten_fence_is_added_while_the_recovered_node_runs() {
    let mut cluster = with_witness().await;
    until(&cluster.nodes[1], "snapshot save copy", "revision").await;
    cluster.nodes[1].kill();
    reaches(&cluster.nodes[0], "quorate_witness_engaged", 1.0).await;
    cluster.nodes[0].kill();
    let line = "recover --data-dir n2 --fence-former-witness --yes";
    let (code, error) = quorate(&cluster.nodes[1], "", line).unwrap_err();
    assert!(code == 2 && error.contains("no readable record of a former witness"), "{error}");

    let (recovered, warnings) = with_warnings(&cluster, "recover --data-dir n2 --as-new-cluster --yes --keep-witness");
    assert!(warnings.contains("--fence-former-witness"), "{warnings}");
    cluster.nodes[1].start();
    cluster.nodes[1].ready().await;
    let (code, error) = quorate(&cluster.nodes[1], "", line.trim_end_matches(" --yes")).unwrap_err();
    assert!(code == 2 && error.contains("give --yes"), "{error}");
    for _ in 0..2 {
        let (done, _) = with_warnings(&cluster, line);
        assert!(done["witness"] == recovered["witness"] && done["witness_fenced"] == true, "{done}");
    }
    cluster.nodes[0].start();
    until(&cluster.nodes[0], "doctor", "the witness was fenced").await;
    assert_eq!(quorate(&cluster.nodes[0], "", "put split yes --timeout 1s").unwrap_err().0, 3);
}
