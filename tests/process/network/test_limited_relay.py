"""A merge completes through a relay that cuts every connection after 128 KiB."""

import sys
from pathlib import Path

import pytest

from benchmarks.network.js_nodes import FOLDER, LIBRARY
from tests.process.network.relayed import merge_through, relay
from tests.process.swarm import WAIT_S_MAX

ROOT = Path(__file__).parents[3]
OURS = sys.executable, "-m", "tests.process.network.limited_relay"


@pytest.mark.system
@pytest.mark.parametrize(
    ("command", "folder"),
    [
        pytest.param(OURS, ROOT, id="ours"),
        pytest.param(
            ("node", "relay.mjs"),
            FOLDER,
            id="js-libp2p",
            marks=pytest.mark.skipif(
                not LIBRARY.exists(), reason=f"js-libp2p is not installed: npm install --prefix {FOLDER}"
            ),
        ),
    ],
)
async def test_two_members_merge_through_a_limited_relay(
    tmp_path: Path, command: tuple[str | Path, ...], folder: Path
) -> None:
    with relay(command, folder) as address:
        statuses = await merge_through(address, tmp_path, height=1, seconds=WAIT_S_MAX)
        assert all(peer.relay in address for status in statuses for peer in status.peers)
