"""Makes a running member follow a change of plan. Its chain, its account and its connections stay as they are.

The schedule follows at once. The trainer is replaced as after a pause, during which the node obtains the plan's text.
"""

from collections.abc import Awaitable, Callable

import structlog
import trio
import trio.lowlevel

from gossamer.common.errors import GossamerError
from gossamer.gossip.notifier import ChangeNotifier
from gossamer.node.mode import Mode
from gossamer.node.node import Node
from gossamer.node.rules.plans import own_changes
from gossamer.node.status import cannot_undo
from gossamer.node.trainer.handle import TrainerHandle
from gossamer.node.weights.defense.rollback import Rollbacks
from gossamer.node.weights.merging.global_state import GlobalState
from gossamer.training.spec.follows import Change
from gossamer.training.spec.run_spec import RunSpec, canonical_bytes

POLL_S, RETRY_S, ARRIVAL_S = 0.1, 10.0, 3600.0

log = structlog.get_logger()


async def _needs_nothing(plan: RunSpec) -> None:
    await trio.lowlevel.checkpoint()


class PlanSwitch:
    """Implements ``node.mode.Plans``. A plain run has no ``rollbacks``, and so cannot undo a change."""

    def __init__(
        self, node: Node[Mode], trainer: TrainerHandle, held: GlobalState, rollbacks: Rollbacks | None
    ) -> None:
        self._node = node
        self._trainer = trainer
        self._held = held
        self._rollbacks = rollbacks
        self._decided = ChangeNotifier()
        self._entering = trio.CancelScope()
        self._nursery: trio.Nursery | None = None
        self.prepare: Callable[[RunSpec], Awaitable[None]] = _needs_nothing
        self.problem = ""

    def follow(self) -> None:
        """Note that the node's spec is another plan."""
        if not self._is_complete:
            return
        spec = self._node.spec
        may_undo = self._node.contact.stewardship.may_announce and own_changes(spec) and not spec.is_undoing
        if self._nursery and self._rollbacks and may_undo:
            self._nursery.start_soon(self._keep_for_undo, self._rollbacks, own_changes(spec)[-1])
        self._entering.cancel()
        self._decided.notify()

    async def _keep_for_undo(self, rollbacks: Rollbacks, change: Change) -> None:
        """The last merge before the change may still be on its way. The one that takes the plan up does as well."""
        with trio.move_on_after(ARRIVAL_S):
            while (record := self._held.record) is None or record.height < change.merges:  # noqa: ASYNC110
                await trio.sleep(POLL_S)
        if record and change.merges <= record.height <= change.merges + 1:
            await rollbacks.kept.keep_for_undo(record, change.plan)

    @property
    def _is_complete(self) -> bool:
        """False while the node knows only the schedule of the plan."""
        return canonical_bytes(self._node.spec) == self._node.contact.stewardship.known.plan_bytes

    @property
    def is_entered(self) -> bool:
        return self._trainer.spec is self._node.spec

    def undo(self, plan: str, points: int) -> None:
        if self._rollbacks is None:
            raise cannot_undo()
        self._rollbacks.undo(plan, points)

    async def run(self) -> None:
        node = self._node
        async with trio.open_nursery() as self._nursery:
            while True:
                while self.is_entered or not self._is_complete:
                    node.pause.hold_for_plan(False)
                    await self._decided.wait()
                node.pause.hold_for_plan(True)
                with trio.CancelScope() as self._entering:
                    await self._enter(node.spec)

    @property
    def _may_enter(self) -> bool:
        """Without the stored decision, a restart would go back to the earlier plan."""
        node, stewardship = self._node, self._node.contact.stewardship
        is_stored = stewardship.saved.plan_bytes == stewardship.known.plan_bytes
        return is_stored and (node.pause.has_freed_device or node.awaits_undo)

    async def _enter(self, plan: RunSpec) -> None:
        node, trainer = self._node, self._trainer
        missed = [each.what for each in own_changes(plan) if each not in own_changes(trainer.spec)]
        log.info("the plan has changed", changes=missed, brief=[("plan", each) for each in missed if each])
        while not self._may_enter:  # noqa: ASYNC110
            await trio.sleep(POLL_S)
        while trainer.spec is not plan:
            try:
                await self.prepare(plan)
                trainer.spec, self.problem = plan, ""
            except (GossamerError, OSError) as error:
                problem = f"this node cannot follow the new plan yet, and tries again: {error}"
                if problem != self.problem:
                    log.warning("problem", text=problem)
                self.problem = problem
                await trio.sleep(RETRY_S)
        node.changed.notify()
