"""The node's interface to its trainer: the built-in one, a user's program, or a simulated one.

The trainer does not stop for a merge. The node computes the change to the weights in the shared buffer, and posts
one command that the trainer serves after its current step. If the trainer has not served it when the next merge
arrives, the node takes the command back and adds to the buffer. A trainer that is slow, stalled or absent therefore
never delays an adoption, and its weights are never half written.
"""

import abc
import contextlib
import threading
from collections.abc import Callable
from concurrent import futures
from pathlib import Path

import torch
from torch import Tensor

from gossamer.common.background import in_thread
from gossamer.common.buffers import Data
from gossamer.common.size_policy import SizePolicy
from gossamer.node.compute import Compute
from gossamer.node.costs import Costs
from gossamer.node.trainer.buffer_state import BufferState, Change
from gossamer.node.trainer.link import Call, Link, TrainerGone, TrainerPaused
from gossamer.node.trainer.protocol import Add, DataDivision, Progress, Read, Train, Write
from gossamer.training.data.sharing import SharedReader
from gossamer.training.devices.card_report import CardReport
from gossamer.training.inner.learner import NO_STEPS, SliceReport, Snapshot, WeightsUnavailable, check_values
from gossamer.training.layout import ParameterLayout
from gossamer.training.pooled_tensors import pooled_empty
from gossamer.training.privacy.spent import PrivacySpent
from gossamer.training.spec.run_spec import RunSpec


class TrainerHandle(abc.ABC):
    """Synchronous methods may block. Pass those that change the weights to ``between_steps``, which orders them.

    Reads raise WeightsUnavailable. ``folder`` takes the shared buffer if shared memory is too small. The public
    attributes mirror those of ``Learner``.
    """

    costs = Costs()
    reader: SharedReader | None = None
    held_out_digest = ""
    """Identifies the latest trainer's held-out data."""
    base_precision = ""
    """The dtype in which the latest trainer holds the frozen base model, if there is one."""
    privacy: PrivacySpent | None = None
    """What the member has spent, in a run with differential privacy."""
    card: CardReport | None = None
    """The built-in trainer's, unless it runs on a CPU."""
    is_within_step = False
    """True if the last report came from the middle of a long step, and had no completed steps."""
    is_released = False
    """True from ``release`` or a paused start until a trainer is attached. The node holds any weights meanwhile."""

    def __init__(self, spec: RunSpec, layout: ParameterLayout, compute: Compute, folder: Path) -> None:
        self.spec = spec
        self.layout = layout
        self.size = SizePolicy.of(layout.total)
        self.step = self.idle_steps = self.tokens = 0
        """``step`` changes only with a report, so that it is constant while the node plans the next slice."""
        self.stage = (0, spec.train.steps)
        self.swarm_gain = 1.0
        self.rate_factor = 1.0
        self._compute = compute
        self._folder = folder
        self._lock = threading.RLock()
        """Guards the attributes below."""
        self._link: Link | None = None
        self._buffer = BufferState(layout.total)
        self._posted: Call | None = None
        self._limit = 0

    @property
    def has_spent_budget(self) -> bool:
        return self.privacy is not None and self.privacy.is_exhausted

    async def between_steps[T](self, work: Callable[[], T]) -> T:
        return await self._compute.run(work, worker="train", cost_s=self.costs.copy_s)

    async def in_background[T](self, work: Callable[[], T], *, cost_s: float | None = None) -> T:
        """Run ``work`` concurrently with training. Weights that it reads may be from the middle of a step."""
        cost_s = self.costs.copy_s if cost_s is None else cost_s
        return await self._compute.run(work, worker="side", cost_s=cost_s)

    def exclusively(self) -> contextlib.AbstractContextManager[object]:
        """Keep other threads from reading or changing the weights, and a paused trainer from taking a step."""
        return self._lock

    # --- attaching ----------------------------------------------------------------------------------------------------

    def attach(self, link: Link, keeps_its_weights: bool = False) -> None:
        """Share a new buffer with the trainer, and send it any weights that the node holds. Raises GossamerError."""
        values = link.share_buffer(self.layout.total, self._folder)
        with self._lock:
            self._notice_loss()
            if keeps_its_weights:
                self._buffer.free()
            self._buffer.move_to(values)
            self._link = link
            self._limit = 0
            self.is_released = False
            self.is_within_step = False
            self._post()

    def keep_trainers_weights(self) -> None:
        """Make the weights that the attached trainer has the live weights, unless it is gone."""
        with self._lock:
            self._reclaim()
            if self._link is not None:
                self._buffer.free()

    @property
    def has_weights(self) -> bool:
        """False from the loss of a trainer until its weights are replaced."""
        link = self._link
        return self._buffer.holds != "lost" and not (link is not None and link.is_closed)

    def _notice_loss(self) -> None:
        if self._link is not None and self._link.is_closed:
            self._buffer.lose()
            self._link = self._posted = None

    # --- changing the weights -----------------------------------------------------------------------------------------

    def prepare(self, change: Change) -> None:
        """Do the part of ``apply`` that leaves the weights unchanged, if the buffer is free. It is thread-safe."""
        if self._lock.acquire(blocking=False):
            try:
                self._buffer.prepare(change)
            finally:
                self._lock.release()

    def apply(self, change: Change) -> None:
        """Post ``change``. Only the built-in trainer, which can always be read, may get one that discards a part."""
        with self._lock:
            self._reclaim()
            if self._buffer.wants_weights(change, is_paused=self.is_paused):
                with contextlib.suppress(WeightsUnavailable):
                    self._fetch(change.span)
                    if change.is_whole:
                        self._buffer.take_over()
                self._notice_loss()
            self._buffer.stage(change)
            self._post()

    def write(self, values: Tensor) -> None:
        """Replace the live weights. Raises ValueError unless every element is finite."""
        check_values(values, self.layout.total)
        self.apply(Change([(0, values, None)], discards=True, is_whole=True))

    def add(self, fragment: int | None, delta: Tensor) -> None:
        """Add ``delta`` to the live weights, or to one fragment. Raises ValueError unless every element is finite."""
        at = self._slice_of(fragment)
        check_values(delta, at.stop - at.start)
        # This never counts as whole, because it must not replace lost weights.
        self.apply(
            Change(
                [(at.start, delta, torch.zeros(1).expand(len(delta)))],
                discards=False,
                is_whole=False,
                span=at,
            )
        )

    @property
    def is_up_to_date(self) -> bool:
        """True if the trainer has applied every change."""
        posted = self._posted
        return self._buffer.holds in ("nothing", "lost") or (posted is not None and posted.was_served)

    async def wait_up_to_date(self, timeout_s: float) -> None:
        """Wait at most ``timeout_s`` until the last change is applied or taken back, or the trainer is lost."""
        if (posted := self._posted) is not None and not posted.future.done():
            await in_thread(futures.wait, [posted.future], timeout_s)

    def _post(self) -> None:
        holds = self._buffer.holds
        if self._link is not None and self._posted is None and holds in ("difference", "weights"):
            span = self._buffer.span
            self._posted = self._link.send(Add(span.start, span.stop) if holds == "difference" else Write())

    def _reclaim(self) -> None:
        """Take the buffer back from the trainer. Its state then says whether it has yet to be applied."""
        posted = self._posted
        self._posted = None
        with contextlib.suppress(TrainerGone):
            if posted is not None and self._link is not None and not self._link.withdraw(posted):
                self._buffer.free()
        self._notice_loss()

    # --- reading the weights ------------------------------------------------------------------------------------------

    def _patience_s(self) -> float | None:
        """Return how long to wait for the end of a step, or None to wait until it comes."""
        return None

    def _fetch(self, span: slice | None = None) -> None:
        """Make the buffer hold the live weights, or a range of them, as they are between two steps."""
        if not self.has_weights:
            raise TrainerPaused if self.is_released else TrainerGone
        if self._link is None:
            return
        self._post()
        read = self._link.send(Read() if span is None else Read(span.start, span.stop))
        try:
            read.wait(self._patience_s())
        except TimeoutError:
            if self._link.withdraw(read):
                resting = WeightsUnavailable(
                    "the program is not taking steps",
                    why="its weights can be read only after an optimizer step",
                    fix="try again when it trains",
                )
                resting.is_routine = True  # Programs evaluate, save and collect rollouts between steps.
                raise resting from None
        self._posted = None
        self._buffer.free()
        self.tokens = max(self.tokens, read.wait()[0].tokens)

    def use_weights[T](self, use: Callable[[Tensor], T], span: slice | None = None) -> T:
        """Return ``use(weights)`` for the flat live weights between two steps.

        They are valid only during the call, and only within ``span`` if that is given.
        """
        with self._lock:
            self._fetch(span)
            return use(self._buffer.values)

    def copy(self) -> Tensor:
        return self.use_weights(pooled_empty(self.layout.total).copy_)

    def peek(self, at: slice) -> Tensor:
        """Return a copy of a range of the live weights. It includes every change, and may be from within a step."""
        return self.use_weights(lambda weights: weights[at].clone(), at)

    def read(self, fragment: int | None = None) -> Tensor:
        return self.peek(self._slice_of(fragment))

    def _slice_of(self, fragment: int | None) -> slice:
        return slice(0, self.layout.total) if fragment is None else self.layout.fragment_slice(fragment)

    @abc.abstractmethod
    def checkpoint(self) -> tuple[int, Snapshot]:
        """Return the step and the parts of a checkpoint. The parts raise WeightsUnavailable too."""

    @abc.abstractmethod
    async def restore(self, data: Data) -> None:
        """Load a checkpoint. If any of it is invalid, raise CheckpointError and change nothing."""

    # --- training -----------------------------------------------------------------------------------------------------

    @property
    def is_paused(self) -> bool:
        """True if the trainer is certain to take no step, and to serve commands at once."""
        return False

    async def advance(self, steps: int, steps_max: int) -> SliceReport:
        """Return after a slice of about ``steps`` steps, while the trainer goes on up to ``steps_max`` in all.

        The report has no steps if the trainer was paused or lost in the meantime, or is within a long step.
        """
        return await in_thread(self._advance, self.step + steps_max)

    def _advance(self, limit: int) -> SliceReport:
        # A change to a paused trainer relies on it staying paused.
        with self._lock if self.is_paused else contextlib.nullcontext():
            link = self._link
            self._limit = limit
            train = Train(limit, self.stage, self.swarm_gain, self.division(), self.rate_factor)
            call = None if link is None else link.send(train)
        return NO_STEPS if call is None else self._report(call)

    def division(self) -> DataDivision | None:
        return None

    def _report(self, call: Call) -> SliceReport:
        try:
            progress = self._note_progress(call)
        except TrainerGone:
            return NO_STEPS
        return SliceReport(progress.steps, progress.tokens, progress.loss, progress.seconds)

    def _note_progress(self, call: Call) -> Progress:
        progress: Progress = call.result(Progress)
        self.step = max(self.step, progress.step)
        self.idle_steps = progress.idle_steps
        self.privacy = progress.privacy or self.privacy
        self.card = progress.card
        self.tokens = max(self.tokens, call.wait()[0].tokens)
        self.is_within_step = progress.is_within_step and not progress.steps
        return progress
