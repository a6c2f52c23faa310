"""etcd's Go client writes while members are removed. etcd's gRPC proxy is the program that keeps one such client open."""

from cluster import free_ports
from lib.checks import expect, expect_equal, wait_until

from .etcdctl import Etcdctl
from .lab import Lab

PUTS = 30


def remove_while_writing(lab: Lab, name: str, proxied: Etcdctl) -> None:
    launcher, direct = lab.store.launcher, Etcdctl(lab, lab.store.endpoints())
    remaining = Etcdctl(lab, ",".join(lab.store.urls[other] for other in launcher.running if other != name))
    acknowledged: list[str] = []

    def put(client: Etcdctl) -> bool:
        key = f"{name}/{len(acknowledged):04}"
        code, _, _ = lab.attempt([*client.command, "put", key, "x"])
        if code == 0:
            acknowledged.append(key)
        return code == 0

    def has_exited() -> bool:
        # A put that is in flight when the member exits can fail, on etcd too.
        return put(proxied) and launcher.process(name).poll() is not None

    expect_equal(sum(put(proxied) for _ in range(PUTS)), PUTS, "successful puts before the removal")
    [member] = [member["ID"] for member in direct.json("member list")["members"] if member["name"] == name]
    # etcd refuses a removal until its members have been connected for five seconds.
    remaining.eventually(f"member remove {member:x}")
    wait_until(f"{name} has exited", has_exited)
    expect_equal(launcher.process(name).returncode, 0, f"the exit code of {name}")
    launcher.stop(name)
    for subject, client in (("the open client", proxied), ("new clients", direct)):
        expect_equal(sum(put(client) for _ in range(PUTS)), PUTS, f"successful puts of {subject} after the removal")
    lost = set(acknowledged) - set(remaining(f"get --prefix --keys-only {name}/").split())
    expect(not lost, f"acknowledged puts are lost: {sorted(lost)}")


def run(lab: Lab) -> None:
    address = f"127.0.0.1:{free_ports(1)[0]}"
    flags = [f"--endpoints={lab.store.endpoints()}", f"--listen-addr={address}", f"--advertise-client-url={address}"]
    lab.start("proxy", [lab.cache.program("etcd", "etcd"), "grpc-proxy", "start", *flags, f"--data-dir={lab.files / 'proxy'}"])
    proxied = Etcdctl(lab, address)
    proxied.eventually("put ready x")
    lab.step("removing the leader")
    remove_while_writing(lab, lab.store.leader(), proxied)
    lab.step("removing a follower")
    leader = lab.store.leader()
    remove_while_writing(lab, next(name for name in lab.store.launcher.running if name != leader), proxied)
