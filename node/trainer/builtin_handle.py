"""The node's handle on the built-in trainer, which runs in a process of its own (``node.trainer.builtin``).

If that process dies, async methods wait for its replacement. The others raise TrainerGone, so that no worker waits.
During a pause, all methods that need the process raise TrainerPaused.
"""

import contextlib
from collections.abc import Callable, Iterator, Sequence

import torch
import trio
from torch import Tensor

from gossamer.common.background import in_thread
from gossamer.common.buffers import Data
from gossamer.node.trainer.handle import TrainerHandle
from gossamer.node.trainer.link import Call, Link, TrainerGone, TrainerPaused
from gossamer.node.trainer.protocol import (
    BeginCheckpoint,
    Command,
    DataDivision,
    NextPart,
    Pause,
    Peek,
    Progress,
    Restore,
    SequenceFacts,
    Skip,
)
from gossamer.training.data.sharing import Holder, ReadingState, SharedReader
from gossamer.training.inner.learner import SliceReport, Snapshot, UpdateReport
from gossamer.training.inner.trainer import bad_checkpoint, read_checkpoint
from gossamer.training.spec.run_spec import run_id

WeightsSource = Tensor | Callable[[Tensor], None]
"""Flat weights, or a function that writes them into its argument. That saves a copy, which may be a mapped file."""

REPLACEMENT_POLL_S = 0.1


class _KnownSequences:
    """Implements ``Sequences`` for data that only the trainer holds."""

    def __init__(self, facts: SequenceFacts) -> None:
        self._facts = facts
        self.tokens = facts.tokens

    def __len__(self) -> int:
        return self._facts.count

    def digest(self) -> bytes:
        return self._facts.digest


class MirroredReader(SharedReader):
    """Follows the trainer's reader, and collects what the trainer must learn about the other members."""

    division: DataDivision | None = None
    _left_out = ""

    def __init__(self, facts: SequenceFacts, *, run: bytes, peer: str) -> None:
        super().__init__(_KnownSequences(facts), run=run, peer=peer)

    def left_out(self) -> str:
        return self._left_out

    def note_left_out(self, left_out: str) -> None:
        self._left_out = left_out

    def divide(self, sequences_per_s: float, others: Sequence[Holder]) -> None:
        self.division = DataDivision(self.state(), sequences_per_s, list(others))


class BuiltinHandle(TrainerHandle):
    has_held_out_data = True
    """A node that starts paused finds this out only when it resumes."""
    vocabulary: int | None = None
    """That of a Hugging Face model from scratch, once the trainer has built it."""
    last_update: UpdateReport | None = None
    forward_only = False
    """True if the latest trainer of a one-byte run does not backpropagate."""

    def link(self) -> Link:
        """Return the link to a trainer that has the live weights. Raises TrainerGone or TrainerPaused."""
        if (link := self._link) is None or not self.has_weights:
            raise TrainerPaused if self.is_released else TrainerGone
        return link

    def release(self) -> None:
        """Take over the live weights from a trainer that takes no steps, and disconnect it, which makes it exit."""
        with self._lock:
            link = self.link()
            self._fetch()
            self._buffer.take_over()
            self.is_released, self._link = True, None
        link.close()

    async def _wait_for_trainer(self) -> None:
        while self._link is None or not self.has_weights:  # Other threads change both.
            if self.is_released:
                raise TrainerPaused
            await trio.sleep(REPLACEMENT_POLL_S)

    async def repeated[T](self, work: Callable[[], T], cost_s: float | None = None) -> T:
        """Run ``work`` between two steps, and again with the next trainer if this one dies."""
        cost_s = self.costs.copy_s if cost_s is None else cost_s
        while True:
            await self._wait_for_trainer()
            with contextlib.suppress(TrainerGone):
                return await self._compute.run(work, worker="train", cost_s=cost_s)

    def ask[T](self, command: Command, kind: type[T], values: WeightsSource | None = None) -> T:
        """Return the result of ``command``, which finds ``values``, if there are any, in the buffer."""
        if values is None:
            return self.link().send(command).result(kind)
        with self._lock:
            link = self._free_buffer()
            if isinstance(values, Tensor):
                self._buffer.values.copy_(values)
            else:
                values(self._buffer.values)
            return link.send(command).result(kind)

    def _free_buffer(self) -> Link:
        """Wait until the trainer has applied the buffer."""
        with self._lock:
            link = self.link()
            if self._posted is not None:
                self._posted.wait()
            self._posted = None
            self._buffer.free()
            return link

    def peek(self, at: slice) -> Tensor:
        if self.is_released:
            return super().peek(at)
        link = self.link() if self.is_up_to_date else self._free_buffer()
        return torch.frombuffer(link.send(Peek(at.start, at.stop)).wait()[1], dtype=torch.float32)

    # --- training -----------------------------------------------------------------------------------------------------

    @property
    def is_paused(self) -> bool:
        return self.step >= self._limit

    async def advance(self, steps: int, steps_max: int) -> SliceReport:
        await self._wait_for_trainer()
        return await super().advance(steps, steps_max)

    async def pause(self) -> None:
        """Return once no step is taken before the next call to ``advance``."""
        if self._limit and (link := self._link) is not None:
            await in_thread(lambda: self._report(link.send(Pause())))
        self._limit = 0

    async def skip_steps(self, steps: int) -> None:
        await self.repeated(
            lambda: self._note_progress(self.link().send(Skip(self.step + steps, self.tokens)))
        )

    def division(self) -> DataDivision | None:
        return self.reader.division if isinstance(self.reader, MirroredReader) else None

    def _note_progress(self, call: Call) -> Progress:
        progress = super()._note_progress(call)
        self.last_update = progress.last_update
        self.note_reading(progress.reading, progress.left_out)
        return progress

    def note_reading(self, reading: ReadingState | None, left_out: str) -> None:
        if self.reader and reading:
            self.reader.restore(reading)
        if isinstance(self.reader, MirroredReader):
            self.reader.note_left_out(left_out)

    # --- checkpoints --------------------------------------------------------------------------------------------------

    def checkpoint(self) -> tuple[int, Snapshot]:
        link = self.link()

        def parts() -> Iterator[Data]:
            while len(part := link.send(NextPart()).wait()[1]):
                yield part

        return link.send(BeginCheckpoint()).result(int), parts()

    async def restore(self, data: Data) -> None:
        def load() -> None:
            (call := self.link().send(Restore(), [data])).wait()
            self.step = self.tokens = self._limit = 0
            self._note_progress(call)

        if self.is_released:
            await self.between_steps(lambda: self._hold_checkpoint(data))
        else:
            await self.repeated(load)

    def _hold_checkpoint(self, data: Data) -> None:
        """Take the weights and the counters from a checkpoint. The next trainer loads the rest."""
        vectors, header, _ = read_checkpoint(data, run_id(self.spec), self.layout)
        try:
            self.write(vectors["weights"])
        except (KeyError, ValueError) as error:
            raise bad_checkpoint(f"weights: {error}") from error
        self.step, self.tokens, self.idle_steps = header.step, header.tokens, header.skipped or 0
