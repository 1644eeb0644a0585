"""The live weights of a trainer in another process, as the node sees them.

The trainer does not stop for a merge. The node computes the change to the weights in the shared buffer, and posts
one command that the trainer serves after its current step. If the trainer has not served it when the next merge
arrives, the node takes the command back and adds to the buffer. A trainer that is slow, stalled or absent therefore
never delays an adoption, and its weights are never half written.
"""

from __future__ import annotations

import abc
import contextlib
import threading
from collections.abc import Callable, Iterable
from concurrent import futures
from pathlib import Path
from typing import Literal, TypeVar

import torch
from torch import Tensor

from gossamer.node.trainer.link import ANSWER_S, Call, TrainerGone, TrainerLink
from gossamer.node.trainer.protocol import Add, DataDivision, MapBuffer, Pause, Progress, Read, Train, Write
from gossamer.node.trainer.shared_buffer import buffer_file, map_buffer
from gossamer.training.inner.learner import NO_STEPS, SliceReport, Snapshot, WeightsUnavailable, check_values
from gossamer.training.layout import ParameterLayout
from gossamer.training.outer.rebasing import LazyGlobalWeights, RebaseBlock, RebaseOrigin, rebase
from gossamer.training.pooled_tensors import pooled_empty
from gossamer.training.spec.run_spec import RunSpec

T = TypeVar("T")


class AttachedLearner(abc.ABC):
    """The part of ``Learner`` that the built-in trainer and users' programs share. All methods may block.

    ``folder`` takes the shared buffer if shared memory is too small.
    """

    device = torch.device("cpu")

    def __init__(self, spec: RunSpec, layout: ParameterLayout, folder: Path) -> None:
        self.spec = spec
        self.layout = layout
        self.step = self.idle_steps = self.tokens = 0
        """``step`` changes only with a report, so that it is constant while the node plans the next slice."""
        self.stage = (0, spec.train.steps)
        self.swarm_gain = 1.0
        self._folder = folder
        self._lock = threading.Condition()
        """Guards the buffer and the attributes below."""
        self._link: TrainerLink | None = None
        self._buffer = torch.empty(0)
        self._holds: Literal["change", "weights"] | None = None
        """What the buffer holds that the trainer has not applied yet."""
        self._posted: Call | None = None
        self._prepared: bytes | None = None
        """The merge whose change the otherwise free buffer holds. Any other use of the buffer resets this."""
        self._is_stale = True
        self._limit = 0

    # --- attaching ----------------------------------------------------------------------------------------------------

    def attach(self, link: TrainerLink, keeps_its_weights: bool = False) -> None:
        """Share a new buffer with the trainer, and send it any weights that the node holds. Raises GossamerError."""
        with buffer_file(self.layout.total, self._folder) as path:
            buffer = map_buffer(path, self.layout.total)
            try:
                link.send(MapBuffer(path, self.layout.total)).wait(ANSWER_S)
            except TimeoutError:
                raise TrainerGone from None
        with self._lock:
            self._notice_loss()
            if keeps_its_weights:
                self._holds, self._is_stale = None, False
            elif self._holds == "weights":
                buffer.copy_(self._buffer)
            self._link, self._buffer, self._limit = link, buffer, 0
            self._prepared = None
            self._post()
            self._lock.notify_all()

    def keep_trainers_weights(self) -> None:
        """Make the weights that the attached trainer has the live weights."""
        with self._lock:
            self._reclaim()
            self._holds, self._is_stale = None, False
            self._lock.notify_all()

    @property
    def has_weights(self) -> bool:
        """False from the loss of a trainer until the next rebase or ``keep_trainers_weights``. Does not block."""
        link = self._link
        return not self._is_stale and not (link is not None and link.is_closed)

    @property
    def is_up_to_date(self) -> bool:
        """True if the trainer has applied every change. Does not block."""
        posted = self._posted
        return self._holds is None or (posted is not None and posted.was_served)

    def wait_up_to_date(self, timeout_s: float) -> None:
        """Wait at most ``timeout_s`` until the last change is applied or taken back, or the trainer is lost."""
        if (posted := self._posted) is not None:
            futures.wait([posted.future], timeout_s)

    def _notice_loss(self) -> None:
        if self._link is not None and self._link.is_closed:
            # A suspended trainer may still use the old buffer when it wakes up.
            self._link, self._buffer = None, torch.empty(0)
            self._holds, self._posted, self._is_stale = None, None, True
            self._prepared = None

    def _usable_link(self) -> TrainerLink:
        self._notice_loss()
        if self._link is None:
            raise TrainerGone
        return self._link

    # --- changing the weights -----------------------------------------------------------------------------------------

    def prepare_rebase(self, blocks: Iterable[RebaseBlock], merge: bytes) -> None:
        """Compute the change of a rebase of the whole model without applying it, unless the buffer is in use."""
        if not self._lock.acquire(blocking=False):
            return
        try:
            if self._link is not None and self._holds is None and not self._is_paused():
                self._prepared = None
                self._rebase_buffer(blocks, replaces=False, from_zero=True)
                self._prepared = merge
        finally:
            self._lock.release()

    def _rebase_buffer(self, blocks: Iterable[RebaseBlock], *, replaces: bool, from_zero: bool) -> None:
        for start, global_weights, base in blocks:
            part = self._buffer[start : start + len(global_weights)]
            rebase(part, global_weights, None if replaces else base, from_zero=from_zero)

    def rebase_blocks(
        self, blocks: Iterable[RebaseBlock], *, discards: bool, is_whole: bool, merge: bytes | None = None
    ) -> None:
        """Rebase all ``blocks`` between the same two steps. See ``LiveWeights.rebase``."""
        with self._lock:
            self._reclaim()
            if not (discards and is_whole) and self._holds != "weights" and (discards or self._is_paused()):
                # Rebasing the weights themselves gives exactly the global weights if no step was taken since.
                with contextlib.suppress(WeightsUnavailable):
                    self._fetch()
                    self._holds = "weights"
                self._notice_loss()
            if self._is_stale and not is_whole:
                return
            replaces = is_whole and (discards or self._is_stale)
            clears = self._holds is None and not replaces
            if not len(self._buffer):
                self._buffer = pooled_empty(self.layout.total)
            if clears and not is_whole:
                self._buffer.zero_()
            prepared, self._prepared = self._prepared, None
            if not (clears and is_whole and merge is not None and merge == prepared):
                self._rebase_buffer(blocks, replaces=replaces, from_zero=clears)
            self._holds, self._is_stale = "weights" if replaces else self._holds or "change", False
            self._post()
            self._lock.notify_all()

    def rebase(self, start: int, global_weights: LazyGlobalWeights, base: RebaseOrigin | None) -> None:
        is_whole = len(global_weights) == self.layout.total
        self.rebase_blocks([(start, global_weights, base)], discards=base is None, is_whole=is_whole)

    def write(self, values: Tensor) -> None:
        check_values(values, self.layout.total)
        self.rebase(0, values, None)

    def add(self, fragment: int | None, delta: Tensor) -> None:
        at = slice(0, self.layout.total) if fragment is None else self.layout.fragment_slice(fragment)
        check_values(delta, at.stop - at.start)
        self.rebase(at.start, delta, torch.zeros(1).expand(len(delta)))

    def _is_paused(self) -> bool:
        """Return whether the trainer is certain to take no step, and to serve commands at once."""
        return False

    def _post(self) -> None:
        if self._link is not None and self._holds is not None and self._posted is None:
            self._posted = self._link.send(Add() if self._holds == "change" else Write())

    def _reclaim(self) -> None:
        """Take the buffer back from the trainer. ``_holds`` then says whether it has yet to be applied."""
        posted, self._posted = self._posted, None
        with contextlib.suppress(TrainerGone):
            if posted is not None and self._link is not None and not self._link.withdraw(posted):
                self._holds = None
        self._notice_loss()

    def _await_posted(self) -> None:
        """Wait until the trainer has applied the buffer, which is then free. Raises TrainerGone."""
        self._prepared = None
        if self._posted is not None:
            self._posted.wait()
            self._holds = self._posted = None

    # --- reading the weights ------------------------------------------------------------------------------------------

    def _patience_s(self) -> float | None:
        """Return how long to wait for the end of a step, or None to wait until it comes."""
        return None

    def _fetch(self) -> None:
        """Make the buffer hold the live weights as they are between two steps. Raises WeightsUnavailable."""
        self._notice_loss()
        if self._is_stale:
            raise TrainerGone
        if self._link is None:
            return
        self._post()
        self._prepared = None
        read = self._link.send(Read())
        try:
            read.wait(self._patience_s())
        except TimeoutError:
            if self._link.withdraw(read):
                raise WeightsUnavailable(
                    "the program is not taking steps",
                    why="its weights can be read only after an optimizer step",
                    fix="try again when it trains",
                ) from None
        self._holds = self._posted = None
        self.tokens = max(self.tokens, read.wait()[0].tokens)

    def use_weights(self, use: Callable[[Tensor], T]) -> T:
        with self._lock:
            self._fetch()
            return use(self._buffer)

    def lazy_read(self) -> Callable[[], Tensor]:
        values = self.use_weights(pooled_empty(self.layout.total).copy_)
        return lambda: values

    def read(self, fragment: int | None = None) -> Tensor:
        layout = self.layout
        return self.peek(slice(0, layout.total) if fragment is None else layout.fragment_slice(fragment))

    @abc.abstractmethod
    def peek(self, at: slice) -> Tensor: ...

    # --- checkpoints --------------------------------------------------------------------------------------------------

    @abc.abstractmethod
    def checkpoint(self) -> tuple[int, Snapshot]:
        """Return the step and the parts of a checkpoint. It and its parts raise WeightsUnavailable."""

    def snapshot(self) -> Snapshot:
        return self.checkpoint()[1]

    def save(self) -> bytes:
        return b"".join(map(bytes, self.snapshot()))

    # --- training -----------------------------------------------------------------------------------------------------

    def advance(self, limit: int) -> SliceReport:
        """Allow steps up to the step ``limit``, and return after a slice of them, while the trainer goes on.

        The report has no steps if the trainer was paused or lost in the meantime.
        """
        # A rebase of a paused trainer relies on it staying paused.
        with self._lock if self._is_paused() else contextlib.nullcontext():
            link, self._limit = self._link, limit
            train = Train(limit, self.stage, self.swarm_gain, self._division())
            call = None if link is None else link.send(train)
        return NO_STEPS if call is None else self._report(call)

    def pause(self) -> SliceReport:
        """Return once the trainer takes no more steps."""
        link = self._link
        report = NO_STEPS if link is None else self._report(link.send(Pause()))
        self._limit = 0
        return report

    def _division(self) -> DataDivision | None:
        return None

    def _report(self, call: Call) -> SliceReport:
        try:
            progress = self._note_progress(call)
        except TrainerGone:
            return NO_STEPS
        return SliceReport(progress.steps, progress.tokens, progress.loss, progress.seconds)

    def _note_progress(self, call: Call) -> Progress:
        progress: Progress = call.result(Progress)
        self.step, self.idle_steps = max(self.step, progress.step), progress.idle_steps
        self.tokens = max(self.tokens, call.wait()[0].tokens)
        return progress
