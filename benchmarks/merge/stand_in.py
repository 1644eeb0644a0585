"""The small learner that stands in for a real model in simulated benchmarks."""

from functools import cache

import numpy as np

from gossamer.netsim.learners.quadratic import Floats, Quadratic, QuadraticProblem

MBIT = 1e6 / 8
VALUES = 16 * 2048
"""Each partition gets enough values for the statistics of robust aggregation."""
PROBLEM = QuadraticProblem(dimension=VALUES, noise=4.0, curvature_spread=1.0, learning_rate=2e-5)


@cache
def _noise_pool() -> Floats:
    return np.random.default_rng(0).standard_normal(1 << 22, np.float32)


class PooledQuadratic(Quadratic):
    """Takes its noise from a shared pool, which is much cheaper than drawing it."""

    def _draw(self, step: int) -> Floats:
        start = self._normal.integers(len(_noise_pool()) - self.problem.dimension)
        return _noise_pool()[start : start + self.problem.dimension]
