//! Generates requests of the KV service: puts, ranges, deletes, transactions and compactions, also at their limits.

use rand::RngExt;
use serde_json::{Value, json};

use super::Generator;

/// At most 12 keys exist: beyond that Go's sort is not stable, and etcd returns ties in no defined order.
const KEYS: [&str; 10] = ["\0", "a", "a\0", "a/x", "a/y", "ab", "b", "b/x", "c", "\u{ff}\u{ff}"];

const VALUES: [&str; 6] = ["", "1", "2", "10", "x", "\0\u{fe}"];

impl Generator {
    pub(super) async fn key_value(&mut self) {
        let (method, request) = match self.random.random_range(0..20) {
            0..6 => ("Put", self.put()),
            6..11 => ("Range", self.range()),
            11..13 => ("DeleteRange", self.delete()),
            _ => ("Txn", self.txn(0)),
        };
        self.call(method, request).await;
    }

    pub(super) async fn compact(&mut self) {
        // Whether a watcher that is still catching up is cancelled would depend on timing.
        self.events().await;
        let revision = self.some_revision();
        // Until the old versions are removed, etcd's replies at the compacted revision depend on timing.
        let reply = self.call("Compact", json!({"revision": revision, "physical": true})).await;
        if reply.get("error").is_none() {
            self.compacted = revision.max(0);
        }
    }

    /// A request at a limit, or just over it.
    pub(super) async fn limit(&mut self) {
        let ranges = |count: usize| vec![json!({"request_range": {"key": "none"}}); count];
        let count = self.pick(&[128, 129]);
        let (method, request) = match self.random.random_range(0..8) {
            7 => return self.replace_all().await,
            0 => ("Txn", json!({"success": ranges(count)})),
            1 => ("Txn", json!({"compare": vec![json!({"key": "a", "version": 0}); count]})),
            2 => ("Txn", json!({"failure": [{"request_txn": {"success": ranges(count - 1)}}]})),
            3 => ("Txn", json!({"success": [{}]})),
            4 => ("Put", json!({"key": "c", "value": {"repeat": 1_600_000}})),
            5 => ("Txn", json!({"failure": [{"request_put": {"key": "c", "value": {"repeat": 1_600_000}}}]})),
            _ => ("Put", json!({"key": "c", "value": {"repeat": 70_000}})),
        };
        self.call(method, request).await;
    }

    pub(super) fn key(&mut self) -> &'static str {
        if self.percent(1) { "" } else { self.pick(&KEYS) }
    }

    /// A key and, with a probability of `percent` %, a range end. The range may be empty or inverted.
    pub(super) fn keys(&mut self, percent: u32) -> Value {
        let key = self.key();
        if !self.percent(percent) {
            return json!({"key": key});
        }
        let other = self.pick(&KEYS);
        let (key, end) = self.pick(&[(key, "\0"), ("\0", "\0"), ("a", "b"), ("a/", "a0"), (key, other), (key, "c")]);
        // See `ACCEPTED`.
        let is_avoided = self.has_users && end != "\0" && end <= key;
        json!({"key": key, "range_end": if is_avoided { "\0" } else { end }})
    }

    fn put(&mut self) -> Value {
        let mut put = json!({"key": self.key(), "value": self.pick(&VALUES)});
        self.maybe(20, &mut put, "lease", |this| json!(this.lease_id()));
        self.flags(40, &mut put, &["prev_kv"]);
        self.flags(6, &mut put, &["ignore_lease"]);
        // See `ACCEPTED`.
        self.flags(if self.has_users { 0 } else { 6 }, &mut put, &["ignore_value"]);
        if put["ignore_value"] == true && self.percent(70) {
            put["value"] = json!("");
        }
        put
    }

    fn range(&mut self) -> Value {
        let mut range = self.keys(70);
        self.maybe(35, &mut range, "limit", |this| json!(this.pick(&[-1, 1, 1, 2, 3, 100, i64::MAX - 1])));
        self.maybe(25, &mut range, "revision", |this| json!(this.some_revision()));
        self.maybe(30, &mut range, "sort_order", |this| json!(this.random.random_range(0..3)));
        self.maybe(30, &mut range, "sort_target", |this| json!(this.random.random_range(0..5)));
        self.flags(12, &mut range, &["serializable", "keys_only", "count_only"]);
        for filter in ["min_mod_revision", "max_mod_revision", "min_create_revision", "max_create_revision"] {
            self.maybe(8, &mut range, filter, |this| json!(this.some_revision()));
        }
        range
    }

    fn delete(&mut self) -> Value {
        let mut delete = self.keys(25);
        self.flags(50, &mut delete, &["prev_kv"]);
        delete
    }

    fn txn(&mut self, depth: usize) -> Value {
        let compares: Vec<_> = (0..self.pick(&[0, 1, 1, 1, 2])).map(|_| self.compare()).collect();
        json!({"compare": compares, "success": self.branch(3, depth), "failure": self.branch(2, depth)})
    }

    /// Generates a transaction branch that avoids the differences in `ACCEPTED`. No put overlaps an open-ended delete
    /// or a delete in a later nested transaction, which etcd fails to reject. No operation escapes etcd 3.4's
    /// permission checks.
    fn branch(&mut self, most: usize, depth: usize) -> Vec<Value> {
        let mut may_nest = depth < 2 && !self.has_users;
        let count = self.random.random_range(0..=most);
        let op = |_| match self.random.random_range(0..10) {
            0 if std::mem::take(&mut may_nest) => json!({"request_txn": self.txn(depth + 1)}),
            0..5 => {
                let mut put = self.put();
                put["prev_kv"] = json!(put["prev_kv"] == true && !self.has_users);
                json!({"request_put": put})
            }
            5..8 => json!({"request_range": self.range()}),
            _ => {
                let mut delete = self.delete();
                if delete["range_end"] == "\0" {
                    delete["range_end"] = json!("d");
                }
                json!({"request_delete_range": delete})
            }
        };
        (0..count).map(op).collect()
    }

    /// Deletes all keys and puts one in the same transaction. etcd and Quorate produce different watch events for that,
    /// so the revision is then compacted.
    async fn replace_all(&mut self) {
        self.close_watch().await;
        let all = json!({"key": "\0", "range_end": "\0"});
        let mut ops = [json!({"request_delete_range": all}), json!({"request_put": {"key": "a", "prev_kv": true}})];
        ops.rotate_left(self.random.random_range(0..2));
        self.call("Txn", json!({"success": ops})).await;
        self.call("Range", all).await;
        self.call("Put", json!({"key": "b"})).await;
        self.compacted = self.revision;
        self.call("Compact", json!({"revision": self.revision, "physical": true})).await;
    }

    fn compare(&mut self) -> Value {
        let mut compare = self.keys(20);
        let (revision, lease) = (self.some_revision(), self.lease_id());
        let target = self.random.random_range(0..5);
        let (field, operand) = match target {
            0 => ("version", json!(self.pick(&[-1, 0, 0, 1, 2]))),
            1 => ("create_revision", json!(self.pick(&[0, revision]))),
            2 => ("mod_revision", json!(self.pick(&[0, revision]))),
            3 => ("value", json!(self.pick(&VALUES))),
            _ => ("lease", json!(self.pick(&[0, lease]))),
        };
        // Sometimes the operand is missing, or does not match the comparison's target.
        self.maybe(95, &mut compare, field, |_| operand);
        compare["target"] = json!(if self.percent(95) { target } else { (target + 1) % 5 });
        compare["result"] = json!(self.random.random_range(0..4));
        compare
    }
}
