"""Past changes and their undo: the "What changed?" tab, a folder's history, and the marks on the recovery timeline."""

import datetime

from ..browser import Console, Locator, Page, Route, expect
from ..lab import Lab, quoted, wait_until
from ..registry import scenario, seed, view
from .recovery import command_of, now_ms, point_of, run_shown, target, wait_archived


def fill(lab: Lab, prefix: str, keys: int) -> None:
    puts = [{"put": {"key": f"{prefix}{number:04}", "value": "wanted"}} for number in range(keys)]
    for start in range(0, keys, 1000):
        lab.call("POST", "/v1/txn", {"success": puts[start : start + 1000]})


def delete(lab: Lab, prefix: str) -> int:
    return int(lab.call("DELETE", f"/v1/kv?prefix={quoted(prefix)}")["revision"])


def rows(page: Page, name: str) -> Locator:
    return page.get_by_role("list", name=name, exact=True).get_by_role("listitem")


def open_undo(page: Page, name: str) -> Locator:
    rows(page, name).first.get_by_role("button", name="Undo").click()
    return page.get_by_role("dialog")


def transfer(lab: Lab, prefix: str, **balances: int) -> None:
    puts = [{"put": {"key": prefix + name, "value": str(balance)}} for name, balance in balances.items()]
    lab.call("POST", "/v1/txn", {"success": puts})


def allow_partial(dialog: Locator) -> None:
    dialog.get_by_label("All or nothing").click()
    expect(dialog).to_contain_text("the others are written")


@scenario(short=True)
def undoing_a_burst_of_deletes_keeps_all_other_changes(console: Console) -> None:
    lab = console.lab
    fill(lab, "burst/config/", 15)
    transfer(lab, "burst/", balance=100, job=1)
    for number in range(15):
        delete(lab, f"burst/config/{number:04}")
        if number == 7:
            delete(lab, "burst/job")
            transfer(lab, "burst/", balance=70, **{"config/0014": 5})
    fill(lab, "burst/newer/", 11)
    dialog = open_undo(console.open("#/recovery/changes?prefix=burst/"), "Mass deletes")
    expect(dialog.locator("h3")).to_contain_text(["Create 16 keys"])
    dialog.get_by_text("burst/config/0014").click()
    expect(dialog.locator("ins")).to_have_text("5")
    dialog.get_by_label("Only keys under").fill("burst/config/")
    expect(dialog.get_by_role("button", name="Put back 16 keys")).to_be_disabled()
    dialog.get_by_role("button", name="Preview again").click()
    dialog.get_by_role("button", name="Put back 15 keys").click()
    expect(dialog).to_be_hidden()
    values = [lab.get(f"burst/{name}") for name in ("config/0000", "config/0014", "balance", "newer/0010", "job")]
    assert values == [b"wanted", b"5", b"70", b"wanted", None], values


@scenario()
def a_change_is_reverted_whole_or_not_at_all(console: Console) -> None:
    lab = console.lab
    transfer(lab, "ledger/", a=100, b=100, c=100)
    transfer(lab, "ledger/", a=50, b=150)
    expect(open_undo(console.open("#/recovery/changes?prefix=ledger/a"), "Revisions")).to_contain_text("also changed other")
    dialog = open_undo(console.open("#/recovery/changes?prefix=ledger/"), "Revisions")
    confirm = dialog.get_by_role("button", name="Put back")
    expect(confirm).to_have_text("Put back 2 keys")
    expect(dialog).not_to_contain_text("also changed other")
    transfer(lab, "ledger/", b=140, c=110)
    confirm.click()
    expect(dialog).to_contain_text("Nothing was written")
    assert lab.get("ledger/a") == b"50"
    dialog.get_by_role("button", name="Preview again").click()
    expect(dialog).to_contain_text("1 key of this change cannot")
    expect(confirm).to_have_count(0)
    transfer(lab, "ledger/", b=150, c=90, d=10)
    dialog.get_by_role("button", name="Preview again").click()
    confirm.click()
    expect(dialog).to_be_hidden()
    assert [lab.get(f"ledger/{name}") for name in "abcd"] == [b"100", b"100", b"90", b"10"]


@scenario()
def a_rewind_leaves_keys_on_live_leases_alone(console: Console) -> None:
    lab = console.lab
    lease = lab.call("POST", "/v1/leases", {"ttl_seconds": 600})["id"]
    fill(lab, "service/", 12)
    lab.call("PUT", f"/v1/kv/service/member?lease={lease}", {})
    delete(lab, "service/")
    lab.call("PUT", f"/v1/kv/service/leader?lease={lease}", {})
    dialog = open_undo(console.open("#/recovery/changes?prefix=service/"), "Mass deletes")
    dialog.get_by_role("button", name="All since").click()
    expect(dialog.locator("h3")).to_contain_text(["Create 12 keys", "1 key on a live lease", "1 key removed from a live"])
    dialog.get_by_label("Attach keys").click()
    dialog.get_by_role("button", name="Put back 13 keys").click()
    expect(dialog).to_be_hidden()
    assert [item["lease"] for item in lab.call("GET", "/v1/kv?prefix=service/")["items"]] == [0] * 12 + [lease] * 2
    lab.call("DELETE", f"/v1/leases/{lease}")


@scenario()
def an_undo_too_large_for_one_transaction_needs_consent(console: Console) -> None:
    lab = console.lab
    for name in "abc":
        lab.put(f"large-undo/{name}", b"x" * (3 << 20))
    delete(lab, "large-undo/")
    dialog = open_undo(console.open("#/recovery/changes?prefix=large-undo/"), "Revisions")
    expect(dialog).to_contain_text("Too large for one transaction")
    expect(dialog.get_by_role("button", name="Put back")).to_have_count(0)
    allow_partial(dialog)
    expect(dialog.get_by_role("button", name="Put back 3 keys")).to_be_enabled()


@scenario()
def recovery_times_are_in_utc_and_other_times_name_their_zone(console: Console) -> None:
    lab = console.lab
    fill(lab, "zoned/", 12)
    delete(lab, "zoned/")
    seconds = lab.call("GET", "/v1/changes?prefix=zoned/")["events"][0]["time_min_unix_ms"] // 1000
    utc = datetime.datetime.fromtimestamp(seconds, datetime.UTC)
    local = utc + datetime.timedelta(hours=5, minutes=30)
    expect(rows(console.open("#/keys?prefix=zoned/"), "Past revisions").first).to_contain_text(f"{local:%F %T} +05:30")
    expect(rows(console.open("#/recovery"), "Mass deletes").first).to_contain_text(f"{utc:%F %T} UTC")
    page = console.open(f"#/recovery/changes?prefix=zoned/&to={utc + datetime.timedelta(minutes=2):%FT%T}")
    expect(rows(page, "Mass deletes")).to_contain_text(f"{utc:%F %T} UTC")


@scenario(short=True)
def a_deleted_prefix_is_found_and_put_back_except_for_later_changes(console: Console) -> None:
    lab, prefix = console.lab, "secrets/undo/"
    fill(lab, prefix, 30)
    lab.put(prefix.encode() + b"\xff", b"\x00\xfe")
    revision = delete(lab, prefix)
    lab.put(f"{prefix}0000", "broken")
    lab.put(f"{prefix}extra", "unwanted")
    wait_until("the delete is audited", lambda: lab.call("GET", f"/v1/audit/writers?revisions={revision}")["writers"])
    page = console.open(f"#/keys?prefix={prefix}", node=lab.running[-1])
    expect(rows(page, "Past revisions").nth(2)).to_contain_text("31 deleted")
    page.get_by_role("link", name="What changed?").click()
    expect(page.locator(".change-totals")).to_contain_text("33 puts31 deletes")
    expect(rows(page, "Mass deletes")).to_contain_text("by root")
    page.get_by_role("button", name="Show more").click()
    expect(rows(page, "Deleted keys")).to_have_count(31)

    dialog = open_undo(page, "Mass deletes")
    expect(dialog.locator("h3")).to_contain_text(["Create 30 keys", "Skip 1 key created again"])
    dialog.get_by_role("button", name="All since").click()
    allow_partial(dialog)
    expect(dialog.locator("h3")).to_contain_text(["Delete 1 key", "Change 1 key", "Create 30 keys"])
    dialog.get_by_text(f"{prefix}0000").click()
    expect(dialog.locator("del, ins")).to_have_text(["broken", "wanted"])
    dialog.get_by_role("button", name="List every key").click()
    expect(dialog.get_by_text(f"{prefix}0029")).to_be_attached()
    lab.put(f"{prefix}0001", "later")
    dialog.get_by_role("button", name="Put back 32 keys").click()
    expect(dialog.locator("h3")).to_have_text(["Skip 1 key changed after the preview"])
    values = [lab.get(prefix.encode() + name) for name in (b"0000", b"0001", b"extra", b"\xff")]
    assert values == [b"wanted", b"later", None, b"\x00\xfe"], values


@scenario()
def an_undo_continues_after_a_lost_response(console: Console) -> None:
    lab = console.lab
    fill(lab, "lost/", 1100)
    delete(lab, "lost/0")
    delete(lab, "lost/")
    page = console.open("#/keys?prefix=lost/")
    dialog = open_undo(page, "Past revisions")
    allow_partial(dialog)
    expect(dialog).to_contain_text("several transactions")

    def lose(route: Route) -> None:
        lab.call("POST", route.request.url.removeprefix(console.origin))
        route.abort()

    page.route(lambda url: "/v1/undo" in url, lose, times=1)
    dialog.get_by_role("button", name="Put back 1,100 keys").click()
    expect(dialog).to_contain_text("Outcome unknown")
    dialog.get_by_role("button", name="Continue").click()
    expect(page.get_by_text("1,100 keys put back")).to_be_visible()
    assert [item["version"] for item in lab.call("GET", "/v1/kv?prefix=lost/&limit=2000")["items"]] == [1] * 1100


@scenario()
def a_reader_sees_only_readable_changes_without_users_or_undo(console: Console) -> None:
    lab = console.lab
    fill(lab, "secrets/part/open/", 12)
    fill(lab, "secrets/part/shut/", 5)
    delete(lab, "secrets/part/")
    page = console.open("#/recovery/changes", token=lab.user("undo-reader", "read:secrets/part/open/"))
    expect(rows(page, "Mass deletes")).to_contain_text("12 deleted")
    expect(rows(page, "Deleted keys")).to_have_count(12)
    for hidden in ("shut", "by root", "Undo"):
        expect(page.get_by_role("main")).not_to_contain_text(hidden)
    page.get_by_label("From", exact=True).fill(rows(page, "Mass deletes").locator("span[title]").inner_text())
    page.get_by_role("button", name="Show changes").click()
    page.wait_for_url(lambda url: "from=" in url)
    page.reload()
    expect(rows(page, "Deleted keys")).to_have_count(12)
    page.get_by_label("From", exact=True).fill("")
    for text, result in (("soon", "is not a moment"), ("1d", "0 puts0 deletes")):
        page.get_by_label("To", exact=True).fill(text)
        page.get_by_role("button", name="Show changes").click()
        expect(page.get_by_role("main")).to_contain_text(result)


@scenario()
def a_key_whose_lease_has_ended_is_put_back_with_a_chosen_ttl(console: Console) -> None:
    lab = console.lab
    lab.call("PUT", "/v1/kv/ended/a?ttl=1h", {})
    delete(lab, "ended/")
    dialog = open_undo(console.open("#/recovery/changes?prefix=ended/"), "Deleted keys")
    expect(dialog).to_contain_text("Nothing to put back")
    dialog.get_by_label("TTL").fill("5m")
    dialog.get_by_role("button", name="Preview again").click()
    dialog.get_by_role("button", name="Put back 1 key").click()
    expect(dialog).to_be_hidden()
    lease = lab.call("GET", "/v1/kv?prefix=ended/")["items"][0]["lease"]
    assert lab.call("GET", f"/v1/leases/{lease}")["ttl_seconds"] == 300


@scenario()
def the_timeline_marks_a_mass_delete_and_a_compacted_one_needs_the_archive(console: Console) -> None:
    lab = console.lab
    with target(lab, "marks", "marks"):
        fill(lab, "marked/", 40)
        revision, moment = delete(lab, "marked/"), now_ms()
        lab.put("after-the-mark", "")
        wait_archived(lab, "marks", moment)
        page = console.open("#/recovery")
        page.get_by_role("button", name="40 keys deleted under marked/").click()
        expect(point_of(page)).to_have_value(str(revision - 1))
        confirm = open_undo(page, "The next change").get_by_role("button", name="Put back 40 keys")
        expect(confirm).to_be_visible()
        lab.call("POST", "/v1/compact", {"revision": revision})
        confirm.click()
        page.get_by_role("link", name="Get the restore command").click()
        expect(command_of(page, "2. Restore")).to_contain_text("--prefix marked/")
        lab.put("marked/0000", "newer")
        run_shown(console, "2. Restore", "--yes")
        assert lab.get("marked/0039") == b"wanted"
        assert lab.get("marked/0000") == b"newer"


@seed
def accident(lab: Lab) -> None:
    fill(lab, "secrets/shop/", 240)
    delete(lab, "secrets/shop/")
    lab.put("secrets/shop/0000", "broken")
    lab.put("secrets/shop/new", "")
    transfer(lab, "accounts/", a=100, b=100, c=100)
    transfer(lab, "accounts/", a=50, b=150)
    transfer(lab, "accounts/", b=140, c=110)


@view(member_down=False)
def what_changed(console: Console) -> None:
    expect(rows(console.open("#/recovery/changes?prefix=secrets/"), "Mass deletes").first).to_contain_text("by root")


@view(member_down=False)
def preview(console: Console) -> None:
    dialog = open_undo(console.open("#/recovery/changes?prefix=secrets/shop/"), "Mass deletes")
    dialog.get_by_text("secrets/shop/0000").click()
    expect(dialog.locator("ins")).to_be_visible()


@view(member_down=False)
def conflict(console: Console) -> None:
    page = console.open("#/recovery/changes?prefix=accounts/")
    rows(page, "Revisions").nth(1).get_by_role("button", name="Undo").click()
    expect(page.get_by_role("dialog")).to_contain_text("cannot be put back")


@view(member_down=False)
def folder_history(console: Console) -> None:
    expect(rows(console.open("#/keys?prefix=secrets/shop/"), "Past revisions")).to_have_count(4)


@view(member_down=False)
def timeline_mark(console: Console) -> None:
    console.open("#/recovery").get_by_role("button", name="240 keys deleted").first.click()
