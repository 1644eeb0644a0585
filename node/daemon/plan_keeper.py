"""A steward's node decides changes of plan, undoes a ruinous one, and repeats a withdrawal that has lost."""

from collections.abc import Callable
from dataclasses import replace

import structlog
import trio

from gossamer.common.background import in_thread
from gossamer.common.errors import GossamerError
from gossamer.node.changes.deciding import Proposal, decide
from gossamer.node.changes.planning import ChangeRequest, plan_change
from gossamer.node.changes.undoing import plan_undoing
from gossamer.node.daemon.context import DaemonContext
from gossamer.node.mode import Mode
from gossamer.node.node import Node
from gossamer.node.planning.remaining_run import rest_of
from gossamer.node.rules.plans import change_rows, own_changes, steps_before, what_of
from gossamer.node.runs.lineage import peak_rate_of
from gossamer.node.runs.past_runs import PastRun
from gossamer.node.runs.plans import own_plans
from gossamer.node.runs.stored_run import StoredRun
from gossamer.node.status import NodeStatus
from gossamer.training.spec.run_spec import RunSpec, plan_hash
from gossamer.training.spec.withdrawals import withdrawing

POLL_S, RETRY_S, FIRST_MERGE_S, ENTER_S = 1.0, 30.0, 120.0, 600.0
RUINED_STEPS = 20
"""A higher rate is undone once it has kept the training loss far too high for this many steps."""
EARLY_MERGES = 10
"""A plan that was still good after more merges is not undone unasked, because that would lose much training."""

log = structlog.get_logger()


class PlanKeeper:
    """``snapshot()`` returns the node's status. The methods that decide raise GossamerError."""

    def __init__(self, context: DaemonContext, node: Node[Mode], snapshot: Callable[[], NodeStatus]) -> None:
        self._context = context
        self._node = node
        self._snapshot = snapshot
        self._deciding = trio.Lock()

    async def change(self, changed: bytes, rest: RunSpec, done: int, rate: float | None = None) -> RunSpec:
        """Replace the plan with the hash ``changed``. A ``rate`` is the one that the user has chosen for ``rest``."""
        async with self._deciding:
            run = await self._run(changed)
            what = what_of(change_rows(rest_of(run, done), rest))
            return await self._decide(Proposal(rest, done, what, (rate or 0.0) / run.rate_factor))

    async def undo(self, changed: bytes, why: str = "") -> RunSpec:
        async with self._deciding:
            run = await self._run(changed)
            undoing = plan_undoing(self._context.home, run, self._node.runtime.wall_time_s())
            step = steps_before(run.spec) + undoing.change.step
            what = f"undoes the change at step {step:,}{why}, and returns to the weights from before it"
            proposal = Proposal(undoing.planned, None, what, undoing.peak_rate, undoing.change)
            return await self._decide(proposal)

    async def _run(self, changed: bytes) -> StoredRun:
        node, chain = self._node, self._node.mode.merge_chain()
        if chain is not None and chain.current_round.is_genesis:  # An undo needs a merge to return to.
            await node.mode.merge_now(FIRST_MERGE_S)
        run = await StoredRun.read(node.runtime.disk, PastRun(node.contact.run_id, node.spec, 0))
        if chain is None or changed != plan_hash(node.spec):
            raise GossamerError("the plan has changed in the meantime", fix="repeat the command")
        return replace(run, chain=chain)

    async def _decide(self, proposal: Proposal) -> RunSpec:
        """Return once the run's folder has the plan, so that a further command finds it there."""
        spec = self._node.spec
        step, peak = self._snapshot().progress - steps_before(spec), peak_rate_of(spec, spec.earlier or None)
        plan = await decide(self._node, proposal, step=step, peak_rate=peak)
        with trio.move_on_after(ENTER_S):
            while not (self._is_entered or self._node.is_stopping):
                await self._node.changed.wait()
        return plan

    @property
    def _is_entered(self) -> bool:
        plans = self._node.mode.plans()
        return plans is not None and plans.is_entered

    async def run(self) -> None:
        node, checked = self._node, None
        while not node.is_stopping:
            if node.spec.plan and node.contact.stewardship.may_announce and self._is_entered:
                try:
                    if checked is not (spec := node.spec):
                        await self._repeat_withdrawals(spec)
                        checked = spec
                    if spec is node.spec and self._is_ruined(self._snapshot()):
                        await self.undo(plan_hash(spec), ", which made the loss diverge")
                except GossamerError as error:
                    log.warning("cannot change the plan", why=error.what, fix=error.fix)
                    await trio.sleep(RETRY_S)
            await trio.sleep(POLL_S)

    async def _repeat_withdrawals(self, spec: RunSpec) -> None:
        """Of two stewards that withdraw text at once, only one's plan wins."""
        home, now_s = self._context.home, self._node.runtime.wall_time_s()
        known = (each for plan in own_plans(home, spec).values() for each in plan.withdrawals or ())
        lost = tuple(
            each for each in dict.fromkeys(withdrawing(known)) if each not in (spec.withdrawals or ())
        )
        if lost and (status := self._snapshot()).phase != "finished":
            request = ChangeRequest(repeated=lost)
            with home.translate_errors():
                plan = await in_thread(plan_change, home, status, request, self._context.config, now_s)
            await self.change(plan.changes, plan.after, plan.done)

    def _is_ruined(self, status: NodeStatus) -> bool:
        """Return whether the loss has diverged, and the last good weights are those from before the change."""
        node, spikes = self._node, self._node.mode.provenance("live").curve.spikes
        assert node.spec.plan
        change, rollback = own_changes(node.spec)[-1], status.rollback
        if node.spec.is_undoing or rollback is None or status.phase == "finished":
            return False
        if rollback.last_height > change.merges or spikes.good_until > change.merges + EARLY_MERGES:
            return False
        if node.spec.plan.tries_rate and node.losses.risen_steps >= RUINED_STEPS:
            return True
        is_repairable = any(change.merges < each.height in spikes.good_heights for each in rollback.merges)
        return node.awaits_undo or (spikes.has_diverged and not is_repairable)
