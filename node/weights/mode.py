"""Weights mode (gossip mode): a node trains its replica, can mix with a few peers, and merges with all on schedule.

This module connects the parts. To follow a blob, read ``node.weights.exchanges.exchange``, ``gossip.blobs.fetcher`` and
``gossip.blobs.store``. To follow a merge, read ``gossip.merge.merger``, ``node.weights.merging.host`` and
``node.weights.merging.tracker``.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial

import structlog
import trio
from msgspec import UNSET
from msgspec.structs import replace
from torch import Tensor

from gossamer.common.errors import GossamerError
from gossamer.gossip.blobs.push import BlobPusher
from gossamer.gossip.membership.members import HEARTBEAT_S_MIN, Member
from gossamer.gossip.membership.messages import Heartbeat
from gossamer.gossip.merge.blob_sizes import MergeRules, MergeShape
from gossamer.gossip.merge.chain import MergeChain
from gossamer.gossip.merge.merger import Merger
from gossamer.gossip.merge.messages import VotingStatus
from gossamer.node.curve.storage import best_of
from gossamer.node.loss_monitor import merged_problem
from gossamer.node.mode import Mode, Provenance, Weights, WeightsKind
from gossamer.node.model.base import files_ref, start_ref
from gossamer.node.model.unmerged import far_behind
from gossamer.node.node import STOP_TIMEOUT_S, Node, rate_limiter_for
from gossamer.node.persistent_state import NodeState, NodeStateStore
from gossamer.node.status import (
    LogStatus,
    LogVerification,
    MergePreview,
    MergeReport,
    NodeStatus,
    PeerStatus,
    cannot_roll_back,
    duration,
)
from gossamer.node.weighting import weighting_of
from gossamer.node.weights.attached_weights import live_weights_of
from gossamer.node.weights.checkpointer import Checkpointer
from gossamer.node.weights.data_sharing import DataSharing
from gossamer.node.weights.defense.moderation import Moderation
from gossamer.node.weights.evaluation.early_stopping import EarlyStopping
from gossamer.node.weights.evaluation.held_out_curve import AdoptedMerge, CurveRecorder
from gossamer.node.weights.exchanges.exchange import Exchanger
from gossamer.node.weights.exchanges.pairs import PairExchanger
from gossamer.node.weights.exchanges.partners import Partners
from gossamer.node.weights.exchanges.preview import preview_merge
from gossamer.node.weights.exchanges.snapshots import SnapshotPuller, SnapshotServer
from gossamer.node.weights.merge_format import MergeFormat
from gossamer.node.weights.merging.closing import ClosingMerges
from gossamer.node.weights.merging.host import NodeMergeHost
from gossamer.node.weights.merging.tracker import MergeTracker
from gossamer.node.weights.merging.values import MergeValues
from gossamer.node.weights.pacing.adaptive import AdaptivePace
from gossamer.node.weights.pacing.fixed import FixedPace
from gossamer.node.weights.pacing.pace import IDLE_WAIT_S, Pace
from gossamer.node.weights.pacing.schedule import (
    AwaitFinalMerge,
    Exchange,
    Finished,
    NodeSchedule,
    Train,
)
from gossamer.node.weights.pacing.swarm_progress import SwarmProgress
from gossamer.node.weights.time_remaining import remaining_s
from gossamer.p2p.transport import PeerId
from gossamer.training.codecs.registry import WEIGHT_CODECS
from gossamer.training.inner.learner import Learner
from gossamer.training.outer.averaging import weights_hash
from gossamer.training.outer.mixing import WARMING_UP_TOKENS_SHARE
from gossamer.training.outer.swarm_scaling import SwarmGain, scales_with_swarm
from gossamer.training.spec.models import HuggingFaceSpec
from gossamer.training.spec.run_spec import RunSpec
from gossamer.training.spec.schedules import Schedule
from gossamer.training.spec.sections import PairsSpec

log = structlog.get_logger()

LEFT_OUT_WARNING = 3
"""Warn after this many consecutive merges without this node's contribution. Missing one now and then is normal."""
FAR_AHEAD_FACTOR = 3.0
"""A tensor that starts at zero grows with the steps, so its variance may be the square of this factor times ours."""
FINISH_MERGE_S = 4.0
"""How long a stopping node waits for a merge that it takes part in."""
EARLY_CHECKPOINT_S = 5.0
"""If a closing merge takes longer, a stopping node writes a checkpoint meanwhile, in case it is killed."""
RECOVERY_WAIT_S = 60.0
"""How long a command waits for the weights of a merge that is committed but not loaded yet."""
SLICE_S = 0.1
"""Target duration of a slice of inner steps, which bounds how long reads and writes of the weights wait."""
INITIAL_WEIGHTS_MAX = 1 << 24
"""The most parameters (64 MiB) of which a copy is kept to measure the initial loss at the end."""


class WeightsMode:
    """Implements ``node.mode.Mode``. ``eligible`` restricts the members that this node may mix with."""

    def __init__(
        self, node: Node[Mode], *, trainer: Learner, state: NodeState, eligible: Callable[[PeerId], bool]
    ) -> None:
        self._node = node
        self._contact = node.contact
        self._eligible = eligible
        self._problem = ""
        self.trainer_problem = ""
        """Set while the trainer's process is being restarted."""
        self._initial_weights: Tensor | None = None
        self._swarm_gain = SwarmGain()
        runtime, spec = node.runtime, node.spec
        self.trainer = trainer
        self.live = live_weights_of(trainer, runtime.compute, runtime.costs, node.options.measures)
        self.recorder = CurveRecorder(self.live, runtime)
        self._sharing = (
            DataSharing(self._contact, trainer.reader, spec.train, node.options.small_data_epochs)
            if trainer.reader
            else None
        )
        self._download_limiter = rate_limiter_for(node.options.download_bytes_per_s_max)
        self._exchanges_in, self._exchanges_out = trio.open_memory_channel[Exchange](1)
        schedule = Schedule.of(spec)
        self.schedule = NodeSchedule(
            steps_total=spec.train.steps,
            # The adaptive schedule has no reason to end a slice of steps at a merge point.
            every_steps=spec.train.steps if spec.schedule.preset == "adaptive" else spec.exchange.every_steps,
            fragments=trainer.layout.fragments,
            merge_points=schedule.merge_points,
            exchanging=schedule.exchanges,
        )
        self.early_stopping = EarlyStopping(node, self.schedule, self.recorder)
        self.progress = SwarmProgress(
            self._contact, trainer, self.schedule, steps_per_s=lambda: node.steps_per_s
        )
        self.snapshots = SnapshotServer(
            self._contact.swarm,
            self.live,
            store=self._node.store,
            peers_max=schedule.peers_max,
            wire=spec.exchange.wire,
        )
        self._puller = SnapshotPuller(
            self._contact.swarm,
            self.live,
            fetcher=self._node.fetcher,
            codec=WEIGHT_CODECS[spec.exchange.wire],
            limiter=self._download_limiter,
        )
        self.exchanger = self._build_exchanger(spec)
        self._build_merges(spec, state)
        self.checkpointer = Checkpointer(
            node.checkpoints,
            live=self.live,
            based_on=lambda: self.merge_host.based_on,
            on_saved=self.merges.remember,
            free_space=self._free_space,
        )

    async def _free_space(self) -> bool:
        if await self._node.store.evict():
            return True
        return self.moderation is not None and await self.moderation.rollbacks.free_space()

    def _build_merges(self, spec: RunSpec, state: NodeState) -> None:
        values = MergeValues(
            self.live, MergeFormat.of(spec), store=self._node.store, reputation=self._contact.reputation
        )
        self.merge_host = NodeMergeHost(
            self._contact.swarm,
            self.live,
            store=self._node.store,
            fetcher=self._node.fetcher,
            values=values,
            cancel_mixes=self.exchanger.cancel_mixes,
            is_far_ahead=self._is_far_ahead,
            tokens_at_last_merge=state.tokens_at_last_merge,
        )
        is_adaptive = spec.schedule.preset == "adaptive"
        self.pace = self._build_pace(values.shape)
        self.closing = ClosingMerges(self._node, self.pace, self.merge_host)
        self.merger = Merger(
            self._contact.swarm,
            host=self.merge_host,
            disk=self._node.runtime.disk,
            rules=MergeRules(values.shape, spec.merge.replicas, spec.merge.period_s, weighting_of(spec)),
            is_near=self._is_near,
            announce=self._announce,
            participation=self.closing,
            pusher=BlobPusher(self._node.blob_server, self._node.fetcher) if is_adaptive else None,
        )
        guard = self.merger.guard
        self.moderation = None if guard is None else Moderation(self._node, self.merger, guard.votes)
        self.merges = MergeTracker(
            self.live,
            schedule=self.schedule,
            merger=self.merger,
            host=self.merge_host,
            memory=NodeStateStore(self._node.runtime.disk, state, self._contact.registers),
            pace=self.pace,
            progress=self._node.changed,
            settled=self._merge_settled,
        )

    def _build_pace(self, shape: MergeShape) -> Pace:
        if self._node.spec.schedule.preset == "adaptive":
            return AdaptivePace(self._node, self.trainer, self.schedule, shape)
        return FixedPace(self.trainer, self.schedule, self.progress, self._node.changed)

    def _build_exchanger(self, spec: RunSpec) -> Exchanger | PairExchanger:
        partners = Partners(
            spec.exchange.partners,
            rng=self._contact.swarm.rng,
            members=self._contact.members.peers,
            may_mix_with=self._may_mix_with,
        )
        if isinstance(spec.outer, PairsSpec):
            return PairExchanger(
                self._contact.swarm,
                self.live,
                spec=spec,
                store=self._node.store,
                fetcher=self._node.fetcher,
                partners=partners,
                is_far_ahead=self._is_far_ahead,
                limiter=self._download_limiter,
            )
        return Exchanger(
            self._contact.swarm,
            self.live,
            spec=spec,
            puller=self._puller,
            partners=partners,
            is_far_ahead=self._is_far_ahead,
        )

    # --- commands and status ----------------------------------------------------------------------------------

    async def merge_now(self, timeout_s: float) -> MergeReport:
        return await self.merges.merge_now(timeout_s)

    async def vote_rollback(self, height: int | None) -> None:
        if self.moderation is None:
            raise cannot_roll_back()
        await self.moderation.rollbacks.vote(height)

    async def preview_merge(self, bytes_max: int) -> MergePreview:
        return await preview_merge(self._contact.swarm, self.live, self._puller, bytes_max=bytes_max)

    def describe_logs(self) -> list[LogStatus]:
        raise _no_probe_logs()

    async def verify_logs(self) -> LogVerification:
        raise _no_probe_logs()

    async def weights(self, which: WeightsKind) -> Weights:
        if which == "live":
            values = await self.live.between_steps(self.live.copy)
        elif which == "best":
            _, values = await self.recorder.best_weights()
        else:
            values = await self._global_weights()
        return Weights(
            self.trainer.layout.views(values), await self.live.in_background(partial(weights_hash, values))
        )

    async def _global_weights(self) -> Tensor:
        """Return the last merge's weights. After a restart, wait until they have been recovered."""
        values = await self.live.in_background(lambda: self.merge_host.global_weights)
        if values is None and self.merger.head_record is None:
            raise GossamerError(
                "there is no merged model yet",
                why="no global merge has been committed in this run",
                fix="start one: gossamer merge now    or use this node's own weights: --which live",
            )
        if values is None:
            await self.merges.wait_recovered(RECOVERY_WAIT_S)
            values = await self.live.in_background(lambda: self.merge_host.global_weights)
        if values is None:
            raise GossamerError(
                f"the last merged model was not loaded within {RECOVERY_WAIT_S:.0f} s",
                why=self.merges.problem
                or "the node is still reading it, or downloading it from other members",
                fix="try again later    or use this node's own weights: --which live",
            )
        return values

    def merge_chain(self) -> MergeChain | None:
        return self.merger.chain

    def provenance(self, which: WeightsKind) -> Provenance:
        merges, curve = self.merges, self.recorder.curve
        if which == "live":
            return Provenance(merges.tokens, merges.loss_at_start, curve=curve)
        if which == "best":
            best = best_of(curve)
            return Provenance(best.tokens, merges.loss_at_start, best.report, curve=curve)
        behind = far_behind(
            self._node.spec,
            step=self.trainer.step,
            tokens=self.trainer.tokens,
            tokens_merged=self.merge_host.tokens_at_last_merge,
            point=self.schedule.points_passed,
        )
        return Provenance(merges.tokens, merges.loss_at_start, merges.last, behind, curve)

    async def initial_loss(self) -> float | None:
        loss = self.merges.loss_at_start
        if loss is None and self._initial_weights is not None:
            loss = await self.live.held_out_loss(self._initial_weights)
            if self._is_pretrained():
                await self.merges.record_loss_at_start(loss)
        return loss

    def _is_pretrained(self) -> bool:
        return isinstance(self._node.spec.model, HuggingFaceSpec) or self._node.spec.start is not UNSET

    async def record_loss(self, weights: Weights, loss: float) -> None:
        await self.merges.measured(weights.hash.hex(), loss)
        await self.recorder.record_loss(weights.hash.hex(), loss)

    def status(self, common: NodeStatus, members: Sequence[Member]) -> NodeStatus:
        exchanger, merges, head = self.exchanger, self.merges, self.merger.head_record
        is_final = head is not None and head.record.point >= len(self.schedule.merge_points)
        has_final_weights = is_final and merges.arrival is None and not merges.problem
        status = replace(
            common,
            measuring=self._node.phase == "merging" and has_final_weights,
            mixing=self.schedule.exchanging,
            remaining_s=remaining_s(
                self._node, self.schedule, common.held_out_bytes, merges, self.recorder, is_final=is_final
            ),
            mixes=exchanger.mixes,
            mixes_failed=exchanger.mixes_failed,
            mixes_one_sided=exchanger.one_sided,
            last_mix=exchanger.last_mix,
            loss_at_start=merges.loss_at_start,
            curve=self.recorder.curve.summary(),
            stop_reason=self.early_stopping.reason,
            last_merge=merges.last,
            last_merge_s_ago=None if merges.last_s is None else trio.current_time() - merges.last_s,
            merges=merges.count,
            pace=self.pace.status(),
            arrival=merges.arrival,
            reading=self._sharing.status() if self._sharing else None,
            tokens_per_s=common.tokens_per_s * (self._sharing.step_share if self._sharing else 1.0),
            peers=list(map(self._peer_status, members, common.peers)),
        )
        return status if self.moderation is None else self.moderation.annotate(status)

    def _peer_status(self, member: Member, common: PeerStatus) -> PeerStatus:
        has_final_merge = self._node.phase == "finished" and member.heartbeat.head == self.merger.head
        return replace(common, phase="finished") if member.state == "alive" and has_final_merge else common

    async def wait_finished(self) -> None:
        """Wait until all inner steps are taken and all scheduled merges are committed, evaluated and saved."""
        while not isinstance(self.schedule.plan(), Finished):
            await self._node.changed.wait()

    def problems(self) -> list[str]:
        if self._contact.reputation.pause_reason:
            return self._contact.problems()
        return [
            *self._contact.problems(),
            self.trainer_problem,
            self.merge_host.backstop.problem,
            self.moderation.problem() if self.moderation else "",
            self._learning_problem(),
            self._node.stall_problem(),
            self._left_out_problem(),
            self.merger.member.problem or self.merges.waiting or self.merger.problem,
            self.merges.problem,
            self.checkpointer.problem,
            self.recorder.curve.problem(),
            self.recorder.problem,
            self._problem,
        ]

    def _learning_problem(self) -> str:
        if (last := self.merges.last) is not None:
            merged = merged_problem(self._node.spec, last.loss_merged, self.merges.loss_at_start)
            if merged:
                return merged
        return self._node.losses.problem(finished=self._node.phase == "finished")

    def _left_out_problem(self) -> str:
        count = self.merge_host.merges_missed
        if count < LEFT_OUT_WARNING:
            return ""
        return (
            f"the last {count} merges did not include this node's training: it was too late, or was rejected as an"
            ' outlier. If its data differs in kind from the other members\' data, set outliers = "keep" in the run'
            " spec and start a new run: gossamer run --run SPEC.toml"
        )

    # --- starting and stopping --------------------------------------------------------------------------------

    async def restore(self) -> None:
        if self._node.options.keep_initial_weights and self.trainer.layout.total <= INITIAL_WEIGHTS_MAX:
            self._initial_weights = await self.live.between_steps(self.trainer.read)
        for ref in (files_ref(self._node.spec), start_ref(self._node.spec, self.trainer.layout.total)):
            if ref is not None:
                self._node.store.pin(ref, "base")  # Newcomers fetch it.
        await self.merger.load()
        if self.moderation is not None:
            await self.moderation.rollbacks.restore()
        await self.recorder.restore()
        if await self.checkpointer.resume():
            self.schedule.resume(self.trainer.step)
            log.info("resumed", step=self.trainer.step)
        self.merges.resume(self.checkpointer.resumed)
        if self.merger.head_record is not None:
            self.schedule.merge_committed(self.merger.head_record.record.point)

    def start(self, nursery: trio.Nursery) -> None:
        self._tasks = nursery
        self.snapshots.serve()
        if isinstance(self.exchanger, PairExchanger):
            self.exchanger.serve(nursery)
        if self.moderation is not None:
            nursery.start_soon(self.merge_host.backstop.run)
            nursery.start_soon(self.moderation.rollbacks.run)
        nursery.start_soon(self.merger.run)
        nursery.start_soon(self._train)
        nursery.start_soon(self._exchange)
        nursery.start_soon(self.merges.run)
        nursery.start_soon(self.checkpointer.run)
        nursery.start_soon(self.recorder.run)
        nursery.start_soon(self.early_stopping.run, self.merger)

    async def wait_settled(self) -> None:
        """Wait until no merge is in progress.

        A node that restarts during a merge forgets its contribution. It then has to replace its weights with
        the average instead of rebasing them.
        """
        await self.merges.wait_settled()

    async def withdraw(self) -> None:
        await self._merge_last_steps(pause=True)
        await self._depart()

    async def _merge_last_steps(self, *, pause: bool) -> None:
        host = self.merge_host
        may_merge = not (self._contact.reputation.pause_reason or self._node.is_handing_over)
        if not (host.shape.closing and host.has_unmerged_progress and may_merge) or self._has_final_merge():
            return
        timeout_s, is_merged = self.closing.timeout_s(), False
        log.info("merging the last steps before leaving", at_most=duration(timeout_s))
        with trio.move_on_after(timeout_s):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._checkpoint_soon)
                if pause:
                    await self.live.pause()
                is_merged = await self.closing.merge_rest(self.merger, gives_up=True)
                nursery.cancel_scope.cancel()
        if not is_merged:
            log.warning(
                "the last steps are only in this node's checkpoint",
                why=self.merger.waiting or self.merger.problem or "no merge was committed in time",
                fix="to get these weights: gossamer export --which live --out PATH",
            )

    async def _checkpoint_soon(self) -> None:
        await trio.sleep(EARLY_CHECKPOINT_S)
        self._tasks.start_soon(self.checkpointer.take)

    async def _depart(self) -> None:
        deadline_s = trio.current_time() + FINISH_MERGE_S
        await self.merger.leave(deadline_s)
        with trio.move_on_at(deadline_s):
            await self.merges.wait_settled()

    async def persist(self) -> None:
        # The running step cannot be interrupted.
        step_s = 1 / self._node.steps_per_s if self._node.steps_per_s else 0.0
        with trio.move_on_after(2 * step_s + STOP_TIMEOUT_S):
            await self.live.pause()
            await self.checkpointer.take()

    async def _merge_settled(self) -> None:
        """Announce an adopted merge and checkpoint it.

        If merges are seconds apart, most of them wait for the next checkpoint. A node that restarts before
        then adopts the last global weights again and loses only the steps since.
        """
        self._problem = ""
        if scales_with_swarm(self._node.spec) and (head := self.merger.head_record) is not None:
            self._swarm_gain.merged(weighting_of(self._node.spec).for_scaling(head.record), self.trainer.step)
        self._node.publish_heartbeat()
        self._node.changed.notify()
        if (
            self.moderation is not None
            and (adopted := self.merger.chain.get(self.merge_host.head)) is not None
        ):
            self.moderation.merged()
            self.moderation.rollbacks.offer(adopted.record)
        await self._add_to_curve()
        if self._more_merges_follow():
            self._tasks.start_soon(self.checkpointer.take_unless_recent)  # Do not delay the next merge.
        else:
            await self.checkpointer.take()

    def _more_merges_follow(self) -> bool:
        if self._has_final_merge():
            return False
        return self._node.spec.schedule.preset == "adaptive" or isinstance(self.schedule.plan(), Train)

    async def _add_to_curve(self) -> None:
        """Offer the merge that was just reported to the held-out curve. Only the final merge waits for its point."""
        report, host = self.merges.last, self.merge_host
        if report is None or host.state is None or host.head.hex() != report.record:
            return  # A later merge has already replaced its weights.
        step = min(self.trainer.step, self._node.spec.train.steps)
        merge = AdoptedMerge(report, host.state, step, self.merges.tokens)
        committed = self.merger.chain.get(host.head)
        if committed is not None and self._is_final(committed.record.point):
            await self.early_stopping.on_final_merge(self.merger)
            await self.recorder.finish(merge)
        else:
            self.recorder.offer(merge)

    def _is_near(self, point: int, proposer: PeerId) -> bool:
        return self.pace.is_near(point, proposer) or self.early_stopping.has_majority(self.merger)

    def _has_final_merge(self) -> bool:
        """Return whether the final merge is committed. No later step would be merged."""
        head = self.merger.head_record
        return head is not None and self._is_final(head.record.point)

    def _is_final(self, point: int) -> bool:
        points = self.schedule.merge_points
        return point >= len(points) and points[-1:] == (1.0,)

    # --- training and exchanging ------------------------------------------------------------------------------

    async def _train(self) -> None:
        if self._is_pretrained():
            await self.merges.measure_start()
        await self.recorder.begin(lambda: self.trainer.step == 0 and self.merger.head_record is None)
        await self._node.wait_for_release()
        slice_steps = 1
        # No step may follow the last checkpoint.
        while not self._node.is_stopping:
            is_over = self._has_final_merge()
            match self.schedule.plan():
                case Train(steps_max=steps_max) if not is_over:
                    self._node.phase = "training"
                    slice_steps = await self._train_slice(slice_steps, steps_max)
                case AwaitFinalMerge() if not is_over and self.pace.keeps_training():
                    # Merges without this node's progress would forget its data.
                    self._node.phase = "training"
                    slice_steps = await self._train_slice(slice_steps, slice_steps)
                case Train() | AwaitFinalMerge():
                    self._node.phase = "merging"
                    await self.live.pause()
                    with trio.move_on_after(IDLE_WAIT_S):
                        await self._node.changed.wait()
                case Finished():
                    self._node.phase = "finished"
                    await self.live.pause()
                    await self._node.changed.wait()

    async def _train_slice(self, steps: int, steps_max: int) -> int:
        """Take about ``steps`` inner steps, and return the step count that makes the next slice last ``SLICE_S``."""
        await self.pace.before_slice(self.merger)
        if self._has_final_merge():
            return steps
        if self.pace.pauses_between_steps:
            steps_max = 1
        began_s, is_first = trio.current_time(), not self._node.steps_per_s
        is_extra = not isinstance(self.schedule.plan(), Train)
        self.trainer.swarm_gain = self._swarm_gain.at(self.trainer.step)
        taken = await self._take_steps(min(steps, steps_max), steps_max)
        if not taken:
            return steps  # The trainer's process was paused, or has ended.
        elapsed_s = max(trio.current_time() - began_s, 1e-6)
        due = self.schedule.trained(self.trainer.step)
        if due is not None:
            self._exchanges_in.send_nowait(due)
        if not is_extra and not isinstance(self.schedule.plan(), Train):
            self._node.publish_heartbeat()
            self._node.changed.notify()
        elif is_first:
            # Until a heartbeat reports a speed, the others consider this node stalled and no merge becomes due.
            self._node.publish_heartbeat()
        return max(1, round(SLICE_S * taken / elapsed_s))

    async def _take_steps(self, steps: int, steps_max: int) -> int:
        """Take about ``steps`` steps and return their number. A node with little data skips most of them."""
        began_s, node = trio.current_time(), self._node
        if self._sharing:
            self._sharing.rebalance()
            if node.steps_per_s and (skipped := self._sharing.skip(steps)):
                await self.live.between_steps(partial(self.trainer.skip_steps, skipped))
                await trio.sleep_until(began_s + skipped / node.steps_per_s)
                node.stepped_s = trio.current_time()
                self.recorder.trained(node.stepped_s - began_s)
                return skipped
            if self._sharing.step_share < 1:
                steps = steps_max = 1
        report = await self.live.train(steps, steps_max)
        if report.steps:
            elapsed_s = report.seconds or max(trio.current_time() - began_s, 1e-6)
            node.record_steps(report.steps, report.tokens, report.loss, elapsed_s)
            self.recorder.trained(elapsed_s)
        return report.steps

    async def _exchange(self) -> None:
        async for due in self._exchanges_out:
            try:
                await self.exchanger.exchange(due)
                self._problem = ""
            except (GossamerError, OSError) as error:
                self._problem = f"exchange skipped: {error}"
                log.warning("problem", text=self._problem)
            finally:
                self.schedule.exchange_ended()

    # --- members ------------------------------------------------------------------------------------------------------

    def _may_mix_with(self, peer: PeerId) -> bool:
        """Return whether ``peer`` is alive, not blocked, and not so far behind that mixing would undo progress."""
        member = self._contact.members.get(peer, trio.current_time())
        if member is None or member.state != "alive":
            return False
        warmed_up = member.heartbeat.tokens >= WARMING_UP_TOKENS_SHARE * self.trainer.tokens
        reputation = self._contact.reputation
        is_blocked = reputation.is_blocked(peer) or peer in reputation.block_list
        return warmed_up and self._eligible(peer) and not is_blocked

    def _is_far_ahead(self, peer: PeerId) -> bool:
        """Return whether ``peer`` may have trained so much more that its weights cannot be checked against ours.

        Early in a run, the steps since its last heartbeat can be most of its training.
        """
        member, trainer = self._contact.members.get(peer, trio.current_time()), self.trainer
        if member is None:
            return False
        steps = max(member.heartbeat.steps_per_s, self._node.steps_per_s) * (
            member.unheard_s + HEARTBEAT_S_MIN
        )
        tokens = member.heartbeat.tokens + steps * trainer.tokens / max(1, trainer.step)
        return tokens > FAR_AHEAD_FACTOR * trainer.tokens

    def on_heartbeat(self, author: PeerId, beat: Heartbeat) -> None:
        if self._sharing:
            self._sharing.on_heartbeat(beat)
        if self.moderation is not None:
            self.moderation.votes.on_heartbeat(author, beat.votes)
        self.merger.heads_changed(author, beat.head, beat.head_height, beat.head_participants)
        self.merger.status_changed(author, self._voting_status(author, beat.records))

    def _announce(self) -> VotingStatus:
        self._node.publish_heartbeat()
        return self._voting_status(self._contact.local, self.merger.departures.announced)

    def _voting_status(self, member: PeerId, departure: int) -> VotingStatus:
        register = self._contact.registers.get(member, "heartbeat")
        assert register is not None
        return VotingStatus(incarnation=register.incarnation, sequence=register.sequence, departure=departure)

    def heartbeat(self, common: Heartbeat) -> Heartbeat:
        return replace(
            self.early_stopping.heartbeat(self.pace.heartbeat(common)),
            head=self.merger.head,
            head_height=self.merger.head_height,
            head_participants=self.merger.head_participants,
            records=self.merger.departures.announced,
            data=self._sharing.claim() if self._sharing else UNSET,
            votes=self.moderation.votes.own() if self.moderation else UNSET,
        )


WeightsNode = Node[WeightsMode]


def _no_probe_logs() -> GossamerError:
    return GossamerError(
        "this run has no probe logs",
        why="its nodes exchange weights and merge them (gossip mode)",
        fix="see its merges: gossamer status",
    )
