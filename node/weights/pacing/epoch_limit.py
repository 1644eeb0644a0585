"""Ends a run with shared data once its merges hold ``data.shared.epochs`` of training. No I/O.

The number of members of such a run is unknown in advance. Each member therefore converts the tokens in its chain
into steps of the schedule, and skips ahead if that is further than its own steps. Other members' work that is never
merged does not count. A member that is cut off still reaches the end by its own steps.
"""

import statistics
from collections import Counter, deque
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import NamedTuple

from gossamer.gossip.merge.history.chain import MergeChain
from gossamer.gossip.merge.messages import MergeRecord
from gossamer.gossip.merge.rules.record import MergeRound
from gossamer.node.rules.weighting import weighting_of
from gossamer.training.outer.unequal_steps import TOKEN_LEAD_AMONG_STRANGERS
from gossamer.training.spec.run_spec import RunSpec
from gossamer.training.spec.step_plan import StepPlan

RECENT_MERGES = 5
"""The merges from which the swarm's speed is estimated. Their median ignores a member's return with much work."""
OVERDUE_FACTOR = 4
"""Once a merge takes this many times as long as that speed predicts, the speed falls. Otherwise one merge just after a
start could make the end seem seconds away for good, and a member calls no merge that would delay the final one.
"""


class Gain(NamedTuple):
    """What the chain has gained at one time, in tokens per epoch of the limit, and how long that took."""

    tokens: float
    seconds: float


class EpochLimit:
    """One member's count of the merged work. ``sequences`` is the size of an epoch."""

    def __init__(self, spec: RunSpec, sequences: int, local: str) -> None:
        self._local = local
        self._epochs_for = spec.epochs_for
        self._total, self._own_steps = spec.train.steps, spec.train.steps - spec.first_step
        self._steps_per_epoch = sequences / StepPlan.of(spec.train).sequences
        self._among_strangers = bool(spec.merge.newcomers)
        self._weighting = weighting_of(spec)
        if self._among_strangers:
            self._weighting = replace(self._weighting, lead_max=TOKEN_LEAD_AMONG_STRANGERS)
        self._counted: MergeRound | None = None
        """The round after the last record that has been counted."""
        self._counted_s = 0.0
        self._first_step = 0.0
        """The part of the schedule that is known from merge points, because this node has not seen its records."""
        self._tokens = 0.0
        self._counted_step = 0.0
        self._credits: deque[Mapping[str, float]] = deque(maxlen=RECENT_MERGES)
        self._gains: deque[Gain] = deque(maxlen=RECENT_MERGES)
        self._voters_tokens: dict[str, float] = {}
        """The size of each voter's latest contribution."""
        self.step = 0.0
        """The step of the schedule that the work amounts to, including an estimate of the next merge."""
        self.steps_per_s = 0.0

    def update(
        self, chain: MergeChain, *, head_step: float | None, steps_per_token: float, now_s: float
    ) -> None:
        """Count the new records. ``head_step`` is the step of the head's merge point, once this node has reached it."""
        scale = steps_per_token * self._own_steps / self._steps_per_epoch
        counted = self._counted.parent if self._counted else b""
        if counted and scale and (merges := _merges_since(counted, chain)):
            self._add_merges(merges, now_s - self._counted_s)
            self._advance_to(chain.current_round, now_s)
        elif counted != chain.head and head_step is not None:
            self._bridge_gap(chain.current_round, head_step, scale)
            self._advance_to(chain.current_round, now_s)
        usual = statistics.median_low([gain.tokens for gain in self._gains] or [0.0])
        speed = statistics.median_low([gain.tokens / gain.seconds for gain in self._gains] or [0.0])
        elapsed_s = now_s - self._counted_s
        if speed * elapsed_s > OVERDUE_FACTOR * usual:
            speed = OVERDUE_FACTOR * usual / elapsed_s
        expected = min(usual, speed * elapsed_s)
        self._counted_step = self._first_step + scale * self._tokens
        self.step = min(self._total, self._first_step + scale * (self._tokens + expected))
        self.steps_per_s = scale * speed

    def hold_at(self, step_max: float) -> None:
        """Forget the work beyond ``step_max``, or false counts would go on driving the schedule after a block."""
        if self._counted_step > step_max:
            self._first_step, self._tokens = step_max, 0.0
        self.step = min(self.step, step_max)

    def _advance_to(self, round_: MergeRound, now_s: float) -> None:
        self._counted = round_
        self._counted_s = now_s

    def _add_merges(self, merges: Sequence[tuple[MergeRecord, MergeRound]], seconds: float) -> None:
        gained = 0.0
        for record, round_ in merges:
            self._credits.append(self._credit(record, round_))
            gained += sum(self._credits[-1].values()) / self._epochs()
        self._tokens += gained
        # A node that catches up receives records faster than they were made, but has contributed to none of them.
        if self._local in self._credits[-1] and seconds:
            self._gains.append(Gain(gained, seconds))

    def _bridge_gap(self, round_: MergeRound, head_step: float, scale: float) -> None:
        """Skip to a head without its records. Strangers may claim any work, so only the point counts for them."""
        if self._counted and not (self._counted.is_genesis or self._among_strangers):
            self._tokens += (_kept_tokens(round_) - _kept_tokens(self._counted)) / self._epochs()
        if not scale or head_step > self._first_step + scale * self._tokens:
            self._first_step = max(0.0, head_step)
            self._tokens = 0.0

    def _credit(self, record: MergeRecord, round_: MergeRound) -> Mapping[str, float]:
        """Voters that sit out a merge still limit a stranger's count, or one merge without them could end the run."""
        credited = self._weighting.credited(record, round_.members, round_.standings)
        trained = {peer: tokens for peer, tokens in credited.items() if tokens > 1}
        if not self._among_strangers:
            return trained
        latest = self._voters_tokens | trained
        self._voters_tokens = {each.peer: latest[each.peer] for each in record.roster if each.peer in latest}
        usual = statistics.median_low(self._voters_tokens.values() or trained.values() or [0.0])
        return {peer: min(tokens, TOKEN_LEAD_AMONG_STRANGERS * usual) for peer, tokens in trained.items()}

    def _epochs(self) -> float:
        """Return the limit for the present swarm. With ``swarm_epochs_max``, it is higher while more members train."""
        recent: Counter[str] = Counter()
        for credit in self._credits:
            recent.update(credit)
        return self._epochs_for(recent.total() / max(recent.values()) if recent else 1.0)


def _merges_since(ancestor: bytes, chain: MergeChain) -> list[tuple[MergeRecord, MergeRound]]:
    """Return the records after ``ancestor`` with their rounds, or none if one is missing or combines branches."""
    merges = []
    digest = chain.head
    while digest != ancestor:
        committed = chain.get(digest)
        if committed is None or committed.record.combines:
            return []
        digest = committed.record.parent
        if (round_ := chain.round_after(digest)) is None:
            return []
        merges.append((committed.record, round_))
    return merges[::-1]


def _kept_tokens(round_: MergeRound) -> int:
    return sum(entry.tokens - entry.dropped for entry in round_.work)
