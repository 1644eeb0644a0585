"""A real browser for tests, where there is one: Chromium as the system has it, driven by Playwright."""

from __future__ import annotations

import contextlib
import shutil
from collections.abc import Iterator
from typing import Any

import pytest

NAMES = ("chromium", "chromium-browser", "google-chrome")
SECONDS_MAX = 100.0
"""For whatever takes one or two, on a machine that does much else."""


def installed() -> tuple[Any, str]:
    """Playwright, and where Chromium is; skips the test where one of them is not."""
    playwright = pytest.importorskip("playwright.sync_api", reason="needs: pip install playwright")
    program = next(filter(None, map(shutil.which, NAMES)), None)
    if program is None:
        pytest.skip("needs a Chromium: apt-get install chromium")
    return playwright, program


@contextlib.contextmanager
def browser() -> Iterator[Any]:
    """Chromium for the length of the block."""
    playwright, program = installed()
    with playwright.sync_playwright() as driver:
        opened = driver.chromium.launch(executable_path=program)
        try:
            yield opened
        finally:
            opened.close()


@contextlib.contextmanager
def window(browser: Any, url: str, **how: Any) -> Iterator[Any]:
    """A window with the page in it once it shows nodes. A script that fails or is blocked fails the test."""
    said: list[str] = []
    page = browser.new_page(**how)
    page.set_default_timeout(1000 * SECONDS_MAX)
    page.on("console", lambda message: said.append(message.text))
    page.on("pageerror", lambda error: said.append(str(error)))
    page.goto(url)
    page.wait_for_selector("#nodes tbody tr")
    try:
        yield page
    finally:
        page.close()
    assert said == []
