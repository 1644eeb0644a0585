"""A quadratic that can be made to diverge, for simulating loss spikes and their repair."""

import math

import numpy as np

from gossamer.netsim.learners.quadratic import Quadratic, QuadraticProblem
from gossamer.training.inner.learner import SliceReport
from gossamer.training.spec.run_spec import RunSpec

CURVATURE_SUM = 2.0
"""The losses then start at about 5, like a language model's, whatever the dimension."""
DRIFT = 0.02
"""How far an unstable step moves each weight."""


class UnstableQuadratic(Quadratic):
    """While ``rate_factor`` exceeds ``safe_rate_factor``, its steps drift in a direction that all machines share."""

    def __init__(
        self, spec: RunSpec, problem: QuadraticProblem, *, run: bytes, peer: str, part: tuple[int, int] | None
    ) -> None:
        super().__init__(spec, problem, run=run, peer=peer, part=part)
        self.safe_rate_factor = math.inf
        self._half_curvature *= CURVATURE_SUM / self._half_curvature.sum()
        self._drift = np.random.default_rng(0).choice(np.array([-DRIFT, DRIFT], np.float32), len(self._live))

    def run_slice(self, steps: int) -> SliceReport:
        if self.rate_factor > self.safe_rate_factor:
            self._live += steps * self._drift
        return super().run_slice(steps)
