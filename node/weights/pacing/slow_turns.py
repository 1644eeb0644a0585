"""Decides which merges a slow member contributes to.

It adopts the others too, and its progress stays in its live weights until it contributes again.

A member that is slow because of its long steps would hold up any merge that waits for it. It therefore pauses
between two steps to adopt the merges that it missed and, when it is due to contribute, to await a call.
"""

from typing import Protocol

import trio

from gossamer.gossip.merge.merger import Merger
from gossamer.gossip.merge.rules.blob_sizes import MergeShape
from gossamer.node.mode import Mode
from gossamer.node.node import Node
from gossamer.node.weights.pacing.intervals import (
    SLOW_FACTOR,
    Interval,
    MemberPace,
    SwarmPace,
)
from gossamer.node.weights.pacing.own_limits import OwnLimits
from gossamer.node.weights.pacing.pace import IDLE_WAIT_S
from gossamer.node.weights.pacing.schedule import Finished, NodeSchedule
from gossamer.node.weights.pacing.waiting import time_until, wait_until


class OwnPace(Protocol):
    def swarm(self) -> SwarmPace: ...

    def own_steps(self) -> MemberPace: ...

    def own_interval(self, *, within_limits: bool = True) -> Interval: ...

    def unmerged_steps(self) -> float: ...

    def round_height(self) -> int: ...


class SlowTurns:
    def __init__(
        self, node: Node[Mode], shape: MergeShape, schedule: NodeSchedule, limits: OwnLimits, pace: OwnPace
    ) -> None:
        self._node = node
        self._shape = shape
        self._schedule = schedule
        self._limits = limits
        self._pace = pace
        self._contributed_s = trio.current_time()
        self._is_between_steps = False

    def has_long_steps(self, swarm: SwarmPace) -> bool:
        return self._pace.own_steps().stepping_s > swarm.tolerated_s

    def hands_over(self, swarm: SwarmPace) -> bool:
        own = self._pace.own_interval()
        has_slow_uplink = own.limit == "uplink" and own.seconds > swarm.tolerated_s
        return self._shape.has_handovers and has_slow_uplink and not self.has_long_steps(swarm)

    def takes_turn(self, swarm: SwarmPace, *, is_final: bool) -> bool:
        """Return whether this slow node contributes to the merge for which it has just been called."""
        is_free = self._is_between_steps or not self.has_long_steps(swarm)
        return is_free and (is_final or self._is_due(swarm))

    def contributed(self, now_s: float) -> None:
        self._contributed_s = now_s
        self._limits.contributed(self._pace.round_height(), now_s)

    async def meet_swarm(self, merger: Merger) -> None:
        """Adopt the merges of the last step and, if it is due, contribute. Near the end, await the final merge."""
        node, step_s = self._node, self._pace.own_steps().step_s
        await wait_until(node, lambda: not merger.is_behind, timeout_s=step_s)
        swarm = self._pace.swarm()
        if merger.is_behind or not self._is_due(swarm):
            return
        self._is_between_steps = True
        try:
            if self._would_miss_end(swarm):
                await wait_until(node, self._is_finished, timeout_s=step_s + IDLE_WAIT_S)
            else:
                await wait_until(
                    node, lambda: merger.step.has_contributed, timeout_s=self._shape.rotation * step_s
                )
        finally:
            self._is_between_steps = False

    def _is_due(self, swarm: SwarmPace) -> bool:
        """Return whether this slow node should contribute now. Handovers have their own interval."""
        now_s, own = trio.current_time(), self._pace.own_steps()
        needed_s = max(self._pace.own_interval(within_limits=False).seconds, own.stepping_s)
        is_only_limited = bool(self._node.contact.allowances) and needed_s <= swarm.tolerated_s
        rested_s = now_s - self._contributed_s
        if self.has_long_steps(swarm):
            # No merge waits for its offer, so the last one may have come too late.
            rested_s = max(rested_s, self._pace.unmerged_steps() * own.step_s)
        rested = is_only_limited or rested_s >= SLOW_FACTOR * needed_s
        is_allowed = self._limits.may_contribute(self._pace.round_height(), now_s)
        return (rested and is_allowed) or self.hands_over(swarm) or self._would_miss_end(swarm)

    def _would_miss_end(self, swarm: SwarmPace) -> bool:
        """Return whether the run ends before this node could finish another of its long steps."""
        return self.has_long_steps(swarm) and time_until(swarm.progress, 1.0) < self._pace.own_steps().step_s

    def _is_finished(self) -> bool:
        return isinstance(self._schedule.plan(), Finished)
