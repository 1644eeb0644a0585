"""The two implementations of ``Driver``: the node decides when steps are taken, or a user's program does."""

import contextlib
import math
from collections.abc import AsyncIterator, Sequence

import structlog
import trio
from msgspec.structs import replace

from gossamer.common.errors import GossamerError
from gossamer.common.formatting import duration
from gossamer.gossip.membership.members import Member
from gossamer.gossip.membership.messages import Heartbeat
from gossamer.gossip.membership.states import SEATLESS, is_paused
from gossamer.gossip.merge.rules.record import rate_factor
from gossamer.node.node import STOP_TIMEOUT_S
from gossamer.node.peers.heartbeat_fields import Signals
from gossamer.node.progress.loss_monitor import NON_FINITE_STEPS, merged_problem
from gossamer.node.status import MergeReport, NodeStatus, Phase
from gossamer.node.trainer.builtin_handle import BuiltinHandle
from gossamer.node.trainer.launcher import Launcher
from gossamer.node.trainer.program_handle import ProgramHandle
from gossamer.node.weights.mode import WeightsMode
from gossamer.node.weights.pacing.pace import IDLE_WAIT_S
from gossamer.node.weights.pacing.pauses import paused_members
from gossamer.node.weights.pacing.schedule import AwaitFinalMerge, Finished, Train
from gossamer.node.weights.programs.sessions import ProgramSessions
from gossamer.node.weights.status import build_status, list_problems, remaining_s, run_step
from gossamer.node.weights.supervisor import supervise

SLICE_S = 0.1
"""Target duration of a slice of inner steps, which bounds how long reads and writes of the weights wait."""
IDLE_STEPS_PER_S = 1.0
"""The speed of a node that has no privacy budget left when it starts."""
CATCH_UP_POLL_S, COMPANY_POLL_S = 0.25, 2.0
STALL_REPORTED_S, STALL_REPORTED_STEPS = 300.0, 20
"""A shorter pause, as for validation, is normal."""
LEFT_OUT_ADVICE = (
    'If its data differs in kind from the other members\' data, set outliers = "keep" in the run spec and start a'
    " new run: gossamer run --run SPEC.toml"
)

log = structlog.get_logger()


@contextlib.asynccontextmanager
async def _move_on_after_awake(timeout_s: float) -> AsyncIterator[trio.CancelScope]:
    """Like ``trio.move_on_after``, but a machine's sleep counts as one second, also where its clock goes on."""

    async def count() -> None:
        for _ in range(math.ceil(timeout_s)):
            await trio.sleep(1)
        waiting.cancel()

    async with trio.open_nursery() as nursery:
        with trio.CancelScope() as waiting:
            nursery.start_soon(count)
            yield waiting
        nursery.cancel_scope.cancel()


class BuiltinDriver:
    """Runs the built-in trainer until the final merge."""

    programs = None

    def __init__(self, mode: WeightsMode, trainer: BuiltinHandle) -> None:
        self._mode = mode
        self._trainer = trainer
        self._node = mode.node

    async def supervise(self, launcher: Launcher) -> None:
        await supervise(self._mode, launcher)

    async def restore(self) -> None:
        self._node.pause.is_active = self._node.pause.has_freed_device = self._trainer.is_released
        self._node.changed.notify()

    def start(self, nursery: trio.Nursery) -> None:
        nursery.start_soon(self._train)

    async def _train(self) -> None:
        if self._node.pause.is_active:
            await self._wait_for_trainer()
            if self._node.is_stopping:
                return
        mode, host = self._mode, self._mode.merge_host
        # With adapters, the untrained model stays at hand, so its loss on all held-out data can wait.
        has_adapters = bool(self._node.spec.lora)
        if mode.is_pretrained() and host.progress.based_on == host.genesis and not has_adapters:
            await mode.merges.measure_start()
        await mode.recorder.begin(lambda: mode.trainer.step == 0 and mode.merger.head_record is None)
        slice_steps = 1
        # No step may follow the last checkpoint.
        while not self._node.is_stopping:
            is_over = self._mode.has_final_merge()
            match self._mode.schedule.plan():
                case _ if self._node.pause.is_wanted:
                    await self._pause()
                case _ if self._node.is_held:
                    await self._node.wait_for_release()
                case Train() | AwaitFinalMerge() if self._mode.branches.is_evaluating:
                    self._node.phase = Phase.MERGING
                    await self._trainer.pause()
                    await trio.sleep(CATCH_UP_POLL_S)
                case Train() | AwaitFinalMerge() if not is_over and self._mode.merger.is_ending:
                    await self._wait_for_end()
                case Train() if not is_over and self._awaits_weights():
                    await self._wait_for_weights()
                case Train() | AwaitFinalMerge() if self._mode.awaits_repair:
                    await self._wait_for_weights()
                case Train() | AwaitFinalMerge() if not is_over and self._must_wait():
                    await self._wait_for_company()
                case Train(steps_max=steps_max) if not is_over:
                    self._node.phase = Phase.TRAINING
                    slice_steps = await train_slice(self._mode, slice_steps, steps_max)
                case AwaitFinalMerge() if not is_over and self._keeps_training():
                    # Merges without this node's progress would forget its data.
                    self._node.phase = Phase.TRAINING
                    slice_steps = await train_slice(self._mode, slice_steps, slice_steps)
                case Train() | AwaitFinalMerge():
                    self._node.phase = Phase.MERGING
                    await self._trainer.pause()
                    with trio.move_on_after(IDLE_WAIT_S):
                        await self._node.changed.wait()
                case Finished():
                    self._node.phase = Phase.FINISHED
                    await self._trainer.pause()
                    if not await self._mode.measure_result():
                        await self._node.changed.wait()

    def _keeps_training(self) -> bool:
        return self._mode.pace.keeps_training() and not self._trainer.has_spent_budget

    async def _wait_for_end(self) -> None:
        """Take no steps that the final merge would lack. A rival's end includes only what this side has merged."""
        merger, progress = self._mode.merger, self._mode.merge_host.progress
        self._node.phase = Phase.MERGING
        await self._trainer.pause()
        has_rest = progress.has_unmerged_steps and not (merger.in_progress or progress.merges_missed)
        if has_rest and merger.rivals.end_the_run():
            merger.merge_now()
        await trio.sleep(CATCH_UP_POLL_S)

    async def _pause(self) -> None:
        """End the trainer after a checkpoint, and wait until the supervisor has started the next one."""
        node, mode, trainer = self._node, self._mode, self._trainer
        await trainer.pause()
        mode.schedule.step = trainer.step
        node.pause.is_active = True
        node.forget_speed()
        node.publish_heartbeat()
        await mode.checkpointer.take()
        while mode.rescue.is_needed and node.pause.is_wanted and not node.is_stopping:
            node.phase = Phase.PAUSED
            await trio.sleep(COMPANY_POLL_S)  # Only a running trainer can write the checkpoint of its steps.
        if node.pause.is_wanted and not node.is_stopping:
            await trainer.repeated(trainer.release)
            is_last = paused_members(node) >= set(node.contact.swarm.alive())
            ends_shift = node.options.hours or mode.standby.witnesses()
            if (
                is_last
                and ends_shift
                and mode.merge_host.progress.has_unmerged_steps
                and not mode.has_final_merge()
            ):
                mode.merger.merge_now()  # No merge would come due before this machine may be switched off.
        await self._wait_for_trainer()

    async def _wait_for_trainer(self) -> None:
        node, mode, trainer = self._node, self._mode, self._trainer
        while trainer.is_released and not node.is_stopping:
            node.phase = Phase.FINISHED if isinstance(mode.schedule.plan(), Finished) else Phase.PAUSED
            node.pause.follow_run(is_finished=node.phase == Phase.FINISHED)
            await node.changed.wait()
        node.pause.is_active = trainer.is_released
        node.publish_heartbeat()
        if node.phase == Phase.FINISHED:
            node.changed.notify()

    def _must_wait(self) -> bool:
        return self._node.lacks_seat or self._mode.volunteering.must_wait

    async def _wait_for_company(self) -> None:
        self._node.phase = Phase.WAITING
        await self._trainer.pause()
        self._node.forget_speed()
        is_long = self._node.lacks_seat or self._mode.volunteering.problem
        await trio.sleep(COMPANY_POLL_S if is_long else CATCH_UP_POLL_S)
        self._node.stepped_s = trio.current_time()
        self._mode.volunteering.update()

    def _awaits_weights(self) -> bool:
        """Recovery needs no quorum, so a problem with the next merge does not end the wait for it."""
        merger, host = self._mode.merger, self._mode.merge_host
        is_starting = host.progress.based_on != merger.head or host.progress.needs_slots
        is_recovering = host.held.is_recovering and not (
            self._mode.merges.problem or host.held.has_begun_adopting
        )
        return merger.is_catching_up or (
            merger.head_record is not None
            and is_starting
            and is_recovering
            and merger.step.adopted == merger.head
        )

    async def _wait_for_weights(self) -> None:
        """Take no steps on weights that are about to be replaced. The data in them would be read, but never learned."""
        self._node.phase = Phase.MERGING
        await self._trainer.pause()
        if self._node.steps_per_s and self._mode.merger.lacks_weights:
            self._node.forget_speed()
        await trio.sleep(CATCH_UP_POLL_S)

    async def withdraw(self) -> None:
        await self._mode.merge_last_steps(self._trainer.pause)

    async def persist(self) -> None:
        # A step that is a single micro-batch cannot be suspended.
        step_s = 1 / self._node.steps_per_s if self._node.steps_per_s else 0.0
        timeout_s = 2 * step_s + STOP_TIMEOUT_S + self._mode.checkpointer.writing_s_max
        async with _move_on_after_awake(timeout_s) as waiting:
            await self._trainer.pause()
            await self._mode.checkpointer.take()
        if waiting.cancelled_caught:
            log.warning(
                "stopping without a new checkpoint",
                why="the running step or the disk took too long",
                fix=f"the next start resumes from step {self._node.checkpoints.step:,} or the last merge",
            )

    async def merge_now(self, timeout_s: float) -> MergeReport:
        return await self._mode.merges.merge_now(timeout_s)

    def problems(self) -> list[str]:
        return list_problems(self._mode, self.learning_problem(), LEFT_OUT_ADVICE)

    def status(self, common: NodeStatus, members: Sequence[Member]) -> NodeStatus:
        status = build_status(self._mode, common, members, self._phase_of)
        if update := self._trainer.last_update:
            status = replace(status, learning_rate=update.learning_rate, gradient_norm=update.gradient_norm)
        left_s = remaining_s(self._mode, status.held_out_bytes)
        return replace(
            status,
            is_changing=not self._mode.switch.is_entered,
            run_step=run_step(self._mode),
            remaining_s=left_s,
            pause=self._node.pause.status(),
        )

    def _phase_of(self, beat: Heartbeat) -> str | None:
        if self._node.phase == Phase.FINISHED and beat.head == self._mode.merger.head:
            return "finished"
        return "waiting" if beat.state == SEATLESS else "paused" if is_paused(beat) else None

    def learning_problem(self) -> str:
        if (privacy := self._trainer.privacy) and privacy.is_exhausted and not privacy.steps:
            return (
                f"earlier runs have used up the budget of this data ({privacy.text}), so this node only follows the"
                " merges. If the run allows a higher total, accept it: gossamer run --epsilon NUMBER"
            )
        if (last := self._mode.merges.last) is not None:
            merged = merged_problem(self._node.spec, last.loss_merged, self._mode.merges.loss_at_start)
            if merged:
                return merged
        return self._node.losses.problem(
            finished=self._node.phase == Phase.FINISHED, vocabulary=self._trainer.vocabulary
        )


class ProgramDriver:
    """Follows users' programs, which attach, take steps and stop when they choose."""

    def __init__(self, mode: WeightsMode, program: ProgramHandle) -> None:
        self._mode = mode
        self._node = mode.node
        self._program = program
        self.programs = ProgramSessions(mode, program)

    async def supervise(self, launcher: Launcher) -> None:
        """Users start their programs themselves."""

    async def restore(self) -> None:
        await self.programs.restore()

    def start(self, nursery: trio.Nursery) -> None:
        nursery.start_soon(self._train)
        nursery.start_soon(self.programs.run)

    async def _train(self) -> None:
        """Follow the steps of the attached program."""
        node = self._node
        while not node.is_stopping:
            if not self.programs.is_training or self._mode.has_final_merge():
                await node.changed.wait()
                continue
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._notice_stall)
                await train_slice(self._mode, 1, node.spec.train.steps)
                nursery.cancel_scope.cancel()
            if node.steps_per_s:
                # A moving average would lag behind a loop that slows down, and the others would overestimate its step.
                node.steps_per_s = 1 / self._program.step_s
            if self._program.is_step_urgent:
                node.publish_heartbeat()
            await self.programs.notice_end()

    async def _notice_stall(self) -> None:
        """Tell the other members not to wait for a program that takes no steps."""
        await trio.sleep(self._program.stalled_after_s)
        if self._node.steps_per_s:
            self._node.steps_per_s = 0.0
            self._node.publish_heartbeat()

    async def withdraw(self) -> None:
        if self.programs.has_steps_to_merge:
            await self._mode.merge_last_steps()
        self.programs.say_goodbye()

    async def persist(self) -> None:
        timeout_s = self._program.stalled_after_s + STOP_TIMEOUT_S + self._mode.checkpointer.writing_s_max
        async with _move_on_after_awake(timeout_s):
            await self._mode.checkpointer.take()

    async def merge_now(self, timeout_s: float) -> MergeReport:
        if self._node.phase == Phase.IDLE and self.programs.training_members() == [self._node.contact.local]:
            raise GossamerError(
                "there is nothing to merge",
                why="no member has a program that is training",
                fix="start your program, which merges while it trains and when it ends",
            )
        return await self._mode.merges.merge_now(timeout_s)

    def problems(self) -> list[str]:
        return list_problems(self._mode, self.learning_problem())

    def status(self, common: NodeStatus, members: Sequence[Member]) -> NodeStatus:
        status = build_status(self._mode, common, members, self._phase_of)
        if self._node.lacks_seat and status.phase == Phase.TRAINING:
            status = replace(status, phase=Phase.WAITING)
        return replace(status, steps_total=0, remaining_s=None, logged={**self._program.logged})

    def _phase_of(self, beat: Heartbeat) -> str | None:
        if Signals.read(self._node.spec, beat).idle:
            return "idle"
        return "waiting" if beat.state == SEATLESS else None

    def learning_problem(self) -> str:
        node = self._node
        stalled_s = 0.0 if node.lacks_seat else trio.current_time() - node.stepped_s
        if node.phase == Phase.TRAINING and stalled_s > max(
            STALL_REPORTED_S, STALL_REPORTED_STEPS * self._program.step_s
        ):
            return (
                f"the program has taken no step for over {duration(STALL_REPORTED_S)}. Its earlier steps are kept, and"
                " the other members merge without it until it continues"
            )
        if node.losses.non_finite_steps >= NON_FINITE_STEPS:
            return "the loss that the program logs is not a number"
        if twins := self.programs.twin_members():
            return (
                f"this member computes the same updates as {min(twins)}, so they gain nothing from each other. Give"
                " them different batches: use swarm.sampler(dataset), or call torch.manual_seed(swarm.seed)"
            )
        return ""


async def train_slice(mode: WeightsMode, steps: int, steps_max: int) -> int:
    """Take about ``steps`` inner steps, and return the step count that makes the next slice last ``SLICE_S``."""
    if not mode.trainer.is_within_step:
        await mode.pace.before_slice(mode.merger)
    is_leaving = mode.pace.pauses_between_steps and mode.node.is_stopping
    if mode.has_final_merge() or mode.awaits_repair or is_leaving:
        return steps
    if mode.pace.pauses_between_steps:
        steps_max = 1
    began_s, is_first = trio.current_time(), not mode.node.steps_per_s
    is_extra = not isinstance(mode.schedule.plan(), Train)
    mode.trainer.swarm_gain = mode.swarm_gain.at(mode.trainer.step)
    mode.trainer.rate_factor = rate_factor(mode.merger.chain.current_round.repairs)
    taken = await _take_steps(mode, min(steps, steps_max), steps_max)
    if not taken:
        return steps  # The trainer is within a long step, was paused, or has ended.
    elapsed_s = max(trio.current_time() - began_s, 1e-6)
    due = mode.schedule.trained(mode.trainer.step)
    if due is not None:
        mode.exchanges.due.send_nowait(due)
    if not is_extra and not isinstance(mode.schedule.plan(), Train):
        mode.node.publish_heartbeat()
        mode.node.changed.notify()
    elif is_first:
        # Until a heartbeat reports a speed, the others consider this node stalled and no merge becomes due.
        mode.node.publish_heartbeat()
    return max(1, round(SLICE_S * taken / elapsed_s))


async def _take_steps(mode: WeightsMode, steps: int, steps_max: int) -> int:
    """Take about ``steps`` steps and return their number. A node with little data skips most of them.

    One whose privacy budget is spent skips all, so the run ends even if no member has any budget left.
    """
    began_s, node = trio.current_time(), mode.node
    if isinstance(mode.trainer, BuiltinHandle) and mode.trainer.has_spent_budget:
        node.steps_per_s = node.steps_per_s or IDLE_STEPS_PER_S
        return await _skip_steps(mode, mode.trainer, steps)
    if mode.sharing and isinstance(mode.trainer, BuiltinHandle):
        mode.sharing.rebalance()
        must_train = mode.trainer.is_within_step or not node.steps_per_s
        may_skip = not (must_train or mode.pace.shares.is_behind(mode.sharing.digest))
        if may_skip and (skipped := mode.sharing.skip(steps)):
            return await _skip_steps(mode, mode.trainer, skipped)
        if mode.sharing.step_share < 1:
            steps = steps_max = 1
    report = await mode.trainer.advance(steps, steps_max)
    if report.steps:
        elapsed_s = report.seconds or max(trio.current_time() - began_s, 1e-6)
        node.record_steps(report.steps, report.tokens, report.loss, elapsed_s)
        mode.recorder.trained(elapsed_s)
    return report.steps


async def _skip_steps(mode: WeightsMode, trainer: BuiltinHandle, steps: int) -> int:
    """Let ``steps`` pass at the node's usual speed, so that the schedule is unaffected."""
    began_s, node = trio.current_time(), mode.node
    await trainer.skip_steps(steps)
    with trio.move_on_at(began_s + steps / node.steps_per_s):
        await node.pause.wait_wanted()
    node.stepped_s = trio.current_time()
    mode.recorder.trained(node.stepped_s - began_s)
    return steps
