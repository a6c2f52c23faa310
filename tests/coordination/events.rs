//! The cluster's recent elections, membership changes and alarms.

use serde_json::{Value, json};

use crate::coordination::browse::get;
use crate::coordination::mirrors::cli_output;
use crate::coordination::syncs::{newest_level, until};
use crate::coordination::users::{ask, node_with_auth, user};
use crate::http::Http;
use crate::support;

const EVENTS: &str = "/v1/cluster/events";

fn matching(reply: &Value, kind: &str, subject: &str) -> Vec<Value> {
    let events = reply["events"].as_array().into_iter().flatten();
    events.filter(|event| event["kind"] == kind && event["subject"] == subject).cloned().collect()
}

async fn await_event(http: &Http, kind: &str, subject: &str) -> Value {
    until(kind, async || matching(&get(http, EVENTS).await, kind, subject).pop()).await
}

#[apply(current_thread_test!)]
async fn an_election_is_still_listed_after_its_leader_has_stopped_and_without_a_quorum() {
    let mut cluster = support::cluster(3).await;
    let names: Vec<_> = cluster.nodes.iter().map(|node| node.node.status().member.name).collect();
    let https: Vec<_> = cluster.nodes.iter().map(|node| Http::new(&node.url)).collect();
    let first = cluster.leader().await;
    let http = &https[(first + 1) % 3];
    let election = await_event(http, "leader_elected", &names[first]).await;
    cluster.stop(first).await;
    let after = format!(", after {}", names[first]);
    until("the failover is listed", async || get(http, EVENTS).await.to_string().contains(&after).then_some(())).await;
    cluster.stop((first + 2) % 3).await;
    let is_alone = |reply: &Value| reply["silent"].as_array().unwrap().len() == 2;
    let reply = until("two members are silent", async || Some(get(http, EVENTS).await).filter(is_alone)).await;
    assert!(matching(&reply, "leader_elected", &names[first]).contains(&election), "{reply}");
    assert!(cli_output(http, "events").contains(&after));
}

#[apply(current_thread_test!)]
async fn a_new_member_lists_earlier_events_and_each_membership_change_once() {
    let first = support::single_node().await;
    let second = support::joining_node("late", &first, support::bind()).await;
    let (http, late) = (Http::new(&first.url), Http::new(&second.url));
    await_event(&late, "leader_elected", &first.node.status().member.name).await;
    await_event(&late, "member_added", "late").await;
    let member = format!("/v1/cluster/members/{}?force=true", second.node.status().id);
    for (method, body) in [("PATCH", r#"{"zone":"oslo"}"#), ("DELETE", "")] {
        until(method, async || http.send(method, &member, &[], body).await.status().is_success().then_some(())).await;
    }
    await_event(&http, "member_removed", "late").await;
    let reply = get(&http, EVENTS).await;
    assert_eq!(matching(&reply, "member_added", "late").len(), 1, "{reply}");
    assert_eq!(reply.to_string().matches("to 'oslo'").count(), 1, "{reply}");
}

#[apply(current_thread_test!)]
async fn a_cleared_alarm_stays_listed_and_hides_a_prefix_that_the_caller_cannot_read() {
    let (node, http, root) = node_with_auth().await;
    newest_level(&node).await;
    let guest = user(&http, &root, "guest", json!([])).await;
    let events = async |bearer: &str| ask(&http, bearer, "GET", EVENTS, Value::Null).await.1;
    ask(&http, &root, "PUT", "/v1/quotas/secret/", json!({ "limit_bytes": 1_000 })).await;
    assert_eq!(ask(&http, &root, "PUT", "/v1/kv/secret/k", json!("x".repeat(980))).await.0, 201);
    until("the alarm is raised", async || matching(&events(&root).await, "alarm_raised", "secret/").pop()).await;
    ask(&http, &root, "DELETE", "/v1/kv/secret/k", Value::Null).await;
    until("the alarm is cleared", async || matching(&events(&root).await, "alarm_cleared", "secret/").pop()).await;
    let hidden = events(&guest).await;
    assert!(!matching(&hidden, "alarm_raised", "(hidden)").is_empty(), "{hidden}");
    assert!(!hidden.to_string().contains("secret/"), "{hidden}");
}
