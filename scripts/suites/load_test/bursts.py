"""Loads of many small frames in one write, as etcd's Go client sends them after a pause."""

import collections
import contextlib
import functools

from lib.rpc import Refused

from suites.load_test.apis import Grpc
from suites.load_test.checks import (
    Check,
    Violation,
    admitted,
    concurrently,
    require_equal,
)
from suites.load_test.lab import Lab
from suites.load_test.memory import Demand
from suites.load_test.requests import (
    CONNECTION_CALLS_MAX,
    ETCD_LIMITS,
    STREAM_WATCHES_MAX,
    Event,
    Get,
    Keys,
    Put,
    Watch,
)

# Longer than any load, so that only the burst is tested.
TTL_SECONDS = 3_600
GRANTS_AT_ONCE = 50


async def keepalive_burst(lab: Lab) -> None:
    """The keepalives of 5,000 leases go out at once, to the leader and to a follower. Then more than a flow-control window holds."""
    api, leases = lab.api(Grpc, lab.leader), []

    async def grant() -> None:
        for _ in range(lab.size(5_000, 500) // GRANTS_AT_ONCE):
            leases.append(await admitted(lambda: api.grant(TTL_SECONDS)))

    await concurrently(*(grant() for _ in range(GRANTS_AT_ONCE)))
    await lab.observe(Demand())
    for count in [5_000] if lab.is_short else [5_000, 200_000]:
        burst = leases * (count // len(leases))
        for member in (lab.leader, lab.followers[0]):
            async with contextlib.aclosing(lab.api(Grpc, member).stream("Lease/LeaseKeepAlive", [{"ID": lease} for lease in burst])) as stream:
                responses = [await anext(stream) for _ in burst]
            if lost := {response.ID for response in responses if response.TTL <= 0}:
                raise Violation(Check.LEASE, f"{member.name} reports {len(lost):,} of {len(leases):,} leases as expired")
            unanswered = collections.Counter(burst) - collections.Counter(response.ID for response in responses)
            require_equal(f"the number of keepalives without a response at {member.name}", unanswered.total(), 0)


async def watch_burst(lab: Lab) -> None:
    """5,000 watches are created at once on one stream, and then the 10,000 that a stream allows."""
    await lab.observe(Demand())
    for member, count in [(lab.followers[0], 5_000)] + ([] if lab.is_short else [(lab.leader, STREAM_WATCHES_MAX)]):
        api, keys = lab.api(Grpc, member), [b"%s/%06d" % (member.name.encode(), number) for number in range(count)]
        watchers = lab.watchers(api, [Watch(Keys(key)) for key in keys])
        await watchers.created()
        chosen = lab.random.sample(range(count), ETCD_LIMITS.operations)
        revision = (await admitted(functools.partial(api.txn, [Put(keys[index], b"woken") for index in chosen]))).revision
        await watchers.expect({index: [Event(keys[index], b"woken", revision)] for index in chosen})


async def call_burst(lab: Lab) -> None:
    """The 4,096 calls that a connection allows start at once. Some may be refused, but the connection must stay."""
    api = lab.api(Grpc, lab.leader)
    revision = (await api.run(Put(b"key", b"value"))).revision
    calls = lab.size(CONNECTION_CALLS_MAX, 2_500)
    await lab.observe(Demand(calls=calls))

    async def get() -> bool:
        with contextlib.suppress(Refused):
            require_equal("a get in a burst", (await api.run(Get(Keys(b"key")))).results, [[(b"key", b"value", revision)]])
            return True
        return False

    require_equal("whether any get of the burst was served", any(await concurrently(*(get() for _ in range(calls)))), True)
