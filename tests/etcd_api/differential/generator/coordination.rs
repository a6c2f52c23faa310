//! Generates requests of the Lease, Watch, Lock and Election services.

use rand::RngExt;
use serde_json::{Value, json};

use super::super::session::{Action, CHOSEN_LEASE};
use super::Generator;

/// Lease ids: two small ones, one beyond 2^53, and a negative one.
const LEASES: [i64; 4] = [1, 7, 0x7abc_def0_1234_5678, -5];

/// The leases of the two rivals for a lock or an election.
const RIVALS: [i64; 2] = [0x100, 0x1ff];

/// No lease expires during a sequence.
const TTL: i64 = 3_600;

impl Generator {
    pub(super) fn lease_id(&mut self) -> i64 {
        self.pick(&LEASES)
    }

    pub(super) async fn lease(&mut self) {
        let id = self.lease_id();
        let (method, request) = match self.random.random_range(0..16) {
            0..6 => {
                let ttl = self.pick(&[TTL, TTL, TTL, 100_000_000, 9_000_000_000, 9_000_000_001]);
                ("LeaseGrant", json!({"ID": id, "TTL": ttl}))
            }
            6..8 => ("LeaseRevoke", json!({"ID": self.pick(&[id, id, id, 0])})),
            8..11 => ("LeaseTimeToLive", json!({"ID": self.pick(&[id, id, id, 0]), "keys": self.percent(70)})),
            11..13 => ("LeaseKeepAlive", json!({"ID": self.pick(&[id, id, id, 0])})),
            13 => ("LeaseLeases", json!({})),
            14 => return self.short_lease().await,
            _ => {
                self.call("LeaseGrant", json!({"TTL": TTL})).await;
                self.call("Put", json!({"key": "c", "lease": CHOSEN_LEASE})).await;
                self.call("LeaseTimeToLive", json!({"ID": CHOSEN_LEASE, "keys": true})).await;
                self.call("LeaseRevoke", json!({"ID": CHOSEN_LEASE})).await;
                return self.events().await;
            }
        };
        self.call(method, request).await;
    }

    /// A TTL below the minimum. The lease may expire before it is revoked, so that reply is not compared.
    async fn short_lease(&mut self) {
        let ttl = self.pick(&[-1, 0, 1, 2]);
        self.call("LeaseGrant", json!({"ID": 99, "TTL": ttl})).await;
        self.call("LeaseRevoke", json!({"ID": 99})).await;
        self.steps.last_mut().unwrap().reply = Value::Null;
    }

    pub(super) async fn watch(&mut self) {
        match self.random.random_range(0..12) {
            0..8 => self.create_watcher().await,
            8..10 => {
                self.events().await;
                let open: Vec<i64> = self.watchers.keys().copied().chain([55]).collect();
                let id = self.pick(&open);
                let request = json!({"cancel_request": {"watch_id": id}});
                let is_open = self.watchers.remove(&id).is_some();
                self.run(if is_open { Action::Watch(request) } else { Action::WatchSilently(request) }).await;
            }
            10 => self.progress().await,
            _ => self.close_watch().await,
        }
    }

    pub(super) async fn create_watcher(&mut self) {
        let mut create = self.keys(70);
        // See `ACCEPTED`.
        if self.has_users && create["range_end"] == "\0" {
            create["range_end"] = json!("\u{ff}\u{ff}\u{ff}");
        }
        self.maybe(50, &mut create, "start_revision", |this| json!(this.some_revision().max(0)));
        self.maybe(20, &mut create, "watch_id", |this| json!(this.pick(&[1, 2, 40])));
        self.maybe(25, &mut create, "filters", |this| this.pick(&[json!([0]), json!([1]), json!([0, 1])]));
        self.flags(50, &mut create, &["prev_kv"]);
        self.flags(10, &mut create, &["fragment"]);
        let start = create["start_revision"].as_i64().unwrap_or(0);
        let reply = self.run(Action::Watch(json!({"create_request": create}))).await;
        if reply["created"] == true && reply["canceled"] != true {
            let id = reply["watch_id"].as_i64().unwrap_or(0);
            self.watchers.insert(id, start);
            if (1..self.compacted).contains(&start) {
                // etcd keeps the id of a compacted watcher until the client cancels it.
                self.events().await;
                self.watchers.remove(&id);
                self.run(Action::Watch(json!({"cancel_request": {"watch_id": id}}))).await;
            }
        }
    }

    /// Collects the events of all watchers.
    pub(super) async fn events(&mut self) {
        if !self.watchers.is_empty() {
            self.run(Action::Events).await;
        }
    }

    async fn progress(&mut self) {
        self.events().await;
        // See `ACCEPTED`: later versions send no progress while a watcher starts in the future.
        let is_future = |start: &i64| *start > self.revision;
        if !self.watchers.is_empty() && !self.watchers.values().any(is_future) {
            self.run(Action::Watch(json!({"progress_request": {}}))).await;
        }
    }

    pub(super) async fn close_watch(&mut self) {
        self.progress().await;
        if std::mem::take(&mut self.has_watch_stream) {
            self.run(Action::CloseWatch).await;
        }
        self.watchers.clear();
    }

    /// One client takes a lock, and another waits for it.
    pub(super) async fn lock(&mut self) {
        let [first, second] = RIVALS.map(|lease| json!({"name": "l", "lease": lease}));
        self.call("Lock", first.clone()).await;
        self.grant_rivals().await;
        let held = self.call("Lock", first.clone()).await;
        if self.percent(50) {
            self.call("Lock", first).await;
        }
        self.run(Action::Start("Lock".to_owned(), second)).await;
        self.call("Range", json!({"key": "l/", "range_end": "l0"})).await;
        match self.random.random_range(0..2) {
            0 => self.call("Unlock", json!({"key": held["key"]})).await,
            _ => self.call("LeaseRevoke", json!({"ID": RIVALS[0]})).await,
        };
        self.run(Action::Join).await;
        let key = self.pick(&["l/100", "l/1ff", ""]);
        self.call("Unlock", json!({"key": key})).await;
        self.revoke_rivals().await;
    }

    /// One client wins an election, and another succeeds it.
    pub(super) async fn election(&mut self) {
        let name = json!({"name": "e"});
        let campaign = |rival: usize, value: &str| json!({"name": "e", "lease": RIVALS[rival], "value": value});
        self.call("Leader", name.clone()).await;
        self.call("Campaign", campaign(0, "no lease")).await;
        self.grant_rivals().await;
        let leader = self.call("Campaign", campaign(0, "first")).await["leader"].clone();
        self.run(Action::Observe(name.clone())).await;
        let mut deposed = leader.clone();
        deposed["rev"] = json!(1);
        let (method, request) = match self.random.random_range(0..2) {
            0 => ("Proclaim", json!({"leader": leader, "value": "new"})),
            _ => ("Campaign", campaign(0, "new")),
        };
        self.call(method, request).await;
        self.run(Action::Observed).await;
        self.run(Action::Start("Campaign".to_owned(), campaign(1, "second"))).await;
        let method = self.pick(&["Proclaim", "Resign"]);
        let invalid = self.pick(&[json!({}), json!({"leader": deposed})]);
        self.call(method, invalid).await;
        self.call("Leader", name.clone()).await;
        match self.random.random_range(0..2) {
            0 => self.call("Resign", json!({"leader": leader})).await,
            _ => self.call("LeaseRevoke", json!({"ID": RIVALS[0]})).await,
        };
        self.run(Action::Join).await;
        self.run(Action::Observed).await;
        self.call("Proclaim", json!({"leader": leader, "value": "late"})).await;
        self.call("Leader", name).await;
        self.revoke_rivals().await;
    }

    async fn grant_rivals(&mut self) {
        for id in RIVALS {
            self.call("LeaseGrant", json!({"ID": id, "TTL": TTL})).await;
        }
    }

    async fn revoke_rivals(&mut self) {
        for id in RIVALS {
            self.call("LeaseRevoke", json!({"ID": id})).await;
        }
    }
}
