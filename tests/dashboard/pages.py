"""Checks that apply to every page."""

from pathlib import Path

from playwright.sync_api import Page, expect

SCREENSHOTS = Path(__file__).parents[2] / "target" / "screenshots"


def screenshot(page: Page, name: str) -> None:
    """Save a screenshot, and check that the page is no wider than the window."""
    page.screenshot(path=SCREENSHOTS / f"{name}.png", full_page=True)
    assert page.evaluate("document.documentElement.scrollWidth <= window.innerWidth"), name


def inspect(page: Page, name: str) -> None:
    """Check a page's structure and labels, and save it at the widths of a desktop and a phone."""
    # A refresh would interrupt the checks.
    if page.locator("meta[http-equiv=refresh]").count():
        page.goto(f"{page.url}{'&' if '?' in page.url else '?'}refresh=off")
    expect(page.locator("main h1")).to_have_count(1)
    expect(page.locator("script, img, [onerror]")).to_have_count(0)
    assert '{"' not in page.locator("main").text_content(), "the page shows raw JSON"
    fields = page.locator("input:not([type=hidden]), select, textarea")
    assert fields.evaluate_all("all => all.filter(field => !field.labels.length).map(field => field.name)") == []
    for prefix, width in [("narrow-", 375), ("", 1200)]:
        page.set_viewport_size({"width": width, "height": 800})
        screenshot(page, prefix + name)


def table(page: Page, name: str) -> list[dict[str, str]]:
    """Return the rows of a table, keyed by column heading."""
    heading, *rows = (text.split("\t") for text in page.locator(f"#{name} tr").all_inner_texts())
    return [dict(zip(heading, row, strict=True)) for row in rows]


def download(page: Page, link: str) -> Path:
    """Click a link and return the file that the browser saves."""
    with page.expect_download() as started:
        page.get_by_role("link", name=link, exact=True).click()
    return started.value.path()


def sign_in_at_provider(page: Page, url: str, account: str) -> None:
    """Open a page that needs a sign-in, and sign in as `account`."""
    page.goto(url)
    page.get_by_role("link", name="Sign in with your organisation").click()
    page.get_by_label("Account").fill(account)
    page.get_by_role("button", name="Continue").click()
    page.wait_for_selector(".brand")


def open_link(page: Page, link: str) -> None:
    """Sign in with a one-time link."""
    page.goto(link)
    page.get_by_role("button", name="Sign in").click()
    expect(page.get_by_role("button", name="Sign out")).to_be_visible()
