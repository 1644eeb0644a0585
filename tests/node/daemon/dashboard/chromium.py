"""The system's Chromium, driven by Playwright, for browser tests."""

import contextlib
import os
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

NAMES = ("chromium-headless-shell", "chromium", "chromium-browser", "google-chrome")
SECONDS_MAX = 100.0
"""Operations take a second or two, but the machine may be heavily loaded."""


def installed() -> tuple[Any, str]:
    """Return Playwright and Chromium's path, or skip the test if either is missing."""
    playwright = pytest.importorskip("playwright.sync_api", reason="needs: pip install playwright")
    program = next(filter(None, map(shutil.which, NAMES)), None)
    if program is None:
        pytest.skip("needs a Chromium: apt-get install chromium")
    return playwright, program


@contextlib.contextmanager
def browser() -> Iterator[Any]:
    playwright, program = installed()
    with playwright.sync_playwright() as driver:
        opened = driver.chromium.launch(executable_path=program)
        try:
            yield opened
        finally:
            opened.close()


@contextlib.contextmanager
def window(browser: Any, url: str, **options: Any) -> Iterator[Any]:
    """Open ``url`` and yield the page once it shows nodes. Any script error or blocked script fails the test."""
    messages: list[str] = []
    page = browser.new_page(**options)
    page.set_default_timeout(1000 * SECONDS_MAX)
    page.on("console", lambda message: messages.append(message.text))
    page.on("pageerror", lambda error: messages.append(str(error)))
    page.goto(url)
    page.wait_for_selector("#nodes tbody tr", state="attached")
    try:
        yield page
    finally:
        page.close()
    assert messages == []


def serious_violations(page: Any) -> list[Any]:
    """Return what axe-core finds wrong with ``page``, or skip the test if it is missing."""
    folders = [*filter(None, os.environ.get("NODE_PATH", "").split(os.pathsep)), "node_modules"]
    files = [file for folder in folders if (file := Path(folder, "axe-core/axe.min.js")).exists()]
    if not files:
        pytest.skip("needs axe-core: npm install axe-core")
    page.evaluate(files[0].read_text(encoding="utf-8"))
    violations = page.evaluate("axe.run({preload: false})")["violations"]
    return [
        (each["id"], [node["html"] for node in each["nodes"]])
        for each in violations
        if each["impact"] in ("serious", "critical")
    ]
