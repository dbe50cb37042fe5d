"""Drive the system's Chromium to test the status page and take its screenshot."""

import contextlib
from collections.abc import Iterator

from playwright.sync_api import Page, expect, sync_playwright

from tests.support import programs

_TIMEOUT_MS = 60_000
expect.set_options(timeout=_TIMEOUT_MS)


@contextlib.contextmanager
def open_page(url: str, *, height: int = 800) -> Iterator[Page]:
    """Open ``url`` in a headless browser that runs in the calling thread's network namespace."""
    chromium = programs.require("chromium")
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=chromium)
        page = browser.new_page(viewport={"width": 1200, "height": height})
        page.set_default_timeout(_TIMEOUT_MS)
        page.goto(url)
        yield page


def errors(page: Page) -> list[str]:
    """Return the uncaught exceptions of a page, and all messages in its console."""
    exceptions = [error.message for error in page.page_errors()]
    return exceptions + [message.text for message in page.console_messages()]
