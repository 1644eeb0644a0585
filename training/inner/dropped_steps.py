"""Counts the steps whose gradient was not finite, and decides when there are too many to go on."""

from collections import deque

import structlog

from gossamer.common.errors import GossamerError

RECENT_STEPS, RECENT_DROPPED_MAX = 40, 20
WARNING_FACTOR = 10
"""The first dropped step is reported, then the 10th, the 100th and so on."""

log = structlog.get_logger()


class NonFiniteGradients(GossamerError):
    """Most steps learn nothing. Restarting the trainer would not help."""


class DroppedSteps:
    def __init__(self, device: str) -> None:
        self.count = 0
        self._device = device
        self._recent: deque[bool] = deque(maxlen=RECENT_STEPS)
        self._next_warning = 1
        self._has_diverged = False

    def add(self, *, is_gradient_finite: bool, is_loss_finite: bool) -> None:
        self._recent.append(not is_gradient_finite)
        if is_gradient_finite:
            return
        self.count, self._has_diverged = self.count + 1, not is_loss_finite
        if self.count == self._next_warning:
            self._next_warning *= WARNING_FACTOR
            log.warning("a gradient was not finite, and was dropped", so_far=self.count, why=self._cause())

    def check(self) -> None:
        """Raise NonFiniteGradients if half of the recent steps were dropped."""
        if (dropped := sum(self._recent)) < RECENT_DROPPED_MAX:
            return
        lower_rate = ["lower the rate: gossamer train continue more.toml --which best --learning-rate RATE"]
        other_kernels = [
            "set fast_paths = false in config.toml, or update the driver and PyTorch; then: gossamer run",
            "or choose another device with --device",
        ]
        raise NonFiniteGradients(
            f"training has stopped: {dropped} of the last {len(self._recent)} gradients were not finite",
            why=self._cause(),
            fix=lower_rate if self._has_diverged else other_kernels,
        )

    def _cause(self) -> str:
        if self._has_diverged:
            return "the loss is not finite either, so the model has probably diverged"
        return f"the loss is finite, so the backward pass overflows or has a faulty kernel on {self._device}"
