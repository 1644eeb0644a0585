"""Weights mode for a run that users' programs train. The programs decide when steps are taken, and when to stop."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import trio
from msgspec.structs import replace

from gossamer.common.errors import GossamerError
from gossamer.gossip.membership.members import Member
from gossamer.gossip.merge.blob_sizes import MergeShape
from gossamer.node.loss_monitor import NON_FINITE_STEPS
from gossamer.node.mode import Mode
from gossamer.node.node import STOP_TIMEOUT_S, Node
from gossamer.node.persistent_state import NodeState
from gossamer.node.status import MergePreview, MergeReport, NodeStatus, PeerStatus, duration
from gossamer.node.trainer.program_learner import ProgramLearner
from gossamer.node.weights.mode import WeightsMode
from gossamer.node.weights.pacing.open_ended import OpenEndedPace
from gossamer.node.weights.program_sessions import ProgramSessions
from gossamer.p2p.transport import PeerId
from gossamer.training.spec.run_spec import needs_program

STALL_REPORTED_S, STALL_REPORTED_STEPS = 300.0, 20
"""A shorter pause, as for validation, is normal."""


class ProgramMode(WeightsMode):
    pace: OpenEndedPace

    def __init__(
        self,
        node: Node[Mode],
        *,
        trainer: ProgramLearner,
        state: NodeState,
        eligible: Callable[[PeerId], bool],
    ) -> None:
        super().__init__(node, trainer=trainer, state=state, eligible=eligible)
        self._program = trainer
        self.programs = ProgramSessions(
            node,
            trainer,
            merger=self.merger,
            merges=self.merges,
            host=self.merge_host,
            pace=self.pace,
            closing=self.closing,
        )

    def _build_pace(self, shape: MergeShape) -> OpenEndedPace:
        return OpenEndedPace(self._node, self.trainer, self.schedule, shape)

    async def restore(self) -> None:
        await super().restore()
        await self.programs.restore()

    def start(self, nursery: trio.Nursery) -> None:
        super().start(nursery)
        nursery.start_soon(self.programs.run)

    async def withdraw(self) -> None:
        if self.programs.has_steps_to_merge:
            await self._merge_last_steps(pause=False)
        self.programs.say_goodbye()
        await self._depart()

    async def persist(self) -> None:
        with trio.move_on_after(self._program.stalled_after_s + STOP_TIMEOUT_S):
            await self.checkpointer.take()

    async def merge_now(self, timeout_s: float) -> MergeReport:
        if self._node.phase == "idle" and self.programs.training_members() == [self._node.contact.local]:
            raise GossamerError(
                "there is nothing to merge",
                why="no member has a program that is training",
                fix="start your program, which merges while it trains and when it ends",
            )
        return await super().merge_now(timeout_s)

    async def preview_merge(self, bytes_max: int) -> MergePreview:
        raise needs_program(self._node.spec, "cannot be evaluated by the node")

    def status(self, common: NodeStatus, members: Sequence[Member]) -> NodeStatus:
        status = super().status(common, members)
        return replace(status, steps_total=0, remaining_s=None, logged={**self._program.logged})

    def _peer_status(self, member: Member, common: PeerStatus) -> PeerStatus:
        return (
            replace(common, phase="idle")
            if member.state == "alive" and member.heartbeat.wants_stop
            else common
        )

    def _learning_problem(self) -> str:
        node = self._node
        stalled_s = trio.current_time() - node.stepped_s
        if node.phase == "training" and stalled_s > max(
            STALL_REPORTED_S, STALL_REPORTED_STEPS * self._program.step_s
        ):
            return (
                f"the program has taken no step for over {duration(STALL_REPORTED_S)}. Its earlier steps are kept, and"
                " the other members merge without it until it continues"
            )
        if node.losses.non_finite_steps >= NON_FINITE_STEPS:
            return "the loss that the program logs is not a number"
        return ""

    def _left_out_problem(self) -> str:
        problem = super()._left_out_problem()
        return problem and problem.partition(". ")[0]

    async def _train(self) -> None:
        """Follow the steps of the attached program."""
        node = self._node
        while not node.is_stopping:
            if not self.programs.is_training or self._has_final_merge():
                await node.changed.wait()
                continue
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._notice_stall)
                await self._train_slice(1, node.spec.train.steps)
                nursery.cancel_scope.cancel()
            if node.steps_per_s:
                # A moving average would lag behind a loop that slows down, and the others would overestimate its step.
                node.steps_per_s = 1 / self._program.step_s
            await self.programs.notice_end()

    async def _notice_stall(self) -> None:
        """Tell the other members not to wait for a program that takes no steps."""
        await trio.sleep(self._program.stalled_after_s)
        if self._node.steps_per_s:
            self._node.steps_per_s = 0.0
            self._node.publish_heartbeat()
