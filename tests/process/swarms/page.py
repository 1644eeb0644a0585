"""Watches a real node's dashboard in a real browser. Run with ``-s`` to see the delays."""

import re
import threading
import time
from typing import Any

from gossamer.cli.testnet.node_process import NodeProcess
from gossamer.node.daemon.control.socket import call
from gossamer.node.status import NodeStatus
from tests.node.daemon.dashboard.chromium import browser, window

POLL_S = 0.05


def watch(node: NodeProcess, victim: NodeProcess) -> None:
    """Check that the dashboard of ``node`` shows an invite, a merge, and then the death of ``victim``.

    The merge is recognized by the count in the chart's title. Whether the chart also marks merges depends on how
    many there have been, and on whether a poll has missed one.
    """
    url = call(node.home.control_socket, "dashboard")["control_url"]
    with browser() as chromium, window(chromium, url) as page:
        page.get_by_role("button", name="Invite").click()
        page.wait_for_selector("#invite code:has-text('gossamer:join/')")
        page.keyboard.press("Escape")

        before = merges_of(node)
        while (merges := merges_of(node)) == before:
            threading.Event().wait(POLL_S)
        merged_s = time.perf_counter()
        while merges_on(page) < merges:
            page.wait_for_timeout(1000 * POLL_S)
        print(f"\na merge shows after {time.perf_counter() - merged_s:.1f} s")

        wait_for_dots(page, up=3, silent=0)
        victim.kill()
        killed_s = time.perf_counter()
        page.wait_for_selector("#swarm g.silent", state="attached")
        print(f"a killed peer shows after {time.perf_counter() - killed_s:.1f} s")
        wait_for_dots(page, up=2, silent=1)


def merges_of(node: NodeProcess) -> int:
    """Return the height of the node's last merge."""
    merge = call(node.home.control_socket, "status", result_type=NodeStatus).last_merge
    return 0 if merge is None else merge.height


def merges_on(page: Any) -> int:
    """Return the number of merges that the page shows."""
    match = re.search(r"(\d+) merge", page.locator("#loss small").inner_text())
    return int(match[1]) if match else 0


def wait_for_dots(page: Any, *, up: int, silent: int) -> None:
    """Wait until the swarm diagram shows this many live and silent nodes."""
    while (page.locator("#swarm g.up").count(), page.locator("#swarm g.silent").count()) != (up, silent):
        page.wait_for_timeout(1000 * POLL_S)
