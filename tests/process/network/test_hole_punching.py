"""Two nodes behind NAT connect directly. ``tests.process.network.punching`` repeats this many times."""

from pathlib import Path

import pytest

from tests.process.network.punching import meet
from tests.process.swarm import WAIT_S_MAX


@pytest.mark.system
async def test_two_nodes_behind_nat_connect_directly(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setenv("PACED_STEP_S", "2")
    statuses = await meet(tmp_path, seconds=WAIT_S_MAX)
    assert [status.reach for status in statuses[1:]] == ["private", "private"]
