"""The frame around the pages: sign-in, the setup secret, theme, keyboard, and the modules that all pages share."""

import contextlib
import re

from ..browser import Console, Error, Page, Route, expect
from ..lab import PASSWORD, wait_until
from ..registry import scenario, view

# Modules are imported in the page, so that they run in a real browser under the console's policy.
EVALUATE = "async () => {{ const m = await import('./lib/{}.js'); {} }}"


def sign_in(page: Page, user: str, password: str = PASSWORD) -> None:
    page.get_by_label("User name").fill(user)
    page.get_by_label("Password", exact=True).fill(password)
    page.keyboard.press("Enter")


def ignore_host_alarms(page: Page) -> None:
    """Hides the alarms that a full or busy test machine causes, so that the verdict can be "Healthy"."""

    def forward(route: Route) -> None:
        try:
            response = route.fetch()
            reply = response.json()
            if response.ok:
                reply["alarms"] = [a for a in reply["alarms"] if not a["name"].startswith(("disk_", "member_link_slow"))]
            route.fulfill(response=response, json=reply)
        except Error:
            # The node is down, or the tab has closed.
            with contextlib.suppress(Error):
                route.abort()

    page.route("**/v1/alarms", forward)


def token_of(page: Page) -> str | None:
    return page.evaluate("() => sessionStorage.getItem('quorate.token')")


@scenario(short=True)
def signs_in_with_a_password_and_sign_out_revokes_the_token(console: Console) -> None:
    name = "<script>alert(1)</script>"
    console.lab.user(name, "read:shell/")
    page = console.open("#/cluster", signed_in=False)
    sign_in(page, name, "not the password")
    expect(page.get_by_role("alert")).to_be_visible()
    sign_in(page, name)
    expect(page.locator(".account-name")).to_have_text(name)
    expect(page.get_by_text("Changes need the admin permission")).to_be_visible()
    expect(page.get_by_role("button", name="Add member")).to_have_count(0)
    token = token_of(page)
    assert token and token not in page.url and not console.context.cookies()
    page.get_by_role("button", name="Sign out").click()
    expect(page.get_by_role("heading", name="Sign in to Quorate")).to_be_visible()
    assert token_of(page) is None
    wait_until("the token is revoked", lambda: console.lab.request("GET", "/v1/auth", token=token).status == 401)


@scenario()
def a_revoked_token_leads_to_sign_in_and_back_to_the_page(console: Console) -> None:
    lab = console.lab
    first = lab.call("POST", "/v1/auth/tokens", {"user": "root"})
    ignore_host_alarms(console.page)
    page = console.open("#/cluster", token=first["token"])
    expect(page.get_by_role("table", name="Members")).to_be_visible()
    lab.call("DELETE", f"/v1/auth/tokens/{first['id']}")
    expect(page.get_by_text("Your credentials are no longer valid")).to_be_visible()
    expect(page.get_by_role("table", name="Members")).to_be_hidden()
    page.get_by_role("button", name="Token").click()
    for wrong, message in (("tökén", "other than ASCII"), (first["token"], "Authentication required")):
        page.get_by_label("Token", exact=True).fill(wrong)
        page.keyboard.press("Enter")
        expect(page.get_by_role("alert")).to_contain_text(message)
    page.get_by_label("Token", exact=True).fill(f" {lab.token} ")
    page.keyboard.press("Enter")
    expect(page.get_by_role("table", name="Members")).to_be_visible()
    expect(page.locator("#health")).to_have_text("Healthy")


@scenario()
def a_sign_out_that_cannot_revoke_says_so(console: Console) -> None:
    page = console.open(signed_in=False)
    sign_in(page, "root")
    page.route("**/v1/auth/tokens/*", lambda route: route.abort())
    page.get_by_role("button", name="Sign out").click()
    expect(page.locator(".toast")).to_contain_text("may stay valid until it expires")
    assert token_of(page) is None


@scenario()
def an_expired_session_says_so(console: Console) -> None:
    def shorten(route: Route) -> None:
        route.continue_(post_data={"user": "root", "password": PASSWORD, "ttl_seconds": 6})

    page = console.open(signed_in=False)
    page.route("**/v1/auth/sign-in", shorten)
    sign_in(page, "root")
    expect(page.locator(".account-name")).to_have_text("root")
    expect(page.get_by_text("Your session has expired")).to_be_visible()


@scenario()
def without_authentication_only_a_change_asks_for_the_setup_secret(console: Console) -> None:
    secret, file = "0123456789abcdef" * 2, console.lab.site.folder / "shell-setup-secret"
    file.write_text(secret)
    with console.lab.other("setup1", flags=["--setup-secret-file", file]) as lab:
        page = console.open(lab=lab)
        page.get_by_role("button", name="Change setup1").click()
        expect(page.get_by_role("button", name="Sign out")).to_have_count(0)
        page.get_by_label("Leader priority").fill("7")
        page.get_by_role("button", name="Dry run").click()
        page.get_by_label("Setup secret", exact=True).fill(secret)
        page.keyboard.press("Enter")
        page.get_by_role("button", name="Apply change").click()
        expect(page.locator(".toast")).to_contain_text("setup1 changed")
        assert lab.call("GET", "/v1/cluster")["members"][0]["priority"] == 7
        assert secret not in page.evaluate("() => JSON.stringify([sessionStorage, localStorage])")


@scenario()
def the_keyboard_reaches_pages_and_the_theme_is_kept(console: Console) -> None:
    page = console.open()
    expect(page.get_by_role("table", name="Members")).to_be_visible()
    page.keyboard.press("Tab")
    expect(page.get_by_role("button", name="Skip to content")).to_be_focused()
    page.keyboard.press("Enter")
    expect(page.locator("main")).to_be_focused()
    page.keyboard.press("?")
    expect(page.get_by_role("dialog")).to_contain_text("Go to Keys")
    page.keyboard.press("Escape")
    page.keyboard.type("gk")
    expect(page.get_by_role("navigation", name="Pages").locator("[aria-current]")).to_have_text("Keys")
    page.evaluate("() => { location.hash = '#/no-such-page' }")
    expect(page.get_by_text("Page not found")).to_be_visible()
    page.keyboard.press("t")
    page.reload()
    expect(page.locator("html")).to_have_attribute("data-theme", "dark")
    page.get_by_role("button", name="Switch theme").click()
    expect(page.locator("html")).not_to_have_attribute("data-theme", re.compile(""))


@scenario(short=True)
def a_lost_response_is_retried_once_only_and_never_shown_as_a_failure(console: Console) -> None:
    page = console.open()
    expect(page.locator("#health")).to_be_visible()

    def lose_response(route: Route) -> None:
        route.fetch()
        route.abort()

    page.route("**/v1/kv/shell*", lose_response)
    report = """
        const { reportWrite } = await import('./ui/toast.js');
        reportWrite(await m.write('PUT', '/v1/kv/shell%2Flost', { body: 'x', idempotent: true }), 'Key saved');"""
    page.evaluate(EVALUATE.format("api", report))
    expect(page.locator(".toast[data-tone=warn]")).to_contain_text("Outcome unknown")
    page.unroute("**/v1/kv/shell*")
    page.get_by_role("button", name="Retry safely").click()
    expect(page.locator(".toast")).to_have_text("Key saved")
    assert console.lab.call("GET", "/v1/kv?prefix=shell/lost")["items"][0]["version"] == 1


@scenario()
def large_integers_byte_keys_and_permissions_are_exact(console: Console) -> None:
    token = console.lab.user("shell-ranges")
    ranges = [{"right": "read", "start": "m", "end": "p"}, {"right": "read", "start": "p", "end": "r"}]
    rights = [{"right": "read", "prefix": "a/"}, {"right": "read", "prefix": "a/b/"}, {"right": "write", "prefix": "w/"}]
    console.lab.call("PUT", "/v1/auth/roles/shell-ranges", {"rights": rights, "ranges": ranges})
    console.lab.call("PUT", "/v1/auth/users/shell-ranges", {"roles": ["shell-ranges"]})
    page = console.open(token=token)
    expect(page.locator(".account-name")).to_have_text("shell-ranges")

    def run(module: str, code: str) -> object:
        return page.evaluate(EVALUATE.format(module, f"return {code}"))

    text = r'{"id":18446744073709551615,"n":[9007199254740991,1.5],"s":"\\\" :12345678901234567890"}'
    parsed = {"id": "18446744073709551615", "n": [9007199254740991, 1.5], "s": '\\" :12345678901234567890'}
    assert run("api", f"m.parseJson(String.raw`{text}`)") == parsed
    assert run("bytes", r"m.show(m.concat('é\\\u202e', Uint8Array.of(255, 10)))") == r"é\\\xe2\x80\xae\xff\x0a"
    every_byte = "Uint8Array.from({ length: 256 }, (_, byte) => byte)"
    for there, back in (("show", "unshow"), ("percentEncode", "percentDecode"), ("toBase64", "fromBase64")):
        assert run("bytes", f"[...m.{back}(m.{there}({every_byte}))]") == list(range(256)), there
    allowed = "[m.canReadPrefix('a/x'), m.canWatchPrefix('a/'), m.can('read', 'n', 'q'), m.canWrite('w/1')]"
    denied = "[m.canReadPrefix('a'), m.canRead('r'), m.canRead('w/1'), m.canWrite('a/1'), m.isAdmin()]"
    assert run("session", allowed) == [True] * 4
    assert run("session", denied) == [False] * 5
    assert run("session", "m.readablePrefixes().map((prefix) => new TextDecoder().decode(prefix))") == ["a/"]


@scenario()
def the_header_shows_the_whole_verdict_at_tablet_widths(console: Console) -> None:
    page = console.open("#/leases", token=console.lab.user("a.long.user.name@corp.example", "read:"))
    fits = "(label) => (label.textContent = '2 members down', label.scrollWidth <= label.clientWidth)"
    for width in [721, 744, 781, 861, 1180, 1241]:
        page.set_viewport_size({"width": width, "height": 800})
        assert page.locator(".health > :last-child").evaluate(fits), width
        console.check_width()


@view(member_down=False)
def sign_in_form(console: Console) -> None:
    expect(console.open(signed_in=False).get_by_label("User name")).to_be_focused()
