"""The page of a real node in a real browser: others die, all merge, and it shows. With ``-s`` it says how soon."""

from __future__ import annotations

import re
import threading
import time
from pathlib import Path
from typing import Any

import pytest
import trio

from gossamer.cli.testnet.node_process import NodeProcess
from gossamer.node.daemon.control.socket import call
from gossamer.node.status import NodeStatus
from tests.node.daemon.dashboard.chromium import browser, installed, window
from tests.process.swarm import small_swarm, until

STEPS, MERGES = 16_000, 64
"""More steps than anybody gets to take."""
LOOK_S = 0.05


def watch(node: NodeProcess, victim: NodeProcess) -> None:
    """Raises where the page of ``node`` does not show what happens."""
    url = call(node.home.control_socket, "dashboard")["url"]
    with browser() as chromium, window(chromium, url) as page:
        before = merges_of(node)
        while (merges := merges_of(node)) == before:
            threading.Event().wait(LOOK_S)
        merged_s = time.perf_counter()
        while merges_on(page) < merges:
            page.wait_for_timeout(1000 * LOOK_S)
        print(f"\na merge shows after {time.perf_counter() - merged_s:.1f} s")
        assert page.locator("#loss .merge-mark").count() > 0

        wait_for_dots(page, up=3, silent=0)
        victim.kill()
        killed_s = time.perf_counter()
        page.wait_for_selector("#swarm g.silent", state="attached")
        print(f"a killed peer shows after {time.perf_counter() - killed_s:.1f} s")
        wait_for_dots(page, up=2, silent=1)


def merges_of(node: NodeProcess) -> int:
    """The height of its last merge."""
    merge = call(node.home.control_socket, "status", result_type=NodeStatus).last_merge
    return 0 if merge is None else merge.height


def merges_on(page: Any) -> int:
    """How many the page says there were."""
    told = re.search(r"(\d+) merge", page.locator("#loss small").inner_text())
    return int(told[1]) if told else 0


def wait_for_dots(page: Any, *, up: int, silent: int) -> None:
    """Return once the picture has so many nodes that are up, and so many that are not heard of."""
    while (page.locator("#swarm g.up").count(), page.locator("#swarm g.silent").count()) != (up, silent):
        page.wait_for_timeout(1000 * LOOK_S)


@pytest.fixture
def chromium_is_there() -> None:
    """Skips the test where it is not, before any node is started."""
    installed()


@pytest.mark.process
@pytest.mark.usefixtures("chromium_is_there")
async def test_a_merge_and_a_killed_peer_show(tmp_path: Path) -> None:
    async with small_swarm(tmp_path, nodes=3, steps=STEPS, merges=MERGES) as swarm:
        await until(swarm, lambda statuses: all(len(status.peers) == 2 for status in statuses))
        await trio.to_thread.run_sync(watch, swarm[0], swarm[2])
