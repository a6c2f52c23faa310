"""Screenshots of the Keys page."""

import json

from ..browser import Console, expect
from ..keys_page import button, edit, open_key, put_all, value, wait_live
from ..kubernetes_values import ENCRYPTED, deployment
from ..lab import Lab
from ..registry import seed, view

LIMITS = "config/checkout/limits.json"
DEPLOYMENT, SECRET = "/registry/deployments/shop/web", "/registry/secrets/shop/web"
ROUTES = """# Routes of the public gateway
listen: 0.0.0.0:8443
timeout_seconds: 30
routes:
  - path: /checkout
    upstream: "checkout.internal:8080"
    retries: 2 # only idempotent requests
  - path: /search
    upstream: search.internal:8080
    cache: true
banner: |
  Maintenance: Sunday, 02:00 UTC
"""


def limits(rate: int, regions: list[str]) -> str:
    breaker = {"enabled": True, "error_ratio": 0.25, "fallback": None}
    return json.dumps({"service": "checkout", "requests_per_second": rate, "regions": regions, "breaker": breaker})


@seed
def example(lab: Lab) -> None:
    for rate, regions in [(200, ["eu-west"]), (500, ["eu-west"]), (800, ["eu-west"]), (1200, ["eu-west", "us-east"])]:
        lab.put(LIMITS, limits(rate, regions))
    lab.put("config/gateway/routes.yaml", ROUTES)
    lab.put(DEPLOYMENT, deployment(3, "shop/web:1.4.2"))
    lab.put(DEPLOYMENT, deployment(0, "shop/web:1.5.0"))
    lab.put(SECRET, ENCRYPTED + bytes(range(128, 224)))
    lab.put("config/gateway/ticket.bin", bytes(range(200)))
    lab.put("config/checkout/maintenance", "off", "ttl=12h")
    put_all(lab, ["config/checkout/currency", "config/search/shards", "flags/new-basket", "flags/one-click"])
    put_all(lab, (f"sessions/{number * 2654435761 % 2**32:08x}" for number in range(450)))


@view()
def changes(console: Console) -> None:
    page = console.open("#/keys?prefix=flags/")
    wait_live(page)
    for key in ["flags/new-basket", "flags/trial", "flags/one-click"]:
        console.lab.put(key, "on")
    console.lab.call("DELETE", "/v1/kv/flags/trial")
    expect(page.locator(".feed li")).to_have_count(4)


@view()
def json_value(console: Console) -> None:
    expect(value(open_key(console, LIMITS))).to_be_visible()


@view(member_down=False)
def yaml_value_read_only(console: Console) -> None:
    token = console.lab.user("support", "read:config/gateway/", "read:flags/")
    expect(value(open_key(console, "config/gateway/routes.yaml", token=token))).to_be_visible()


@view(member_down=False)
def hex_value_and_search(console: Console) -> None:
    page = open_key(console, "config/gateway/ticket.bin", "&search=gate")
    expect(value(page)).to_be_visible()
    expect(page.locator(".search-status")).to_have_text("2 matches")


@view(member_down=False)
def history(console: Console) -> None:
    expect(open_key(console, LIMITS, "&tab=history").locator(".diff")).to_be_visible()


@view(member_down=False)
def rollback(console: Console) -> None:
    page = open_key(console, LIMITS, "&tab=history")
    button(page, "Roll back").last.click()
    expect(page.locator("dialog .diff")).to_be_visible()


@view(member_down=False)
def conflict(console: Console) -> None:
    key = "config/gateway/staging.yaml"
    console.lab.put(key, ROUTES, "ttl=12h")
    page = open_key(console, key)
    edit(page, ROUTES.replace("retries: 2", "retries: 5"))
    console.lab.put(key, ROUTES.replace("30", "45"), "ttl=12h")
    button(page, "Save").click()
    expect(page.locator(".comparison")).to_be_visible()


@view(member_down=False)
def new_key(console: Console) -> None:
    expect(button(console.open("#/keys?new=config/"), "Save")).to_be_visible()


@view(member_down=False)
def delete_prefix(console: Console) -> None:
    page = console.open("#/keys?prefix=sessions/")
    button(page, "Delete prefix").click()
    expect(page.get_by_role("dialog")).to_be_visible()


@view(member_down=False)
def folder_contents(console: Console) -> None:
    expect(button(console.open("#/keys?prefix=sessions/"), "Next")).to_be_visible()


@view(member_down=False)
def kubernetes_object(console: Console) -> None:
    expect(value(open_key(console, DEPLOYMENT))).to_be_visible()


@view(member_down=False)
def kubernetes_diff(console: Console) -> None:
    expect(open_key(console, DEPLOYMENT, "&tab=history").locator(".diff")).to_be_visible()


@view(member_down=False)
def kubernetes_encrypted(console: Console) -> None:
    expect(value(open_key(console, SECRET))).to_be_visible()


@view(member_down=False)
def editor_highlighting(console: Console) -> None:
    edit(open_key(console, "config/gateway/routes.yaml"), ROUTES.replace("    cache", "   cache"))


@view(member_down=False)
def editor_warning(console: Console) -> None:
    editor_highlighting(console)
    button(console.page, "Save").click()
    expect(console.page.get_by_role("dialog")).to_be_visible()
