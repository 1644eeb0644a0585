"""The virtual time that the simulator charges for computation. Ignored in production."""

from dataclasses import dataclass

VALUES_PER_S = 200e6
"""The assumed speed of a call, which passes over one partition."""


@dataclass(frozen=True, slots=True)
class Costs:
    """Virtual seconds charged per call; a scenario sets them per node to model its hardware."""

    step_s: float = 0.025
    copy_s: float = 0.001
    mix_s: float = 0.005
    evaluate_s: float = 0.5

    @classmethod
    def of_model(cls, values: int, *, step_s: float, partitions: int = 16) -> Costs:
        """Return the costs for a model with this many trained values. A small model gets the defaults."""
        small = cls()
        pass_s = values / partitions / VALUES_PER_S
        return cls(step_s=step_s, copy_s=max(small.copy_s, pass_s), mix_s=max(small.mix_s, pass_s))
