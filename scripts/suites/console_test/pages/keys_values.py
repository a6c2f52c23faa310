"""The Keys page: Kubernetes values, the editor's highlighting and syntax check, and the contents of a folder."""

import json

from ..browser import DESKTOP, PHONE, Console, Locator, Page, Route, expect
from ..keys_page import button, edit, editor, open_key, put_all, save, value, wait_live
from ..kubernetes_values import ENCRYPTED, deployment, field, message, stored
from ..registry import scenario

IS_ALIGNED = """(area) => ["scrollHeight", "scrollTop", "scrollLeft", "clientWidth"]
    .every((name) => area[name] === area.previousSibling[name])"""


def contents(page: Page) -> Locator:
    return page.get_by_role("list", name="Contents").get_by_role("link")


def expect_warning(page: Page, text: str) -> None:
    button(page, "Save").click()
    expect(page.get_by_role("dialog")).to_contain_text(text)
    button(page.get_by_role("dialog"), "Cancel").click()
    expect(editor(page)).to_be_editable()


@scenario(short=True)
def a_kubernetes_object_is_shown_and_compared_as_fields(console: Console) -> None:
    console.lab.put("objects/web", deployment(3, "web:1.0"))
    console.lab.put("objects/web", deployment(0, "web:1.1"))
    page = open_key(console, "objects/web")
    expect(page.locator(".object-summary dd")).to_contain_text(["Deployment apps/v1", "web", "shop", "app=web"])
    expect(value(page)).to_contain_text("creationTimestamp: 2023-11-14T22:13:20Z")
    expect(value(page)).to_contain_text("4: 1: RollingUpdate")
    button(page, "Hex").click()
    expect(value(page)).to_contain_text("6b 38 73 00")
    page.get_by_role("link", name="History").click()
    expect(page.locator(".diff del")).to_have_text(["replicas: 3", "image: web:1.0"])
    expect(page.locator(".diff ins")).to_have_text(["replicas: 0", "image: web:1.1"])


@scenario()
def a_custom_resource_and_an_encrypted_value_say_what_they_are(console: Console) -> None:
    lab, key = console.lab, "objects/custom"
    metadata = {"name": "<b>tls</b>", "labels": {"team": "a"}}
    lab.put(key, json.dumps({"apiVersion": "example.com/v1", "kind": "Issuer", "metadata": metadata}))
    page = open_key(console, key)
    expect(page.locator(".object-summary dd")).to_have_text(["Issuer example.com/v1", "<b>tls</b>", "team=a"])
    lab.put(key, b"k8s:enc:kms:v2:vault:\n\xff")
    expect(page.locator(".object-summary")).to_contain_text("encrypted this value (kms v2, plugin vault)")
    lab.put(key, ENCRYPTED + b"\0\1")
    lab.put(key, ENCRYPTED + b"\0\2")
    page.get_by_role("link", name="History").click()
    expect(page.locator(".diff ins")).to_have_text("Encrypted (aescbc v1, key key1), 25 bytes, different ciphertext")


@scenario()
def unusual_and_malformed_objects_are_decoded_within_limits(console: Console) -> None:
    lab, key = console.lab, "objects/odd"
    lab.put(key, stored("v1", "Unlisted", field(2, message("hi", -1, 2**53 + 1, "a\nb\n", b"\xff\0"))))
    page = open_key(console, key)
    expect(value(page)).to_contain_text("1: hi 2: -1 3: 9007199254740993 4: | a b 5: | # hex ff00")
    deep = b""
    for _ in range(10_000):
        deep = field(2, deep)
    for kind, fields in [("Deep", deep), ("Wide", field(2, field(1, 1) * 110_000)), ("Cut", b"\x12\xff\xff\xff\x7f")]:
        lab.put(key, stored("v1", kind, fields))
        expect(page.locator(".object-summary")).to_contain_text(kind)
        expect(page.locator(".pane-notes")).to_contain_text("Partly decoded")
        assert page.locator("main *").count() < 10_000
    lab.put(key, deployment(1, "web")[:40])
    expect(page.locator(".object-summary")).to_contain_text("truncated or corrupt")
    # The tree hides an empty string, but the diff must not hide the change.
    lab.put(key, stored("v1", "Secret", b""))
    lab.put(key, stored("v1", "Secret", field(3, "")))
    page.get_by_role("link", name="History").click()
    expect(page.get_by_text("16 bytes per line")).to_be_visible()


@scenario(short=True)
def the_editor_highlights_and_warns_before_it_saves_broken_text(console: Console) -> None:
    for valid, broken, warning in [
        ("port: 80\n", "port: 81\n host: a\n", "valid YAML before. Line 2, column 6"),
        ('{"port": 80}', '{"port": 81,}', "valid JSON before"),
    ]:
        console.lab.put("syntax/a", valid)
        page = open_key(console, "syntax/a")
        edit(page, broken)
        expect(page.locator(".area-copy .token-number")).to_have_text("81")
        expect_warning(page, warning)
        assert console.lab.get("syntax/a") == valid.encode()
        button(page, "Save").click()
        save(page, "Save anyway")
        assert console.lab.get("syntax/a") == broken.encode()


@scenario()
def yaml_is_recognized_whatever_its_first_key_is(console: Console) -> None:
    for name in ["log level", "aws:region", '"*.example.com"', ":verbose", "port "]:
        console.lab.put("syntax/first", f"{name}: 1\nb: 2\n")
        page = open_key(console, "syntax/first")
        edit(page, f"{name}: 1\nb: [2\n")
        expect_warning(page, "valid YAML before")
        button(page, "Cancel").click()
        save(page, "Discard")


@scenario()
def a_new_key_is_checked_by_its_name_and_other_text_is_saved_without_a_warning(console: Console) -> None:
    for name, warning in [("new.yml", "Save invalid YAML?"), ("new.json", "Save invalid JSON?")]:
        page = console.open(f"#/keys?new=syntax/{name}")
        editor(page).fill("[1")
        expect_warning(page, warning)
        editor(page).fill("[1]")
        save(page)
    for text in ["a: 1\n{{- if .b }}\nb: 2\n{{- end }}\n", "[main]\na = 1\n", '{"a":1}\n{"a":2}\n', "a: !Ref 1\n"]:
        console.lab.put("syntax/other", text)
        page = open_key(console, "syntax/other")
        edit(page, text.replace("1", "10"))
        save(page)


@scenario()
def a_syntax_check_that_fails_is_reported_and_one_that_is_cancelled_saves_nothing(console: Console) -> None:
    console.lab.put("syntax/b.yaml", "a: 1")
    page = open_key(console, "syntax/b.yaml")
    held: list[Route] = []
    page.route("**/v1/syntax/yaml", lambda route: held.append(route))
    edit(page, "a: 2")
    button(page, "Save").click()
    with page.expect_event("requestfailed", lambda request: "/v1/syntax" in request.url):
        button(page, "Cancel").click()
    save(page, "Discard")
    held.pop().abort()
    assert console.lab.get("syntax/b.yaml") == b"a: 1"
    page.route("**/v1/syntax/yaml", lambda route: route.abort())
    edit(page, "a: 3")
    button(page, "Save").click()
    expect(page.get_by_role("dialog")).to_contain_text("Save unchecked YAML?")
    save(page, "Save anyway")
    assert console.lab.get("syntax/b.yaml") == b"a: 3"


@scenario()
def the_highlighting_stays_aligned_with_the_text(console: Console) -> None:
    console.lab.put("syntax/long.yaml", "".join(f"k{n}: {'é word' * n}\t# {'x' * 3 * n}\n\n" for n in range(60)))
    page = open_key(console, "syntax/long.yaml")
    button(page, "Edit").click()
    for width, height in [DESKTOP, PHONE]:
        page.set_viewport_size({"width": width, "height": height})
        for key in ["Control+Home", "Enter", "Delete", "Control+End", "Backspace", "Backspace", "a", "Control+z"]:
            editor(page).press(key)
        page.evaluate("() => new Promise(requestAnimationFrame)")
        assert editor(page).evaluate(IS_ALIGNED), width
        assert page.locator(".area-copy > div").all_text_contents() == editor(page).input_value().split("\n")
    editor(page).fill(f"a: {'word ' * 60_000}")
    expect(page.locator(".area-copy > div")).to_have_count(0)
    expect(editor(page)).not_to_have_css("color", "rgba(0, 0, 0, 0)")
    save(page)


@scenario()
def a_folder_of_ten_thousand_keys_is_listed_in_pages(console: Console) -> None:
    names = [f"{number:04}" for number in range(10_000)]
    put_all(console.lab, (f"listed/{name}" for name in names))
    page = console.open("#/keys?prefix=listed/")
    expect(contents(page)).to_have_text(names[:50])
    button(page, "Next").click()
    expect(contents(page)).to_have_text(names[50:100])
    button(page, "Previous").click()
    expect(contents(page)).to_have_text(names[:50])
    page.get_by_label("Name starts with").fill("99")
    expect(contents(page)).to_have_text(names[9900:9950])
    button(page, "Next").click()
    expect(contents(page)).to_have_text(names[9950:])
    expect(button(page, "Next")).to_be_disabled()
    console.lab.call("DELETE", "/v1/kv?prefix=listed/")
    expect(page.get_by_text("No name starts with this text.")).to_be_visible()


@scenario(short=True)
def a_folder_lists_what_the_user_may_read_and_follows_changes(console: Console) -> None:
    lab = console.lab
    put_all(lab, ["pane/open/a", "pane/open/sub/1", "pane/closed"])
    page = console.open("#/keys?prefix=pane/", token=lab.user("lister", "read:pane/open/"))
    expect(contents(page)).to_have_text(["open/"])
    contents(page).click()
    expect(contents(page)).to_have_text(["a", "sub/"])
    wait_live(page)
    lab.put(b"pane/open/\xff", "new")
    lab.call("DELETE", "/v1/kv/pane/open/a")
    expect(contents(page)).to_have_text(["sub/", "\\xff"])
    contents(page).last.click()
    expect(value(page)).to_have_text("new")


@scenario()
def the_pages_of_a_folder_continue_across_permissions(console: Console) -> None:
    lab, names = console.lab, [f"{number:02}" for number in range(80)]
    put_all(lab, (f"spans/{name}" for name in names))
    token = lab.user("spans", "read:spans/")
    ranges = [{"right": "read", "start": f"spans/{start}", "end": f"spans/{end}"} for start, end in [(0, 3), (4, 7)]]
    lab.call("PUT", "/v1/auth/roles/spans", {"rights": [], "ranges": [*ranges, {"right": "read", "key": "spans/75"}]})
    page = console.open("#/keys?prefix=spans/", token=token)
    expect(contents(page)).to_have_text(names[:30] + names[40:60])
    button(page, "Next").click()
    expect(contents(page)).to_have_text([*names[60:70], "75"])
