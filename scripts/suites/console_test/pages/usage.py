"""The Usage page: the prefixes with the most bytes and the most writes."""

from ..browser import Console, Locator, Page, expect
from ..registry import scenario, view


def ranking(page: Page, title: str) -> Locator:
    return page.locator(".card").filter(has=page.get_by_role("heading", name=title))


@scenario(short=True)
def prefixes_are_ranked_over_all_pages_and_can_be_opened(console: Console) -> None:
    lab, markup = console.lab, "ranked/big/<img src=x>"
    lab.put(markup, "x" * 5000)
    for _ in range(3):
        lab.call("POST", "/v1/txn", {"success": [{"put": {"key": f"ranked/hot/{n}", "value": ""}} for n in range(100)]})
    # A first page of one row makes the browser add up several pages.
    console.page.route(
        lambda url: "/v1/usage?" in url and "cursor=" not in url,
        lambda route: route.continue_(url=f"{route.request.url}&rows=1"),
    )
    page = console.open("#/usage?prefix=ranked/")
    stored, writes = ranking(page, "Most bytes"), ranking(page, "Most writes")
    expect(stored.get_by_role("link")).to_have_text(["ranked/big/", "ranked/hot/"])
    expect(stored.get_by_role("listitem").last).to_contain_text("100 keys")
    expect(writes).to_contain_text("Total: 301 writes")
    expect(writes.get_by_role("listitem").first).to_contain_text("ranked/hot/300 writes")
    stored.get_by_role("link", name="ranked/big/").click()
    stored.get_by_role("link", name=markup).click()
    expect(page.locator("[data-page=keys]")).to_contain_text("x" * 100)


@scenario(short=True)
def a_user_sees_the_usage_of_readable_prefixes_only(console: Console) -> None:
    for team in "abc":
        console.lab.put(f"teams/{team}/k", "v")
    token = console.lab.user("usage-reader", "read:teams/a/", "read:teams/c/", "write:teams/")
    page = console.open("#/usage", token=token)
    for title in ("Most bytes", "Most writes"):
        expect(ranking(page, title).get_by_role("link")).to_have_text(["teams/a/k", "teams/c/k"])
    expect(console.open("#/usage?prefix=teams/b/", token=token).get_by_text("No permission")).to_be_visible()


@view(member_down=False)
def rankings(console: Console) -> None:
    expect(console.open("#/usage").get_by_text("Total:")).to_have_count(2)
