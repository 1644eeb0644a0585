"""Checks on this node's held-out data whether a proposed merge does clear harm (``merge.robust``).

Evaluating every merge would cost more than the merges do. One is evaluated if its update is unusually long, as any that
ruins the model at once has to be; if a recent one did harm; and otherwise as often as a small time budget allows.
"""

import math
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import partial

import structlog
import trio

from gossamer.common.errors import GossamerError
from gossamer.gossip.merge.messages import MergeRecord
from gossamer.gossip.merge.rules.record import has_sums
from gossamer.gossip.messages import BlobRef
from gossamer.node.trainer.evaluator import Evaluator
from gossamer.node.trainer.protocol import SampleFacts
from gossamer.node.weights.merging.values import MergeValues
from gossamer.p2p.transport import PeerId
from gossamer.training.outer.mixing import RejectedValues
from gossamer.training.outer.state import ModelOuterState

WORSE_FACTOR = 1.05
"""A loss is clearly worse if it exceeds the reference by this factor, which leaves room for a noisy merge."""
WORSE_NATS = 0.05
"""It must also exceed that by this amount, because a factor leaves no room near a loss of 0."""
PIECES = 2
"""The pieces of the held-out sample that are evaluated. Each costs about a third of an inner step."""
RECENT_ROTATIONS = 8
"""How long norms and harm are remembered. The usual norm changes with the learning rate."""
LONG_FACTOR = 2.0
"""An update is unusually long in a partition if it exceeds by this factor the recent ones and this node's input."""
TIME_SHARE = 0.005
"""The share of the time that evaluations of ordinary merges may take."""
FIRST_GUESS_S = 1.0
"""The assumed duration of an evaluation, until one has been timed."""
CHECKS_MAX = 32
"""Limit on the proposals of one round that are evaluated. Further ones count as harmful, which may discard all steps
since the last merge. On a bad link, an honest round has about one for each member.
"""
NOISY_FACTOR = 1.5
NOISY_MERGES = 2
"""Early in a run, honest merges can briefly raise the loss. This many, each within that factor, cause no warning."""

log = structlog.get_logger()


def is_clearly_worse(loss: float, reference: float) -> bool:
    return loss > WORSE_FACTOR * reference + WORSE_NATS


@dataclass(slots=True, eq=False)
class _Check:
    done: trio.Event = field(default_factory=trio.Event)
    harm: tuple[float, float] | None = None
    """The reference loss and the merge's, if that is clearly worse."""
    keeps_own: bool = False


class Backstop:
    """Evaluations take place in ``run``, so that one continues if the request that started it times out."""

    def __init__(self, evaluator: Evaluator | None, values: MergeValues, local: PeerId) -> None:
        self._local = local
        self._values = values
        self._any_evaluator = evaluator
        self._sample: SampleFacts | None = None
        self._checks: dict[tuple[BlobRef, ...], _Check] = {}
        self._norms: dict[tuple[BlobRef, ...], dict[int, float]] = {}
        self._recent: dict[int, deque[float]] = {}
        self._evaluation_s = FIRST_GUESS_S
        self._adopted_s = math.inf
        self._interval_s = 0.0
        self._alert_merges = 0
        """The number of merges that are still evaluated because an earlier one did harm."""
        self._harmful_merges = 0
        """The number of merges that did harm during that alert."""
        self._keeps_own = False
        self.problem = ""

    @property
    def _evaluator(self) -> Evaluator | None:
        evaluator = self._any_evaluator
        return evaluator if evaluator and "curve" in evaluator.measures else None

    async def run(self) -> None:
        async with trio.open_nursery() as self._nursery:
            await trio.sleep_forever()

    async def worsens_loss(self, record: MergeRecord, before: ModelOuterState, *, keep_own: bool) -> bool:
        """Return whether ``record`` is clearly worse than both its parent ``before`` and the live weights."""
        key = tuple(record.results)
        if key not in self._checks:
            if not self._evaluator or not await self._is_due(record):
                return False
            if len(self._checks) >= CHECKS_MAX:
                return True
            if key not in self._checks:
                self._checks[key] = _Check()
                self._nursery.start_soon(self._check, self._checks[key], record, before)
        check = self._checks[key]
        await check.done.wait()
        check.keeps_own = keep_own and check.harm is not None
        if check.harm is not None:
            self._report(record, *check.harm, keep_own=keep_own)
        return check.harm is not None

    def keeps_own(self, record: MergeRecord) -> bool:
        """Return whether the live weights must not be rebased onto ``record``."""
        check = self._checks.get(tuple(record.results))
        return check is not None and check.keeps_own

    def adopted(self, record: MergeRecord) -> None:
        now_s = trio.current_time()
        self._interval_s = now_s - self._adopted_s
        self._adopted_s = now_s
        self._keeps_own = self.keeps_own(record)
        if any(check.harm is not None for check in self._checks.values()):
            self._alert_merges = RECENT_ROTATIONS * self._values.shape.rotation
            self._harmful_merges += 1
        elif self._alert_merges:
            # The updates that undo the harm are long too, and must not become the norm.
            self._alert_merges -= 1
            self.problem = ""
        else:
            self._harmful_merges = 0
            for partition, norm in self._norms.get(tuple(record.results), {}).items():
                self._recent.setdefault(partition, deque(maxlen=RECENT_ROTATIONS)).append(norm)
        self._checks.clear()
        self._norms.clear()

    async def _is_due(self, record: MergeRecord) -> bool:
        norms = await self._values.norms(record.moved, record.updates)
        self._norms = {tuple(record.results): norms}
        if self._alert_merges or self._checks or not has_sums(record) or self._is_sampled(record):
            return True
        long = {p: norm for p, norm in norms.items() if norm > LONG_FACTOR * max(self._recent.get(p, [0.0]))}
        inputs = [
            ref for entry in record.contributors if entry.peer == self._local and long for ref in entry.inputs
        ]
        own = await self._values.norms(record.moved, inputs) if inputs else {}
        return any(norm > LONG_FACTOR * own.get(partition, 0.0) for partition, norm in long.items())

    def _is_sampled(self, record: MergeRecord) -> bool:
        """Select rotations that are multiples of a power of two, so that members tend to evaluate the same merges."""
        merges = self._evaluation_s / (TIME_SHARE * max(self._interval_s, 1e-3))
        rotations = record.height // self._values.shape.rotation
        return rotations % (1 << math.ceil(math.log2(max(merges, 1.0)))) == 0

    async def _check(self, check: _Check, record: MergeRecord, before: ModelOuterState) -> None:
        began_s = trio.current_time()
        try:
            check.harm = await self._harm(record, before)
            self._evaluation_s = trio.current_time() - began_s
        except (GossamerError, OSError) as error:
            log.debug("merge not evaluated", height=record.height, reason=str(error))
        finally:
            check.done.set()

    async def _harm(self, record: MergeRecord, before: ModelOuterState) -> tuple[float, float] | None:
        after = await self._values.assemble(record)
        if isinstance(after, RejectedValues):
            return None  # No member can adopt it.
        merged = await self._loss(after)
        # While this node keeps its own weights, the parent is itself a harmful merge, and so no reference.
        references: Sequence[ModelOuterState | None] = (None,) if self._keeps_own else (before, None)
        reference = 0.0
        for state in references:
            reference = max(reference, await self._loss(state))
            if not is_clearly_worse(merged, reference):
                return None
        return reference, merged

    async def _loss(self, state: ModelOuterState | None) -> float:
        """Return the loss of the global weights of ``state``, or of the live weights."""
        assert self._evaluator is not None
        if self._sample is None:
            self._sample = await self._evaluator.sample()
        weights = None if state is None else partial(self._values.copy_weights, state)
        pieces = range(min(self._sample.pieces, PIECES))
        losses = await self._evaluator.piece_losses(pieces, weights)
        return losses.double().mean().nan_to_num(nan=math.inf).item()

    def _report(self, record: MergeRecord, reference: float, merged: float, *, keep_own: bool) -> None:
        harm = f"merge {record.height} raises this node's held-out loss from {reference:.3f} to {merged:.3f}"
        if self._harmful_merges < NOISY_MERGES and not is_clearly_worse(merged, NOISY_FACTOR * reference):
            log.info("noisy merge", text=harm)
            return
        text = f"{harm}, so this node has voted against it. See what is held against whom: gossamer peers"
        if keep_own:
            text = (
                f"{harm}. Two members cannot outvote each other, so this node keeps training its own copy."
                " To get it: gossamer export --which live --out PATH    To go on alone: gossamer peers block PEER"
            )
        if not self.problem:
            log.warning("problem", text=text)
        self.problem = text
