//! The accepted differences between Debian's etcd 3.4 and Quorate. Any other difference fails the test.

use serde_json::{Value, json};

use super::session::{Action, FOREIGN_TOKEN, Step, visit};
use Handling::{Avoid, Ignore, NotGenerated};

/// How the test deals with a difference.
pub(super) enum Handling {
    /// Changes one reply or both, so that the difference disappears.
    Ignore(fn(&mut Comparison<'_>)),
    /// Changes a generated request, because the two stores or the replies would diverge. It gets each request and each
    /// operation of a transaction, with its name.
    Avoid(fn(&str, &mut Value)),
    /// The generator does not get into this situation.
    NotGenerated,
}

/// Each difference, under its reason. "Later" means that etcd itself has changed since 3.4.23, and Quorate follows it.
pub(super) const ACCEPTED: &[(&str, Handling)] = &[
    ("later: an unknown sort option, a negative start revision and a grant on no keys are refused", NotGenerated),
    ("later: there is no progress notification while a watch starts in the future", NotGenerated),
    (
        "later: a watch from the compacted revision gets that revision's deletes",
        Ignore(|both| {
            let compacted: Vec<_> = both.successes("Compact").map(|request| request["revision"].clone()).collect();
            both.edit_events(|events| {
                events.retain(|event| event["type"] != 1 || !compacted.contains(&event["kv"]["mod_revision"]));
            });
        }),
    ),
    ("later: an open-ended watch needs the permission for all its keys, not only the first", NotGenerated),
    ("later: nested transactions, prev_kv in one, keepalives and TimeToLive need permissions too", NotGenerated),
    (
        "later: Alarm has a header, and HashKV and Status have more fields",
        Ignore(|both| {
            let added: &[&str] = match both.step.method() {
                "Alarm" => &["header"],
                "HashKV" => &["hash_revision"],
                "Status" => &["storageVersion", "dbSizeQuota", "downgradeInfo"],
                _ => return,
            };
            both.quorate.as_object_mut().unwrap().retain(|field, _| !added.contains(&field.as_str()));
        }),
    ),
    (
        "later: HashKV works at the compacted revision",
        Ignore(|both| {
            let is_at_compaction = |request: &Value| request["revision"] == both.quorate["compact_revision"];
            if matches!(&both.step.action, Action::Call(method, request) if method == "HashKV" && is_at_compaction(request))
            {
                both.etcd = both.quorate.clone();
            }
        }),
    ),
    // etcd means to refuse this as a duplicate key, and misses it. The one event has the key's state after the
    // transaction.
    ("a transaction that puts a key and deletes it through an open-ended range has one event for it", NotGenerated),
    // In etcd, a user whose permission was revoked keeps receiving values for as long as the stream is open.
    ("an open watch is cancelled when its user loses the permission", NotGenerated),
    // Taking a lock needs that lookup. It discloses no value, and every request that etcd allows still works.
    ("write includes lock, which may look up a missing key of the form `<name>/<hexadecimal>`", NotGenerated),
    // Its outcome discloses whether the key exists. Only a user who may write a key, but not read it, is affected.
    ("ignore_value needs the permission to read", NotGenerated),
    // Such a request reads and changes no key, whether it is allowed or denied.
    ("an empty range needs the permission for its first key; in etcd that depends on the other grants", NotGenerated),
    // etcd means to replace it too. Where it keeps both, narrowing READWRITE to READ leaves the permission to write.
    ("a second grant on the same keys always replaces the first, also beside other grants from that key", NotGenerated),
    // etcd's own rules differ between its versions. Here every user reads the status, and only root changes the
    // cluster.
    ("Cluster and Maintenance follow Quorate's rules for callers other than root", NotGenerated),
    // Nothing is parsed for an unauthenticated caller. A client authenticates again after the same error as in etcd.
    (
        "a missing or invalid token fails every call, also an invalid or empty one, and a whole watch stream",
        Ignore(|both| {
            let Some((code, text)) = both.quorate["error"].as_str().and_then(|error| error.split_once(": ")) else {
                return;
            };
            let is_about_token =
                |error: &str| error.ends_with("user name is empty") || error.ends_with("invalid auth token");
            let etcd_ignores_token =
                !both.etcd["error"].as_str().is_some_and(is_about_token) && both.step.method() != "Watch";
            let is_cancelled = both.etcd["cancel_reason"] == format!("rpc error: code = {code} desc = {text}");
            if is_about_token(text) && (is_cancelled || (etcd_ignores_token && both.has_no_valid_token())) {
                both.etcd = both.quorate.clone();
            }
        }),
    ),
    // It is the administrator role of the HTTP API too. Adding it succeeds, so etcd's setup steps work unchanged.
    (
        "the role root exists without being added",
        Ignore(|both| {
            if both.step.method() == "RoleList" && both.successes("RoleAdd").all(|request| request["name"] != "root") {
                let Some(Value::Array(roles)) = both.quorate.get_mut("roles") else { return };
                roles.retain(|role| role != "root");
            }
        }),
    ),
    // A read at etcd's revision would return the old value.
    (
        "a campaign that changes the leader's value reports the revision of that change; etcd, the one before",
        Ignore(|both| {
            if matches!(&both.step.action, Action::Call(method, request) if method == "Campaign" && request["value"] == "new")
            {
                both.etcd["header"] = json!(both.etcd["header"].as_i64().map(|revision| revision + 1));
            }
        }),
    ),
    // Both stores refuse the write and change nothing, and both errors are true.
    (
        "a write with several faults may report another of them",
        Ignore(|both| {
            let faults = ["key not found", "requested lease not found", "has been compacted", "is a future revision"];
            let fault = |reply: &Value| {
                faults.iter().position(|text| reply["error"].as_str().is_some_and(|error| error.ends_with(text)))
            };
            let is_write = ["Put", "Txn"].contains(&both.step.method());
            if is_write
                && fault(&both.etcd)
                    .zip(fault(&both.quorate))
                    .is_some_and(|(etcd, quorate)| etcd != quorate && etcd.min(quorate) < 2)
            {
                both.etcd = both.quorate.clone();
            }
        }),
    ),
    // etcd's answer is not the first keys in the requested order. With an explicit order, the answers are equal.
    (
        "a sort without an order sorts the whole range; etcd sorts only the first `limit` + 1 keys",
        Avoid(|_, range| {
            let is_set = |field: &str| range[field].as_i64() > Some(0);
            if is_set("sort_target") && is_set("limit") && !is_set("sort_order") {
                range["sort_order"] = json!(1);
            }
        }),
    ),
    // etcd's API documents it so, and etcd does so outside a transaction.
    (
        "a negative revision means the newest in a transaction too; etcd calls it compacted",
        Avoid(|name, range| {
            if name == "request_range" && range["revision"].as_i64().is_some_and(i64::is_negative) {
                range["revision"] = json!(0);
            }
        }),
    ),
    // Neither store removes anything.
    (
        "compacting at revision 0 changes nothing; etcd refuses the second attempt",
        Avoid(|name, request| {
            if name == "Compact" && request["revision"] == 0 {
                request["revision"] = json!(1);
            }
        }),
    ),
];

/// One step with both replies.
pub(super) struct Comparison<'a> {
    pub(super) step: &'a Step,
    /// The earlier steps of the sequence.
    pub(super) earlier: &'a [Step],
    pub(super) etcd: Value,
    pub(super) quorate: Value,
}

impl Comparison<'_> {
    pub(super) fn ignore_accepted(&mut self) {
        for (_, handling) in ACCEPTED {
            if let Ignore(rule) = handling {
                rule(self);
            }
        }
    }

    /// The earlier requests to this method that succeeded.
    fn successes(&self, wanted: &'static str) -> impl Iterator<Item = &Value> {
        self.earlier.iter().filter_map(move |step| match &step.action {
            Action::Call(method, request) if method == wanted && step.reply.get("error").is_none() => Some(request),
            _ => None,
        })
    }

    /// Whether the caller has no token, or one that no server gave out.
    fn has_no_valid_token(&self) -> bool {
        let caller = self.earlier.iter().rev().find_map(|step| match &step.action {
            Action::As(caller) => Some(caller.as_deref()),
            _ => None,
        });
        caller.is_some_and(|caller| caller.is_none_or(|name| name == FOREIGN_TOKEN))
    }

    /// Edits the events of each revision, in both replies.
    fn edit_events(&mut self, edit: impl Fn(&mut Vec<Value>)) {
        for reply in [&mut self.etcd, &mut self.quorate] {
            let Some(Value::Object(watchers)) = reply.get_mut("events") else { continue };
            watchers.retain(|_, items| {
                let items = items.as_array_mut().unwrap();
                items.iter_mut().filter_map(Value::as_array_mut).for_each(&edit);
                items.retain(|item| *item != json!([]));
                !items.is_empty()
            });
        }
    }
}

/// Changes a generated request so that it triggers none of the accepted differences.
pub(super) fn avoid_accepted(method: &str, request: &mut Value) {
    for (_, handling) in ACCEPTED {
        if let Avoid(rule) = handling {
            rule(method, request);
            visit(request, &mut |name, value| rule(name, value));
        }
    }
}
