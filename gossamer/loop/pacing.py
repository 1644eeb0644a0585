"""Keeps a fast program close to the slowest one, so that all follow one schedule and end together. No I/O.

A member that finished early would otherwise adopt the merges of the slower ones, and the model would forget its data.
"""

import math
from collections.abc import Sequence

from gossamer.loop.errors import log
from gossamer.loop.step_times import Bursts
from gossamer.node.trainer.protocol import OVERRUN_STEPS, MemberPosition, MemberStep

LEAD_S, LEAD_STEPS = 1.0, 2
"""A member may be this far ahead."""
PAUSE_STEPS_MAX = 1.5
"""A pause lasts at most this many steps of the slowest member, which then catches up gradually."""
LOG_PAUSED_S = 30.0
WARN_BEHIND_STEPS, WARN_BEHIND_S = 100, 30.0
LONG_REST_S = 1.0
"""After a shorter rest, heartbeats are too slow for members to begin their bursts together."""
BURST_WAIT_S_MAX = 240.0
MUCH_SHORTER = 0.5
"""A program with this share of another's steps could finish while the other validates."""


class Pacing:
    """Members whose steps take over ``slowdown_max`` times as long as this one's are not waited for.

    A shorter program, such as a few epochs of less data, spreads its steps over the whole run.
    """

    def __init__(self, slowdown_max: float) -> None:
        self._slowdown_max = slowdown_max
        self._paused_s = 0.0
        self._left_behind: set[str] = set()
        self._stuck: dict[str, float] = {}
        """The steps of the members that rested throughout a wait. They are awaited again when they move."""
        self._ends: dict[str, float] = {}
        """For each member that has trained alongside, the step at which it stopped, or infinity."""
        self.has_own_data = slowdown_max > 1

    def pause_s(
        self,
        step: int,
        step_s: float,
        others: Sequence[MemberStep],
        age_s: float,
        bursts: Bursts | None = None,
    ) -> float:
        """Return the pause after ``step``. A step takes ``step_s`` here, and ``others`` were reported ``age_s`` ago."""
        awaited = []
        for other in others if step_s and self.has_own_data else ():
            lead = step - other.step - other.steps_per_s * age_s
            scale = min(1.0, other.scale)
            if other.steps_per_s * step_s * self._slowdown_max >= scale:
                awaited.append((lead, other.steps_per_s, scale, other.peer))
            elif lead > max(WARN_BEHIND_STEPS, WARN_BEHIND_S * other.steps_per_s):
                self._warn_left_behind(other.peer)
        if not awaited:
            return 0.0
        lead, speed, scale, peer = max(awaited)
        steps = min(
            lead - max(scale * LEAD_STEPS, LEAD_S * speed, bursts.steps if bursts else 0), PAUSE_STEPS_MAX
        )
        pause_s = max(0.0, min(steps / speed, (self._slowdown_max / scale - 1) * step_s))
        self.note_pause(pause_s, peer)
        return pause_s

    def burst_wait_s(self, bursts: Bursts) -> float:
        """Return how long a burst may wait for the members in ``awaited``."""
        return min((self._slowdown_max - 1) * bursts.rest_s, BURST_WAIT_S_MAX)

    def awaited(self, step: int, bursts: Bursts, others: Sequence[MemberPosition]) -> list[MemberPosition]:
        """Return the members that have yet to reach ``step``, at which this one begins a burst."""
        states = ("resting", "stepping") if bursts.rest_s >= LONG_REST_S else ("resting",)
        return self._behind(step, [each for each in others if each.state in states])

    def resting_with_more_steps(self, step: int, others: Sequence[MemberPosition]) -> list[MemberPosition]:
        """Return the members with far longer programs that rest, as for validation, and have yet to reach ``step``."""
        resting = [each for each in others if each.state == "resting" and each.scale <= MUCH_SHORTER]
        return self._behind(step, resting) if self.has_own_data else []

    def _behind(self, step: int, others: Sequence[MemberPosition]) -> list[MemberPosition]:
        behind = [each for each in others if each.step < step]
        return [e for e in behind if e.peer not in self._left_behind and self._stuck.get(e.peer) != e.step]

    def give_up(self, awaited: Sequence[MemberPosition]) -> None:
        self._stuck.update((each.peer, each.step) for each in awaited)

    def check_overrun(self, step: int, others: Sequence[MemberPosition]) -> None:
        """Warn once this member has trained for long after another has stopped."""
        for other in others if self.has_own_data else ():
            if other.state != "idle":
                self._ends[other.peer] = math.inf
            elif self._ends.get(other.peer) == math.inf:
                self._ends[other.peer] = max(step, other.step)
        for peer in [peer for peer, end in self._ends.items() if step > end + OVERRUN_STEPS]:
            log.warning(
                "%s stopped at step %s, and further steps may make the model forget its data. To end together, pass"
                " steps= and count with range(swarm.step, steps). If all have the same data, pass slowdown_max=1",
                peer,
                f"{self._ends.pop(peer):,.0f}",
            )

    def note_pause(self, pause_s: float, peer: str) -> None:
        if self._paused_s <= LOG_PAUSED_S < self._paused_s + pause_s:
            log.info(
                "pausing between steps for %s, which is behind, so that the model learns every member's data."
                " If all members have the same data, pass slowdown_max=1 to train at full speed",
                peer,
            )
        self._paused_s += pause_s

    def _warn_left_behind(self, peer: str) -> None:
        if peer not in self._left_behind:
            self._left_behind.add(peer)
            log.warning(
                "not waiting for %s, which is over %g times slower, so the model will learn little of its data."
                " To wait for it, raise slowdown_max",
                peer,
                self._slowdown_max,
            )
