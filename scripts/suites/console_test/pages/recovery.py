"""The Recovery page: restorable windows, the commands that restore them, mirrors and feeds."""

import contextlib
import datetime
import re
import shlex
import time
from collections.abc import Iterator
from typing import Any

from ..browser import Console, Locator, Page, Route, expect
from ..lab import Lab, wait_until
from ..registry import scenario, seed, view

# A shell would expand or split each of these characters.
AWKWARD = "it's $HOME; (a&b) `id` *"
HOUR_MS = 3_600_000


def now_ms() -> int:
    return time.time_ns() // 1_000_000


def written(unix_ms: int, zone: datetime.timezone = datetime.UTC) -> str:
    moment = datetime.datetime.fromtimestamp(unix_ms // 1000, zone).replace(microsecond=unix_ms % 1000 * 1000)
    return moment.isoformat(timespec="milliseconds" if unix_ms % 1000 else "seconds").replace("+00:00", "Z")


def windows_of(lab: Lab, name: str) -> list[dict[str, Any]]:
    return lab.request("GET", f"/v1/backups/{name}/windows").json().get("windows", [])


def wait_archived(lab: Lab, name: str, unix_ms: int = 0) -> list[dict[str, Any]]:
    """Waits until the archive can restore this time, and returns its windows."""

    def reaching() -> list[dict[str, Any]] | None:
        windows = windows_of(lab, name)
        return windows if windows and windows[-1]["to"]["time_unix_ms"] >= unix_ms else None

    return wait_until(f"the archive {name} reaches {written(unix_ms)}", reaching)


def add_target(lab: Lab, name: str, folder: str, **settings: object) -> None:
    store = lab.site.folder / folder
    store.mkdir()
    lab.call("POST", "/v1/backups", {"name": name, "url": str(store), "flush_interval": "100ms"} | settings)
    wait_archived(lab, name)


@contextlib.contextmanager
def target(lab: Lab, name: str, folder: str, **settings: object) -> Iterator[None]:
    try:
        add_target(lab, name, folder, **settings)
        yield
    finally:
        lab.settled("DELETE", f"/v1/backups/{name}?force=true")


def generate_key(lab: Lab, file: str) -> str:
    """Writes a private key, and returns the public key."""
    return re.findall(r"age1\w+", lab.cli("backup", "keys", "generate", lab.site.folder / file))[0]


def point_of(page: Page) -> Locator:
    return page.get_by_label("Time (UTC) or revision")


def command_of(page: Page, step: str) -> Locator:
    return page.get_by_role("group", name=step).locator("code")


def run_shown(console: Console, step: str, more: str = "") -> str:
    """Runs the command that the copy button gives, in a shell."""
    shown = command_of(console.page, step).inner_text()
    console.page.get_by_role("group", name=step).get_by_role("button").click()
    wait_until("the command is copied", lambda: console.clipboard() == shown)
    site = console.lab.site
    script = f'quorate() {{ {shlex.quote(str(site.program))} "$@"; }}\n{shown} {more}'
    return site.execute(["sh", "-c", script], console.lab.client_environment() | {"HOME": str(site.folder)})


def words_shown(console: Console, step: str) -> list[str]:
    """The words that a shell makes of a command. For the commands that need root, a service or another machine."""
    shown = command_of(console.page, step).inner_text()
    script = f"show() {{ printf '%s\\n' \"$@\"; }}\nshow {shown}"
    return console.lab.site.execute(["sh", "-c", script], {"HOME": "HOME"}).splitlines()


@scenario(short=True)
def a_cluster_is_restored_with_the_commands_of_the_runbook(console: Console) -> None:
    def add_witness(route: Route) -> None:
        witness: dict[str, object] = {"id": 9, "engaged": False, "stale": False, "replicas": [], "unreachable_from": []}
        route.fulfill(json=lab.call("GET", "/v1/cluster") | {"witness": witness})

    lab = console.lab
    with target(lab, "whole", "whole", recipients=[generate_key(lab, "whole.key")]):
        archive = lab.call("GET", "/v1/backups/whole/windows")
        moment = written(archive["windows"][-1]["to"]["time_unix_ms"])
        page = console.open("#/recovery")
        point_of(page).fill(moment)
        recover = ["quorate", "node", "recover", "--identity", "HOME/backup.key"]
        point = ["--cluster", archive["cluster"], "--to-time", moment]
        assert words_shown(console, "2. Copy the key") == ["scp", "-p", "prod/operator/backup.key", "root@127.0.0.1:"]
        assert words_shown(console, "3. Recover") == recover + point
        expect(command_of(page, "4. Rejoin")).to_have_text("quorate node rejoin")
        run_shown(console, "5. Check")
        page.get_by_label("Private key file").fill(f"~/key {AWKWARD}")
        assert words_shown(console, "Copy the key")[2:] == [f"HOME/key {AWKWARD}", "root@127.0.0.1:backup.key"]

        page.route("**/v1/cluster", add_witness)
        expect(command_of(page, "Recover")).to_contain_text("--fence-witness")
        assert words_shown(console, "Recover") == [*recover, "--fence-witness", *point]

        page.get_by_role("button", name="A copy").click()
        page.get_by_label("Directory of the copy").fill(AWKWARD)
        assert words_shown(console, "3. Rehearse") == [*recover, "--rehearse", AWKWARD, *point]
        expect(command_of(page, "Rejoin")).to_be_hidden()
        page.unroute_all(behavior="wait")


@scenario(short=True)
def the_command_shown_restores_the_moment_picked(console: Console) -> None:
    lab, prefix = console.lab, f"-{AWKWARD}/"
    recipient = generate_key(lab, f"key {AWKWARD}")
    with target(lab, "drill", f"store {AWKWARD}", recipients=[recipient]):
        revision = lab.put(f"{prefix}a", "wanted")
        moment = now_ms()
        wait_until("the clock has advanced", lambda: now_ms() > moment + 1)
        lab.put(f"{prefix}a", "mistake")
        lab.put(f"{prefix}b", "mistake")
        wait_archived(lab, "drill", moment + 1)

        page = console.open("#/recovery")
        point_of(page).fill(written(moment, datetime.timezone(datetime.timedelta(hours=-3, minutes=-30))))
        expect(command_of(page, "Preview")).to_contain_text(f"--to-time {written(moment)}")
        run_shown(console, "Preview")

        page.get_by_role("button", name="One prefix only").click()
        expect(page.get_by_text('Fill in "Key prefix"')).to_be_visible()
        page.get_by_label("Key prefix").fill(prefix)
        page.get_by_label("Private key file").fill(f"~/key {AWKWARD}")
        page.get_by_label("Replace the keys").check()
        run_shown(console, "2. Restore", "--yes")
        assert (lab.get(f"{prefix}a"), lab.get(f"{prefix}b")) == (b"wanted", None)

        lab.put(f"{prefix}a", "another mistake")
        point_of(page).fill(str(revision))
        run_shown(console, "2. Restore", "--yes")
        assert lab.get(f"{prefix}a") == b"wanted"


@scenario()
def a_moment_in_a_gap_gets_no_command(console: Console) -> None:
    lab = console.lab
    # Without the log, everything between two snapshots is a gap.
    with target(lab, "snapshots", "snapshots", data=["full"]):
        page = console.open("#/recovery")
        lab.put("gap/a", "1")
        lab.put("gap/a", "2")
        page.get_by_role("button", name="Take a full snapshot").click()
        expect(page.get_by_text("1 gap")).to_be_visible()
        first, second = (window["from"]["time_unix_ms"] for window in windows_of(lab, "snapshots"))

        for text, reason in [
            (written(first - 1), "The archive begins at"),
            (written(second + 1), "The archive ends at"),
            ("2026-02-30T10:00:00Z", "Enter a time such as"),
            ("yesterday", "Enter a time such as"),
            (written((first + second) // 2), "It lies in a gap"),
        ]:
            point_of(page).fill(text)
            expect(page.get_by_text(reason)).to_be_visible()
            expect(command_of(page, "Preview")).to_be_hidden()
        page.get_by_role("button", name=f"Use {written(first)}").click()
        run_shown(console, "Preview")

        page.get_by_role("slider").press("ArrowRight")
        expect(point_of(page)).to_have_value(written(second))
        run_shown(console, "Preview")
        page.get_by_role("button", name="Latest", exact=True).click()
        expect(command_of(page, "Preview")).not_to_contain_text("--to-")
        run_shown(console, "Preview")


def pretend_a_week(console: Console, name: str, end: int) -> None:
    """Replaces the windows of an archive with those of a week, with a gap from 60 to 54 hours before the end."""

    def point(hours: int) -> dict[str, int]:
        return {"index": 9000 - hours, "revision": 9000 - hours, "time_unix_ms": end - hours * HOUR_MS, "bytes": 48 << 20}

    def respond(route: Route) -> None:
        windows = [{"from": point(168), "to": point(60)}, {"from": point(54), "to": point(0)}]
        fulls = [point(hours) for hours in (168, 144, 120, 96, 72, 54, 48, 24)]
        route.fulfill(json=real | {"windows": windows, "fulls": fulls})

    real = console.lab.call("GET", f"/v1/backups/{name}/windows")
    console.page.route(f"**/v1/backups/{name}/windows", respond)


@scenario()
def the_timeline_works_by_mouse_and_keyboard(console: Console) -> None:
    end = 500_000 * HOUR_MS
    with target(console.lab, "week", "week"):
        pretend_a_week(console, "week", end)
        page = console.open("#/recovery")
        slider = page.get_by_role("slider")

        def hours_before_end_at(fraction: float) -> float:
            box = slider.bounding_box()
            assert box
            slider.click(position={"x": box["width"] * fraction, "y": 30})
            return (end - datetime.datetime.fromisoformat(point_of(page).input_value()).timestamp() * 1000) / HOUR_MS

        assert abs(hours_before_end_at(0.25) - 126) < 0.5
        assert hours_before_end_at(1 - 59 / 168) == 60, "a click in the gap goes to its nearer edge"
        for key, unix_ms in [
            ("ArrowRight", end - 54 * HOUR_MS),
            ("Shift+ArrowRight", end - 54 * HOUR_MS + 1000),
            ("PageUp", end - 48 * HOUR_MS),
            ("Home", end - 168 * HOUR_MS),
            ("ArrowLeft", end - 168 * HOUR_MS),
            ("End", end),
            ("PageDown", end - 24 * HOUR_MS),
        ]:
            page.keyboard.press(key)
            expect(slider).to_have_attribute("aria-valuetext", written(unix_ms))
            expect(command_of(page, "2. Recover")).to_contain_text(f"--to-time {written(unix_ms)}")

        page.keyboard.press("+")
        assert abs(hours_before_end_at(0.75) - 13.5) < 0.2, "the view is 42 hours around the moment"

        page.get_by_role("button", name="A copy").click()
        page.get_by_label("Directory of the copy").fill("typed")
        for _ in range(2):
            page.wait_for_event("requestfinished", lambda request: request.url.endswith("/windows"))
        expect(page.get_by_label("Directory of the copy")).to_be_focused()
        expect(command_of(page, "2. Rehearse")).to_contain_text("--rehearse typed")


@scenario()
def a_drill_and_a_failing_store_are_shown(console: Console) -> None:
    lab = console.lab
    with target(lab, "checked", "checked"):
        page = console.open("#/recovery")
        drill = page.locator(".stat", has_text="Last drill")
        expect(drill).to_contain_text("Never")
        expect(page.locator(".stat", has_text="RPO")).to_contain_text(re.compile(r"\d m?s"))
        lab.cli("backup", "drill", "checked")
        expect(drill.locator("time")).to_be_visible(timeout=120_000)

        store = lab.site.folder / "checked"
        store.rename(lab.site.folder / "checked-away")
        store.write_text("a file in place of the directory")
        lab.put("checked/a", "1")
        expect(page.get_by_text("fails to archive").first).to_be_visible()
        expect(page.get_by_text("Failing", exact=True)).to_be_visible()


@scenario()
def an_archive_that_no_node_has_read_is_not_shown_as_empty(console: Console) -> None:
    def forget_contents(route: Route) -> None:
        reply = console.lab.call("GET", "/v1/backups")
        for backup in reply["backups"]:
            backup |= {"active": 1, "archived_revision": None, "full": None, "objects": None, "bytes": None}
        route.fulfill(json=reply)

    with target(console.lab, "unread", "unread"):
        wait_archived(console.lab, "unread")
        console.page.route("**/v1/backups", forget_contents)
        page = console.open("#/recovery")
        expect(page.get_by_role("slider")).to_be_visible()
        figures = page.locator(".archive-figures")
        expect(figures).to_contain_text(re.compile("Reading the archive.*Last full snapshotUnknown.*StoredUnknown"))
        page.unroute_all(behavior="wait")


def add_mirror(lab: Lab, name: str, source: Lab, prefix: str) -> None:
    declaration: dict[str, object] = {"source": list(source.urls.values()), "data": [{"from": "", "into": prefix}]}
    if lab.ca:
        for node in lab.urls:
            files = lab.site.folder / node / "sync-files"
            files.mkdir(exist_ok=True)
            (files / "ca.crt").write_bytes(lab.ca.read_bytes())
        declaration["cacert_file"] = "ca.crt"
    lab.call("PUT", f"/v1/syncs/{name}", declaration)


def add_unreachable_feed(lab: Lab, name: str, prefix: str) -> None:
    lab.call("PUT", f"/v1/syncs/{name}", {"sink": f"http://127.0.0.1:{lab.site.port()}/hook", "data": [{"from": prefix}]})


@scenario()
def a_follower_shows_the_lag_of_mirrors_and_feeds(console: Console) -> None:
    lab = console.lab
    with lab.other("source") as source, contextlib.ExitStack() as cleanup:
        for name in ("copy", "hook"):
            cleanup.callback(lab.settled, "DELETE", f"/v1/syncs/{name}")
        source.put("a", "1")
        add_mirror(lab, "copy", source, "<script>alert(1)</script>/")
        add_unreachable_feed(lab, "hook", "fed/")
        lab.put("fed/a", "1")

        page = console.open("#/recovery", node=lab.follower())
        mirror, feed = (page.locator("tbody tr", has_text=kind) for kind in ("Mirror of", "Feed to"))
        expect(mirror).to_contain_text(re.compile(r"<script>alert\(1\)</script>/.*Following.*Caught up"))
        expect(feed).to_contain_text(re.compile(r"Needs attention.*\d revision"))
        source.stop("source")
        expect(mirror).to_contain_text(re.compile("Needs attention.*Unknown.*Last contact"))


@scenario()
def a_mirror_is_not_shown_as_following_without_a_leader(console: Console) -> None:
    with console.lab.other("source") as source, console.lab.other("m1", "m2") as lab:
        source.put("a", "1")
        add_mirror(lab, "copy", source, "copy/")
        mirror = console.open("#/recovery", lab=lab, node="m1").locator("tbody tr", has_text="Mirror of")
        expect(mirror).to_contain_text("Following")
        lab.stop("m2")
        expect(mirror.locator(".badge")).to_have_text("Unknown")


@scenario(short=True)
def the_page_says_what_is_missing(console: Console) -> None:
    page = console.open("#/recovery")
    expect(page.get_by_text("quorate backup add")).to_be_visible()
    expect(page.get_by_text("No mirrors or feeds")).to_be_visible()
    page = console.open("#/recovery", token=console.lab.user("erin", "read:"))
    expect(page.get_by_text("For administrators only")).to_be_visible()


@seed
def example_archive(lab: Lab) -> None:
    add_target(lab, "offsite", "offsite", recipients=[generate_key(lab, "key.txt")])
    lab.put("config/maintenance", "off")


@view()
def archive(console: Console) -> None:
    expect(console.open("#/recovery").get_by_role("slider")).to_be_visible()


@view(member_down=False)
def restore_command(console: Console) -> None:
    end = now_ms() // 1000 * 1000
    pretend_a_week(console, "offsite", end)
    page = console.open("#/recovery")
    point_of(page).fill(written(end - 30 * HOUR_MS))
    expect(command_of(page, "3. Recover")).to_be_visible()


@view(member_down=False)
def mirrors_and_feeds(console: Console) -> None:
    source, lab = (console.cleanup.enter_context(console.lab.other(name)) for name in ("berlin", "dublin"))
    source.put("a", "1")
    add_mirror(lab, "shop", source, "berlin/")
    add_unreachable_feed(lab, "orders", "orders/")
    lab.put("orders/1", "paid")
    page = console.open("#/recovery", lab=lab)
    expect(page.get_by_text("Caught up")).to_be_visible()
    expect(page.get_by_text("Needs attention")).to_be_visible()
