"""The node's handle on a user's program, which attaches through ``gossamer.Swarm``.

While no program is attached, the node holds the weights itself and keeps adopting merges. A step counts as one token.
"""

from collections.abc import Callable
from functools import partial
from pathlib import Path

from torch import Tensor

from gossamer.common.buffers import Data
from gossamer.node.compute import Compute
from gossamer.node.runs.program_state import checkpoint_identity, checkpoint_parts
from gossamer.node.trainer.handle import TrainerHandle
from gossamer.node.trainer.link import Call
from gossamer.node.trainer.protocol import Progress
from gossamer.training.codecs.codec import all_finite
from gossamer.training.inner.learner import Snapshot, WeightsUnavailable
from gossamer.training.inner.trainer import bad_checkpoint
from gossamer.training.layout import ParameterLayout
from gossamer.training.serialization import read_safetensors
from gossamer.training.spec.models import CustomSpec
from gossamer.training.spec.run_spec import RunSpec, run_id
from gossamer.training.spec.tensor_table import unpack_table

STALLED_S, STALLED_STEPS = 2.0, 4
"""A program counts as stalled after both this time and this many usual steps without a step."""
SPEED_CHANGE = 0.2
"""A smaller change of its speed leaves a program's share of the data as it is."""


class ProgramHandle(TrainerHandle):
    def __init__(self, spec: RunSpec, compute: Compute, folder: Path) -> None:
        assert isinstance(spec.model, CustomSpec)
        super().__init__(spec, ParameterLayout.of_table(unpack_table(spec.model.tensors)), compute, folder)
        self.program_device = ""
        self.step_s = self._own_step_s = 0.0
        self.is_step_urgent = False
        """True if the other members should learn of the latest step at once."""
        self.length = 0
        """The steps that the latest program takes in all, or 0 if it has not said."""
        self.fingerprints: list[bytes] = []
        """Of the program's batches, the latest last. There is one for each doubling of its steps."""
        self.data = b""
        """The digest that it shares with the members that divide its epochs, or nothing."""
        self.stated_steps_per_s = 0.0
        self.logged: dict[str, float] = {}
        """The latest values that the program has passed to ``Swarm.log``."""

    @property
    def stalled_after_s(self) -> float:
        return max(STALLED_S, STALLED_STEPS * max(self.step_s, self._own_step_s))

    def detach(self) -> None:
        """Take over the weights from the program, which is waiting. Raises WeightsUnavailable."""
        with self._lock:
            self._fetch()
            self._link = None
            if all_finite(self._buffer.values):
                self._buffer.take_over()
            else:
                self._buffer.lose()

    def _note_progress(self, call: Call) -> Progress:
        progress = super()._note_progress(call)
        self.step_s = progress.seconds / progress.steps if progress.steps else self.step_s
        self.is_step_urgent = progress.is_urgent
        self._own_step_s = progress.own_step_s or self._own_step_s
        if (
            self.data
            and progress.steps
            and abs(self.stated_steps_per_s * self._own_step_s - 1) > SPEED_CHANGE
        ):
            self.stated_steps_per_s, self.is_step_urgent = 1 / self._own_step_s, True
        if progress.fingerprint and progress.fingerprint not in self.fingerprints:
            self.fingerprints = [*self.fingerprints, progress.fingerprint]
        return progress

    def _patience_s(self) -> float:
        return self.stalled_after_s

    def use_weights[T](self, use: Callable[[Tensor], T], span: slice | None = None) -> T:
        return super().use_weights(lambda values: use(self._finite(values, span)), span)

    def _finite(self, values: Tensor, span: slice | None) -> Tensor:
        """Disconnect a program whose weights are not finite. It then attaches again, and gets the last merge."""
        if all_finite(values if span is None else values[span]):
            return values
        if self._link is not None:
            self._link.close()
        raise WeightsUnavailable(
            "the program's weights are not finite",
            why="its training has diverged",
            fix="lower its learning rate, and start it again: it then continues from the last merge",
        )

    def checkpoint(self) -> tuple[int, Snapshot]:
        weights = self.copy()
        return self.step, checkpoint_parts(run_id(self.spec), weights, self.step, self.tokens)

    async def restore(self, data: Data) -> None:
        await self.between_steps(partial(self._load, data))

    def _load(self, data: Data) -> None:
        try:
            tensors, metadata = read_safetensors(data)
            if not metadata.items() >= checkpoint_identity(run_id(self.spec)).items():
                raise ValueError("it belongs to another run, model or version")
            step = int(metadata["step"])
            tokens = int(metadata["tokens"])
            self.write(tensors["weights"])
        except (ValueError, KeyError) as error:
            raise bad_checkpoint(str(error)) from error
        self.step = step
        self.tokens = tokens
