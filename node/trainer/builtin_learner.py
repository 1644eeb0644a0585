"""The node's ``Learner`` for the built-in trainer, which runs in a process of its own (``node.trainer.builtin``).

If that process dies, calls wait until ``node.daemon.trainer_process`` has attached a new one, and are repeated.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import TypeVar

import torch
from torch import Tensor

from gossamer.common.buffers import Data
from gossamer.common.errors import GossamerError
from gossamer.node.model.requests import ModelRequest
from gossamer.node.trainer.attached import AttachedLearner
from gossamer.node.trainer.link import Call, TrainerGone, TrainerLink
from gossamer.node.trainer.protocol import (
    BeginCheckpoint,
    Built,
    ChooseSample,
    Command,
    DataDivision,
    Evaluate,
    EvaluatePiece,
    NextPart,
    Peek,
    Progress,
    Restore,
    SampleFacts,
    SequenceFacts,
    Skip,
    UseModel,
)
from gossamer.training.data.sharing import Holder, SharedReader
from gossamer.training.inner.learner import NO_STEPS, HeldOutSample, SliceReport, Snapshot
from gossamer.training.spec.run_spec import RunSpec, run_id

T = TypeVar("T")


class _KnownSequences:
    """Implements ``Sequences`` for data that only the trainer holds."""

    def __init__(self, facts: SequenceFacts) -> None:
        self._facts = facts
        self.tokens = facts.tokens

    def __len__(self) -> int:
        return self._facts.count

    def digest(self) -> bytes:
        return self._facts.digest


class _MirroredReader(SharedReader):
    """Follows the trainer's reader, and collects what the trainer must learn about the other members."""

    division: DataDivision | None = None

    def divide(self, sequences_per_s: float, others: Sequence[Holder]) -> None:
        self.division = DataDivision(self.positions.tolist(), sequences_per_s, list(others))


class BuiltinLearner(AttachedLearner):
    """Implements ``Learner``."""

    def __init__(self, spec: RunSpec, built: Built, *, peer: str, folder: Path) -> None:
        super().__init__(spec, built.layout, folder)
        self.facts = built.facts
        self.reader: _MirroredReader | None = None
        if built.sequences is not None:
            self.reader = _MirroredReader(_KnownSequences(built.sequences), run=run_id(spec), peer=peer)
        self._failure: GossamerError | None = None

    def give_up(self, failure: GossamerError) -> None:
        """Make the calls that wait for a new trainer raise ``failure``."""
        with self._lock:
            self._failure = failure
            self._lock.notify_all()

    def _live_link(self, *, with_weights: bool = False) -> TrainerLink:
        """Wait for a trainer. The training worker must not wait ``with_weights``, because it restores them."""
        while (link := self._link) is None or link.is_closed or (with_weights and self._is_stale):
            with self._lock:
                if self._failure is not None:
                    raise self._failure
                self._lock.wait(0.1)
        return link

    def _repeated(self, attempt: Callable[[TrainerLink], T]) -> T:
        while True:
            with contextlib.suppress(TrainerGone):
                return attempt(self._live_link())

    def _call(self, command: Command, payload: Sequence[Data] = ()) -> Call:
        def attempt(link: TrainerLink) -> Call:
            call = link.send(command, payload)
            call.wait()
            return call

        return self._repeated(attempt)

    # --- training -----------------------------------------------------------------------------------------------------

    def advance(self, limit: int) -> SliceReport:
        self._live_link(with_weights=True)
        return super().advance(limit)

    def run_slice(self, steps: int) -> SliceReport:
        limit, report = self.step + steps, NO_STEPS
        while self.step < limit:
            report = report.followed_by(self.advance(limit))
        return report

    def skip_steps(self, steps: int) -> None:
        self._note_progress(self._call(Skip(self.step + steps, self.tokens)))

    def _is_paused(self) -> bool:
        return self.step >= self._limit

    def _division(self) -> DataDivision | None:
        return self.reader.division if self.reader else None

    def _note_progress(self, call: Call) -> Progress:
        progress = super()._note_progress(call)
        if self.reader and progress.reading:
            self.reader.restore(progress.reading)
        return progress

    # --- reading ------------------------------------------------------------------------------------------------------

    def peek(self, at: slice) -> Tensor:
        """Return a copy of a range of the live weights. It includes every change, and may be from within a step."""

        def attempt(link: TrainerLink) -> Tensor:
            if not self.is_up_to_date:
                with self._lock:
                    self._await_posted()
            return torch.frombuffer(link.send(Peek(at.start, at.stop)).wait()[1], dtype=torch.float32)

        return self._repeated(attempt)

    # --- evaluating ---------------------------------------------------------------------------------------------------

    def evaluate(self, values: Tensor | None = None, *, bytes_max: int | None = None) -> float:
        loss: float = self._call_with(values, Evaluate(values is not None, bytes_max)).result(float)
        return loss

    def held_out_sample(self) -> HeldOutSample:
        facts: SampleFacts = self._call(ChooseSample()).result(SampleFacts)
        pieces = [partial(self._evaluate_piece, piece) for piece in range(facts.pieces)]
        return HeldOutSample(facts.digest, facts.size, pieces, facts.share)

    def _evaluate_piece(self, piece: int, values: Tensor | None) -> Tensor:
        return torch.tensor(
            self._call_with(values, EvaluatePiece(values is not None, piece)).result(list[float])
        )

    def _call_with(self, values: Tensor | None, command: Command) -> Call:
        """Send ``command`` with ``values``, if there are any, in the buffer."""
        if values is None:
            return self._call(command)

        def attempt(_: TrainerLink) -> Call:
            with self._lock:
                link = self._usable_link()
                self._await_posted()
                self._buffer.copy_(values)
                call = link.send(command)
                call.wait()
                return call

        return self._repeated(attempt)

    def use_model(self, request: ModelRequest, kind: type[T], weights: Sequence[Data]) -> T:
        """Return the reply of the trainer's ``ModelService``. Raises TrainerGone instead of waiting for a new one."""
        if (link := self._link) is None:
            raise TrainerGone
        return link.send(UseModel(request), weights).result(kind)

    # --- checkpoints --------------------------------------------------------------------------------------------------

    def checkpoint(self) -> tuple[int, Snapshot]:
        if (link := self._link) is None or not self.has_weights:
            raise TrainerGone

        def parts() -> Iterator[Data]:
            while len(part := link.send(NextPart()).wait()[1]):
                yield part

        return link.send(BeginCheckpoint()).result(int), parts()

    def load(self, data: Data) -> None:
        call = self._call(Restore(), [data])
        self.step = self.tokens = 0
        self._note_progress(call)
