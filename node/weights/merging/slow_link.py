"""Notices that this node receives data more slowly than merges produce it, so that it cannot catch up."""

from collections import deque
from collections.abc import Sequence
from itertools import pairwise
from typing import NamedTuple

import structlog
import trio

from gossamer.common.formatting import format_bytes
from gossamer.gossip.membership.states import BEHIND, is_paused
from gossamer.gossip.membership.swarm import Swarm
from gossamer.gossip.merge.merger import Merger
from gossamer.node.weights.merging.host import NodeMergeHost
from gossamer.node.weights.pacing.pace import Pace

SAMPLE_S_MIN = 30.0
SAMPLE_S_MAX = 600.0
"""A period lasts half of the interval between merges, within these bounds."""
SLOW_PERIODS = 4
"""Holders have little to spare during a merge, so the link must be slow for this many periods in a row."""

log = structlog.get_logger()


class Sample(NamedTuple):
    at_s: float
    received: int
    height: int


def best_rate(samples: Sequence[Sample]) -> float:
    return max(
        (after.received - before.received) / (after.at_s - before.at_s) for before, after in pairwise(samples)
    )


class SlowLink:
    def __init__(self, swarm: Swarm, merger: Merger, host: NodeMergeHost, pace: Pace) -> None:
        self._swarm = swarm
        self._merger = merger
        self._host = host
        self._pace = pace
        self._samples: deque[Sample] = deque(maxlen=SLOW_PERIODS + 1)
        self.problem = ""

    async def run(self) -> None:
        while True:
            interval_s = self._pace.usual_interval_s() if self._samples else 0.0
            await trio.sleep(min(max(SAMPLE_S_MIN, interval_s / 2), SAMPLE_S_MAX))
            if self._is_behind():
                self._samples.append(
                    Sample(trio.current_time(), self._host.blobs.bytes_fetched(), self._merger.head_height)
                )
            else:
                self._samples.clear()
            problem = self._describe() if len(self._samples) > SLOW_PERIODS else ""
            if problem and not self.problem:
                log.warning("problem", text=problem)
            self.problem = problem

    def _is_behind(self) -> bool:
        """Return whether this node is downloading more than the last merge of a run that goes on."""
        merger = self._merger
        is_over = self._host.shape.rules.is_last_point(merger.chain.current_round.point)
        is_online = len(self._swarm.alive()) > 1
        return merger.merges_behind > 1 and bool(merger.downloading) and is_online and not is_over

    def _describe(self) -> str:
        rate = best_rate(self._samples)
        needed = self._needed_bytes_per_s()
        if not 0 < rate * self._readers() < needed:
            return ""
        figures = f"it receives {format_bytes(round(rate))}/s, and they need {format_bytes(round(needed))}/s"
        if any(map(self._swarm.transport.relay_of, self._swarm.alive())):
            return (
                f"this node's connection through a relay is too slow to follow the merges: {figures}. Forward a port"
                " on its router, or use a rendezvous. For the details, run: gossamer doctor"
            )
        return (
            f"this node's connection is too slow to follow the merges: {figures}. Use a faster one, or ask the other"
            " members to merge less often by lowering uplink_share in config.toml"
        )

    def _needed_bytes_per_s(self) -> float:
        """Holders merge less often while they serve this node, so the swarm's usual interval counts if it is known."""
        size = self._host.shape.merge_bytes
        if interval_s := self._pace.usual_interval_s():
            return size / interval_s
        first, *_, last = self._samples
        return size * (last.height - first.height - 1) / (last.at_s - first.at_s)

    def _readers(self) -> int:
        """Members that lag together share the holders' uplinks, which is no fault of their own links."""
        recent = list(self._merger.chain.records())[-self._host.shape.rotation :]
        following = {each.peer for committed in recent for each in committed.record.contributors}
        members = self._swarm.members.members(trio.current_time())
        return 1 + sum(
            each.state in ("alive", "suspect")
            and (each.heartbeat.state == BEHIND or not (each.peer in following or is_paused(each.heartbeat)))
            for each in members
        )
