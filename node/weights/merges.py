"""Merges in the life of one node: when one is asked for, and what follows once it is committed.

Owns the last merge as people are told of it, and ``NodeState``, which remembers across restarts what was adopted. Never
decides what is merged, which is agreed on in ``gossip.merge.merger``, and never touches the weights, which is
``node.weights.merge_host``'s to do.

Relies on: adoptions arrive oldest first, each once the live weights are on its anchor.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

import structlog
import torch
import trio
from msgspec.structs import replace

from gossamer.common.errors import GossamerError
from gossamer.gossip.merge.merger import Merger
from gossamer.gossip.merge.waiting import alone_wait_text
from gossamer.gossip.progress import Progress
from gossamer.node.checkpoints import Checkpoint
from gossamer.node.home.config import Measured
from gossamer.node.home.folder import remedy_for
from gossamer.node.persistent_state import NodeMemory
from gossamer.node.status import Arrival, MergeReport
from gossamer.node.weights.live import LiveWeights
from gossamer.node.weights.merge_host import Adoption, NodeMergeHost
from gossamer.node.weights.rounds import Finished, MergeWatch, Rounds, Train
from gossamer.node.weights.swarm_progress import SwarmProgress
from gossamer.training.outer.averaging import weights_hash

log = structlog.get_logger()

WATCHED_AT_ONCE = 64
"""In larger swarms the members are looked at less often, as they are heard less often."""
RECOVERY_RETRY_S = 3.0
WAIT_LOOK_S = 5.0
WAIT_LOGGED_EVERY_S = 15.0


class Merges:
    """Asks for merges when they are due, and reports and remembers those that are committed.

    ``settled`` is awaited once a merge has been measured, to tell the others and to make it durable.
    """

    def __init__(
        self,
        live: LiveWeights,
        *,
        rounds: Rounds,
        merger: Merger,
        host: NodeMergeHost,
        memory: NodeMemory,
        swarm: SwarmProgress,
        progress: Progress,
        settled: Callable[[], Awaitable[None]],
    ) -> None:
        self._live = live
        self._rounds = rounds
        self._merger = merger
        self._host = host
        self._memory = memory
        self._swarm = swarm
        self._progress = progress
        self._settled = settled
        wait_s_max = live.trainer.spec.merge.wait_s_max
        self._watch = MergeWatch(rounds.merge_points, wait_s_max=wait_s_max)
        self.last: MergeReport | None = None
        """The merge whose anchor this node holds; None before the first, and until found again after a restart."""
        self.last_s: float | None = None
        """When it was taken, on trio's clock; None for one that was found again after a restart, too."""
        self.count = 0
        """Anchors taken since the start, the one found again after a restart included."""
        self._is_saved = True
        """Whether what is to be remembered is on disk."""
        self.problem = ""
        """What stands in the way, for people; empty when nothing does."""

    @property
    def arrival(self) -> Arrival | None:
        """How far the weights of a committed merge have come that is to be taken over; None while there is none."""
        return self._host.arrival_of(self._merger.obtaining)

    @property
    def waiting(self) -> str:
        """Which members the next merge has to wait for and for how long, for people; empty if none."""
        plan = self._rounds.plan()
        if isinstance(plan, Finished):
            return ""
        until_s = None if isinstance(plan, Train) else self._watch.alone_until_s
        return self._merger.waiting or (
            "" if until_s is None else alone_wait_text(until_s - trio.current_time())
        )

    @property
    def loss_at_start(self) -> float | None:
        """Held-out loss of the weights that the run began with; None where it was not measured."""
        return self._memory.state.loss_at_start

    @property
    def tokens(self) -> int:
        """Tokens of all members whose learning is in the merges that were taken here."""
        return self._memory.state.tokens_merged

    async def measured(self, weights_hash: str, loss: float) -> None:
        """Somebody has worked out the held-out loss of these weights, which may be those of the last merge."""
        if self.last is not None and self.last.weights_hash == weights_hash and self.last.loss_merged is None:
            self.last = replace(self.last, loss_merged=loss)
            last = self._memory.state.last_merge
            if last is not None and last.record == self.last.record:
                await self._save(last_merge=self.last)

    async def measure_start(self) -> None:
        """Work that out, unless training has begun, or nobody wants to know it."""
        if "start" in self._live.measures and self._live.trainer.step == 0 and self.loss_at_start is None:
            await self.record_loss_at_start(await self._live.held_out_loss())

    async def record_loss_at_start(self, loss: float) -> None:
        """Remember the held-out loss of the weights that the run began with."""
        await self._save(loss_at_start=loss)

    async def run(self) -> None:
        """Take care of merges until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._ask_when_due)
            nursery.start_soon(self._recover_anchor)
            nursery.start_soon(self._report_adoptions)
            nursery.start_soon(self._log_waits)

    async def wait_settled(self) -> None:
        """Return once no merge is under way and the last one is in a checkpoint, remembered beside it."""
        while self._merger.under_way or not self._holds_head():
            await self._progress.wait()

    def _holds_head(self) -> bool:
        committed = self._merger.head_record
        return committed is None or (self.last is not None and self.last.record == self._merger.head.hex())

    async def merge_now(self, timeout_s: float) -> MergeReport:
        """Start a global merge at once and wait for its commit. Raises GossamerError when none comes in time."""
        height = self._merger.head_height + 1
        self._merger.merge_now()
        with trio.move_on_after(timeout_s):
            while self.last is None or self.last.height < height:
                await self._progress.wait()
            return self.last
        raise GossamerError(
            f"no merge was committed within {timeout_s:.0f} s",
            why=self._merger.waiting or self._merger.problem or "too few members answered",
            fix="see who is alive: gossamer peers    training goes on meanwhile",
        )

    def resume(self, checkpoint: Checkpoint | None) -> None:
        """This life goes on from ``checkpoint``, or from nothing."""
        last, host = self._memory.state.last_merge, self._host
        remembered = host.genesis if last is None else bytes.fromhex(last.record)
        if checkpoint is not None:
            host.stands_on = checkpoint.on or (remembered if checkpoint.is_newest else host.genesis)
        if host.stands_on != remembered:
            host.tokens_at_anchor = self._live.trainer.tokens

    async def _ask_when_due(self) -> None:
        started_s = trio.current_time()
        while True:
            point = self._rounds.points_passed
            members = self._swarm.of_alive()
            if self._watch.due(point, members, trio.current_time(), others_known=self._swarm.others_known()):
                self._merger.due(self._watch.passed(point, members))
            elif self._holds_head() and not self._merger.under_way:
                unmerged_s = trio.current_time() - (self.last_s or started_s)
                if self._watch.extra_due(point, members, unmerged_s):
                    self._merger.merge_now()
            pause_s = self._watch.pause_s(point, members) * max(1.0, len(members) / WATCHED_AT_ONCE)
            with trio.move_on_after(pause_s):
                # Once a merge is over the next may be due already.
                await self._progress.wait()

    async def _log_waits(self) -> None:
        while True:
            if text := self.waiting:
                log.warning("waiting", text=text)
            await trio.sleep(WAIT_LOGGED_EVERY_S if text else WAIT_LOOK_S)

    async def _recover_anchor(self) -> None:
        """After a restart: hold the anchor of the last commit again, and be based on it if the checkpoint is not."""
        head, committed = self._merger.head, self._merger.head_record
        while committed is not None and self._merger.head == head:
            try:
                known = self._merger.chain.get
                rebase = self._host.stands_on not in {head, *self._merger.chain.lost}
                await self._host.recover(committed, head, rebase=rebase, find=known)
                return
            except GossamerError as error:
                self._report_problem(f"the last merge's weights are out of reach ({error}); trying again")
                await trio.sleep(RECOVERY_RETRY_S)

    async def _report_adoptions(self) -> None:
        while True:
            await self._report_next()

    async def _report_next(self) -> None:
        """Wait for an adoption and report it. It is let go of before anything is written, which takes long: it has
        vectors as large as the model."""
        point, is_new = await self._take_note(await self._host.adoptions.receive())
        await self._host.values.reckon_debts()
        if is_new:
            await self._settled()
        await self._write_anchor()
        self.count += 1
        # Last of all: a node whose run is finished may be stopped that moment.
        self._rounds.merge_committed(point)
        self._progress.made()

    async def _take_note(self, adoption: Adoption) -> tuple[int, bool]:
        """The point of the schedule that it is of, and whether it is none that an earlier life has reported."""
        self.problem = ""
        if self._remembers(adoption.record_hash):
            self.last = self._memory.state.last_merge
            return adoption.record.point, False
        self.last = await self._measure(adoption)
        tokens = sum(contribution.weight for contribution in adoption.record.contributors)
        self._memory.state = replace(self._memory.state, tokens_merged=self.tokens + tokens)
        self.last_s = trio.current_time()
        log.info(
            "merged",
            height=self.last.height,
            peers=len(self.last.contributors),
            record=self.last.record[:16],
            weights=self.last.weights_hash[:16],
        )
        return adoption.record.point, True

    async def _write_anchor(self) -> None:
        try:
            await self._host.write_anchor()
        except GossamerError as error:
            self._report_problem(f"the last merge is not on disk: {error.what}; free disk space")
        except OSError as error:
            self._report_problem(f"the last merge is not on disk: {error.strerror}; {remedy_for(error)}")

    async def remember(self, head: bytes) -> None:
        """A checkpoint stands on the merge ``head``, and is durable: a later life need not take its anchor once more.

        In this order: a crash in between makes it take the anchor once more, never forget it.
        """
        if self.last is not None and self.last.record == head.hex():
            known = self._memory.state.tokens_at_anchor == self._host.tokens_at_anchor
            if not (self._is_saved and known and self._remembers(head)):
                await self._remember(self.last)

    def _remembers(self, record_hash: bytes) -> bool:
        """Whether an earlier life reported this merge, and the checkpoint that this one began with builds on it."""
        remembered = self._memory.state.last_merge
        return remembered is not None and remembered.record == record_hash.hex()

    async def _remember(self, report: MergeReport) -> None:
        await self._save(tokens_at_anchor=self._host.tokens_at_anchor, last_merge=report)

    async def _save(self, **changes: Any) -> None:
        try:
            await self._memory.save(**changes)
            self._is_saved = True
        except OSError as error:
            self._is_saved = False
            self._report_problem(f"node state not saved: {error.strerror}; {remedy_for(error)}")

    async def _measure(self, adoption: Adoption) -> MergeReport:
        """The merge in words and figures. Losses are measured once training is over; mid-run they would hold it up."""
        contributors = [contribution.peer for contribution in adoption.record.contributors]
        weights = await self._live.beside(lambda: weights_hash(*adoption.state.anchors()))
        return MergeReport(
            record=adoption.record_hash.hex(),
            height=adoption.record.height,
            contributors=contributors,
            weights_hash=weights.hex(),
            contributed=self._host.local in contributors,
            loss_before=await self._final_loss("own", lambda: adoption.contribution),
            loss_merged=await self._final_loss("merged", lambda: adoption.anchor),
            duration_s=adoption.duration_s,
        )

    async def _final_loss(self, whose: Measured, weights: Callable[[], torch.Tensor | None]) -> float | None:
        if whose not in self._live.measures or isinstance(self._rounds.plan(), Train):
            return None
        values = weights()
        return None if values is None else await self._live.held_out_loss(values)

    def _report_problem(self, text: str) -> None:
        self.problem = text
        log.warning("problem", text=text)
