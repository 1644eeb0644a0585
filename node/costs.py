"""The virtual time that the simulator charges for computation. Ignored in production."""

from __future__ import annotations

from dataclasses import dataclass

PASS_S_PER_VALUE = 1 / (16 * 200e6)
"""A call passes over one of a large model's 16 partitions, at an assumed 200 million values per second."""


@dataclass(frozen=True, slots=True)
class Costs:
    """Virtual seconds charged per call; a scenario sets them per node to model its hardware."""

    step_s: float = 0.025
    copy_s: float = 0.001
    mix_s: float = 0.005
    evaluate_s: float = 0.5

    @classmethod
    def of_model(cls, values: int, *, step_s: float) -> Costs:
        """Return the costs for a model with this many trained values. A small model gets the defaults."""
        small = cls()
        pass_s = PASS_S_PER_VALUE * values
        return cls(step_s=step_s, copy_s=max(small.copy_s, pass_s), mix_s=max(small.mix_s, pass_s))
