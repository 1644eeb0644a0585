"""Two nodes behind NAT connect directly. ``tests.process.network.punching`` repeats this many times."""

from pathlib import Path

import pytest

from tests.process.network.punching import meet
from tests.process.swarm import WAIT_S_MAX

pytestmark = pytest.mark.usefixtures("preloaded")


@pytest.mark.system
async def test_two_nodes_behind_nat_connect_directly(tmp_path: Path) -> None:
    statuses = await meet(tmp_path, seconds=WAIT_S_MAX)
    assert [status.reach for status in statuses[1:]] == ["private", "private"]
