"""Every subcommand of etcdctl that talks to a server."""

import json
import re
import signal
from typing import Any

from cluster import free_ports
from lib.checks import expect, expect_equal, request, wait_until

from .lab import Lab


class Etcdctl:
    def __init__(self, lab: Lab, endpoints: str, *flags: str) -> None:
        self.lab = lab
        self.command = [
            lab.cache.program("etcd", "etcdctl"),
            "--endpoints",
            endpoints,
            "--dial-timeout=20s",
            "--command-timeout=20s",
            *flags,
        ]

    def __call__(self, line: str, stdin: str = "") -> str:
        return self.lab.output([*self.command, *line.split()], stdin).strip()

    def json(self, line: str) -> Any:
        return json.loads(self(f"{line} -w json"))

    def prints(self, line: str, *words: str, stdin: str = "") -> None:
        expect_equal(self(line, stdin).split(), list(words), f"etcdctl {line}")

    def mentions(self, line: str, text: str, stdin: str = "") -> None:
        code, output, errors = self.lab.attempt([*self.command, *line.split()], stdin)
        expect(code == 0 and text in output + errors, f'etcdctl {line}: expected "{text}", got exit code {code} and {output}{errors}')

    def fails(self, line: str, message: str) -> None:
        code, output, errors = self.lab.attempt([*self.command, *line.split()])
        expect(code != 0 and message in errors, f'etcdctl {line}: expected the error "{message}", got {output}{errors}')

    def eventually(self, line: str) -> None:
        wait_until(f"etcdctl {line} succeeds", lambda: self.lab.attempt([*self.command, *line.split()])[0] == 0)

    def start(self, name: str, line: str) -> None:
        self.lab.start(name, [*self.command, *line.split()])

    def wait_for_output(self, name: str, text: str) -> None:
        wait_until(f'etcdctl ({name}) prints "{text}"', lambda: text in self.lab.log(name))


def keys(lab: Lab, ctl: Etcdctl) -> None:
    expect_equal(ctl.json("get missing")["header"]["revision"], 1, "the revision of an empty store")
    ctl.prints("put k/a 2", "OK")
    ctl.prints("put k/b 1", "OK")
    ctl.prints("put k/a 3 --prev-kv", "OK", "k/a", "2")
    ctl.prints("get k/a --rev 2", "k/a", "2")
    ctl.prints("get k/ --prefix --sort-by VALUE --keys-only", "k/b", "k/a")
    ctl.prints("get k/ --from-key --limit 1 --order DESCEND", "k/b", "1")
    ctl.prints("txn", "SUCCESS", "OK", "k/c", "4", stdin='value("k/a") = "3"\n\nput k/c 4\nget k/c\n\ndel k/a\n\n')
    ctl.prints("txn", "FAILURE", "1", stdin='mod("k/a") < "2"\n\n\ndel k/c\n\n')
    ctl.prints("del k/ --prefix --prev-kv", "2", "k/a", "3", "k/b", "1")
    ctl.prints("compaction 4 --physical", "compacted", "revision", "4")
    ctl.fails("get k/a --rev 3", "required revision has been compacted")
    ctl.fails("get k/a --rev 99", "required revision is a future revision")
    ctl.fails("watch k/a --rev 2", "required revision has been compacted")
    ctl.prints("put shared from-etcdctl", "OK")
    if lab.quorate:
        expect_equal(request(f"{lab.store.urls['n2']}/v1/kv/shared"), "from-etcdctl", "the value over HTTP")


def leases(ctl: Etcdctl) -> None:
    lease = ctl("lease grant 600").split()[1]
    ctl.prints(f"put leased x --lease {lease}", "OK")
    ctl.mentions(f"lease timetolive {lease} --keys", "attached keys([leased])")
    ctl.mentions(f"lease keep-alive --once {lease}", "keepalived with TTL(600)")
    ctl.mentions("lease list", lease)
    ctl.mentions(f"lease revoke {lease}", "revoked")
    ctl.prints("get leased")
    ctl.mentions(f"lease timetolive {lease}", "already expired")
    ctl.fails(f"lease revoke {lease}", "requested lease not found")


def long_running_commands(lab: Lab, ctl: Etcdctl) -> None:
    """A watch, a keep-alive, a lock, an election and a mirror to etcd all continue through a failover."""
    destination = lab.start_etcd()
    lease = ctl("lease grant 15").split()[1]
    ctl.start("keep-alive", f"lease keep-alive {lease}")
    revision = ctl.json(f"put m/0 first --lease {lease}")["header"]["revision"]
    ctl.start("watch", f"watch m/ --prefix --rev {revision}")
    ctl.start("mirror", f"make-mirror {destination.urls['n1']}")
    ctl.start("holder", "lock mutex --ttl 30")
    ctl.start("candidate1", "elect office one")
    ctl.wait_for_output("holder", "mutex/")
    ctl.wait_for_output("candidate1", "one")
    ctl.start("waiter", "lock mutex --ttl 30 echo acquired")
    ctl.start("candidate2", "elect office two")
    ctl.start("observer", "elect --listen office")
    ctl.wait_for_output("observer", "one")
    mirror = Etcdctl(lab, destination.endpoints())
    wait_until("the mirror has the existing key", lambda: mirror("get m/0"))
    wait_until("both rivals wait", lambda: [lab.store.prefix(name)["count"] for name in ("mutex/", "office/")] == ["2", "2"])

    with lab.leader_down():
        for number in range(1, 6):
            ctl.eventually(f"put m/{number} value{number}")
    ctl.prints("del m/1", "1")
    ctl.wait_for_output("watch", "DELETE")
    # A put that is retried after an unknown outcome may be applied twice.
    expect_equal(
        list(dict.fromkeys(re.findall(r"PUT\n(m/\d)", lab.log("watch")))), [f"m/{number}" for number in range(6)], "the watched keys"
    )
    wait_until("the mirror has caught up", lambda: mirror("get a --from-key") == ctl("get a --from-key"))
    renewals = lab.log("keep-alive").count("keepalived")
    wait_until("the lease is renewed again", lambda: lab.log("keep-alive").count("keepalived") > renewals)
    expect("acquired" not in lab.log("waiter") and "two" not in lab.log("candidate2"), "a rival did not wait")
    for name in ("holder", "candidate1"):
        lab.processes.stop(name, signal.SIGINT)
    ctl.wait_for_output("waiter", "acquired")
    ctl.wait_for_output("observer", "two")
    for name in ("keep-alive", "mirror", "observer", "candidate2"):
        lab.processes.stop(name, signal.SIGINT)
    ctl.wait_for_output("watch", "DELETE\nm/0")


def maintenance(lab: Lab, ctl: Etcdctl) -> None:
    ctl.mentions("endpoint health --cluster", "is healthy")
    revision = ctl.json("put hashed x")["header"]["revision"]
    wait_until(
        "all members have applied it", lambda: all(one["Status"]["header"]["revision"] >= revision for one in ctl.json("endpoint status"))
    )
    hashes = [one["HashKV"]["hash"] for one in ctl.json(f"endpoint hashkv --rev {revision}")]
    expect_equal(hashes, hashes[:1] * 3, "the members' hashes")
    ctl.prints("alarm list")
    ctl.prints("alarm disarm")
    ctl.mentions("defrag", "Finished defragmenting")
    leader, follower, _ = lab.store.urls_leader_first()
    Etcdctl(lab, follower).mentions("snapshot save saved.db", "Snapshot saved")
    if lab.quorate:
        restore = [
            "restore",
            "--from",
            "saved.db",
            "--data-dir",
            "restored",
            "--name",
            "r1",
            "--peer-addr",
            f"127.0.0.1:{free_ports(1)[0]}",
        ]
        lab.output([lab.quorate, *restore, "--yes"])
    target = Etcdctl(lab, follower).json("endpoint status")[0]["Status"]["header"]["member_id"]
    Etcdctl(lab, leader).mentions(f"move-leader {target:x}", "Leadership transferred")
    expect_equal(lab.store.urls_leader_first()[0], follower, "the leader after move-leader")


def members(lab: Lab, ctl: Etcdctl) -> None:
    def member(member_id: str) -> list[str]:
        """ID, status, name, peer URLs, client URLs, is learner; empty if there is no such member."""
        return next((line.split(", ") for line in ctl("member list").splitlines() if int(line.split(",")[0], 16) == int(member_id, 16)), [])

    def add(url: str) -> tuple[str, str]:
        """The new member's ID and its --initial-cluster. etcd rejects the request until all members have been connected for 5 s."""
        output = wait_until("a member is added", lambda: lab.attempt([*ctl.command, "member", "add", "n4", "--learner", "--peer-urls", url])[1])
        return output.split()[1], re.findall(r'ETCD_INITIAL_CLUSTER="(.*)"', output)[0]

    first_url, second_url, peer_url = (f"http://127.0.0.1:{port}" for port in free_ports(3))
    member_id, _ = add(first_url)
    ctl.mentions(f"member update {member_id} --peer-urls {second_url}", "updated")
    wait_until("the member has its new URL", lambda: member(member_id)[3:4] == [second_url])
    ctl.eventually(f"member remove {member_id}")

    member_id, initial_cluster = add(peer_url)
    wait_until("the member is listed as unstarted", lambda: member(member_id)[1:] == ["unstarted", "", peer_url, "", "true"])
    ctl.fails(f"member promote {member_id}", "can only promote a learner member which is in sync with leader")
    lab.store.start_learner("n4", peer_url, initial_cluster)
    wait_until("the member has started", lambda: member(member_id)[1:3] == ["started", "n4"])
    ctl.eventually(f"member promote {member_id}")
    wait_until("the member is a voter", lambda: member(member_id)[5] == "false")
    Etcdctl(lab, member(member_id)[4]).prints("get hashed", "hashed", "x")
    ctl.eventually(f"member remove {member_id}")
    wait_until("the member is gone", lambda: not member(member_id))
    ctl.fails(f"member remove {member_id}", "member not found")


def authentication(lab: Lab) -> None:
    # etcd's tokens are valid on other members only once those have applied the sign-in.
    endpoint = lab.store.urls_leader_first()[1]
    anonymous = Etcdctl(lab, endpoint)
    root, ada = (Etcdctl(lab, endpoint, "--user", user) for user in ("root:root-password", "ada:ada-password"))
    anonymous.mentions("user add root:root-password", "created")
    anonymous.mentions("auth enable", "Authentication Enabled")
    anonymous.fails("get app/key", "user name is empty")
    root.mentions("user add ada:first-password", "created")
    root.mentions("user passwd ada --interactive=false", "Password updated", stdin="ada-password\n")
    root.mentions("role add app", "created")
    root.mentions("role grant-permission app readwrite app/ --prefix", "updated")
    root.mentions("role grant-permission app read hashed", "updated")
    root.mentions("user grant-role ada app", "granted")
    root.prints("user list", "ada", "root")
    root.prints("user get ada", "User:", "ada", "Roles:", "app")
    root.prints("role list", "app", "root")
    root.mentions("role get app", "[app/, app0) (prefix app/)")
    ada.prints("put app/key x", "OK")
    ada.prints("get hashed", "hashed", "x")
    ada.fails("put hashed y", "permission denied")
    ada.fails("user list", "permission denied")
    Etcdctl(lab, endpoint, "--user", "ada:first-password").fails("get app/key", "authentication failed")
    root.mentions("role revoke-permission app hashed", "revoked")
    ada.fails("get hashed", "permission denied")
    root.mentions("user revoke-role ada app", "revoked")
    ada.fails("get app/key", "permission denied")
    root.mentions("role delete app", "deleted")
    root.mentions("user delete ada", "deleted")
    root.mentions("auth disable", "Authentication Disabled")
    anonymous.prints("get app/key", "app/key", "x")


def run(lab: Lab) -> None:
    ctl = Etcdctl(lab, lab.store.endpoints())
    lab.step("keys and leases")
    keys(lab, ctl)
    leases(ctl)
    lab.step("watch, keep-alive, lock, elect and make-mirror")
    long_running_commands(lab, ctl)
    lab.step("maintenance")
    maintenance(lab, ctl)
    lab.step("members")
    members(lab, ctl)
    lab.step("users and roles")
    authentication(lab)


def run_checks(lab: Lab) -> None:
    """The verdict of `check perf` depends on the machine, so only its requests must succeed."""
    ctl = Etcdctl(lab, lab.store.endpoints())
    lab.step("check perf, which takes a minute")
    _, output, errors = lab.attempt([*ctl.command, "check", "perf", "--load", "s"])
    expect("Throughput" in output and "too many errors" not in output, f"etcdctl check perf: {output[-600:]}{errors[-600:]}")
    lab.step("check datascale")
    ctl.mentions("check datascale --load s", "PASS: Approximate system memory used")
    ctl.prints("get / --prefix --keys-only")
