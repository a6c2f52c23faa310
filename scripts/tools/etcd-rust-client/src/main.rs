//! Uses every service of a cluster through the `etcd-client` crate.
//!
//! The arguments are the members' URLs, the leader first. The program prints `writing` during its last check, and
//! continues to write until a line arrives on standard input. The caller may kill the leader in between.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use etcd_client::{
    AlarmAction, AlarmType, Client, Compare, CompareOp, ConnectOptions, DeleteOptions, EventType, GetOptions,
    LeaseGrantOptions, LeaseTimeToLiveOptions, LockOptions, Permission, ProclaimOptions, PutOptions, ResignOptions,
    SortOrder, SortTarget, Txn, TxnOp, TxnOpResponse, WatchOptions, WatchResponse, WatchStream,
};
use tokio::time::{sleep, timeout};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);
const WRITES_BEFORE_AND_AFTER: usize = 20;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let urls: Vec<String> = std::env::args().skip(1).collect();
    ensure!(urls.len() == 3, "usage: etcd-rust-client LEADER_URL FOLLOWER_URL FOLLOWER_URL");
    let mut client = connect(&urls, ConnectOptions::new()).await?;
    keys(&mut client).await.context("keys")?;
    transactions(&mut client).await.context("transactions")?;
    watches(&mut client).await.context("watches")?;
    leases(&mut client).await.context("leases")?;
    locks_and_elections(&mut client).await.context("locks and elections")?;
    maintenance(&mut client).await.context("maintenance")?;
    authentication(&mut client, &urls).await.context("authentication")?;
    continuous_writes(&urls).await.context("continuous writes")
}

async fn connect(urls: &[String], options: ConnectOptions) -> Result<Client> {
    Ok(Client::connect(urls, Some(options.with_timeout(REQUEST_TIMEOUT))).await?)
}

fn ensure_rejected<T>(result: Result<T, etcd_client::Error>, message: &str) -> Result<()> {
    let error = result.err().with_context(|| format!("succeeded, but expected \"{message}\""))?;
    let matches = matches!(&error, etcd_client::Error::GRpcStatus(status) if status.message() == message);
    ensure!(matches, "expected \"{message}\", got {error}");
    Ok(())
}

async fn put(client: &mut Client, key: &str, value: &str) -> Result<i64> {
    Ok(client.put(key, value, None).await?.header().context("no header")?.revision())
}

async fn next(stream: &mut WatchStream) -> Result<WatchResponse> {
    timeout(REQUEST_TIMEOUT, stream.message()).await??.context("the watch stream ended")
}

async fn keys(client: &mut Client) -> Result<()> {
    let first = put(client, "kv/a", "3").await?;
    ensure!(first == 2, "the first write has revision {first}");
    put(client, "kv/b", "2").await?;
    put(client, "kv/c", "1").await?;
    let replaced = client.put("kv/a", "4", Some(PutOptions::new().with_prev_key())).await?;
    ensure!(replaced.prev_key().is_some_and(|kv| kv.value() == b"3"));
    let old = client.get("kv/a", Some(GetOptions::new().with_revision(first))).await?;
    ensure!(old.kvs()[0].value() == b"3");
    let by_value = GetOptions::new().with_prefix().with_sort(SortTarget::Value, SortOrder::Ascend).with_limit(2);
    let page = client.get("kv/", Some(by_value)).await?;
    ensure!((page.count(), page.more(), page.kvs()[0].key()) == (3, true, b"kv/c"), "{page:?}");
    let deleted = client.delete("kv/", Some(DeleteOptions::new().with_prefix().with_prev_key())).await?;
    ensure!((deleted.deleted(), deleted.prev_kvs().len()) == (3, 3));
    ensure_rejected(client.put("", "x", None).await, "etcdserver: key is not provided")
}

async fn transactions(client: &mut Client) -> Result<()> {
    let create = || {
        Txn::new()
            .when([Compare::create_revision("txn", CompareOp::Equal, 0)])
            .and_then([TxnOp::put("txn", "first", None)])
            .or_else([TxnOp::get("txn", None)])
    };
    ensure!(client.txn(create()).await?.succeeded());
    let second = client.txn(create()).await?;
    ensure!(!second.succeeded());
    ensure!(matches!(&second.op_responses()[..], [TxnOpResponse::Get(get)] if get.kvs()[0].value() == b"first"));
    let twice = Txn::new().and_then([TxnOp::put("txn", "1", None), TxnOp::put("txn", "2", None)]);
    ensure_rejected(client.txn(twice).await, "etcdserver: duplicate key given in txn request")
}

async fn watches(client: &mut Client) -> Result<()> {
    let first = put(client, "watch", "1").await?;
    let mut stream =
        client.watch("watch", Some(WatchOptions::new().with_start_revision(first).with_prev_key())).await?;
    let created = next(&mut stream).await?;
    ensure!(created.created());
    ensure!(next(&mut stream).await?.events()[0].kv().is_some_and(|kv| kv.mod_revision() == first));
    client.delete("watch", None).await?;
    let deleted = next(&mut stream).await?;
    ensure!(deleted.events()[0].event_type() == EventType::Delete);
    ensure!(deleted.events()[0].prev_kv().is_some_and(|kv| kv.value() == b"1"));
    stream.request_progress().await?;
    ensure!(next(&mut stream).await?.header().is_some_and(|header| header.revision() == first + 1));
    stream.cancel(created.watch_id()).await?;
    ensure!(next(&mut stream).await?.canceled());

    client.compact(first + 1, None).await?;
    let old = client.get("watch", Some(GetOptions::new().with_revision(first))).await;
    ensure_rejected(old, "etcdserver: mvcc: required revision has been compacted")
}

async fn leases(client: &mut Client) -> Result<()> {
    let id = client.lease_grant(60, Some(LeaseGrantOptions::new().with_id(i64::MAX - 1))).await?.id();
    ensure!(id == i64::MAX - 1);
    client.put("leased", "x", Some(PutOptions::new().with_lease(id))).await?;
    let (mut keeper, mut renewals) = client.lease_keep_alive(id).await?;
    keeper.keep_alive().await?;
    ensure!(renewals.message().await?.is_some_and(|renewal| renewal.ttl() == 60));
    let status = client.lease_time_to_live(id, Some(LeaseTimeToLiveOptions::new().with_keys())).await?;
    ensure!(status.granted_ttl() == 60 && status.keys() == [b"leased".to_vec()], "{status:?}");
    ensure!(client.leases().await?.leases().iter().any(|lease| lease.id() == id));
    client.lease_revoke(id).await?;
    ensure!(client.get("leased", None).await?.count() == 0);
    ensure_rejected(client.lease_revoke(id).await, "etcdserver: requested lease not found")
}

async fn locks_and_elections(client: &mut Client) -> Result<()> {
    let (first, second) = (client.lease_grant(60, None).await?.id(), client.lease_grant(60, None).await?.id());
    let held = client.lock("lock", Some(LockOptions::new().with_lease(first))).await?;
    let mut other = client.clone();
    let waiter = tokio::spawn(async move { other.lock("lock", Some(LockOptions::new().with_lease(second))).await });
    while client.get("lock/", Some(GetOptions::new().with_prefix())).await?.count() < 2 {
        ensure!(!waiter.is_finished(), "the second client did not wait for the lock");
    }
    ensure!(!waiter.is_finished(), "the lock has two holders");
    client.unlock(held.key()).await?;
    waiter.await??;

    let leader = client.campaign("election", "one", first).await?.take_leader().context("no leader key")?;
    let mut observer = client.observe("election").await?;
    ensure!(observer.message().await?.is_some_and(|seen| seen.kv().is_some_and(|kv| kv.value() == b"one")));
    client.proclaim("two", Some(ProclaimOptions::new().with_leader(leader.clone()))).await?;
    ensure!(observer.message().await?.is_some_and(|seen| seen.kv().is_some_and(|kv| kv.value() == b"two")));
    client.resign(Some(ResignOptions::new().with_leader(leader))).await?;
    ensure_rejected(client.leader("election").await, "election: no leader")
}

async fn maintenance(client: &mut Client) -> Result<()> {
    let (status, members) = (client.status().await?, client.member_list().await?);
    ensure!(members.members().len() == 3 && members.members().iter().any(|member| member.id() == status.leader()));
    ensure!(client.alarm(AlarmAction::Get, AlarmType::None, None).await?.alarms().is_empty());
    client.hash().await?;
    client.hash_kv(0).await?;
    client.defragment().await?;
    let (mut snapshot, mut bytes) = (client.snapshot().await?, 0);
    while let Some(chunk) = snapshot.message().await? {
        bytes += chunk.blob().len();
    }
    ensure!(bytes > 32, "the snapshot has {bytes} bytes");
    Ok(())
}

async fn authentication(client: &mut Client, urls: &[String]) -> Result<()> {
    for name in ["root", "app"] {
        client.user_add(name, format!("{name}-password"), None).await?;
        client.role_add(name).await?;
        client.user_grant_role(name, name).await?;
    }
    client.role_grant_permission("app", Permission::read_write("app/").with_prefix()).await?;
    client.auth_enable().await?;
    // etcd's tokens are valid on other members only once those have applied the sign-in.
    let leader = &urls[..1];
    let mut app = connect(leader, ConnectOptions::new().with_user("app", "app-password")).await?;
    put(&mut app, "app/key", "x").await?;
    ensure_rejected(app.put("other", "x", None).await, "etcdserver: permission denied")?;
    ensure_rejected(client.put("app/key", "x", None).await, "etcdserver: user name is empty")?;
    connect(leader, ConnectOptions::new().with_user("root", "root-password")).await?.auth_disable().await?;
    Ok(())
}

/// Writes through all members. A watch at a follower must deliver every revision once, and a lease must survive.
async fn continuous_writes(urls: &[String]) -> Result<()> {
    let mut follower = connect(&urls[1..2], ConnectOptions::new()).await?;
    let mut writer = connect(urls, ConnectOptions::new()).await?;
    let lease = writer.lease_grant(120, None).await?.id();
    let start = put(&mut writer, "start", "").await? + 1;
    let mut stream = follower.watch("w/", Some(WatchOptions::new().with_prefix().with_start_revision(start))).await?;
    let mut acknowledged = Vec::new();
    let mut signal: Option<std::thread::JoinHandle<_>> = None;
    let mut remaining = WRITES_BEFORE_AND_AFTER;
    for number in 0.. {
        let key = format!("w/{number}");
        // A failed write may or may not have been applied.
        if let Ok(response) = writer.put(key.as_str(), "x", Some(PutOptions::new().with_lease(lease))).await {
            acknowledged.push((key, response.header().context("no header")?.revision()));
            remaining -= usize::from(signal.as_ref().is_some_and(std::thread::JoinHandle::is_finished));
        }
        if signal.is_none() && acknowledged.len() == WRITES_BEFORE_AND_AFTER {
            println!("writing");
            signal = Some(std::thread::spawn(|| std::io::stdin().read_line(&mut String::new())));
        }
        if remaining == 0 {
            break;
        }
        sleep(Duration::from_millis(20)).await;
    }
    let last = acknowledged[acknowledged.len() - 1].1;
    let mut events: Vec<(String, i64)> = Vec::new();
    while events.last().is_none_or(|(_, revision)| *revision < last) {
        for kv in next(&mut stream).await?.events().iter().filter_map(|event| event.kv()) {
            events.push((kv.key_str()?.to_owned(), kv.mod_revision()));
        }
    }
    ensure!(events.is_sorted_by(|a, b| a.1 < b.1), "the watch repeated or reordered revisions: {events:?}");
    ensure!(acknowledged.iter().all(|write| events.contains(write)), "the watch missed an acknowledged write");
    let stored = follower.get("w/", Some(GetOptions::new().with_prefix().with_revision(last))).await?.kvs().len();
    ensure!(stored == events.iter().filter(|event| event.1 <= last).count(), "the watch and the store differ");
    ensure!(follower.lease_time_to_live(lease, None).await?.ttl() > 0, "the lease is gone");
    Ok(())
}
