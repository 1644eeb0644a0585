"""What a member has spent of its privacy budget. This module is light, because the status refers to it."""

import math

import msgspec


class PrivacySpent(msgspec.Struct, frozen=True, kw_only=True):
    epsilon: float
    """An upper bound for all steps on this member's records, including those of earlier runs."""
    epsilon_max: float
    delta: float
    steps: int
    """The steps of this run that have been charged. Some may have been lost in a crash."""
    is_exhausted: bool
    """True if the member takes no more steps in this run."""

    @property
    def left(self) -> float:
        return max(0.0, self.epsilon_max - float(epsilon_text(self.epsilon)))

    @property
    def text(self) -> str:
        return (
            f"epsilon {epsilon_text(self.epsilon)} of {self.epsilon_max:g} spent, with delta {self.delta:g}"
        )


def epsilon_text(epsilon: float) -> str:
    """Round up, so that the figure remains an upper bound."""
    return f"{math.ceil(round(100 * epsilon, 6)) / 100:.2f}"
