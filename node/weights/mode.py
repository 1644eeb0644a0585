"""Weights mode (gossip mode): a node trains its replica, and merges it with those of all other members.

This module connects the parts. ``node.factory`` plugs in a ``Driver`` and the ``Exchanges``.
"""

from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Protocol

import structlog
import trio
from msgspec import UNSET
from msgspec.structs import replace
from torch import Tensor

from gossamer.common.errors import GossamerError
from gossamer.common.formatting import duration
from gossamer.gossip.blobs.push import BlobPusher
from gossamer.gossip.membership.members import HEARTBEAT_S_MIN, Member
from gossamer.gossip.membership.messages import Heartbeat
from gossamer.gossip.membership.states import BEHIND, STALE, STUCK, UNWRITABLE
from gossamer.gossip.merge.history.chain import MergeChain
from gossamer.gossip.merge.history.rivals import Rivals
from gossamer.gossip.merge.merger import Merger
from gossamer.gossip.merge.messages import MergeRecord, VotingStatus
from gossamer.gossip.merge.rounds.watchdog import OVERDUE_S
from gossamer.gossip.merge.rules.blob_sizes import MergeShape
from gossamer.gossip.merge.rules.record import repairs_of, rollback_height_of
from gossamer.gossip.stewards.decisions import plan_among
from gossamer.node.base.base import files_ref, start_ref
from gossamer.node.curve.choice import undone_heights
from gossamer.node.curve.storage import best_of
from gossamer.node.estimates.daily_costs import DailyCosts
from gossamer.node.mode import Mode, Plans
from gossamer.node.model.initial import read_start
from gossamer.node.model.kept_branches import branch_weights
from gossamer.node.model.unmerged import far_behind
from gossamer.node.model.weights import Provenance, Weights, WeightsKind
from gossamer.node.node import Node
from gossamer.node.peers.heartbeat_fields import Signals
from gossamer.node.progress.curve_recorder import AdoptedMerge, CurveRecorder
from gossamer.node.progress.data_sharing import DataSharing
from gossamer.node.rules.following import decision_for, first_round
from gossamer.node.rules.merge_rules import RunMergeRules
from gossamer.node.state.account import Account
from gossamer.node.state.persistent_state import NodeState, NodeStateStore
from gossamer.node.status import (
    FinishVotes,
    LogStatus,
    LogVerification,
    MergePreview,
    MergeReport,
    NodeStatus,
)
from gossamer.node.trainer.builtin_handle import BuiltinHandle
from gossamer.node.trainer.evaluator import Evaluator
from gossamer.node.trainer.handle import TrainerHandle
from gossamer.node.trainer.launcher import Launcher
from gossamer.node.trainer.link import TrainerPaused
from gossamer.node.trainer.program import Programs
from gossamer.node.trainer.program_handle import ProgramHandle
from gossamer.node.weights.branches.host import NodeBranchHost
from gossamer.node.weights.checkpointer import Checkpointer
from gossamer.node.weights.defense.defense import build_defense
from gossamer.node.weights.defense.spike_response import SpikeResponse
from gossamer.node.weights.evaluation.best_sharing import BestSharing
from gossamer.node.weights.evaluation.early_stopping import EarlyStopping
from gossamer.node.weights.merging.closing import LEAVING_S_MAX, ClosingMerges
from gossamer.node.weights.merging.host import NodeMergeHost
from gossamer.node.weights.merging.overshoot import OvershootWarning
from gossamer.node.weights.merging.slow_link import SlowLink
from gossamer.node.weights.merging.slow_merges import SlowMerges
from gossamer.node.weights.merging.tracker import MergeTracker
from gossamer.node.weights.merging.values import MergeValues
from gossamer.node.weights.pacing.adaptive import AdaptivePace
from gossamer.node.weights.pacing.arrivals import Arrivals
from gossamer.node.weights.pacing.fixed import FixedPace
from gossamer.node.weights.pacing.intervals import MergeTraffic
from gossamer.node.weights.pacing.open_ended import OpenEndedPace
from gossamer.node.weights.pacing.pace import Pace
from gossamer.node.weights.pacing.pauses import is_behind
from gossamer.node.weights.pacing.schedule import Exchange, Finished, NodeSchedule, Train
from gossamer.node.weights.plans import PlanSwitch
from gossamer.node.weights.rescue import Rescue
from gossamer.node.weights.seats import Seats
from gossamer.node.weights.standby import LAST_STEPS, StandbyMembers
from gossamer.node.weights.volunteering import Volunteering
from gossamer.p2p.transport import PeerId
from gossamer.training.layout import ParameterLayout
from gossamer.training.outer.model_hash import model_hash
from gossamer.training.outer.swarm_scaling import SwarmGain, scales_with_swarm
from gossamer.training.spec.models import HuggingFaceSpec
from gossamer.training.spec.schedules import Schedule

log = structlog.get_logger()

FAR_AHEAD_FACTOR = 3.0
"""A tensor that starts at zero grows with the steps, so its variance may be the square of this factor times ours."""
FINISH_MERGE_S = 4.0
"""How long a stopping node waits for a merge that it takes part in."""
EARLY_CHECKPOINT_S = 5.0
"""If a closing merge takes longer, a stopping node writes a checkpoint meanwhile, in case it is killed."""
DELIVERY_S = 60.0
"""How long a stopping node waits for a standby member to store the last merge, unless merges take longer."""
RECOVERY_WAIT_S = 60.0
"""How long a command waits for the weights of a merge that is committed but not loaded yet."""


class Driver(Protocol):
    """Takes or follows the inner steps. Methods that ``Mode`` also has do the driver's part of that job."""

    @property
    def programs(self) -> Programs | None: ...
    async def supervise(self, launcher: Launcher) -> None: ...
    async def restore(self) -> None: ...
    def start(self, nursery: trio.Nursery) -> None: ...
    async def withdraw(self) -> None: ...
    async def persist(self) -> None: ...
    async def merge_now(self, timeout_s: float) -> MergeReport: ...
    def status(self, common: NodeStatus, members: Sequence[Member]) -> NodeStatus: ...
    def problems(self) -> list[str]: ...


class Exchanges(Protocol):
    """Shares the live weights with single peers between merges."""

    due: trio.MemorySendChannel[Exchange]
    problem: str

    def start(self, nursery: trio.Nursery) -> None: ...
    def cancel_mixes(self) -> None: ...
    async def preview_merge(self, bytes_max: int) -> MergePreview: ...
    def annotate(self, status: NodeStatus) -> NodeStatus: ...


class WeightsMode:
    """Implements ``node.mode.Mode``. The exchanges are built before the merges, and the driver last."""

    def __init__(
        self,
        node: Node[Mode],
        *,
        trainer: TrainerHandle,
        state: NodeState,
        build_driver: Callable[[WeightsMode], Driver],
        build_exchanges: Callable[[WeightsMode], Exchanges],
    ) -> None:
        self.node = node
        self._contact = node.contact
        self.trainer_problem = ""
        """Set while the trainer's process is being restarted."""
        self._merges_settled = 0
        self._rollback_height = 0
        """That of the last adopted merge."""
        self._measuring_result = trio.Lock()
        self._is_result_unmeasured = False
        self._overshoot = OvershootWarning(node.spec)
        runtime, spec = node.runtime, node.spec
        self.rules = RunMergeRules.of(spec)
        self.trainer = trainer
        self.evaluator = (
            Evaluator(trainer, node.options.measures) if isinstance(trainer, BuiltinHandle) else None
        )
        self.recorder = CurveRecorder(trainer, self.evaluator, runtime, node.write_budget)
        self.arrivals = Arrivals(self._contact, spec.model_shards)
        self.sharing: DataSharing | None = None
        self.share_data()
        schedule = Schedule.of(spec)
        self.schedule = NodeSchedule(
            steps_total=spec.train.steps,
            every_steps=self._slice_steps_max,
            fragments=trainer.layout.fragments,
            merge_points=schedule.merge_points,
            exchanging=schedule.exchanges,
            follows_rollbacks=bool(spec.stewards),
        )
        self.rules.plan.points = len(schedule.merge_points) * bool(spec.plan)
        self.early_stopping = EarlyStopping(node, self.schedule, self.recorder, self.rules)
        self.exchanges = build_exchanges(self)
        self._build_merges(state)
        self.best_sharing = BestSharing(node, trainer, self.recorder, self.merger.chain)
        self.checkpointer = Checkpointer(
            node.checkpoints,
            trainer=trainer,
            budget=node.write_budget,
            accounts=self.merge_host,
            on_saved=self._checkpoint_saved,
            free_space=self._free_space,
        )
        self.rescue = Rescue(node, trainer, self.checkpointer, self.merge_host.progress)
        node.blob_server.is_catching_up = partial(is_behind, node)
        self.switch = PlanSwitch(node, trainer, self.merge_host.held, self.defense.rollbacks)
        self._contact.on_plan = self._use_plan
        self.driver = build_driver(self)

    @property
    def _slice_steps_max(self) -> int:
        """The adaptive schedule has no reason to end a slice of steps at a merge point."""
        return self.node.spec.train.steps if self.rules.adaptive else self.node.spec.exchange.every_steps

    def _use_plan(self) -> None:
        spec = self.node.spec
        assert spec.plan
        points = Schedule.of(spec).merge_points
        self.rules.plan.points = len(points)
        self.schedule.use_plan(
            steps_total=spec.train.steps,
            every_steps=self._slice_steps_max,
            merge_points=points,
            point=spec.plan.point,
        )
        self.node.use_plan()
        self.pace.use_plan()
        self.switch.follow()
        self.node.changed.notify()

    def plans(self) -> Plans | None:
        return None if self.node.spec.is_custom else self.switch

    def share_data(self) -> None:
        """Begin to divide the data with the others. After a pause, it may be new or have changed."""
        if (reader := self.trainer.reader) and (
            self.sharing is None or not self.sharing.is_for(reader, self.node.spec)
        ):
            self.sharing = DataSharing(
                self._contact,
                reader,
                self.node.spec,
                self.node.options.small_data_epochs,
                self._is_on_chain,
                self.arrivals.is_missing,
            )
            for member in self._contact.members.members(trio.current_time()):
                self.sharing.on_heartbeat(member.peer, member.heartbeat)

    async def _checkpoint_saved(self, based_on: bytes) -> None:
        await self.merge_host.checkpoint_saved()
        await self.merges.remember(based_on)

    async def _free_space(self) -> bool:
        return bool(await self.node.store.evict()) or await self.defense.free_space()

    def _build_merges(self, state: NodeState) -> None:
        values = MergeValues(
            self.trainer, self.rules, store=self.node.store, reputation=self._contact.reputation
        )
        chain = MergeChain(
            self.node.runtime.disk,
            run=self._contact.swarm.run,
            limits=self._contact.swarm.limits,
            rotation=values.shape.rotation,
            genesis=first_round(self.node.spec),
        )
        self.merge_host = NodeMergeHost(
            self._contact.swarm,
            self.trainer,
            self.evaluator,
            store=self.node.store,
            fetcher=self.node.fetcher,
            values=values,
            cancel_mixes=self.exchanges.cancel_mixes,
            is_far_ahead=self.is_far_ahead,
            find=chain.get,
        )
        self.shape = values.shape
        self.swarm_gain = SwarmGain(values.shape.rotation)
        self.pace = self._build_pace(values.shape)
        self.closing = ClosingMerges(self.node, self.pace, self.merge_host)
        node, host = self.node, self.merge_host
        rivals = Rivals(self._contact.swarm, chain, values.shape)
        self._memory = memory = NodeStateStore(node.runtime.disk, state, self._contact.registers)
        self.volunteering = Volunteering(node, chain, rivals, self.schedule)
        self.seats = Seats(node, chain)
        self.standby = StandbyMembers(node, chain, rivals, self.schedule, host.progress, self.volunteering)
        self.branches = NodeBranchHost(
            node,
            self.trainer,
            host=host,
            chain=chain,
            recorder=self.recorder,
            memory=memory,
            sharing=lambda: self.sharing,
            is_behind=lambda: self.merger.is_behind,
        )
        self.merger: Merger = Merger(
            self._contact.swarm,
            chain=chain,
            rivals=rivals,
            host=self.merge_host,
            branches=self.branches,
            disk=self.node.runtime.disk,
            shape=values.shape,
            stewardship=self._contact.stewardship,
            is_near=self._is_near,
            announce=self._announce,
            participation=self.closing,
            standby=self.standby,
            uplink=node.blob_server.uplink_bytes_per_s,
            pusher=BlobPusher(self.node.blob_server, self.node.fetcher) if self.rules.adaptive else None,
        )
        self.slow_link = SlowLink(self._contact.swarm, self.merger, host, self.pace)
        self.slow_merges = SlowMerges(node, self.merger, self.pace, values.shape)
        self.defense = build_defense(self.node, self.merger, self.merge_host.backstop)
        self.merges = MergeTracker(
            self.trainer,
            self.evaluator,
            schedule=self.schedule,
            merger=self.merger,
            host=self.merge_host,
            memory=memory,
            pace=self.pace,
            progress=self.node.changed,
            settled=self._merge_settled,
        )
        self.spikes = SpikeResponse(
            node,
            self.recorder,
            chain,
            self.defense.rollbacks,
            initial_loss=lambda: self.merges.loss_at_start,
            loss_of=self.branches.loss_of,
        )

    def _build_pace(self, shape: MergeShape) -> Pace:
        if isinstance(self.trainer, ProgramHandle):
            return OpenEndedPace(
                self.node, self.trainer, self.schedule, shape, self.arrivals, is_stale=lambda: False
            )
        if self.rules.adaptive:
            return AdaptivePace(
                self.node,
                self.trainer,
                self.schedule,
                shape,
                self.arrivals,
                lambda: self.volunteering.is_stale,
            )
        return FixedPace(self.node, self.trainer, self.schedule, self.arrivals)

    # --- commands and status ----------------------------------------------------------------------------------

    async def merge_now(self, timeout_s: float) -> MergeReport:
        return await self.driver.merge_now(timeout_s)

    def request_finish(self, *, cancel: bool, in_s: float | None = 0.0) -> FinishVotes:
        return self.early_stopping.request(self.merger, self.pace, cancel=cancel, in_s=in_s)

    def train_alone(self) -> bool:
        return self.volunteering.insist()

    async def vote_rollback(self, height: int | None) -> None:
        await self.defense.vote_rollback(height)

    async def preview_merge(self, bytes_max: int) -> MergePreview:
        return await self.exchanges.preview_merge(bytes_max)

    def describe_logs(self) -> list[LogStatus]:
        raise _no_probe_logs()

    async def verify_logs(self) -> LogVerification:
        raise _no_probe_logs()

    async def weights(self, which: WeightsKind) -> Weights:
        if which == "live":
            values = await self.trainer.between_steps(self.trainer.copy)
        elif which == "best":
            _, values = await self.recorder.best_weights()
        else:
            values = await self._global_weights()
        return await self._by_name(values)

    async def kept_branch(self, number: int) -> tuple[Weights, Provenance]:
        values, provenance = await branch_weights(self.node.runtime.disk, number, self.trainer.in_background)
        return await self._by_name(values), provenance

    async def _by_name(self, values: Tensor) -> Weights:
        return Weights(
            self.trainer.layout.views(values),
            await self.trainer.in_background(partial(model_hash, self.node.spec, values)),
        )

    async def _global_weights(self) -> Tensor:
        """Return the last merge's weights. After a restart, wait until they have been recovered."""
        values = await self.trainer.in_background(lambda: self.merge_host.global_weights)
        if values is None and self.merger.head_record is None:
            raise GossamerError(
                "there is no merged model yet",
                why="no global merge has been committed in this run",
                fix=["start one: gossamer merge now", "or use this node's own weights: --which live"],
            )
        if values is None:
            await self.merges.wait_recovered(RECOVERY_WAIT_S)
            values = await self.trainer.in_background(lambda: self.merge_host.global_weights)
        if values is None:
            raise GossamerError(
                f"the last merged model was not loaded within {RECOVERY_WAIT_S:.0f} s",
                why=self.merges.problem
                or "the node is still reading it, or downloading it from other members",
                fix=["try again later", "or use this node's own weights: --which live"],
            )
        return values

    def layout(self) -> ParameterLayout:
        return self.trainer.layout

    def subspace_bytes(self) -> int:
        return 0

    def merge_bytes(self, members: int) -> float:
        return sum(MergeTraffic.of(self.shape, members=members))

    def unshared_work(self) -> str:
        is_lost = self.standby.unshared == LAST_STEPS and self.rescue.unsaved_steps
        return "" if is_lost else self.standby.unshared

    def save_failure(self) -> GossamerError | None:
        return self.rescue.failure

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
            self.node.spec,
            self.schedule.merge_points,
            step=self.trainer.step,
            tokens=self.trainer.tokens,
            tokens_merged=self.merge_host.progress.settled,
            point=self.schedule.points_passed,
        )
        return Provenance(merges.tokens, merges.loss_at_start, merges.last, behind, curve)

    async def initial_weights(self) -> dict[str, Tensor]:
        values = await read_start(self.node.store, self.node.spec, self.trainer.layout.total)
        return {} if values is None else self.trainer.layout.views(values)

    def is_pretrained(self) -> bool:
        return isinstance(self.node.spec.model, HuggingFaceSpec) or self.node.spec.start is not UNSET

    async def record_loss(self, weights: Weights, loss: float, initial: float | None) -> None:
        if initial is not None and self.is_pretrained():
            await self.merges.record_loss_at_start(initial)
        await self.merges.measured(weights.hash.hex(), loss)
        await self.recorder.record_loss(weights.hash.hex(), loss)

    def status(self, common: NodeStatus, members: Sequence[Member]) -> NodeStatus:
        return self.driver.status(common, members)

    async def wait_finished(self) -> None:
        """Wait until all inner steps are taken and all scheduled merges are committed, evaluated and saved."""
        while not isinstance(self.schedule.plan(), Finished):
            await self.node.changed.wait()
        await self.best_sharing.settle()

    def problems(self) -> list[str]:
        return self.driver.problems()

    # --- starting and stopping --------------------------------------------------------------------------------

    async def restore(self) -> None:
        for ref in (files_ref(self.node.spec), start_ref(self.node.spec, self.trainer.layout.total)):
            if ref is not None:
                self.node.store.pin(ref, "base")  # Newcomers fetch it.
        await self.merger.load()
        await self.defense.restore()
        await self.recorder.restore()
        await self.early_stopping.requests.restore()
        if await self.checkpointer.resume():
            self.schedule.resume(self.trainer.step)
            log.info("resumed", step=self.trainer.step, brief=True)
        await self._resume_account()
        await self.branches.restore()
        if self.merger.head_record is not None:
            self.schedule.merge_committed(self.merges.point_of(self.merger.head_record.record))
            self._follow_rollback(self.merger.head_record.record)
        curve = self.recorder.curve
        may_have_paused = bool(curve.points) or self.trainer.is_released
        self._is_result_unmeasured = self.has_final_merge() and may_have_paused and not curve.is_complete
        await self.driver.restore()
        await self.standby.restore()
        await self.volunteering.restore()

    async def _resume_account(self) -> None:
        host, resumed = self.merge_host, self.checkpointer.resumed
        account = resumed.account_or_base(host.genesis) if resumed else Account(host.genesis)
        may_have_contributed = self.node.options.trains and self.merger.member.may_have_contributed
        host.live.resume(account, open_round=self.merger.head if may_have_contributed else None)
        await host.live.fill_slots()

    def start(self, nursery: trio.Nursery) -> None:
        self._tasks = nursery
        self.defense.start(nursery)
        nursery.start_soon(self.merger.run)
        self.driver.start(nursery)
        self.exchanges.start(nursery)
        nursery.start_soon(self.merges.run)
        if self._contact.stewardship.has_deciders:
            nursery.start_soon(self.switch.run)
        nursery.start_soon(self.checkpointer.run)
        nursery.start_soon(self.recorder.run)
        self.best_sharing.start(nursery)
        nursery.start_soon(self.spikes.run)
        nursery.start_soon(self.standby.run)
        nursery.start_soon(self.slow_link.run)
        nursery.start_soon(self.volunteering.run)
        nursery.start_soon(self.seats.run)
        nursery.start_soon(self.early_stopping.run, self.merger)

    async def supervise(self, launcher: Launcher) -> None:
        await self.driver.supervise(launcher)

    def programs(self) -> Programs | None:
        return self.driver.programs

    async def wait_settled(self) -> None:
        """Wait until no merge is in progress, so that the others need not repeat one."""
        await self.merges.wait_settled()

    async def withdraw(self) -> None:
        leave_by_s = trio.current_time() + LEAVING_S_MAX
        await self.driver.withdraw()
        deadline_s = trio.current_time() + FINISH_MERGE_S
        await self.merger.leave(deadline_s)
        with trio.move_on_at(deadline_s):
            await self.merges.wait_settled()
        if not (self._contact.reputation.pause_reason or self.node.is_handing_over):
            left_s = max(0.0, leave_by_s - trio.current_time())
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._checkpoint_soon)
                await self.standby.deliver_last_merge(min(max(DELIVERY_S, self.closing.timeout_s()), left_s))
                nursery.cancel_scope.cancel()

    async def merge_last_steps(self, pause: Callable[[], Awaitable[None]] | None = None) -> None:
        host = self.merge_host
        may_merge = self.node.options.trains and not (
            self._contact.reputation.pause_reason or self.node.is_handing_over or self.volunteering.is_stale
        )
        if not (host.shape.closing and host.has_unmerged_progress and may_merge) or self.has_final_merge():
            return
        if self.merger.is_catching_up or self._contact.stewardship.is_blocked:
            return
        timeout_s, is_merged = self.closing.timeout_s(), False
        log.info("merging the last steps before leaving", at_most=duration(timeout_s), brief=True)
        with trio.move_on_after(timeout_s) as waiting:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._checkpoint_soon)
                if pause:
                    await pause()
                is_merged = await self.closing.merge_rest(self.merger, leave_by_s=waiting.deadline)
                nursery.cancel_scope.cancel()
        if not is_merged:
            log.warning(
                "the last steps were not merged",
                why=self.merger.waiting
                or self.merger.problem
                or f"a merge takes longer than {duration(timeout_s)}",
                fix="once they are in a checkpoint, the next start merges them: gossamer run",
            )

    async def _checkpoint_soon(self) -> None:
        await trio.sleep(EARLY_CHECKPOINT_S)
        self._tasks.start_soon(self.checkpointer.take)

    async def persist(self) -> None:
        self.merger.close()
        await self.driver.persist()
        if not self.has_final_merge():
            await self.rescue.run()
        await self.branches.persist()
        await self.volunteering.persist()

    async def _merge_settled(self) -> None:
        """Announce an adopted merge and checkpoint it.

        If merges are seconds apart, most of them wait for the next checkpoint. A node that restarts before
        then adopts the last global weights again and loses at most the steps since.
        """
        self.exchanges.problem = ""
        self._age_uplink_estimate()
        if (head := self.merger.head_record) and head.record.contributors:
            self._scale_with(head.record)
        self.node.publish_heartbeat()
        self.node.changed.notify()
        if (adopted := self.merger.chain.get(self.merge_host.head)) is not None:
            self.arrivals.merged(adopted.record, self.merger.non_voters.lapses, self.merger.rivals.members())
            self.defense.merged(adopted.record)
            self._follow_rollback(adopted.record)
        self._report_daily_costs()
        await self._add_to_curve()
        await self.branches.merged(may_combine=self.merger.combiner.needs_rival_weights)
        if not self.has_final_merge() and (self.rules.adaptive or isinstance(self.schedule.plan(), Train)):
            self._tasks.start_soon(self.checkpointer.take_unless_recent)  # Do not delay the next merge.
        else:
            await self.checkpointer.take()

    def _follow_rollback(self, record: MergeRecord) -> None:
        if rollback_height_of(record) != self._rollback_height:
            self._rollback_height = rollback_height_of(record)
            self.recorder.undone = undone_heights(self.merger.chain)
            self.node.losses.forget()

    @property
    def awaits_repair(self) -> bool:
        """True until a committed repair, or an undo, is adopted. That discards the steps in between."""
        adopted, round_ = self.merge_host.held.record, self.merger.chain.current_round
        compliance = self.merger.compliance
        if adopted is None:
            return False
        if self.node.spec.is_undoing:
            is_pending = compliance.pending_rollback and compliance.stewardship.is_rollback_supplied
            if is_pending or rollback_height_of(adopted) < round_.rollback_height:
                return True
        return repairs_of(adopted) < round_.repairs

    def _age_uplink_estimate(self) -> None:
        """Only a merge with other members has measured the uplink again."""
        last = self.merges.last
        if last is not None and last.contributed and len(last.contributors) > 1:
            self.node.blob_server.uplink.merged(trio.current_time())

    def _report_daily_costs(self) -> None:
        """Tell every member of a long run what it costs, after two rotations, when the swarm's speed is known."""
        self._merges_settled += 1
        if self._merges_settled == 2 * self.shape.rotation and (
            costs := DailyCosts.of(
                self.node.spec, self.shape, self.node.write_budget, self.node.traffic_budget
            )
        ):
            log.info("daily costs", sent=costs.sent, written=costs.written, brief=[("per day", str(costs))])

    def _scale_with(self, record: MergeRecord) -> None:
        weights = self.rules.weighting.for_scaling(record)
        if scales_with_swarm(self.node.spec):
            self.swarm_gain.merged(weights, self.trainer.step, self.rules.outer.leading_share(record))
        self._overshoot.merged(weights)

    def _step_of_merge(self, record: MergeRecord) -> int:
        """Return the run's step at a merge. All members agree on it, unless it is before or outside the schedule."""
        point, total = self.merges.point_of(record), self.node.spec.train.steps
        if point and not (self.schedule.is_final(point) and self.recorder.curve.has_stopped):
            return round(Schedule.of(self.node.spec).fraction_at(point) * total)
        others = self.node.contact.members.latest_heartbeats(trio.current_time())
        return min(max([self.trainer.step, *(beat.step for _, beat, _ in others)]), total)

    async def _add_to_curve(self, *, is_new: bool = True) -> None:
        """Offer the merge that was just reported to the held-out curve. Only the final merge waits for its point."""
        report, host = self.merges.last, self.merge_host
        if report is not None:
            self.recorder.seen.add(report)
        if report is None or host.state is None or host.head.hex() != report.record:
            return  # A later merge has already replaced its weights.
        if (committed := self.merger.chain.get(host.head)) is None:
            return
        record, state, tokens = committed.record, host.state, self.merges.tokens
        is_final = self.schedule.is_final(self.merges.point_of(record))
        if is_final and is_new:
            await self.early_stopping.on_final_merge(self.merger)
        step, loss = self._step_of_merge(record), self.node.losses.loss
        merge = AdoptedMerge(report, state, step, tokens, loss, self._rollback_height)
        if is_final:
            try:
                await self.recorder.finish(merge)
            except TrainerPaused:
                self._is_result_unmeasured = True
        else:
            plan = self.trainer.spec  # Under another plan, the held-out data may differ.
            if plan_among(record.decisions or ()) == (decision_for(plan) if plan.plan else None):
                self.recorder.offer(merge)
            if self.schedule.is_final(self.rules.last_point):
                await self.recorder.reopen()

    async def measure_result(self) -> bool:
        if not (self._is_result_unmeasured or self._measuring_result.locked()) or self.merges.last is None:
            return False
        async with self._measuring_result:
            if self._is_result_unmeasured:
                self._is_result_unmeasured = False
                await self.merges.measure_last()
                await self._add_to_curve(is_new=False)
        return True

    def _is_on_chain(self, record: bytes) -> bool:
        return self.merger.chain.holds(record)

    def _is_near(self, point: int, proposer: PeerId) -> bool:
        return self.pace.is_near(point, proposer) or self.early_stopping.has_majority(self.merger)

    def has_final_merge(self) -> bool:
        """Return whether the final merge is committed. No later step would be merged."""
        head = self.merger.head_record
        return head is not None and self.schedule.is_final(self.merges.point_of(head.record))

    # --- members ------------------------------------------------------------------------------------------------------

    def is_far_ahead(self, peer: PeerId) -> bool:
        """Return whether ``peer`` may have trained so much more that its weights cannot be checked against ours.

        Early in a run, the steps since its last heartbeat can be most of its training.
        """
        member, trainer = self._contact.members.get(peer, trio.current_time()), self.trainer
        if member is None:
            return False
        steps = max(member.heartbeat.steps_per_s, self.node.steps_per_s) * (
            member.unheard_s + HEARTBEAT_S_MIN
        )
        tokens = member.heartbeat.tokens + steps * trainer.tokens / max(1, trainer.step)
        return tokens > FAR_AHEAD_FACTOR * trainer.tokens

    def on_heartbeat(self, author: PeerId, beat: Heartbeat) -> None:
        self.arrivals.on_heartbeat(author, beat)
        if self.sharing:
            self.sharing.on_heartbeat(author, beat)
        self.slow_merges.sample()
        self.branches.on_heartbeat(author, beat.head)
        self.defense.on_heartbeat(author, beat)
        self.standby.on_heartbeat(author, beat)
        self.merger.heads_changed(author, beat.head, beat.head_height, beat.head_participants)
        self.merger.non_voters.reported(author, trio.current_time(), is_stuck=beat.state == STUCK)
        departure = Signals.read(self.node.spec, beat).departure
        self.merger.status_changed(author, self._voting_status(author, departure))

    def _announce(self) -> VotingStatus:
        self.node.publish_heartbeat()
        return self._voting_status(self._contact.local, self.merger.departures.announced)

    def _voting_status(self, member: PeerId, departure: int) -> VotingStatus:
        register = self._contact.registers.get(member, "heartbeat")
        assert register is not None
        return VotingStatus(incarnation=register.incarnation, sequence=register.sequence, departure=departure)

    def _state(self) -> bytes:
        if self.volunteering.is_stale:
            return STALE
        # If the voters hang between merges, none comes due, and newcomers have no other way to notice.
        hangs_unnoticed = self.rules.earns_vote and self.node.stall_problem()
        # After a sleep, steps and merges only seem to be overdue.
        if (self.merger.watchdog.is_stuck or hangs_unnoticed) and self.standby.awake_s > OVERDUE_S:
            return STUCK
        if self.node.is_resting:
            return b""  # The others would not recognize a pause in the remaining states.
        return BEHIND if self.merger.lacks_weights else UNWRITABLE if self.merger.member.cannot_write else b""

    def heartbeat(self, common: Heartbeat) -> Heartbeat:
        departure, votes_to_stop = self.merger.departures.announced, self.early_stopping.votes_to_stop
        idle = isinstance(self.pace, OpenEndedPace) and self.pace.is_idle
        signals = Signals(departure=departure, votes_to_stop=votes_to_stop, idle=idle)
        beat = replace(
            signals.write(self.pace.heartbeat(self.early_stopping.requests.heartbeat(common))),
            head=self.merger.head,
            head_height=self.merger.head_height,
            head_participants=self.merger.head_participants,
            data=self.sharing.claim() if self.sharing else UNSET,
            vector=self.standby.announcement(self.merges.stored),
            state=self._state() or common.state,
            votes=self.defense.own_votes(),
        )
        self.arrivals.on_heartbeat(self._contact.local, beat)
        return beat


WeightsNode = Node[WeightsMode]


def _no_probe_logs() -> GossamerError:
    return GossamerError(
        "this run has no probe logs",
        why="its nodes exchange weights and merge them (gossip mode)",
        fix="see its merges: gossamer status",
    )
