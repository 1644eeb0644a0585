"""Identify, ping and DHT provider lookups against js-libp2p, if it is installed."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from benchmarks.network.js_nodes import FOLDER, LIBRARY
from tests.process.internet import Place, internet

ROOT = Path(__file__).parents[2]


@pytest.mark.system
@pytest.mark.skipif(not LIBRARY.exists(), reason=f"js-libp2p is not installed: npm install --prefix {FOLDER}")
def test_interoperates_with_js_libp2p() -> None:
    with internet([Place(1, 100)]) as (space,):
        within = ["ip", "netns", "exec", space, sys.executable, "-m", "tests.interop.js_libp2p"]
        result = subprocess.run(within, cwd=ROOT, capture_output=True, text=True, timeout=100, check=False)
    assert result.returncode == 0, result.stderr[-2000:]
    identified, found_by_us, found_by_them = map(json.loads, result.stdout.splitlines())
    assert identified["agentVersion"] == "gossamer"
    assert identified["listenAddrs"] == ["/ip4/45.10.0.11/tcp/4100"]
    assert "/ipfs/ping/1.0.0" in identified["protocols"]
    assert identified["pingMs"] >= 0
    assert [each.split("/p2p/")[0] for each in found_by_us] == ["/ip4/45.10.0.11/tcp/4001"]
    assert [each.split("/p2p/")[0] for each in found_by_them] == ["/ip4/45.10.0.11/tcp/4100"]
