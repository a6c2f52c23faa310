"""Starts the cluster and the browser, and runs the scenarios, the screenshots or the benchmark."""

import argparse
import contextlib
import functools
import importlib
import pkgutil
import time
import traceback
from collections.abc import Sequence
from pathlib import Path
from typing import TypeVar

from cluster import ROOT, Failure, Processes, say
from lib.programs import program_of

from . import bench, pages, registry
from .browser import DESKTOP, PHONE, Chromium, Console, Error, launch
from .lab import ZONES, Lab, Site, wait_until
from .registry import Scenario, Steps, View

FOLDER = ROOT / "target" / "console-test"

Named = TypeVar("Named", Scenario, View)


def matching(items: Sequence[Named], filters: Sequence[str]) -> list[Named]:
    for text in filters:
        if not any(text in item.name for item in items):
            raise Failure(f'no name contains "{text}"; --list shows the names')
    return [item for item in items if not filters or any(text in item.name for text in filters)]


def attempt(name: str, steps: Steps, console: Console) -> bool:
    """Runs steps in a tab, reports the result and closes the tab."""
    started = time.monotonic()
    try:
        steps(console)
        console.check()
    except (Failure, AssertionError, Error) as error:
        frames = [frame for frame in traceback.extract_tb(error.__traceback__) if "/pages/" in frame.filename]
        say(f"FAILED {name}\n{''.join(traceback.format_list(frames))}{str(error)[:3000]}")
        for problem in dict.fromkeys(console.problems):
            if problem not in str(error):
                say(problem)
        with contextlib.suppress(Error):
            file = console.lab.site.folder / f"failed-{name}.png"
            console.screenshot(file)
            say(f"screenshot: {file}")
        return False
    finally:
        console.close()
    say(f"ok     {name} ({time.monotonic() - started:.1f} s)")
    return True


def run_scenarios(chromium: Chromium, lab: Lab, scenarios: Sequence[Scenario]) -> dict[str, bool]:
    results = {}
    for scenario in scenarios:
        lab.heal()
        results[scenario.name] = attempt(scenario.name, scenario.run, Console(chromium, lab))
    return results


def shoot(view: View, stem: Path, console: Console) -> None:
    view.show(console)
    console.check_width()
    console.page.emulate_media(color_scheme="light")
    console.screenshot(Path(f"{stem}-light.png"))
    console.page.emulate_media(color_scheme="dark")
    console.screenshot(Path(f"{stem}-dark.png"))


def take_member_down(lab: Lab) -> None:
    lab.lead("n1")
    lab.stop("n3")
    wait_until("the leader misses n3", lambda: lab.call("GET", "/v1/cluster")["quorum"]["spare"] == 0)
    wait_until("an alarm names n3", lambda: any(a["subject"] == "n3" for a in lab.call("GET", "/v1/alarms")["alarms"]), 90)


def run_screenshots(chromium: Chromium, lab: Lab, views: Sequence[View], folder: Path, down: bool) -> dict[str, bool]:
    folder.mkdir(parents=True, exist_ok=True)
    for fill in registry.SEEDS:
        fill(lab)
    results = {}
    for suffix, chosen in (("", views), ("-down", [view for view in views if down and view.member_down])):
        if suffix and chosen:
            take_member_down(lab)
        for view in chosen:
            for width, size in (("desktop", DESKTOP), ("phone", PHONE)):
                name = f"{view.name}{suffix}-{width}"
                results[name] = attempt(name, functools.partial(shoot, view, folder / name), Console(chromium, lab, size))
    return results


def run(options: argparse.Namespace) -> None:
    for module in pkgutil.iter_modules(pages.__path__):
        importlib.import_module(f"{pages.__name__}.{module.name}")
    if options.list:
        for scenario in registry.SCENARIOS:
            print(f"scenario {scenario.name}{' (short)' if scenario.short else ''}")
        for view in registry.VIEWS:
            print(f"view     {view.name}")
        return
    views = matching(registry.VIEWS, options.filters) if options.screenshots else []
    scenarios = [scenario for scenario in registry.SCENARIOS if scenario.short or not options.short]
    scenarios = [] if options.screenshots or options.bench else matching(scenarios, options.filters)
    program, started = program_of(options.quorate), time.monotonic()
    with Processes(FOLDER / f"run-{options.port_base}") as processes, launch(options.chromium, options.assets) as chromium:
        lab = Lab(Site(program, processes, options.port_base, options.tls), ZONES, ["--audit", "read:secrets/,write:secrets/"])
        lab.bootstrap()
        if "Content-Security-Policy" not in lab.request("GET", "/console/").headers:
            raise Failure(f"{program} serves no console with a content security policy; test a build of this tree")
        lab.enable_auth()
        if options.bench:
            results = bench.run(chromium, lab, options.keys)
        elif options.screenshots:
            results = run_screenshots(chromium, lab, views, options.screenshots, not options.healthy)
        else:
            results = run_scenarios(chromium, lab, scenarios)
    if failed := [name for name, has_passed in results.items() if not has_passed]:
        raise Failure(f"{len(failed)} of {len(results)} failed: {', '.join(failed)}; logs in {processes.folder}")
    say(f"all {len(results)} passed in {time.monotonic() - started:.0f} s")
