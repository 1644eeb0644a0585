"""Serves the commands that need only a ``Learner``, in the built-in trainer's process and in the simulator."""

from collections.abc import Callable, Iterator
from functools import cached_property

import torch
from torch import Tensor

from gossamer.common.buffers import Data, release_unused
from gossamer.node.trainer import protocol
from gossamer.training.codecs.codec import memory_of
from gossamer.training.inner.learner import HeldOutSample, Learner
from gossamer.training.one_byte.subspace import Subspace
from gossamer.training.one_byte.subspace_trainer import SubspaceTrainer


class LearnerCommands:
    """``buffer()`` returns the shared buffer. ``moved()`` stops training and reports the learner's new position."""

    def __init__(
        self, learner: Learner, buffer: Callable[[], Tensor], moved: Callable[[], protocol.Progress]
    ) -> None:
        self._learner = learner
        self._buffer = buffer
        self._moved = moved
        self._parts: Iterator[Data] = iter(())

    def execute(self, command: protocol.Command, payload: Data) -> object:
        """Return the result of ``command``. A memoryview becomes the reply's payload."""
        learner = self._learner
        match command:
            case protocol.Write():
                learner.write(self._buffer())
            case protocol.Add():
                learner.add_change(self._buffer()[command.span], command.start)
            case protocol.Peek(start=start, stop=stop):
                return memory_of(learner.peek(slice(start, stop)))
            case protocol.Skip(step=step, tokens=tokens):
                learner.skip_steps(max(0, step - learner.step))
                learner.tokens = max(tokens, learner.tokens)
                return self._moved()
            case protocol.Restore():
                learner.load(payload)
                return self._moved()
            case protocol.Evaluate(bytes_max=bytes_max):
                return learner.evaluate(self._values(command.uses_buffer), bytes_max=bytes_max)
            case protocol.ChooseSample():
                sample = self._sample
                return protocol.SampleFacts(sample.digest, sample.size, len(sample.pieces), sample.share)
            case protocol.EvaluatePieces(start=start, stop=stop):
                values = self._values(command.uses_buffer)
                return [loss for piece in self._sample.pieces[start:stop] for loss in piece(values).tolist()]
            case protocol.BeginCheckpoint():
                release_unused()
                self._parts = iter(learner.snapshot())
                return learner.step
            case protocol.NextPart():
                return memoryview(next(self._parts, b""))
            case protocol.UseSubspace():
                assert isinstance(learner, SubspaceTrainer)
                assert learner.spec.lora
                learner.use_subspace(Subspace(payload, learner.layers, learner.spec.lora))
            case protocol.Measure():
                assert isinstance(learner, SubspaceTrainer)
                return _measure(learner, command, payload)
        return None

    def _values(self, uses_buffer: bool) -> Tensor | None:
        return self._buffer() if uses_buffer else None

    @cached_property
    def _sample(self) -> HeldOutSample:
        return self._learner.held_out_sample()


def _measure(trainer: SubspaceTrainer, command: protocol.Measure, payload: Data) -> protocol.MeasuredBatch:
    if trainer.reader and command.division:
        command.division.apply_to(trainer.reader)
    points = torch.frombuffer(bytearray(payload), dtype=torch.float32).view(command.shape)
    measured = trainer.measure(points, command.step, command.reading)
    return protocol.MeasuredBatch(
        losses=measured.losses,
        gradient=b"" if measured.gradient is None else bytes(memory_of(measured.gradient.flatten())),
        tokens=measured.tokens,
        reading=measured.reading,
        left_out=trainer.reader.left_out() if trainer.reader else "",
    )
