"""Measures how long writes still fail after a network cut has healed."""

import contextlib
import dataclasses
import itertools
import math
import random
import time
from collections.abc import Callable, Iterator
from pathlib import Path

from cluster import Failure, Processes, say
from lib.failover import WARM_UP_SECONDS, Writers, timeout_seconds
from lib.stores import SETTLE_SECONDS_MAX, Cluster, Member, Store, members_of, proxied

from suites.wan.lossy import Unavailable, lossy_network

ZONES = (1, 1, 1)
RESUME_SECONDS_MAX = 10.0


@dataclasses.dataclass(frozen=True)
class Network:
    cluster: Cluster
    # Cuts all peer links of these members, in both directions, and heals the others.
    isolate: Callable[[list[Member]], None]
    drops_packets: bool


@contextlib.contextmanager
def network(store: Store, rtt_ms: float, folder: Path) -> Iterator[Network]:
    """A cluster whose links can be cut. Without network namespaces, proxies hold the data back instead."""
    members = members_of(ZONES)
    with contextlib.ExitStack() as stack:
        try:
            isolate = stack.enter_context(lossy_network(members, rtt_ms)).isolate
        except Unavailable as reason:
            say(f"    no network namespaces here ({reason}); proxies delay and stall connections instead")
        else:
            cluster = Cluster(store, members, rtt_ms, stack.enter_context(Processes(folder)))
            stack.callback(cluster.kill)
            cluster.launcher.launch_all()
            yield Network(cluster, isolate, drops_packets=True)
            return
        cluster, links = stack.enter_context(proxied(store, ZONES, rtt_ms, folder))
        stack.callback(cluster.kill)

        def stall(isolated: list[Member]) -> None:
            for one, other in itertools.permutations(cluster.members, 2):
                (links.cut if one in isolated or other in isolated else links.mend)(one.zone, other.zone)

        yield Network(cluster, stall, drops_packets=False)


def resume_ms(net: Network, only_leader: bool, seconds: float) -> list[float]:
    """For each member, the time from the healing to its first acknowledged put that started after it; infinity if there is none."""
    cluster = net.cluster
    cluster.settle()
    with contextlib.ExitStack() as stack:
        writers = [stack.enter_context(contextlib.closing(Writers([one], timeout_seconds(cluster.rtt_ms)))) for one in cluster.members]
        turns = itertools.cycle(writers)

        def write_for(seconds: float, is_done: Callable[[], bool] = lambda: False) -> None:
            deadline = time.monotonic() + seconds
            while time.monotonic() < deadline and not is_done():
                next(turns).step()

        write_for(random.uniform(*WARM_UP_SECONDS))
        leader = cluster.settle()
        settled = time.monotonic()
        write_for(SETTLE_SECONDS_MAX, lambda: all(one.first_success_after(settled) for one in writers))
        if not all(one.first_success_after(settled) for one in writers):
            raise Failure(f"{cluster.store.title} does not serve even without a cut; is the machine overloaded?")
        net.isolate([leader] if only_leader else cluster.members)
        cut = time.monotonic()
        try:
            write_for(seconds)
        finally:
            healed = time.monotonic()
            net.isolate([])
        if any(cut < started and ended < healed for started, ended in writers[cluster.members.index(leader)].successes[:]):
            raise Failure(f"{cluster.store.title}: {leader.name} acknowledged a put although it was cut off")
        write_for(RESUME_SECONDS_MAX, lambda: all(one.first_success_after(healed) for one in writers))
        return [((one.first_success_after(healed) or math.inf) - healed) * 1000 for one in writers]
