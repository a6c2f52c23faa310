"""The Leases page: leases, locks and elections."""

from ..browser import Console, expect
from ..keys_page import ABOUT_AN_HOUR, button
from ..lab import Lab
from ..registry import scenario, seed, view


def grant(lab: Lab, seconds: int, **fields: object) -> str:
    return str(lab.call("POST", "/v1/leases", {"ttl_seconds": seconds} | fields)["id_string"])


def wait_in_line(lab: Lab, name: str, lease: str) -> None:
    """Writes the key that a client has while it waits for a lock."""
    lab.put(f"{name}/{int(lease):x}", "", f"lease={lease}")


@scenario()
def revokes_a_lease_whose_id_no_number_can_hold(console: Console) -> None:
    lab = console.lab
    lease, neighbour = (grant(lab, 3600, id=number) for number in ["-9007199254740993", "-9007199254740992"])
    lab.put("revoked/<b>a</b>", "v", f"lease={lease}")
    lab.put("revoked/kept", "v", f"lease={neighbour}")
    page = console.open("#/leases")
    line = page.get_by_role("row").filter(has_text=lease)
    expect(line).to_contain_text("revoked/<b>a</b>")
    expect(line.locator(".countdown")).to_have_text(ABOUT_AN_HOUR)
    page.get_by_role("link", name=lease).click()
    expect(page.get_by_role("heading", name=f"Lease {lease}")).to_be_visible()
    button(page, "Revoke").click()
    expect(page.get_by_role("dialog")).to_contain_text("1 key will be deleted")
    button(page, "Revoke lease").click()
    expect(page.get_by_text(f"There is no lease {lease}")).to_be_visible()
    assert (lab.get("revoked/<b>a</b>"), lab.get("revoked/kept")) == (None, b"v")
    lab.call("DELETE", f"/v1/leases/{neighbour}")


@scenario()
def a_reader_sees_a_lock_pass_to_its_waiter(console: Console) -> None:
    lab = console.lab
    holder, waiter = grant(lab, 3600), grant(lab, 3600)
    lab.call("POST", "/v1/locks/queue%2Fnightly", {"lease": holder})
    wait_in_line(lab, "queue/nightly", waiter)
    page = console.open("#/leases/locks", token=lab.user("lock-reader", "read:queue/"))
    links = page.get_by_role("table").get_by_role("link")
    expect(links).to_have_text(["queue/nightly", holder, waiter])
    expect(page.locator(".countdown")).to_have_text(ABOUT_AN_HOUR)
    lab.call("DELETE", f"/v1/leases/{holder}")
    expect(links).to_have_text(["queue/nightly", waiter])


@seed
def example(lab: Lab) -> None:
    worker = grant(lab, 7200, id=7001)
    for name in ["address", "load", "zone"]:
        lab.put(f"workers/indexer-1/{name}", "1", f"lease={worker}")
    lab.call("POST", "/v1/locks/jobs%2Fnightly-report", {"lease": grant(lab, 3600)})
    wait_in_line(lab, "jobs/nightly-report", grant(lab, 1800))
    lab.call("POST", "/v1/elections/scheduler", {"lease": grant(lab, 86400), "value": "10.0.4.17:8443"})


@view()
def leases(console: Console) -> None:
    expect(console.open("#/leases").locator(".countdown").first).to_be_visible()


@view(member_down=False)
def lease(console: Console) -> None:
    expect(console.open("#/leases?id=7001").get_by_role("table")).to_be_visible()


@view(member_down=False)
def revoke(console: Console) -> None:
    page = console.open("#/leases?id=7001")
    button(page, "Revoke").click()
    expect(page.get_by_role("dialog")).to_be_visible()


@view()
def locks(console: Console) -> None:
    expect(console.open("#/leases/locks").get_by_text("Election", exact=True)).to_be_visible()
