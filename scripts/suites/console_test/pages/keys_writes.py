"""The Keys page: edits, conflicts, rollback and deletes, and the bytes that they must not change."""

import json
import re

from ..browser import Console, Route, expect
from ..keys_page import (
    ABOUT_AN_HOUR,
    button,
    count,
    edit,
    editor,
    encoded,
    open_key,
    put_all,
    row,
    save,
    value,
)
from ..lab import wait_until
from ..registry import scenario

# On a loaded machine, a debug build takes many seconds to encode 4 MiB as JSON.
LARGE_VALUE_MS = 120_000


@scenario(short=True)
def an_edit_runs_into_a_conflict_and_is_merged(console: Console) -> None:
    lab = console.lab
    lab.put("conflict/a", "one\ntwo\nthree\n")
    page = open_key(console, "conflict/a")
    edit(page, "one\ntwo\nmine\n")
    lab.put("conflict/a", "theirs\ntwo\nthree\n")
    button(page, "Save").click()
    expect(page.locator(".comparison ins")).to_have_text(["theirs", "mine"])
    expect(editor(page)).to_have_value("one\ntwo\nmine\n")
    assert lab.get("conflict/a") == b"theirs\ntwo\nthree\n"
    button(page, "Base").click()
    expect(value(page).locator(".code-line")).to_have_text(["one", "two", "three"])
    button(page, "Merge both changes").click()
    expect(editor(page)).to_have_value("theirs\ntwo\nmine\n")

    # Neither a merged draft nor an overwrite replaces a version that the user has not seen.
    revision = lab.put("conflict/a", "theirs\ntwo\nagain\n")
    button(page, "Save").click()
    expect(page.locator(".conflict")).to_contain_text(f"changed in revision {revision},")
    button(page, "Merge both changes").click()
    expect(page.get_by_text("Not merged")).to_be_visible()
    lab.call("DELETE", "/v1/kv/conflict/a")
    button(page, "Overwrite theirs").click()
    expect(page.locator(".conflict")).to_contain_text("was deleted")
    assert lab.get("conflict/a") is None
    save(page, "Create the key again")
    assert lab.get("conflict/a") == b"theirs\ntwo\nmine\n"


@scenario(short=True)
def compares_revisions_and_rolls_back(console: Console) -> None:
    lab = console.lab
    first, second, _ = (lab.put("rollback/a", text) for text in ["good", "worse", "bad"])
    page = open_key(console, "rollback/a", "&tab=history")
    changed = page.locator("main .diff :is(del, ins)")
    expect(changed).to_have_text(["worse", "bad"])
    page.get_by_label(f"Compare from revision {first}", exact=True).check()
    expect(changed).to_have_text(["good", "bad"])
    page.get_by_label(f"Compare to revision {second}", exact=True).check()
    expect(changed).to_have_text(["good", "worse"])
    button(page, "Roll back").last.click()
    dialog = page.get_by_role("dialog")
    expect(dialog.locator("del, ins")).to_have_text(["bad", "good"])
    lab.put("rollback/a", "newer")
    button(dialog, "Roll back").click()
    expect(dialog.locator("del, ins")).to_have_text(["newer", "good"])
    assert lab.get("rollback/a") == b"newer"
    button(dialog, "Roll back").click()
    expect(page.locator(".versions tbody tr")).to_have_count(5)
    assert lab.get("rollback/a") == b"good"


@scenario()
def pages_through_a_long_history(console: Console) -> None:
    for number in range(60):
        console.lab.put("long-history", str(number))
    page = open_key(console, "long-history", "&tab=history")
    expect(page.locator(".versions tbody tr")).to_have_count(50)
    button(page, "Older").click()
    expect(page.locator(".versions tbody tr")).to_have_count(10)
    expect(page.locator(".diff :is(del, ins)")).to_have_text(["8", "9"])


@scenario(short=True)
def deletes_no_more_of_a_subtree_than_it_showed(console: Console) -> None:
    lab = console.lab
    put_all(lab, ["prune/a+b/1", "prune/a+b/2/3", "prune/a b/1", "prune/a+bc"])
    page = console.open("#/keys?prefix=prune/")
    row(page, "a+b/").click()
    expect(page.get_by_role("heading", name="prune/a+b/")).to_be_visible()
    button(page, "Delete prefix").click()
    dialog = page.get_by_role("dialog")
    expect(dialog).to_contain_text("2 keys under prune/a+b/")
    lab.put("prune/a+b/new", "v")
    button(dialog, "Delete keys").click()
    expect(dialog).to_contain_text("3 keys under prune/a+b/")
    assert count(lab, "prune/") == 5
    button(dialog, "Delete keys").click()
    expect(page.locator(".toast")).to_contain_text("3 keys deleted")
    expect(row(page, "a+b/")).to_have_count(0)
    assert [item["key"] for item in lab.call("GET", "/v1/kv?prefix=prune/")["items"]] == ["prune/a b/1", "prune/a+bc"]


@scenario()
def deletes_a_large_subtree_in_parts(console: Console) -> None:
    with console.lab.other("keys-parts") as lab:
        put_all(lab, ["bulk", "bulk0", *(f"bulk/{number:05}" for number in range(40_001))])
        page = console.open("#/keys?prefix=bulk/", lab=lab)
        button(page, "Delete prefix").click()
        dialog = page.get_by_role("dialog")
        button(dialog, "Delete keys").click()
        expect(dialog).to_contain_text("Type the number of keys")
        lab.put("bulk/25000-new", "v")
        dialog.get_by_role("textbox").fill("40001")
        button(dialog, "Delete keys").click()
        expect(dialog).to_contain_text("19,998 keys deleted so far")
        dialog.get_by_role("textbox").fill(str(count(lab, "bulk/")))
        button(dialog, "Delete keys").click()
        expect(page.locator(".toast")).to_contain_text("40,002 keys deleted")
        assert count(lab, "") == 2


# Each key, and how the console writes it.
ODD_KEYS = {
    b".": ".",
    b"..": "..",
    b"/odd//a/../b/.": "/odd//a/../b/.",
    b"odd/%2F 100%?a=b&c+d#e/": "odd/%2F 100%?a=b&c+d#e/",
    b"odd/\xff\x00/\\x41\xc3\xa9\xe2\x80\xae ": r"odd/\xff\x00/\\x41é\xe2\x80\xae\x20",
}


@scenario(short=True)
def odd_keys_are_created_edited_and_deleted(console: Console) -> None:
    def stored(key: bytes) -> list[str]:
        reply = console.lab.call("POST", "/v1/txn", {"success": [{"get": {"key_base64": encoded(key)}}]})
        return [item["value"] for item in reply["responses"][0]["get"]["items"]]

    page = console.open("#/keys")
    for key, shown in ODD_KEYS.items():
        button(page, "New key").click()
        page.get_by_label("Key", exact=True).fill(shown)
        editor(page).fill("created")
        save(page)
        expect(page.locator(".path-heading h2")).to_have_text(shown)
        expect(page.locator('.tree-row[data-kind="key"][aria-selected="true"]')).to_have_attribute("title", shown)
        assert stored(key) == ["created"], key
        edit(page, "edited")
        save(page)
        assert stored(key) == ["edited"], key
        button(page, "Delete").click()
        button(page, "Delete key").click()
        expect(page.get_by_text("This key does not exist")).to_be_visible()
        assert stored(key) == [], key


# A stored value, what the editor shows, and the value after a "Z" (5a) is typed at its end.
ODD_VALUES = [
    (b"\xef\xbb\xbfa\r\nb\r\n", "a\nb\n", "Z"),
    (b"a\r\nb\nc\r", "a\\x0d\nb\nc\\x0d", "Z"),
    (b"caf\xe9 \\x41\n", "caf\\xe9 \\\\x41\n", "Z"),
    (b"\x00\xff\r", "00 ff 0d", " 5a"),
    (b'{"n":1e400,"n":-0.0} ', '{"n":1e400,"n":-0.0} ', "Z"),
]


@scenario(short=True)
def an_edit_keeps_the_other_bytes_and_the_lease(console: Console) -> None:
    lab = console.lab
    # The lease is root's, so the user could not attach a key to it again.
    lease = lab.call("POST", "/v1/leases", {"ttl_seconds": 3600})["id"]
    for number, (stored, _, _) in enumerate(ODD_VALUES):
        lab.put(f"bytes/{number}", stored, f"lease={lease}" if number % 2 == 0 else "")
    page = console.open("#/keys", token=lab.user("byte-editor", "read:bytes/", "write:bytes/"))
    for number, (stored, shown, typed) in enumerate(ODD_VALUES):
        row(page, str(number)).click()
        expect(page.get_by_role("heading", name=f"bytes/{number}")).to_be_visible()
        button(page, "Edit").click()
        expect(editor(page)).to_have_value(shown)
        editor(page).fill(shown + typed)
        if stored.startswith(b"{"):
            button(page, "Save").click()
        save(page, "Save anyway" if stored.startswith(b"{") else "Save")
        assert lab.get(f"bytes/{number}") == stored + b"Z", stored
    assert lab.call("GET", f"/v1/leases/{lease}")["keys"] == ["bytes/0", "bytes/2", "bytes/4"]


@scenario()
def the_largest_value_is_shown_compared_and_edited_in_parts(console: Console) -> None:
    stored = json.dumps([{"id": number, "name": f"é{number}"} for number in range(120_000)], ensure_ascii=False).encode()
    stored = stored.ljust(4 * 1024 * 1024)
    console.lab.put("largest", stored)
    page = open_key(console, "largest")
    expect(value(page)).to_contain_text('"name": "é0"', timeout=LARGE_VALUE_MS)
    assert page.locator("main *").count() < 10_000
    button(page, "Edit").click()
    button(page, "Next").click()
    text = editor(page).input_value()
    (name, *_) = re.findall(r'"é\d+"', text)
    editor(page).fill(text.replace(name, name.replace("é", "ü")))
    button(page, "Save").click()
    expect(editor(page)).to_have_count(0, timeout=LARGE_VALUE_MS)
    assert console.lab.get("largest") == stored.replace(name.encode(), name.replace("é", "ü").encode())
    page.get_by_role("link", name="History").click()
    word = name.strip('"')
    expect(page.locator(".diff mark")).to_have_text([word, word.replace("é", "ü")], timeout=LARGE_VALUE_MS)
    console.lab.call("DELETE", "/v1/kv/largest")


@scenario(short=True)
def a_lost_response_is_an_unknown_outcome(console: Console) -> None:
    lab = console.lab
    lab.put("unknown/a", "old")
    page = open_key(console, "unknown/a")
    edit(page, "new")

    def lose_response(route: Route) -> None:
        # An idempotency key belongs to the path as it was spelled.
        path = route.request.url.removeprefix(console.origin)
        headers = {name: route.request.headers[name] for name in ["if-match", "idempotency-key"]}
        lab.call("PUT", path, route.request.post_data_buffer, headers=headers)
        route.abort()

    page.route("**/v1/kv/unknown*", lose_response)
    button(page, "Save").click()
    expect(page.locator(".editor")).to_contain_text("Outcome unknown")
    expect(page.locator('main .notice[data-tone="bad"]')).to_have_count(0)
    expect(editor(page)).to_have_value("new")
    page.unroute("**/v1/kv/unknown*")
    save(page)
    assert lab.call("GET", "/v1/kv?prefix=unknown/a")["items"][0]["version"] == 2


@scenario()
def a_full_quota_is_explained_and_keeps_the_draft(console: Console) -> None:
    lab = console.lab
    lab.put("quota/a", "small")
    wait_until("the quota is enforced", lambda: lab.call("PUT", "/v1/quotas/quota/", {"limit_bytes": 20})["used_bytes"])
    page = open_key(console, "quota/a")
    edit(page, "x" * 100)
    button(page, "Save").click()
    expect(page.locator(".editor .notice")).to_contain_text(re.compile("Not saved: a quota.*quota/.*raise a quota"))
    expect(editor(page)).to_have_value("x" * 100)
    lab.call("DELETE", "/v1/quotas/quota/")
    save(page)


@scenario()
def a_new_key_does_not_replace_an_existing_one(console: Console) -> None:
    console.lab.put("taken/a", "theirs")
    page = console.open("#/keys?new=taken/a")
    editor(page).fill("mine")
    button(page, "Save").click()
    expect(page.locator(".conflict")).to_contain_text("already exists")
    page.get_by_label("Key", exact=True).fill("taken/b")
    page.get_by_label("Expires after").fill("1h")
    save(page)
    expect(page.locator(".key-facts .countdown")).to_have_text(ABOUT_AN_HOUR)
    assert (console.lab.get("taken/a"), console.lab.get("taken/b")) == (b"theirs", b"mine")


@scenario()
def a_binary_value_is_uploaded_and_downloaded(console: Console) -> None:
    content, file = bytes(range(256)), console.lab.site.folder / "upload.bin"
    file.write_bytes(content)
    page = console.open("#/keys?new=files/a.bin")
    with page.expect_file_chooser() as chooser:
        button(page, "Load a file").click()
    chooser.value.set_files(file)
    expect(editor(page)).to_have_value(re.compile("^00 01"))
    button(page, "Text").click()
    expect(page.locator(".pane-problem")).to_contain_text("Plain text would change this value")
    digits = editor(page).input_value()
    editor(page).fill(f"{digits} f")
    button(page, "Save").click()
    expect(page.get_by_text("Correct the value first")).to_be_visible()
    editor(page).fill(digits)
    save(page)
    assert console.lab.get("files/a.bin") == content
    with page.expect_download() as download:
        button(page, "Download").click()
    assert download.value.path().read_bytes() == content


@scenario()
def a_subtree_delete_that_is_not_off_site_reports_what_is_left(console: Console) -> None:
    put_all(console.lab, ["late/a", "late/b"])
    page = console.open("#/keys?prefix=late/")

    def archive_is_late(route: Route) -> None:
        console.lab.call("POST", "/v1/txn", route.request.post_data_buffer)
        problem = {"code": "not_offsite", "outcome": "applied", "detail": "the archive is late"}
        route.fulfill(status=504, content_type="application/problem+json", body=json.dumps(problem))

    page.route("**/v1/txn", archive_is_late)
    button(page, "Delete prefix").click()
    button(page, "Delete keys").click()
    expect(page.locator(".toast")).to_have_text(re.compile("Committed, but not archived.*now has 0 keys"))
