"""The console's figures: its compressed size, and the time to the first view with many keys."""

import concurrent.futures
import json
import statistics

from cluster import ROOT, Failure, say

from .browser import TYPES, Chromium, Console
from .lab import Lab, wait_until
from .registry import FIRST_VIEWS, FirstView

BYTES_GOAL = 300_000
MILLISECONDS_GOAL = 1000
LOADS = 5
KEYS_PER_WRITE = 500
WRITERS = 4
# The time is taken in the page, from the start of the navigation to the frame after the element appears.
STOPWATCH = """
globalThis.firstView = new Promise((resolve) => {
    const observer = new MutationObserver(() => {
        if (!document.querySelector(SELECTOR)) return;
        observer.disconnect();
        requestAnimationFrame(() => setTimeout(() => resolve(performance.now())));
    });
    observer.observe(document, { childList: true, subtree: true, attributes: true });
});
"""


def key_of(number: int) -> str:
    """Half of the keys are directly under flat/. The others are in a tree of 100 keys per service."""
    half = number // 2
    if number % 2:
        return f"flat/{half:09}"
    return f"tree/team-{half // 10_000:03}/service-{half // 100 % 100:02}/key-{half % 100:02}"


def fill(lab: Lab, keys: int) -> None:
    def write(first: int) -> None:
        numbers = range(first, min(first + KEYS_PER_WRITE, keys))
        puts = [{"put": {"key": key_of(number), "value": f"{number:0100}"}} for number in numbers]
        # Writing the same keys twice does no harm, so an unknown outcome is retried too.
        wait_until("keys are written", lambda: lab.settled("POST", "/v1/txn", {"success": puts}).status == 200)

    pool = concurrent.futures.ThreadPoolExecutor(WRITERS)
    try:
        list(pool.map(write, range(0, keys, KEYS_PER_WRITE)))
    finally:
        pool.shutdown(cancel_futures=True)


def transferred_bytes(lab: Lab) -> tuple[int, int]:
    """The number of the console's files, and the bytes that the program sends for all of them."""
    assets = ROOT / "src" / "console" / "assets"
    names = [file.relative_to(assets).as_posix() for file in assets.rglob("*") if file.suffix in TYPES]
    total = 0
    for name in names:
        reply = lab.request("GET", f"/console/{name}", headers={"Accept-Encoding": "gzip"})
        if reply.status != 200:
            raise Failure(f"/console/{name} got {reply.status}; measure a program that was built from this tree")
        total += len(reply.body)
    return len(names), total


def milliseconds(chromium: Chromium, lab: Lab, view: FirstView) -> float:
    """One load with an empty browser cache."""
    console = Console(chromium, lab)
    try:
        console.page.add_init_script(STOPWATCH.replace("SELECTOR", json.dumps(view.selector)))
        page = console.open(view.route)
        page.locator(view.selector).first.wait_for(state="attached")
        taken = page.evaluate("() => firstView")
        console.check()
        return taken
    finally:
        console.close()


def run(chromium: Chromium, lab: Lab, keys: int) -> dict[str, bool]:
    """Prints the figures, and returns whether each meets its goal."""
    files, size = transferred_bytes(lab)
    results = {"size": size < BYTES_GOAL}
    say(f"writing {keys:,} keys")
    fill(lab, keys)
    print("| figure | measured | goal |\n|---|---|---|")
    print(f"| all {files} files, compressed | {size / 1000:.0f} KB | {BYTES_GOAL // 1000} KB |")
    for view in FIRST_VIEWS:
        times = [milliseconds(chromium, lab, view) for _ in range(LOADS)]
        measured = f"{statistics.median(times):.0f} ms (slowest of {LOADS}: {max(times):.0f} ms)"
        print(f"| first view of {view.name}, {keys:,} keys | {measured} | {MILLISECONDS_GOAL} ms |", flush=True)
        results[view.name] = statistics.median(times) <= MILLISECONDS_GOAL
    return results
