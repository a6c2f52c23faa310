"""The Access page: users, roles, tokens, the audit log, and enabling authentication."""

import base64
import re

from ..browser import Console, Locator, Page, Route, expect
from ..lab import PASSWORD, Lab, quoted, wait_until
from ..registry import scenario, seed, view

SCRIPT = "<script>alert(1)</script>"
# A user name cannot contain a space.
IMAGE = "\"><img/src=x/onerror=alert(1)>%41?#&'"
TOKEN = re.compile(r"quorate_[0-9a-f]{16}_[\w-]{43}")


def button(scope: Page | Locator, name: str) -> Locator:
    return scope.get_by_role("button", name=name, exact=True)


def dialog_of(page: Page, opener: str) -> Locator:
    button(page, opener).click()
    dialog = page.get_by_role("dialog")
    expect(dialog).to_be_visible()
    return dialog


def submit(dialog: Locator, label: str) -> None:
    button(dialog, label).click()
    expect(dialog).to_have_count(0)


def row_with(page: Page, text: str) -> Locator:
    return page.locator("tbody tr").filter(has_text=text)


def expect_no_markup(page: Page) -> None:
    expect(page.locator("main script, main img, dialog script, dialog img")).to_have_count(0)


def status_with(lab: Lab, token: str) -> int:
    return lab.settled("GET", "/v1/auth", token=token).status


def permissions_of(lab: Lab, role: str) -> set[tuple[tuple[str, str], ...]]:
    found = lab.call("GET", f"/v1/auth/roles/{role}")
    return {tuple(sorted(permission.items())) for permission in found["rights"] + found.get("ranges", [])}


@scenario(short=True)
def names_that_look_like_markup_stay_text(console: Console) -> None:
    lab = console.lab
    lab.call("PUT", "/v1/auth/roles/markup", {"rights": [{"right": "read", "prefix": SCRIPT}]})
    lab.call("PUT", f"/v1/auth/users/{quoted(SCRIPT)}", {"roles": ["markup"]})
    lab.call("POST", "/v1/auth/tokens", {"user": SCRIPT, "note": IMAGE})

    page = console.open("#/access/users")
    dialog = dialog_of(page, "New user")
    dialog.get_by_label("Name").fill(IMAGE)
    dialog.get_by_label("markup").check()
    submit(dialog, "Create user")
    assert lab.call("GET", f"/v1/auth/users/{quoted(IMAGE)}")["roles"] == ["markup"]
    for name in (SCRIPT, IMAGE):
        expect(page.get_by_text(name, exact=True)).to_be_visible()
    dialog = dialog_of(page, f"Delete user {IMAGE}")
    expect(dialog.get_by_role("heading")).to_have_text(f"Delete user {IMAGE}?")
    expect_no_markup(page)
    submit(dialog, "Delete user")
    expect(row_with(page, IMAGE)).to_have_count(0)

    row_with(page, SCRIPT).get_by_role("link", name="1 token").click()
    expect(page.get_by_role("table", name="Tokens").locator("tbody tr")).to_have_text([re.compile(re.escape(SCRIPT + IMAGE))])
    expect_no_markup(page)

    # The cluster rejects such a role name. It must stay text in that error, and also if a node did return one.
    def add_role(route: Route) -> None:
        route.fulfill(json={"roles": [*lab.call("GET", "/v1/auth/roles")["roles"], {"name": IMAGE, "rights": []}]})

    page.route("**/v1/auth/roles", add_role)
    page.get_by_role("link", name="Roles", exact=True).click()
    expect(row_with(page, "markup")).to_contain_text(SCRIPT)
    expect(page.get_by_text(IMAGE, exact=True)).to_be_visible()
    dialog = dialog_of(page, "New role")
    dialog.get_by_label("Name").fill(SCRIPT)
    dialog.get_by_label("Prefix", exact=True).fill("a/")
    button(dialog, "Create role").click()
    expect(dialog.get_by_role("alert")).to_contain_text(f'"{SCRIPT}" is not a valid role name')
    expect_no_markup(page)


@scenario(short=True)
def editing_a_role_keeps_every_kind_of_permission(console: Console) -> None:
    lab = console.lab
    binary = base64.b64encode(b"\xff\x00\n/").decode()
    rights = [
        {"right": "read", "prefix": "\ufeff back\\slash\\x41 é\r\n"},
        {"right": "write", "prefix_base64": binary},
        {"right": "watch", "prefix": ""},
    ]
    ranges = [
        {"right": "write", "key": "leader"},
        {"right": "lock", "key_base64": binary},
        {"right": "read", "start": "users/a", "end": "users/n"},
        {"right": "write", "start": "z", "end": ""},
        {"right": "lock", "start": "", "end_base64": binary},
    ]
    lab.call("PUT", "/v1/auth/roles/mixed", {"rights": rights, "ranges": ranges})
    before = permissions_of(lab, "mixed")
    assert len(before) == 8, before

    page = console.open("#/access/roles")
    dialog = dialog_of(page, "Edit role mixed")
    button(dialog, "Add permission").click()
    added = dialog.get_by_role("group", name="Grant").last
    added.get_by_label("Applies to").select_option("range")
    added.get_by_label("Start").fill("n")
    added.get_by_label("End, excluded").fill("m")
    button(dialog, "Save").click()
    expect(dialog.get_by_role("alert")).to_contain_text("must sort before")
    added.get_by_label("End, excluded").fill("p\\xff")
    submit(dialog, "Save")
    new = (("end_base64", base64.b64encode(b"p\xff").decode()), ("right", "read"), ("start", "n"))
    assert permissions_of(lab, "mixed") == before | {new}, permissions_of(lab, "mixed")

    dialog = dialog_of(page, "Edit role mixed")
    lab.call("PUT", "/v1/auth/roles/mixed", {"rights": []})
    button(dialog, "Save").click()
    expect(dialog.get_by_role("alert")).to_contain_text("changed after you opened it")
    assert not permissions_of(lab, "mixed")


@scenario(short=True)
def concurrent_edits_of_a_role_are_all_kept(console: Console) -> None:
    lab, path = console.lab, "/v1/auth/roles/shared"

    def reading(*prefixes: str) -> dict[str, object]:
        return {"rights": [{"right": "read", "prefix": prefix} for prefix in prefixes]}

    def overtake(route: Route) -> None:
        if route.request.method != "GET":
            lab.call("PATCH", path, {"grant": reading("late/")})
        route.continue_()

    lab.call("PUT", path, reading("old/", "revoked/"))
    page = console.open("#/access/roles")
    page.route(f"**{path}", overtake)
    dialog = dialog_of(page, "Edit role shared")
    dialog.get_by_label("Prefix", exact=True).first.fill("mine/")
    lab.call("PUT", path, reading("early/", "old/"))
    button(dialog, "Save").click()
    expect(dialog.get_by_role("alert")).to_contain_text("that change and yours")
    submit(dialog, "Save")
    assert lab.call("GET", path) == {"name": "shared"} | reading("early/", "late/", "mine/")


@scenario()
def a_role_and_a_user_are_created_changed_and_deleted(console: Console) -> None:
    lab = console.lab
    page = console.open("#/access/roles")
    dialog = dialog_of(page, "New role")
    dialog.get_by_label("Name").fill("admin")
    dialog.get_by_label("Prefix", exact=True).fill("reports/")
    button(dialog, "Create role").click()
    expect(dialog.get_by_role("alert")).to_contain_text("is taken")
    dialog.get_by_label("Name").fill("reporter")
    submit(dialog, "Create role")

    page.get_by_role("link", name="Users", exact=True).click()
    dialog = dialog_of(page, "New user")
    dialog.get_by_label("Name").fill("carol")
    dialog.get_by_label("Password").fill(PASSWORD)
    submit(dialog, "Create user")
    token = lab.call("POST", "/v1/auth/sign-in", {"user": "carol", "password": PASSWORD})["token"]
    assert lab.settled("GET", "/v1/kv?prefix=reports/", token=token).status == 403

    lab.call("PUT", "/v1/auth/users/carol", {"roles": ["admin"]})
    dialog = dialog_of(page, "Edit user carol")
    lab.call("PUT", "/v1/auth/users/carol", {"roles": []})
    dialog.get_by_label("reporter").check()
    submit(dialog, "Save")
    # The dialog still showed the role that was revoked meanwhile.
    assert lab.call("GET", "/v1/auth/users/carol") == {"name": "carol", "roles": ["reporter"], "has_password": True}
    assert lab.settled("GET", "/v1/kv?prefix=reports/", token=token).status == 200

    dialog = dialog_of(page, "Delete user root")
    button(dialog, "Delete user").click()
    expect(dialog.get_by_role("alert")).to_contain_text("administrator")
    submit(dialog, "Cancel")

    page.get_by_role("link", name="Roles", exact=True).click()
    dialog = dialog_of(page, "Delete role reporter")
    expect(dialog).to_contain_text("from carol")
    submit(dialog, "Delete role")
    assert lab.settled("GET", "/v1/kv?prefix=reports/", token=token).status == 403


@scenario(short=True)
def a_user_sees_the_secret_of_an_own_token_once(console: Console) -> None:
    lab = console.lab
    page = console.open("#/access/users", token=lab.user("dana", "read:dana/"))
    expect(page.locator(".card", has_text="Your account")).to_contain_text("prefix dana/")
    expect(page.locator("tbody tr")).to_have_text([re.compile("dana.*This session")])
    expect(page.get_by_role("link", name="Audit log")).to_have_count(0)

    dialog = dialog_of(page, "New token")
    dialog.get_by_label("Note").fill("laptop")
    button(dialog, "Create token").click()
    dialog = page.get_by_role("dialog", name="Token created")
    secret = dialog.get_by_text(TOKEN).inner_text()
    button(dialog, "Copy").click()
    wait_until("the token is copied", lambda: console.clipboard() == secret)
    # In one task, so that no later frame can remove the secret.
    after_click = button(dialog, "Done").evaluate("done => { done.click(); return document.body.innerHTML; }")
    assert secret[-43:] not in after_click
    expect(row_with(page, "laptop")).to_contain_text(re.compile("in (89|90) d"))
    kept = page.content() + page.evaluate("() => JSON.stringify([sessionStorage, localStorage, location.href])")
    assert secret[-43:] not in kept
    assert lab.call("GET", "/v1/auth", token=secret)["user"] == "dana"

    submit(dialog_of(page, f"Revoke token {secret.split('_')[1]}"), "Revoke token")
    expect(row_with(page, "laptop")).to_have_count(0)
    assert status_with(lab, secret) == 401


@scenario(short=True)
def the_audit_search_covers_all_members(console: Console) -> None:
    lab = console.lab
    name = f"audited{SCRIPT}"
    token = lab.user(name, "write:secrets/audit/")
    for number in range(54):
        lab.call("PUT", f"/v1/kv/secrets/audit/{number}", "x", token=token, node=lab.running[number % 3])
    assert lab.settled("GET", "/v1/auth/users", token=token, node="n3").status == 403
    search = f"/v1/audit/search?user={quoted(name)}"
    wait_until("all requests are recorded", lambda: len(lab.call("GET", search)["records"]) == 55)

    page = console.open("#/access/audit")
    rows = page.locator("tbody tr")
    page.get_by_label("User", exact=True).fill(name)
    page.keyboard.press("Enter")
    expect(rows.filter(has_text=name)).to_have_count(50)
    button(page, "Search older records").click()
    expect(rows).to_have_count(55)
    expect_no_markup(page)

    page.get_by_label("Only denied requests").check()
    button(page, "Search").click()
    expect(rows).to_have_text([re.compile("GET /v1/auth/users.*403 permission_denied.*n3")])

    page.get_by_label("Only denied requests").uncheck()
    page.get_by_label("Key", exact=True).fill("secrets/audit/7")
    page.get_by_label("Period").select_option("1h")
    button(page, "Search").click()
    expect(rows).to_have_text([re.compile("write secrets/audit/7.*n2")])
    page.reload()
    rows.get_by_role("button").click()
    expect(page.get_by_role("dialog")).to_contain_text('"key": "secrets/audit/7"')


@scenario()
def the_audit_search_names_a_member_that_is_down(console: Console) -> None:
    console.lab.lead("n1")
    console.lab.stop("n3")
    page = console.open("#/access/audit")
    expect(page.get_by_text("No response from n3")).to_be_visible()
    expect(page.locator("tbody tr").first).to_be_visible()


def enable_authentication(page: Page) -> str:
    dialog = dialog_of(page, "Enable authentication")
    token = dialog.get_by_text(TOKEN).inner_text()
    dialog.get_by_label("I have saved the token").check()
    button(dialog, "Enable").click()
    return token


@scenario()
def authentication_is_enabled_and_disabled(console: Console) -> None:
    with console.lab.other("open") as lab:
        page = console.open("#/access", lab=lab)
        expect(page.get_by_text("No users yet")).to_be_visible()
        token = enable_authentication(page)
        expect(row_with(page, "root")).to_contain_text("You")
        assert lab.request("GET", "/v1/kv/a").status == 401
        assert lab.call("GET", "/v1/auth", token=token)["roles"] == ["admin"]

        dialog = dialog_of(page, "Disable authentication")
        dialog.get_by_role("textbox").fill("disable")
        submit(dialog, "Disable")
        expect(button(page, "Enable authentication")).to_be_visible()
        assert lab.settled("GET", "/v1/kv/a").status == 404


@scenario()
def a_lost_response_to_enabling_locks_nobody_out(console: Console) -> None:
    with console.lab.other("lossy") as lab:

        def lose_response(route: Route) -> None:
            lab.call("POST", "/v1/auth/enable", route.request.post_data)
            route.abort()

        page = console.open("#/access", lab=lab)
        page.route("**/v1/auth/enable", lose_response)
        enable_authentication(page)
        expect(page.get_by_text("Outcome unknown")).to_be_visible()
        expect(row_with(page, "root")).to_contain_text("You")


@scenario()
def enabling_asks_for_the_setup_secret(console: Console) -> None:
    secret, file = "5" * 64, console.lab.site.folder / "setup-secret"
    file.write_text(secret)
    with console.lab.other("guarded", flags=["--setup-secret-file", file]) as lab:
        page = console.open("#/access", lab=lab)
        token = enable_authentication(page)
        page.get_by_label("Setup secret", exact=True).fill(secret)
        button(page, "Continue").click()
        expect(row_with(page, "root")).to_contain_text("You")
        assert status_with(lab, token) == 200


@seed
def example_users(lab: Lab) -> None:
    roles = {
        "billing": {"rights": [{"right": "read", "prefix": "config/"}, {"right": "write", "prefix": "services/billing/"}]},
        "deployer": {
            "rights": [{"right": "write", "prefix": "config/"}, {"right": "lock", "prefix": "locks/deploy/"}],
            "ranges": [{"right": "write", "key": "release/current"}, {"right": "read", "start": "tenants/a", "end": "tenants/n"}],
        },
        "viewer": {"rights": [{"right": "read", "prefix": ""}]},
    }
    for name, permissions in roles.items():
        lab.call("PUT", f"/v1/auth/roles/{name}", permissions)
    users = {
        "ada@corp.example": {"roles": ["deployer", "viewer"], "password": PASSWORD},
        "billing-api": {"roles": ["billing"]},
        "claim:groups=sre": {"roles": ["admin"]},
        "prometheus": {"roles": []},
        "system:serviceaccount:delivery:release-controller": {"roles": ["deployer"]},
    }
    for name, user in users.items():
        lab.call("PUT", f"/v1/auth/users/{quoted(name)}", user)
    lab.call("POST", "/v1/auth/tokens", {"user": "prometheus", "note": "Scrapes /metrics"})
    token = lab.call("POST", "/v1/auth/tokens", {"user": "billing-api", "note": "Production", "ttl_seconds": 7_776_000})["token"]
    lab.put("secrets/payment-provider", "example")
    lab.settled("DELETE", "/v1/kv/secrets/payment-provider", token=token, node="n2")


def show_table(console: Console, route: str, token: str | None = None) -> Page:
    page = console.open(route, token=token)
    expect(page.locator("tbody tr").first).to_be_visible()
    return page


@view()
def users(console: Console) -> None:
    show_table(console, "#/access/users")


@view(member_down=False)
def roles(console: Console) -> None:
    show_table(console, "#/access/roles")


@view(member_down=False)
def role_editor(console: Console) -> None:
    dialog_of(show_table(console, "#/access/roles"), "Edit role deployer")


@view(member_down=False)
def user_editor(console: Console) -> None:
    dialog_of(show_table(console, "#/access/users"), "New user")


@view(member_down=False)
def tokens(console: Console) -> None:
    show_table(console, "#/access/tokens")


@view(member_down=False)
def token_secret(console: Console) -> None:
    page = show_table(console, "#/access/users")
    button(dialog_of(page, "New token for billing-api"), "Create token").click()
    expect(page.get_by_text(TOKEN)).to_be_visible()


@view()
def audit(console: Console) -> None:
    show_table(console, "#/access/audit?key=secrets/payment-provider")


@view(member_down=False)
def own_account(console: Console) -> None:
    token = console.lab.call("POST", "/v1/auth/sign-in", {"user": "ada@corp.example", "password": PASSWORD})["token"]
    expect(show_table(console, "#/access", token).get_by_text("release/current")).to_be_visible()


@view(member_down=False)
def authentication_disabled(console: Console) -> None:
    lab = console.cleanup.enter_context(console.lab.other("new"))
    expect(console.open("#/access", lab=lab).get_by_text("No users yet")).to_be_visible()
