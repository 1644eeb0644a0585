"""Notices that a fine-tune's links are too slow for merges, in which case one-byte mode would learn more."""

import trio

from gossamer.common.formatting import rough_duration
from gossamer.gossip.merge.merger import Merger
from gossamer.gossip.merge.rounds.watchdog import OVERDUE_S
from gossamer.gossip.merge.rules.blob_sizes import MergeShape
from gossamer.node.mode import Mode
from gossamer.node.node import Node
from gossamer.node.status import Phase
from gossamer.node.weights.pacing.intervals import MergeTraffic
from gossamer.node.weights.pacing.pace import Pace
from gossamer.training.spec.defaults import is_for_strangers
from gossamer.training.spec.models import HuggingFaceSpec
from gossamer.training.spec.pretraining import is_pretraining

MERGES_MIN = 8
"""A swarm that merges less often during a fine-tune ends with a worse model than one machine."""
PERIOD_S_MIN = 10.0
"""Bytes arrive in large frames, so a shorter period would overstate the speed of a slow link."""
MERGE_S_MIN = 2 * PERIOD_S_MIN
"""A link that carries a merge within this time is never blamed. A period could not show that it is faster."""


class SlowMerges:
    def __init__(self, node: Node[Mode], merger: Merger, pace: Pace, shape: MergeShape) -> None:
        self._node = node
        self._merger = merger
        self._pace = pace
        self._shape = shape
        spec = node.spec
        is_fine_tune = isinstance(spec.model, HuggingFaceSpec) and not is_pretraining(spec)
        self._may_use_probes = is_fine_tune and not is_for_strangers(spec)
        self._sampled_s = trio.current_time()
        self._received = node.contact.transport.traffic().bytes_received
        self._best_bytes_per_s = 0.0

    def sample(self) -> None:
        """Note how fast data arrives. If no upload ever completes, that is all that is known about the links."""
        now_s = trio.current_time()
        if now_s >= self._sampled_s + PERIOD_S_MIN:
            received = self._node.contact.transport.traffic().bytes_received
            rate = (received - self._received) / (now_s - self._sampled_s)
            self._best_bytes_per_s = max(self._best_bytes_per_s, rate)
            self._sampled_s = now_s
            self._received = received

    @property
    def problem(self) -> str:
        node = self._node
        members = len(node.contact.swarm.alive())
        if not (self._may_use_probes and node.steps_per_s and members > 1):
            return ""
        if self._merger.warning and not self._merger.member.problem:
            return self._describe(self._transfer_s(members), "to complete", min(self._useful_s(), OVERDUE_S))
        pace = self._pace.status()
        if pace is None or pace.own_limit != "uplink" or pace.is_slow or node.phase != Phase.TRAINING:
            return ""
        return self._describe(pace.own_interval_s, "to be frequent enough", self._useful_s())

    def _useful_s(self) -> float:
        """Return the longest interval at which merges are worthwhile."""
        return self._node.spec.train.steps / self._node.steps_per_s / MERGES_MIN

    def _transfer_s(self, members: int) -> float:
        rate = self._node.blob_server.uplink_bytes_per_s() or self._best_bytes_per_s
        return sum(MergeTraffic.of(self._shape, members=members)) / rate if rate else 0.0

    def _describe(self, merge_s: float, purpose: str, tolerated_s: float) -> str:
        if merge_s < max(MERGE_S_MIN, tolerated_s):
            return ""
        return (
            f"the links are too slow for this run's merges {purpose}: each needs about {rough_duration(merge_s)} for"
            " its transfers. To send far less, start a new run with --one-byte"
        )
