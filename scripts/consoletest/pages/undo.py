"""Past changes and their undo: the "What changed?" tab, a folder's history, and the marks on the recovery timeline."""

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
        run_shown(console, "2. Restore", "--yes")
        assert lab.get("marked/0039") == b"wanted"


@seed
def accident(lab: Lab) -> None:
    fill(lab, "secrets/shop/", 240)
    delete(lab, "secrets/shop/")
    lab.put("secrets/shop/0000", "broken")
    lab.put("secrets/shop/new", "")


@view(member_down=False)
def what_changed(console: Console) -> None:
    expect(rows(console.open("#/recovery/changes?prefix=secrets/"), "Mass deletes").first).to_contain_text("by root")


@view(member_down=False)
def preview(console: Console) -> None:
    dialog = open_undo(console.open("#/recovery/changes?prefix=secrets/shop/"), "Mass deletes")
    dialog.get_by_text("secrets/shop/0000").click()
    expect(dialog.locator("ins")).to_be_visible()


@view(member_down=False)
def folder_history(console: Console) -> None:
    expect(rows(console.open("#/keys?prefix=secrets/shop/"), "Past revisions")).to_have_count(4)


@view(member_down=False)
def timeline_mark(console: Console) -> None:
    console.open("#/recovery").get_by_role("button", name="240 keys deleted").first.click()
