"""Warns once if a swarm has grown too large for the outer step of its run."""

from collections.abc import Sequence

import structlog

from gossamer.training.outer.swarm_scaling import may_overshoot
from gossamer.training.spec.models import HuggingFaceSpec
from gossamer.training.spec.run_spec import RunSpec

log = structlog.get_logger()


class OvershootWarning:
    def __init__(self, spec: RunSpec) -> None:
        self._spec = spec
        # Fine-tunes, whose rate decays, gain from the longer step.
        self._is_watching = not isinstance(spec.model, HuggingFaceSpec)

    def merged(self, weights: Sequence[int]) -> None:
        if not (self._is_watching and may_overshoot(self._spec, weights)):
            return
        self._is_watching = False
        fix = 'set outer.variance_correction = "momentum" in a new spec: gossamer train continue more.toml'
        if self._spec.is_custom:
            fix = "let the learning rate decay, or start a new run, which has a stable outer step"
        log.warning(
            "this run's outer step can overshoot, so more members may not lower the loss",
            contributors=len(weights),
            fix=fix,
        )
