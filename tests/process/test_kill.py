"""After kill -9 of a node, the others continue, and the node comes back with its identity."""

from collections.abc import Callable, Sequence
from pathlib import Path

import pytest
import trio

from gossamer.node.status import NodeStatus
from tests.process.swarm import report_same_merge, small_swarm, until

PAUSE_S_MAX = 5.0
STEPS, MERGES = 48_000, 480
"""More steps than the test has time for, so the kill always comes in the middle of the run."""


class Pauses:
    """Tracks the longest time for which one of ``peers`` took no local step."""

    def __init__(self, peers: Sequence[str]) -> None:
        self.longest_s = 0.0
        self._moved = dict.fromkeys(peers, (-1, 0.0))

    def watching(self, condition: Callable[[list[NodeStatus]], bool]) -> Callable[[list[NodeStatus]], bool]:
        """Wrap ``condition`` so that it also records the step of each status."""

        def observe(statuses: list[NodeStatus]) -> bool:
            for status in statuses:
                self._note(status.peer, status.step)
            return condition(statuses)

        return observe

    def _note(self, peer: str, step: int) -> None:
        if peer in self._moved:
            before, moved_s = self._moved[peer]
            if step == before:
                self.longest_s = max(self.longest_s, trio.current_time() - moved_s)
            else:
                self._moved[peer] = step, trio.current_time()


def merged(statuses: list[NodeStatus], *, contributors: int, height: int) -> bool:
    """Return whether all nodes report the same merge, at ``height`` or later, with this many contributors."""
    return report_same_merge(statuses, height) and len(statuses[0].last_merge.contributors) == contributors


@pytest.mark.slow
@pytest.mark.system
@pytest.mark.parametrize("victim", [0, 2])
async def test_killed_node_causes_no_pause_and_rejoins(tmp_path: Path, victim: int) -> None:
    async with small_swarm(tmp_path, nodes=4, steps=STEPS, merges=MERGES) as swarm:
        dead, rest = swarm[victim], [node for number, node in enumerate(swarm) if number != victim]
        # Adopting a merge writes a checkpoint. Here that happens before the first periodic checkpoint.
        all_four = await until(
            swarm,
            lambda s: (
                merged(s, contributors=4, height=1) and s[victim].checkpoint_step > 0 and s[victim].mixes > 0
            ),
        )
        before = all_four[victim]
        dead.kill()

        pauses = Pauses([status.peer for status in all_four if status is not before])
        height = before.last_merge.height + 1
        three = await until(rest, pauses.watching(lambda s: merged(s, contributors=3, height=height)))
        assert before.peer not in three[0].last_merge.contributors

        dead.start([three[0].addresses[0]])
        (back,) = await until([dead], lambda s: s[0].phase != "starting")
        assert back.peer == before.peer
        assert back.step >= before.checkpoint_step

        height = three[0].last_merge.height + 1
        last = await until(swarm, pauses.watching(lambda s: merged(s, contributors=4, height=height)))
        assert before.peer in last[0].last_merge.contributors
        assert pauses.longest_s < PAUSE_S_MAX
        assert all(status.refusals.get("hash", 0) == 0 for status in last)
