"""A trainer's replay. Its sequences come on top of a step's own, and count in neither its loss nor its tokens."""

import math
import time
from collections.abc import Callable, Iterator
from pathlib import Path

from gossamer.training.models.tuning.tuned_model import TunedModel
from gossamer.training.replay.budget import tokens_per_step, writing_time
from gossamer.training.replay.pool import Pool
from gossamer.training.replay.writer import Start, Writer
from gossamer.training.spec.run_spec import RunSpec
from gossamer.training.tokens.dataset import PackedSequences


class Replay:
    """Of the processes that share a ``folder``, only one may call ``write``."""

    def __init__(
        self,
        spec: RunSpec,
        tuned: TunedModel,
        folder: Path,
        seed: bytes,
        clock: Callable[[], float] = time.perf_counter,
        start: Start | None = None,
    ) -> None:
        self._tokens_per_step = tokens_per_step(spec)
        self.pool = Pool(folder)
        self._writer = Writer(tuned, self.pool, math.ceil(self._tokens_per_step), seed, clock, start)
        self._share = spec.replay_share
        self._clock = clock
        self._passes: Iterator[None] | None = None
        self._stepped_s: float | None = None
        self._steps_s: list[float] = []
        """The two shortest times between steps. The first step warms up, and others may include a wait."""

    @property
    def is_writing(self) -> bool:
        return self._passes is not None

    def sequences(self, step: int) -> list[PackedSequences]:
        """Return the single sequences to replay in ``step``. A short step has one only now and then."""
        self.pool.refresh()
        per_step = self._tokens_per_step * self.pool.sequences / max(1, self.pool.tokens)
        before, after = (math.ceil(at * per_step) for at in (step, step + 1))
        return [self.pool.at(number) for number in range(before, after)]

    def write(self, steps: int, progress: float, should_suspend: Callable[[], bool]) -> bool:
        """Write what is due after this member's ``steps``. Call it before each step, until it returns True."""
        self._passes = self._passes or self._begin(steps, progress)
        for _ in self._passes or ():
            if should_suspend():
                return False
        self._passes, self._stepped_s = None, self._clock()
        return True

    def _begin(self, steps: int, progress: float) -> Iterator[None] | None:
        if self._stepped_s is None:
            return None
        self._steps_s = sorted([*self._steps_s, self._clock() - self._stepped_s])[:2]
        if len(self._steps_s) < 2:
            return None
        training_s, replayed = steps * self._steps_s[0], (steps + 1) * self._tokens_per_step
        seconds = writing_time(
            self._share, training_s, self.pool.seconds, replayed, self.pool.written, progress
        )
        return self._writer.passes(seconds) if seconds else None
