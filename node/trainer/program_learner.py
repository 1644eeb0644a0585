"""The node's ``Learner`` for a user's program, which attaches through ``gossamer.Swarm``.

The program owns the data and the optimizer, so a checkpoint holds only the weights and the step. While no program
is attached, the node holds the weights itself and keeps adopting merges. A step counts as one token.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import TypeVar

import torch
from torch import Tensor

from gossamer.common.buffers import Data
from gossamer.node.trainer.attached import AttachedLearner
from gossamer.node.trainer.link import Call
from gossamer.node.trainer.protocol import Progress
from gossamer.training.codecs.codec import all_finite
from gossamer.training.inner.learner import HeldOutSample, SliceReport, Snapshot, WeightsUnavailable
from gossamer.training.inner.trainer import bad_checkpoint
from gossamer.training.layout import ParameterLayout
from gossamer.training.serialization import read_safetensors, safetensors_parts
from gossamer.training.spec.models import CustomSpec
from gossamer.training.spec.run_spec import RunSpec, needs_program, run_id
from gossamer.training.spec.tensor_table import unpack_table

T = TypeVar("T")

STALLED_S, STALLED_STEPS = 2.0, 4
"""A program counts as stalled after both this time and this many usual steps without a step."""


class ProgramLearner(AttachedLearner):
    """Implements ``Learner``."""

    reader = None

    def __init__(self, spec: RunSpec, folder: Path) -> None:
        assert isinstance(spec.model, CustomSpec)
        super().__init__(spec, ParameterLayout.of_table(unpack_table(spec.model.tensors)), folder)
        self.program_device = ""
        self.step_s = 0.0
        self.logged: dict[str, float] = {}
        """The latest values that the program has passed to ``Swarm.log``."""
        self._identity = {"format": "custom-1", "run": run_id(spec).hex()}

    @property
    def stalled_after_s(self) -> float:
        return max(STALLED_S, STALLED_STEPS * self.step_s)

    def detach(self) -> None:
        """Take over the weights from the program, which is waiting. Raises WeightsUnavailable."""
        with self._lock:
            self._fetch()
            self._link, self._holds, self._is_stale = None, "weights", not all_finite(self._buffer)

    def _note_progress(self, call: Call) -> Progress:
        progress = super()._note_progress(call)
        self.step_s = progress.seconds / progress.steps if progress.steps else self.step_s
        self.logged = self.logged | progress.logged
        return progress

    def _patience_s(self) -> float:
        return self.stalled_after_s

    def use_weights(self, use: Callable[[Tensor], T]) -> T:
        return super().use_weights(lambda values: use(_finite(values)))

    def peek(self, at: slice) -> Tensor:
        """Return zeros, because a program's weights can be read only between steps, with ``use_weights``."""
        return torch.zeros(1).expand(at.stop - at.start)

    def checkpoint(self) -> tuple[int, Snapshot]:
        weights = self.lazy_read()()
        metadata = self._identity | {"step": str(self.step), "tokens": str(self.tokens)}
        return self.step, safetensors_parts({"weights": weights}, metadata)

    def load(self, data: Data) -> None:
        try:
            tensors, metadata = read_safetensors(data)
            if not metadata.items() >= self._identity.items():
                raise ValueError("it belongs to another run, model or version")
            step, tokens = int(metadata["step"]), int(metadata["tokens"])
            self.write(tensors["weights"])
        except (ValueError, KeyError) as error:
            raise bad_checkpoint(str(error)) from error
        self.step, self.tokens = step, tokens

    # --- what only the program can do ---------------------------------------------------------------------------------

    def run_slice(self, steps: int) -> SliceReport:
        raise needs_program(self.spec, "is not trained by the node")

    def skip_steps(self, steps: int) -> None:
        raise needs_program(self.spec, "is not trained by the node")

    def evaluate(self, values: Tensor | None = None, *, bytes_max: int | None = None) -> float:
        raise needs_program(self.spec, "cannot be evaluated by the node")

    def held_out_sample(self) -> HeldOutSample:
        raise needs_program(self.spec, "cannot be evaluated by the node")


def _finite(values: Tensor) -> Tensor:
    if not all_finite(values):
        raise WeightsUnavailable(
            "the program's weights are not finite",
            why="its training has diverged",
            fix="lower its learning rate, and start it again: it then continues from the last merge",
        )
    return values
