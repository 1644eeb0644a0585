"""Members on slow uplinks all contribute, although two of them cannot reach each other."""

import shutil
from pathlib import Path

import pytest

from tests.process.network.bad_pair import merge_twice
from tests.process.swarm import WAIT_S_MAX

WIDTH = 224
"""A merge then takes 0.5 MB."""


@pytest.mark.system
@pytest.mark.skipif(shutil.which("nft") is None, reason="nftables is not installed")
async def test_all_members_contribute_despite_a_blocked_pair(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setenv("PACED_STEP_S", "0.5")
    _, (hub, *pair) = await merge_twice(tmp_path, width=WIDTH, seconds=WAIT_S_MAX)
    for status in pair:
        assert not status.relays, "a reservation at a relay would give the pair a path"
        assert all(
            peer.relay == hub.peer for peer in status.peers if peer.connected and peer.peer != hub.peer
        )
