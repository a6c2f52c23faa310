"""Headless Chromium, and a browser tab that records everything the console must never do."""

import contextlib
import json
import re
import shutil
import urllib.parse
from collections.abc import Iterator
from pathlib import Path

from cluster import ROOT, Failure

# The gate checks types also where Playwright is not installed, so only this file imports it.
from playwright.sync_api import (  # type: ignore[import-not-found]
    Browser,
    ConsoleMessage,
    Dialog,
    Error,
    Locator,
    Page,
    Request,
    Response,
    Route,
    expect,
    sync_playwright,
)

from .lab import WAIT_SECONDS, Lab

__all__ = ["DESKTOP", "PHONE", "Chromium", "Console", "Error", "Locator", "Page", "Route", "expect", "launch"]

DESKTOP, PHONE = (1360, 860), (375, 740)
SCREENSHOT_HEIGHT_MAX = 5000
FLAGS = [
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-domain-reliability",
    "--disable-sync",
    "--no-pings",
    "--no-proxy-server",
    # Nothing leaves the machine, even if the console or Chromium tries.
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
]
TYPES = {".html": "text/html", ".js": "text/javascript", ".css": "text/css", ".svg": "image/svg+xml"}
VIOLATION = "policy violation: "
REPORT_VIOLATIONS = f"""
addEventListener("securitypolicyviolation", (event) => console.warn(
    `{VIOLATION}${{event.violatedDirective}} blocked ${{event.blockedURI}} at ${{event.sourceFile}}:${{event.lineNumber}}`));
"""
# Where the console keeps its token.
TOKEN_ITEM = "quorate.token"
OVERFLOW = """() => {
    const width = document.documentElement.clientWidth;
    const wide = [...document.querySelectorAll("html, body, main, dialog[open]")]
        .filter((element) => element.scrollWidth > element.clientWidth + 1);
    if (wide.length === 0) return null;
    const name = (element) => [element.localName, ...element.classList].join(".");
    const outside = [...wide.at(-1).querySelectorAll("*")].filter((element) => element.getBoundingClientRect().right > width);
    return `${wide.map(name).join(", ")} scrolls sideways; beyond the edge: ${outside.slice(0, 6).map(name).join(", ")}`;
}"""


def origin_of(url: str) -> str:
    parts = urllib.parse.urlsplit(url.removeprefix("blob:"))
    return f"{parts.scheme}://{parts.netloc}"


class Chromium:
    """The running browser. With `assets`, the console's files come from that directory instead of the program."""

    def __init__(self, browser: Browser, assets: Path | None) -> None:
        self.browser, self.assets = browser, assets and assets.resolve()

    def serve_asset(self, policy: str, route: Route) -> None:
        assert self.assets
        name = urllib.parse.urlsplit(route.request.url).path.removeprefix("/console/") or "index.html"
        file = (self.assets / name).resolve()
        if name == "runbooks.md":
            route.fulfill(body=(ROOT / "docs" / name).read_bytes(), content_type="text/plain; charset=utf-8")
        elif file.is_relative_to(self.assets) and file.is_file() and file.suffix in TYPES:
            headers = {"Content-Type": f"{TYPES[file.suffix]}; charset=utf-8", "Content-Security-Policy": policy}
            route.fulfill(body=file.read_bytes(), headers=headers)
        else:
            route.fulfill(status=404)


@contextlib.contextmanager
def launch(program: str, assets: Path | None) -> Iterator[Chromium]:
    path = shutil.which(program)
    if path is None:
        raise Failure(f"the browser {program} was not found; run apt-get install chromium, or give --chromium")
    expect.set_options(timeout=WAIT_SECONDS * 1000)
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=path, args=FLAGS)
        try:
            yield Chromium(browser, assets)
        finally:
            browser.close()


class Console:
    """One tab in a new browser profile. `page` is Playwright's page, and `lab` the cluster."""

    def __init__(self, chromium: Chromium, lab: Lab, size: tuple[int, int] = DESKTOP) -> None:
        self.lab, self.is_phone = lab, size == PHONE
        self.context = chromium.browser.new_context(
            viewport={"width": size[0], "height": size[1]},
            has_touch=self.is_phone,
            locale="en-GB",
            # Not UTC, so that a mix-up of local time and UTC shows.
            timezone_id="Asia/Kolkata",
            reduced_motion="reduce",
            permissions=["clipboard-read", "clipboard-write"],
            # Chromium has no simple way to trust the run's own CA. `Lab` verifies the same certificates.
            ignore_https_errors=lab.site.tls,
        )
        self.context.set_default_timeout(WAIT_SECONDS * 1000)
        self.context.add_init_script(REPORT_VIOLATIONS)
        if chromium.assets:
            policy = lab.request("GET", "/console/").headers.get("Content-Security-Policy", "")
            files = re.compile(r"^https?://127\.0\.0\.1:\d+/console/")
            self.context.route(files, lambda route: chromium.serve_asset(policy, route))
        # Holds a view's resources until its screenshots are taken.
        self.cleanup = contextlib.ExitStack()
        self.origin = ""
        self.problems: list[str] = []
        self.context.on("request", self.on_request)
        self.context.on("response", self.on_response)
        self.context.on("console", self.on_message)
        self.context.on("dialog", self.on_dialog)
        self.context.on("weberror", lambda web: self.problems.append(f"page error: {web.error.stack or web.error}"))
        self.page = self.context.new_page()

    def on_request(self, request: Request) -> None:
        if origin_of(request.url) != self.origin:
            self.problems.append(f"request to another origin: {request.url}")

    def on_response(self, response: Response) -> None:
        if response.status >= 400 and response.url.startswith(f"{self.origin}/console/"):
            self.problems.append(f"missing file: {response.url} got {response.status}")

    def on_message(self, message: ConsoleMessage) -> None:
        if message.text.startswith(VIOLATION):
            self.problems.append(message.text)

    def on_dialog(self, dialog: Dialog) -> None:
        self.problems.append(f"browser dialog: {dialog.type} {dialog.message!r}")
        dialog.dismiss()

    def open(
        self,
        route: str = "",
        *,
        node: str | None = None,
        token: str | None = None,
        signed_in: bool = True,
        lab: Lab | None = None,
    ) -> Page:
        """Loads the console anew at a route such as "#/keys", signed in as root or with `token`."""
        lab = lab or self.lab
        self.page.goto("about:blank")
        self.origin = lab.urls[node or lab.running[0]]
        token = (token or lab.token) if signed_in else None
        # Session storage belongs to an origin, so it is set from a response of the node that is not the console.
        self.page.goto(f"{self.origin}/healthz")
        self.page.evaluate("() => sessionStorage.clear()")
        if token:
            self.page.evaluate(f"(token) => sessionStorage.setItem({json.dumps(TOKEN_ITEM)}, token)", token)
        response = self.page.goto(f"{self.origin}/console/{route}")
        if response is None or not response.ok:
            raise Failure(f"{self.origin}/console/ got {response and response.status}")
        return self.page

    def clipboard(self) -> str:
        return self.page.evaluate("() => navigator.clipboard.readText()")

    def check_width(self) -> None:
        """Records a problem if the page, or an open dialog, scrolls sideways."""
        if overflow := self.page.evaluate(OVERFLOW):
            self.problems.append(f"horizontal overflow: {overflow}")

    def screenshot(self, file: Path) -> None:
        """Enlarges the viewport to the whole page first. Otherwise fixed bars would cover the middle of the picture."""
        size = self.page.viewport_size
        if size and not self.page.locator("dialog:modal").count():
            height = self.page.evaluate("() => document.documentElement.scrollHeight")
            self.page.set_viewport_size({"width": size["width"], "height": min(height, SCREENSHOT_HEIGHT_MAX)})
        # Hiding the caret would need an inline style, which the policy forbids.
        self.page.screenshot(path=file, caret="initial")

    def check(self) -> None:
        """Fails if the console has done something that it must never do."""
        # A round trip through the page's task queue delivers the events that are still on their way.
        self.page.evaluate("() => new Promise((resolve) => setTimeout(resolve))")
        if self.problems:
            raise Failure("\n".join(dict.fromkeys(self.problems)))

    def close(self) -> None:
        with self.cleanup:
            self.context.close()
