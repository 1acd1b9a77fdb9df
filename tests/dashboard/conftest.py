"""Chromium, and the consortium that the tests of both consoles share."""

import shutil
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from playwright.sync_api import Browser, Page, sync_playwright

# These tests share the Python package's test harness.
sys.path.append(str(Path(__file__).parents[2] / "python" / "tests"))

from consortium import Consortium, running


@pytest.fixture(scope="session")
def browser() -> Iterator[Browser]:
    """Chromium, which resolves the test's host names to loopback and no others."""
    flags = [
        "--host-resolver-rules=MAP *.example.test 127.0.0.1, MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
        *["--no-proxy-server", "--disable-gpu", "--disable-quic", "--disable-sync"],
    ]
    with sync_playwright() as playwright:
        yield playwright.chromium.launch(executable_path=shutil.which("chromium"), args=flags)


@pytest.fixture
def page(browser: Browser) -> Iterator[Page]:
    """A page that fails the test on a dialogue or a violation of the content security policy in any tab."""
    # Chromium does not know the test's certificate authorities.
    context = browser.new_context(viewport={"width": 1200, "height": 800}, ignore_https_errors=True)
    messages: list[str] = []
    context.on("console", lambda message: messages.append(message.text))
    context.on("dialog", lambda dialog: messages.append("dialogue"))
    yield context.new_page()
    context.close()
    assert [text for text in messages if not text.startswith("Failed to load resource")] == []


@pytest.fixture(scope="session")
def consortium(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Consortium]:
    """A coordinator behind nginx, with a sign-in provider, two projects and their sites."""
    with running(tmp_path_factory.mktemp("consortium")) as consortium:
        consortium.start_coordinator(provider={}, behind_proxy=True)
        consortium.start_sites()
        yield consortium
