//! Problems of syncs are reported: keys that cannot be copied, a source without a quorum, missing files, pauses.
//! Secrets are not.

use std::fs;
use std::path::Path;

use serde_json::json;

use crate::coordination::mirrors::{await_sync_error, cli_output, run_cli};
use crate::coordination::syncs::{add, alarm, caught_up, equal, syncs, until};
use crate::http::Http;
use crate::support;

#[apply(current_thread_test!)]
async fn a_key_that_is_invalid_under_the_new_prefix_stops_only_the_mirror_until_it_is_deleted() {
    let (source, mirror) = (support::single_node().await, support::single_node().await);
    let (there, here) = (Http::new(&source.url), Http::new(&mirror.url));
    let long = "k".repeat(4_096);
    there.put(&long, "met by the first copy").await;
    add(&here, "/v1/syncs/k", &[&source.url], "", "copy/").await;
    for round in ["a", "z"] {
        await_sync_error(&here, "the key 'kkk").await;
        assert!(alarm(&mirror, "sync_stuck").await.contains("Delete or rename it"));
        here.put("own", "the cluster serves").await;
        assert_eq!(there.send("DELETE", &format!("/v1/kv/{long}"), &[], "").await.status(), 200);
        there.put(round, "1").await;
        equal((&there, ""), (&here, "copy/")).await;
        until("the mirror recovers", async || syncs(&here).await[0].trouble.is_none().then_some(())).await;
        there.put(&long, "met by the watch").await;
    }
}

#[apply(current_thread_test!)]
async fn a_mirror_whose_source_has_lost_its_quorum_reports_it() {
    let (mut source, mirror) = (support::cluster(3).await, support::single_node().await);
    let (there, here) = (Http::new(&source.nodes[0].url), Http::new(&mirror.url));
    there.put("k/1", "1").await;
    add(&here, "/v1/syncs/k", &[&there.url], "k/", "k/").await;
    caught_up(&here, &there).await;
    source.stop(1).await;
    source.stop(2).await;
    await_sync_error(&here, "no member of the source answers").await;
}

#[apply(current_thread_test!)]
async fn missing_files_are_refused_when_a_sync_is_added_and_raise_an_alarm_on_each_node() {
    let cluster = support::cluster(3).await;
    let at = cluster.leader().await;
    let (leader, follower) = (&cluster.nodes[at], &cluster.nodes[(at + 1) % 3]);
    let provide = |node: &support::TestNode| {
        fs::create_dir_all(node.data.join("sync-files")).unwrap();
        fs::write(node.data.join("sync-files/hook.secret"), "secret").unwrap();
    };
    let (http, receiver) = (Http::new(&leader.url), support::single_node().await);
    let line = format!("sync add hook --to {} --data k/ --changes-only --secret-file hook.secret", receiver.url);
    let (code, output) = run_cli(&http, Path::new("."), &line);
    assert!(code != Some(0) && output.contains("hook.secret") && syncs(&http).await.is_empty(), "{output}");
    provide(leader);
    cli_output(&http, &line);
    assert!(alarm(follower, "sync_files_missing").await.contains("hook.secret"));
    provide(follower);
    let is_over = || follower.node.local_alarms().iter().all(|alarm| alarm.name != "sync_files_missing");
    until("the alarm ends", async || is_over().then_some(())).await;

    cli_output(&http, "sync pause hook");
    assert!(alarm(leader, "sync_paused").await.contains("'recover' or 'restore'"));
}

#[apply(current_thread_test!)]
async fn secrets_in_urls_and_files_appear_in_no_listing_error_alarm_or_audit_record() {
    let node = support::single_node().await;
    let (http, files) = (Http::new(&node.url), node.data.join("sync-files"));
    fs::create_dir_all(&files).unwrap();
    fs::write(files.join("bad"), "whsec_hunter2!").unwrap();
    let data = json!([{ "from": "k/" }]);
    let mut outputs = Vec::new();
    for (status, declaration) in [
        (400, json!({ "data": data, "source": [node.url.replace("//", "//:hunter2@")] })),
        (400, json!({ "data": data, "source": [format!("{}?token=hunter2", node.url)] })),
        (400, json!({ "data": data, "sink": format!("{}/hunter2#x", node.url) })),
        (400, json!({ "data": data, "sink": node.url, "secret_file": "bad" })),
        (400, json!({ "data": data, "sink": node.url, "cert_file": "bad", "cert_key_file": "bad" })),
        // The node itself is the webhook, and answers 404.
        (201, json!({ "data": data, "sink": format!("{}/hunter2?token=hunter2", node.url) })),
    ] {
        let answer = http.send("PUT", "/v1/syncs/hook", &[], declaration.to_string()).await;
        assert_eq!(answer.status(), status, "{declaration}");
        outputs.push(answer.text().await.unwrap());
    }
    alarm(&node, "sync_stuck").await;
    for path in ["/v1/syncs", "/v1/syncs/hook", "/v1/alarms", "/metrics"] {
        outputs.push(http.get(path).await.text().await.unwrap());
    }
    let audited =
        async || Some(http.get("/v1/audit").await.text().await.unwrap()).filter(|log| log.contains("\"sink\""));
    outputs.extend([until("the request is audited", audited).await, cli_output(&http, "sync list")]);
    for output in outputs {
        assert!(!output.contains("hunter2"), "{output}");
    }
}
