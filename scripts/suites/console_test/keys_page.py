"""Steps that the scenarios and views of the Keys page share."""

import base64
import re
from collections.abc import Iterable

from .browser import Console, Locator, Page, expect
from .lab import Lab, quoted

TRANSACTION_OPERATIONS_MAX = 1000
ABOUT_AN_HOUR = re.compile(r"^(1 h|5\d min)")


def encoded(data: str | bytes) -> str:
    return base64.b64encode(data.encode() if isinstance(data, str) else data).decode()


def put_all(lab: Lab, keys: Iterable[str | bytes], value: str | bytes = "v") -> None:
    """Writes keys in transactions, which also reach the keys `.` and `..`."""
    puts = [{"put": {"key_base64": encoded(key), "value_base64": encoded(value)}} for key in keys]
    for at in range(0, len(puts), TRANSACTION_OPERATIONS_MAX):
        lab.call("POST", "/v1/txn", {"success": puts[at : at + TRANSACTION_OPERATIONS_MAX]})


def count(lab: Lab, prefix: str) -> int:
    return int(lab.call("GET", f"/v1/kv?prefix={quoted(prefix)}&count_only=true")["count"])


def open_key(console: Console, key: str, query: str = "", token: str | None = None) -> Page:
    return console.open(f"#/keys?key={quoted(key)}{query}", token=token)


def button(within: Page | Locator, name: str) -> Locator:
    return within.get_by_role("button", name=name, exact=True)


def row(page: Page, name: str) -> Locator:
    return page.get_by_role("treeitem", name=name, exact=True)


def value(page: Page) -> Locator:
    return page.get_by_role("region", name="Value", exact=True)


def editor(page: Page) -> Locator:
    return page.get_by_role("textbox", name="Value", exact=True)


def edit(page: Page, text: str) -> None:
    button(page, "Edit").click()
    editor(page).fill(text)


def save(page: Page, label: str = "Save") -> None:
    """Saves, and waits until the editor has closed."""
    button(page, label).click()
    expect(editor(page)).to_have_count(0)


def wait_live(page: Page) -> None:
    expect(page.locator(".watch-state")).to_have_text("Live")
