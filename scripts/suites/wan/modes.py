"""The options of scripts/wan --stress, --elections and --local-reads."""

import argparse
import sys

from cluster import ROOT, Failure, build_quorate, names_of
from lib.programs import find_etcd
from lib.stores import EtcdStore, QuorateStore

from suites.wan import elections, local_reads, stress

THREE = (1, 1, 1)
FAR_MS, RTT_MS_MAX = 50.0, 2000
SAMPLES = 11
MINUTES, MINUTES_MAX, LOSS_PERCENT = 10.0, 24 * 60, 5.0
CUT_SECONDS_MAX = 600
STRESS_KINDS = tuple(stress.MEASUREMENTS)
READ_LEASES = {"off": [False], "on": [True], "both": [False, True]}
# The options that only some modes take. None is the default mode, a demo cluster, with or without --check.
MODES_OF: dict[str, tuple[str | None, ...]] = {
    **dict.fromkeys(("only", "samples", "etcd", "cuts"), ("stress",)),
    **dict.fromkeys(("check", "jitter", "namespaces"), (None,)),
    "require": ("stress", "local-reads"),
    "zones": (None, "elections", "local-reads"),
    "read_leases": ("stress", "elections"),
    "loss": (None, "elections"),
}


def count(text: str) -> int:
    if not text.isdecimal() or not 1 <= int(text) <= 1000:
        raise argparse.ArgumentTypeError(f'"{text}" must be a whole number from 1 to 1000')
    return int(text)


def cut_lengths(text: str) -> list[float]:
    lengths = [float(part) for part in text.split(",")]
    if not all(0 < seconds <= CUT_SECONDS_MAX for seconds in lengths):
        raise argparse.ArgumentTypeError(f'"{text}" must be numbers of seconds above 0 and up to {CUT_SECONDS_MAX}, like 0.5,30')
    return list(dict.fromkeys(lengths))


def add_arguments(parser: argparse.ArgumentParser) -> None:
    mode = parser.add_mutually_exclusive_group()
    mode.add_argument("--stress", action="store_true", help="measure leases, watches, a large put and cuts beside etcd, and exit")
    mode.add_argument("--elections", type=float, nargs="?", const=MINUTES, metavar="MINUTES",
                      help=f"count elections under full load and packet loss (default {MINUTES:g} minutes); exit code 1 if there is any")
    mode.add_argument("--local-reads", action="store_true", help="measure latency and reader failures without and with local reads, and exit")
    parser.add_argument("--require", action="store_true", help="exit with 1 if a goal of --stress or --local-reads is not met")
    parser.add_argument("--read-leases", choices=list(READ_LEASES), help="default: off")
    group = parser.add_argument_group("options of --stress")
    group.add_argument("--only", type=names_of(STRESS_KINDS), metavar="KIND[,KIND]", help=f"some of {','.join(STRESS_KINDS)}")
    group.add_argument("--cuts", type=cut_lengths, metavar="SECONDS[,SECONDS]",
                       help=f"lengths of the cuts of --stress (default {','.join(f'{seconds:g}' for seconds in stress.CUT_SECONDS)})")
    group.add_argument("--samples", type=count, metavar="N", help=f"requests for each figure (default {SAMPLES})")
    group.add_argument("--etcd", help="the etcd binary; found in the PATH otherwise")


def run_if_chosen(parser: argparse.ArgumentParser, options: argparse.Namespace) -> None:
    """Runs --stress, --elections or --local-reads and exits. Returns if none was given."""
    given = {"stress": options.stress, "elections": options.elections is not None, "local-reads": options.local_reads}
    mode = next((name for name, chosen in given.items() if chosen), None)
    for name, modes in MODES_OF.items():
        if mode not in modes and getattr(options, name) != parser.get_default(name):
            problem = f"cannot be used with --{mode}" if mode else "needs " + " or ".join(f"--{one}" for one in modes)
            parser.error(f"--{name.replace('_', '-')} {problem}")
    if mode is None:
        return
    if options.rtt and (len(options.rtt) > 1 or options.rtt[None] > RTT_MS_MAX):
        parser.error(f"--{mode} takes one --rtt for all zones, of at most {RTT_MS_MAX}ms")
    if options.zones and (len(options.zones) < 2 or sum(options.zones) < 3):
        parser.error(f"--{mode} needs at least three members in at least two zones, like --zones 1+1+1")
    if mode == "elections" and not 0.01 <= options.elections <= MINUTES_MAX:
        parser.error(f"--elections must be 0.01 to {MINUTES_MAX} minutes")
    if mode in ("stress", "local-reads") and options.rtt and not options.rtt[None]:
        parser.error(f"--{mode} needs an --rtt above 0")
    if mode == "stress":
        run_stress(options)
    elif mode == "local-reads":
        run_local_reads(options)
    else:
        run_elections(options)
    sys.exit(0)


def quorate_stores(options: argparse.Namespace) -> list[QuorateStore]:
    binary = build_quorate(options.quorate).resolve()
    return [QuorateStore(binary, read_leases) for read_leases in READ_LEASES[options.read_leases or "off"]]


def run_stress(options: argparse.Namespace) -> None:
    plan = stress.Plan(
        stores=[EtcdStore(find_etcd(options.etcd).resolve()), *quorate_stores(options)], kinds=options.only or list(STRESS_KINDS),
        rtt_ms=options.rtt[None] if options.rtt else FAR_MS, samples=options.samples or SAMPLES,
        cut_seconds=options.cuts or list(stress.CUT_SECONDS), folder=ROOT / "target" / "wan-stress",
    )
    if not stress.run(plan) and options.require:
        raise Failure("not every goal is met")


def run_local_reads(options: argparse.Namespace) -> None:
    binary, rtt_ms = build_quorate(options.quorate).resolve(), options.rtt[None] if options.rtt else FAR_MS
    if not local_reads.run(binary, tuple(options.zones or THREE), rtt_ms, ROOT / "target" / "wan-local-reads") and options.require:
        raise Failure("not every goal is met")


def run_elections(options: argparse.Namespace) -> None:
    plan = elections.Plan(
        zones=tuple(options.zones or THREE), rtt_ms=options.rtt[None] if options.rtt else FAR_MS,
        loss_percent=LOSS_PERCENT if options.loss is None else options.loss,
        seconds=options.elections * 60, folder=ROOT / "target" / "wan-elections",
    )
    if found := sum(elections.run(store, plan) for store in quorate_stores(options)):
        raise Failure(f"{found} elections; logs in {plan.folder}")
