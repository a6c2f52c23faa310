"""The Keys page: browsing, permissions and live changes."""

import re

from ..browser import Console, Route, expect
from ..keys_page import (
    button,
    edit,
    editor,
    open_key,
    put_all,
    row,
    save,
    value,
    wait_live,
)
from ..lab import PASSWORD, quoted, wait_until
from ..registry import first_view, scenario

first_view("Keys", "#/keys", '.tree-row[data-kind="folder"]')
first_view("Keys, a key in a large folder", "#/keys?key=flat/000000400", '.tree-row[aria-selected="true"]')

SCRIPT = "<script>alert(1)</script><img src=x onerror=alert(2)>"


@scenario(short=True)
def signs_in_and_finds_a_key(console: Console) -> None:
    console.lab.put("find/eu/Payments/limit", '{"max":12345678901234567890,"rate":1.10}')
    console.lab.put("find/us/orders", "other")
    page = console.open("#/keys", signed_in=False)
    page.get_by_label("User name").fill("root")
    page.get_by_label("Password", exact=True).fill(PASSWORD)
    button(page, "Sign in").click()
    page.get_by_label("Search keys").fill("u/payments")
    expect(page.locator(".search-status")).to_have_text("1 match")
    row(page, "find/eu/Payments/limit").click()
    expect(value(page).locator(".code-line")).to_have_text(["{", '"max": 12345678901234567890,', '"rate": 1.10', "}"])
    page.get_by_label("Search keys").fill("")
    expect(row(page, "limit")).to_have_attribute("aria-selected", "true")


@scenario()
def the_tree_works_by_keyboard(console: Console) -> None:
    put_all(console.lab, ["walk/a/1", "walk/a/2", "walk/b"])
    page = console.open("#/keys", token=console.lab.user("walker", "read:walk/"))
    expect(row(page, "a/")).to_be_visible()
    for key in ["/", "ArrowDown", "ArrowDown", "ArrowRight"]:
        page.keyboard.press(key)
    expect(row(page, "2")).to_be_visible()
    for key in ["ArrowRight", "ArrowDown", "Enter"]:
        page.keyboard.press(key)
    expect(page.get_by_role("heading", name="walk/a/2")).to_be_visible()
    expect(row(page, "2")).to_have_attribute("aria-selected", "true")
    page.keyboard.press("ArrowLeft")
    page.keyboard.press("ArrowLeft")
    expect(row(page, "a/")).to_have_attribute("aria-expanded", "false")


@scenario()
def a_large_folder_is_a_sliding_window(console: Console) -> None:
    put_all(console.lab, (f"large/{number:04}" for number in range(3000)))
    page = open_key(console, "large/1500", token=console.lab.user("pager", "read:large/"))
    tree, active = page.get_by_role("tree"), page.locator(".tree-row.active")
    expect(row(page, "1500")).to_be_in_viewport()
    for first_new in range(1680, 2700, 200):
        tree.press("End")
        expect(active).to_have_text("Show more")
        tree.press("Enter")
        expect(active).to_have_text(str(first_new))
    assert page.get_by_role("treeitem").count() < 60
    tree.press("Home")
    tree.press("ArrowDown")
    expect(active).to_have_text("Show earlier")
    tree.press("Enter")
    # The window of 1,000 entries ended at 2879.
    expect(active).to_have_text("1879")


@scenario(short=True)
def markup_in_keys_and_values_stays_text(console: Console) -> None:
    key = f"markup/{SCRIPT}"
    page = console.open("#/keys?prefix=markup/")
    wait_live(page)
    console.lab.put(key, f'{{"{SCRIPT}":1}}')
    console.lab.put(key, f"{SCRIPT}: {SCRIPT}")

    def check(selector: str) -> None:
        expect(page.locator(selector).first).to_contain_text(SCRIPT)
        expect(page.locator("main script, main img, dialog script, dialog img")).to_have_count(0)

    expect(page.locator(".feed li")).to_have_count(2)
    check(".feed a")
    page.locator(".feed a").first.click()
    check(".diff ins")
    check(".path-heading")
    page.get_by_role("link", name="Value").click()
    for name in ["Text", "JSON", "YAML"]:
        button(page, name).click()
        check(".code")
    page.get_by_label("Search keys").fill("<script>")
    check('[aria-label="Matching keys"] .tree-row')
    button(page, "Delete").click()
    check("dialog")


@scenario(short=True)
def a_reader_of_one_prefix_gets_a_tree_and_no_actions(console: Console) -> None:
    lab = console.lab
    lab.put("readers/team/a", "1")
    lab.put("readers/team/a", "2")
    lab.put("readers/other", "hidden")
    page = console.open("#/keys", token=lab.user("reader", "read:readers/team/"))
    row(page, "a").click()
    expect(value(page)).to_have_text("2")
    expect(page.get_by_text("Read-only")).to_be_visible()
    page.get_by_role("link", name="History").click()
    expect(page.locator(".diff del")).to_have_text("1")
    expect(page.get_by_role("button", name=re.compile("Edit|Delete|New key|Roll back"))).to_have_count(0)
    lab.put("readers/team/b", "3")
    expect(page.get_by_role("treeitem")).to_have_text(["readers/team/", "a", "b"])
    page.evaluate("() => location.hash = '#/keys?key=readers/other'")
    expect(page.get_by_text("No permission")).to_be_visible()


@scenario()
def permissions_on_keys_and_ranges_become_roots(console: Console) -> None:
    lab = console.lab
    put_all(lab, ["roots/a/1", "roots/b/1", "roots/one", "roots/p-1/x", "roots/z"])
    token = lab.user("roots", "read:roots/p-")
    ranges = [{"right": "read", "start": "roots/a", "end": "roots/c"}, {"right": "read", "key": "roots/one"}]
    rights = [{"right": "read", "prefix": "roots/p-"}, {"right": "write", "prefix": "roots/p-1/"}]
    lab.call("PUT", "/v1/auth/roles/roots", {"rights": rights, "ranges": ranges})
    page = console.open("#/keys", token=token)
    row(page, "roots/a … roots/c").click()
    row(page, "roots/b/1").click()
    expect(page.get_by_text("Read-only")).to_be_visible()
    for name in ["roots/one", "roots/p-…", "p-1/", "x"]:
        row(page, name).click()
    expect(page.get_by_role("heading", name="roots/p-1/x")).to_be_visible()
    edit(page, "mine")
    save(page)
    assert lab.get("roots/p-1/x") == b"mine"
    page.get_by_label("Search keys").fill("OOTS")
    expect(page.get_by_role("treeitem")).to_have_text(["roots/a/1", "roots/b/1", "roots/one", "roots/p-1/x"])
    page = console.open("#/keys", token=lab.user("only-writes", "write:roots/"))
    expect(page.get_by_text("No keys to show")).to_be_visible()


@scenario()
def a_mirror_is_read_only(console: Console) -> None:
    with console.lab.other("keys-source") as source, console.lab.other("keys-mirror") as mirror:
        source.put("shop/a", "1")
        trust = {"cacert_file": str(source.ca)} if source.site.tls else {}
        mirror.call("PUT", "/v1/syncs/shop", {"source": list(source.urls.values()), "data": [{"from": "shop/"}]} | trust)
        page = console.open("#/keys?key=shop/a", lab=mirror)
        expect(value(page)).to_have_text("1")
        expect(page.get_by_text("shop/ is a mirror of another cluster")).to_be_visible()
        expect(button(page, "Edit")).to_have_count(0)


@scenario(short=True)
def follows_changes_through_a_failover(console: Console) -> None:
    lab = console.lab
    leader, follower = lab.leader(), lab.follower()
    page = console.open("#/keys?prefix=failover/", node=follower)
    wait_live(page)

    def put(number: int) -> None:
        # The idempotency key makes a write with an unknown outcome safe to repeat.
        headers = {"Idempotency-Key": f"failover-{number}"}
        path = f"/v1/kv/failover/{number}"
        wait_until("a put succeeds", lambda: lab.request("PUT", path, "v", node=follower, headers=headers).status < 300)

    for number in range(8):
        if number == 4:
            lab.stop(leader)
        put(number)
    expect(page.locator(".feed li > .grow")).to_have_text([f"failover/{number}" for number in reversed(range(8))])
    expect(page.locator(".key-count")).to_contain_text("8 keys")
    expect(row(page, "7")).to_be_visible()
    wait_live(page)


@scenario()
def resumes_after_its_node_restarts(console: Console) -> None:
    lab = console.lab
    node = lab.follower()
    page = console.open("#/keys?prefix=restart/", node=node)
    wait_live(page)
    lab.stop(node)
    expect(page.locator(".watch-state")).to_have_text("Reconnecting…")
    lab.put("restart/a", "1")
    lab.put("restart/b", "1")
    lab.heal()
    expect(page.locator(".feed li > .grow")).to_have_text(["restart/b", "restart/a"])
    expect(row(page, "b")).to_be_visible()


@scenario()
def a_compacted_watch_shows_the_gap_and_lists_again(console: Console) -> None:
    with console.lab.other("keys-compacted") as lab:
        lab.put("old", "kept")
        page = console.open("#/keys", lab=lab)
        wait_live(page)
        lab.put("first", "1")
        expect(row(page, "first")).to_be_visible()

        def refuse(route: Route) -> None:
            route.abort()

        page.route("**/v1/watch*", refuse)
        lab.stop(lab.running[0])
        lab.heal()
        lab.put("missed", "1")
        lab.call("POST", "/v1/compact", {"revision": lab.put("missed", "2")})
        page.unroute("**/v1/watch*")
        expect(page.locator(".feed .gap")).to_contain_text("compacted")
        expect(row(page, "missed")).to_be_visible()
        # The version of `old` is from before the compacted revision, and can still be compared and restored.
        lab.put("old", "new")
        page = console.open("#/keys?key=old&tab=history", lab=lab)
        expect(page.locator(".diff del")).to_have_text("kept")
        button(page, "Roll back").click()
        button(page.get_by_role("dialog"), "Roll back").click()
        wait_until("the key is rolled back", lambda: lab.get("old") == b"kept")


@scenario()
def a_flood_of_changes_is_skipped_openly(console: Console) -> None:
    page = console.open("#/keys?prefix=flood/")
    wait_live(page)
    # With the page's clock stopped, all changes arrive within one second, however slow the machine is.
    page.evaluate("() => { const now = Date.now(); Date.now = () => now; }")
    put_all(console.lab, (f"flood/{number % 1000}" for number in range(12_000)))
    expect(page.locator(".feed .gap")).to_contain_text("Too many changes")
    expect(page.locator(".key-count")).to_contain_text("1,000 keys")
    assert page.locator(".feed li").count() <= 100
    console.lab.call("DELETE", f"/v1/kv?prefix={quoted('flood/')}")
    expect(page.locator(".key-count")).to_contain_text("0 keys at")


@scenario()
def a_draft_survives_a_change_of_permissions(console: Console) -> None:
    lab = console.lab
    lab.put("drafts/a", "stored")
    page = open_key(console, "drafts/a", token=lab.user("drafter", "read:drafts/", "write:drafts/"))
    edit(page, "unsaved")
    lab.call("PUT", "/v1/auth/roles/drafter", {"rights": [{"right": "read", "prefix": "drafts/"}]})
    page.evaluate("async () => (await import('./lib/session.js')).refreshSession()")
    button(page, "Save").click()
    expect(page.locator(".editor .notice")).to_contain_text("permission")
    expect(editor(page)).to_have_value("unsaved")
    row(page, "drafts/").click()
    button(page.get_by_role("dialog"), "Cancel").click()
    expect(editor(page)).to_have_value("unsaved")


@scenario()
def a_hidden_tab_frees_its_connection_and_misses_nothing(console: Console) -> None:
    page = console.open("#/keys?prefix=hidden/")
    wait_live(page)
    set_hidden = """(value) => {
        Object.defineProperty(document, "hidden", { value, configurable: true });
        document.dispatchEvent(new Event("visibilitychange"));
    }"""
    with page.expect_event("requestfailed", lambda request: "/v1/watch" in request.url):
        page.evaluate(set_hidden, True)
    console.lab.put("hidden/a", "1")
    console.lab.put("hidden/b", "1")
    page.evaluate(set_hidden, False)
    expect(page.locator(".feed li > .grow")).to_have_text(["hidden/b", "hidden/a"])
