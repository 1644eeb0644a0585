"""Reports and saves the merges that this node adopts.

This module maintains the report of the last merge and the ``NodeState`` that records adoptions across
restarts. It assumes that adoptions arrive oldest first, each after the live weights were rebased.
"""

import contextlib
import math
from collections.abc import Awaitable, Callable, Container
from typing import Any

import structlog
import torch
import trio
from msgspec.structs import replace

from gossamer.common.errors import GossamerError
from gossamer.gossip.merge.merger import Merger
from gossamer.gossip.merge.messages import MergeRecord
from gossamer.gossip.merge.paxos.waiting import alone_wait_text
from gossamer.gossip.merge.rules.record import included_members
from gossamer.gossip.notifier import ChangeNotifier
from gossamer.gossip.stewards.decisions import plan_among
from gossamer.node.home.config import MeasuredLoss
from gossamer.node.home.folder import runtime_fix_for
from gossamer.node.rules.merge_rules import RunMergeRules
from gossamer.node.rules.plans import holds_out_alike
from gossamer.node.state.persistent_state import NodeStateStore
from gossamer.node.status import MergeReport, WeightsDownload
from gossamer.node.trainer.evaluator import Evaluator
from gossamer.node.trainer.handle import TrainerHandle
from gossamer.node.trainer.link import TrainerPaused
from gossamer.node.weights.merging.host import Adoption, NodeMergeHost
from gossamer.node.weights.pacing.pace import Pace
from gossamer.node.weights.pacing.schedule import Finished, NodeSchedule, Train
from gossamer.training.outer.model_hash import ModelHasher

log = structlog.get_logger()

RECOVERY_RETRY_S = 3.0
"""A holder of the lost weights may connect within seconds of a start."""
WAIT_POLL_S = 5.0
"""A shorter wait is not worth a warning."""
WAIT_LOGGED_EVERY_S = 15.0
"""The first reminder comes before a user would think that the node hangs."""
ADAPTIVE_LOGGED_EVERY_S = 30.0
"""Frequent merges would otherwise flood the log."""


def final_losses(measures: Container[str], *, is_alone: bool) -> list[str]:
    """Return what the final merge measures. A lone member's own weights are the merged ones, apart from compression."""
    losses = [loss for loss in ("own", "merged") if loss in measures]
    return losses[-1:] if is_alone else losses


class MergeTracker:
    """Connects the schedule, the merger and the host.

    ``settled`` is awaited after a merge has been evaluated, to announce and checkpoint it.
    """

    def __init__(
        self,
        trainer: TrainerHandle,
        evaluator: Evaluator | None,
        *,
        schedule: NodeSchedule,
        merger: Merger,
        host: NodeMergeHost,
        memory: NodeStateStore,
        pace: Pace,
        progress: ChangeNotifier,
        settled: Callable[[], Awaitable[None]],
    ) -> None:
        self._trainer = trainer
        self._evaluator = evaluator
        self._schedule = schedule
        self._merger = merger
        self._host = host
        self._memory = memory
        self._pace = pace
        self._progress = progress
        self._settled = settled
        self.last: MergeReport | None = None
        """The last adopted merge. None before the first, and after a restart until it is recovered."""
        self.last_s: float | None = None
        """When it was adopted, on trio's clock. Also None for a merge that was recovered after a restart."""
        self.count = 0
        """Merges adopted since the start, including a recovered one."""
        self._rules = host.values.rules
        self._log = MergeLog(self._rules)
        self._hasher = ModelHasher(trainer.spec)
        self._is_saved = True
        self.stored = b""
        """The last adopted merge whose results are on disk."""
        self.problem = ""

    @property
    def arrival(self) -> WeightsDownload | None:
        """The download progress of the merge being adopted, or None if there is no download."""
        return self._host.blobs.download_progress(self._merger.downloading)

    @property
    def waiting(self) -> str:
        """User-facing text on which members the next merge waits for and for how long; empty if none."""
        if isinstance(self._schedule.plan(), Finished):
            return ""
        until_s = self._pace.alone_until_s
        return self._merger.waiting or (
            "" if until_s is None else alone_wait_text(until_s - trio.current_time())
        )

    @property
    def loss_at_start(self) -> float | None:
        spec = self._trainer.spec
        return self._memory.state.loss_at_start if holds_out_alike(spec) or not spec.plan else None

    @property
    def tokens(self) -> int:
        """Tokens, summed over all members, in the merges that this node has adopted."""
        return self._memory.state.tokens_merged

    async def measured(self, weights_hash: str, loss: float) -> None:
        """Store a held-out loss that was computed elsewhere, if it belongs to the weights of the last merge."""
        if self.last is not None and self.last.weights_hash == weights_hash and self.last.loss_merged != loss:
            self.last = replace(self.last, loss_merged=loss)
            last = self._memory.state.last_merge
            if last is not None and last.record == self.last.record:
                await self._save(last_merge=self.last)

    async def measure_last(self) -> None:
        """Measure the loss of the last merge if it is wanted and unknown."""
        last = self.last
        evaluator = self._evaluator
        if last and last.loss_merged is None and evaluator and "merged" in evaluator.measures:
            weights = await self._trainer.in_background(lambda: self._host.global_weights)
            if weights is not None:
                with contextlib.suppress(TrainerPaused):
                    await self.measured(last.weights_hash, await evaluator.loss(weights))

    async def measure_start(self) -> None:
        """Measure the initial loss if it is wanted and training has not begun."""
        is_due = self._trainer.step == 0 and self.loss_at_start is None
        if is_due and self._evaluator and "start" in self._evaluator.measures:
            await self.record_loss_at_start(await self._evaluator.loss())

    async def record_loss_at_start(self, loss: float) -> None:
        await self._save(loss_at_start=loss)

    async def run(self) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._pace.run, self._merger, self)
            nursery.start_soon(self._recover_global_weights)
            nursery.start_soon(self._report_adoptions)
            nursery.start_soon(self._log_waits)

    async def wait_settled(self) -> None:
        """Wait until no merge is in progress and the head has been adopted and reported."""
        while not self.is_settled():
            await self._progress.wait()

    async def wait_recovered(self, timeout_s: float) -> None:
        """Wait at most ``timeout_s`` until a committed merge has been restored or adopted since the start."""
        with trio.move_on_after(timeout_s):
            while self.last is None:
                await self._progress.wait()

    async def wait_reported(self, height: int) -> MergeReport:
        while self.last is None or self.last.height < height:
            await self._progress.wait()
        return self.last

    def tokens_since_head(self) -> int:
        progress = self._host.progress
        if progress.based_on != self._merger.head:
            return 0
        return max(0, self._trainer.tokens - max(shard.settled for shard in progress.shards))

    def is_settled(self) -> bool:
        if self._merger.in_progress:
            return False
        committed = self._merger.head_record
        return committed is None or (self.last is not None and self.last.record == self._merger.head.hex())

    def serves_catch_up(self, interval_s: float) -> bool:
        return self._host.blobs.serves_catch_up(interval_s)

    async def merge_now(self, timeout_s: float) -> MergeReport:
        """Start a global merge at once and wait for its commit. Raises GossamerError when none comes in time."""
        height = self._merger.head_height + 1
        self._merger.merge_now()
        with trio.move_on_after(timeout_s):
            return await self.wait_reported(height)
        raise GossamerError(
            f"no merge was committed within {timeout_s:.0f} s",
            why=self._merger.waiting or self._merger.problem or "too few members answered",
            fix=["list the members: gossamer peers", "training continues"],
        )

    async def _log_waits(self) -> None:
        """A wait may last for half an hour, so each reminder comes twice as late."""
        while True:
            due_s = trio.current_time()
            pause_s = WAIT_LOGGED_EVERY_S
            while text := self.waiting:
                if trio.current_time() >= due_s:
                    log.warning("waiting", text=text)
                    due_s += pause_s
                    pause_s *= 2
                await trio.sleep(WAIT_LOGGED_EVERY_S)
            await trio.sleep(WAIT_POLL_S)

    async def _recover_global_weights(self) -> None:
        """Restore the last commit's global weights after a restart, and rebase if the checkpoint predates them."""
        head = self._merger.head
        committed = self._merger.head_record
        while committed is not None and self._merger.head == head:
            try:
                is_ahead = self._host.progress.based_on in self._merger.chain.lost
                await self._host.recover(committed, head, is_ahead=is_ahead)
                return
            except GossamerError as error:
                if self._host.shape.updates:
                    self._merger.weights_missing(head)
                    return
                self._report_problem(f"the last merge's weights are unavailable ({error}); retrying")
                await trio.sleep(RECOVERY_RETRY_S)

    async def _report_adoptions(self) -> None:
        while True:
            await self._report_next()

    async def _report_next(self) -> None:
        """Wait for an adoption and report it. Its model-sized tensors are released before the slow disk writes."""
        point, is_new = await self._report_adoption(await self._host.next_adoption())
        await self._host.values.compute_residuals()
        if is_new:
            await self._settled()
        await self._write_global_weights()
        self.count += 1
        # This comes last, because a node may be stopped as soon as its run is finished.
        self._schedule.merge_committed(point)
        self._progress.notify()

    async def _report_adoption(self, adoption: Adoption) -> tuple[int, bool]:
        """Report ``adoption``. Return its merge point and whether it is new, not reported before a restart."""
        self.problem = ""
        if self._is_saved_merge(adoption.record_hash):
            self.last = self._memory.state.last_merge
            return self.point_of(adoption.record), False
        self.last = await self._measure(adoption)
        tokens = sum(contribution.weight for contribution in adoption.record.contributors)
        # Where records count work, they also cover the merges that this node has missed.
        counted = sum(entry.tokens - entry.dropped for entry in adoption.record.work or ())
        self._memory.state = replace(self._memory.state, tokens_merged=max(self.tokens + tokens, counted))
        self.last_s = trio.current_time()
        self._log.merged(self.last, self.last_s, is_final=self._is_at_last_point(adoption))
        return self.point_of(adoption.record), True

    def point_of(self, record: MergeRecord) -> int:
        """Return the point from which the run goes on. A record under an earlier plan does not end it."""
        known, own = self._merger.compliance.stewardship.known.plan, plan_among(record.decisions or ())
        if (
            known
            and known != own
            and record.point >= min(known.points, own.points if own else self._rules.points)
        ):
            return min(record.point, known.point)
        return record.point

    async def _write_global_weights(self) -> None:
        try:
            head = self._host.head
            await self._host.write_global_weights()
            self.stored = head
        except GossamerError as error:
            self._report_problem(f"the last merge is not on disk: {error.what}; free disk space")
        except OSError as error:
            self._report_problem(f"the last merge is not on disk: {error.strerror}; {runtime_fix_for(error)}")

    async def remember(self, head: bytes) -> None:
        """Save the report of the merge ``head``, on which a durable checkpoint is based."""
        is_reported = self.last is not None and self.last.record == head.hex()
        if is_reported and not (self._is_saved and self._is_saved_merge(head)):
            await self._save(last_merge=self.last)

    def _is_saved_merge(self, record_hash: bytes) -> bool:
        """Return whether this merge is the saved one: it was reported, and a checkpoint is based on it."""
        saved = self._memory.state.last_merge
        return saved is not None and saved.record == record_hash.hex()

    async def _save(self, **changes: Any) -> None:
        try:
            await self._memory.save(**changes)
            self._is_saved = True
        except OSError as error:
            self._is_saved = False
            self._report_problem(f"node state not saved: {error.strerror}; {runtime_fix_for(error)}")

    async def _measure(self, adoption: Adoption) -> MergeReport:
        """Build the report of a merge. Losses are measured only after training ends, because that would delay it."""
        contributors = included_members(adoption.record)
        weights = await self._trainer.in_background(
            lambda: self._hasher.digest(adoption.state.weights_by_partition(), adoption.record.results)
        )
        measures = self._evaluator.measures if self._evaluator else ()
        skips_own = "own" not in final_losses(measures, is_alone=[*contributors] == [self._host.local])
        return MergeReport(
            record=adoption.record_hash.hex(),
            height=adoption.record.height,
            contributors=contributors,
            weights_hash=weights.hex(),
            contributed=self._host.local in contributors,
            loss_before=None
            if skips_own
            else await self._final_loss("own", adoption, lambda: adoption.contribution),
            loss_merged=await self._final_loss("merged", adoption, lambda: adoption.global_weights),
            duration_s=adoption.duration_s,
        )

    def _is_at_last_point(self, adoption: Adoption) -> bool:
        return self._host.shape.rules.is_last_point(self.point_of(adoption.record))

    def _ends_training(self, adoption: Adoption) -> bool:
        if self._host.values.rules.adaptive or self._trainer.spec.train.patience:
            # Such a run may end before this node's last step, or merge many more times after it.
            return self._is_at_last_point(adoption)
        return not isinstance(self._schedule.plan(), Train)

    async def _final_loss(
        self, which: MeasuredLoss, adoption: Adoption, weights: Callable[[], torch.Tensor | None]
    ) -> float | None:
        if not self._evaluator or which not in self._evaluator.measures or not self._ends_training(adoption):
            return None
        if (values := weights()) is not None:
            with contextlib.suppress(TrainerPaused):
                return await self._evaluator.loss(values)
        return None

    def _report_problem(self, text: str) -> None:
        self.problem = text
        log.warning("problem", text=text)


class MergeLog:
    """An adaptive run may merge several times a second, so most of its merges are debug events."""

    def __init__(self, rules: RunMergeRules) -> None:
        self._every_s = ADAPTIVE_LOGGED_EVERY_S if rules.adaptive else 0.0
        self._due_s = -math.inf

    def merged(self, report: MergeReport, now_s: float, *, is_final: bool) -> None:
        is_shown = is_final or now_s >= self._due_s
        if is_shown:
            self._due_s = now_s + self._every_s
        (log.info if is_shown else log.debug)(
            "merged",
            height=report.height,
            peers=len(report.contributors),
            record=report.record[:16],
            weights=report.weights_hash[:16],
        )
