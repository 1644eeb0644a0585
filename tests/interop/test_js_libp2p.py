"""js-libp2p, where npm has brought it, identifies and pings a node of ours, and each finds what the other provides."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest

from benchmarks.network.js_nodes import FOLDER, NODE
from tests.process.internet import Place, internet

ROOT = Path(__file__).parents[2]


@pytest.mark.process
@pytest.mark.skipif(not NODE.exists(), reason=f"js-libp2p is not here: npm install --prefix {FOLDER}")
def test_js_libp2p_and_a_node_of_ours_understand_each_other() -> None:
    with internet([Place(1, 100)]) as (space,):
        within = ["ip", "netns", "exec", space, sys.executable, "-m", "tests.interop.js_libp2p"]
        said = subprocess.run(within, cwd=ROOT, capture_output=True, text=True, timeout=100, check=False)
    assert said.returncode == 0, said.stderr[-2000:]
    visited, found_by_us, found_by_them = map(json.loads, said.stdout.splitlines())
    assert visited["agentVersion"] == "gossamer"
    assert visited["listenAddrs"] == ["/ip4/45.10.0.11/tcp/4100"]
    assert "/ipfs/ping/1.0.0" in visited["protocols"]
    assert visited["pingMs"] >= 0
    assert [each.split("/p2p/")[0] for each in found_by_us] == ["/ip4/45.10.0.11/tcp/4001"]
    assert [each.split("/p2p/")[0] for each in found_by_them] == ["/ip4/45.10.0.11/tcp/4100"]
