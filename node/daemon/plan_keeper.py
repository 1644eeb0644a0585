"""A running node's part in changes of plan: it decides them, undoes a ruinous one, and frees the earlier plans."""

import contextlib
import dataclasses
from collections.abc import Callable
from functools import cached_property, partial

import structlog
import trio

from gossamer.common.background import in_thread
from gossamer.common.errors import GossamerError
from gossamer.node.base.base_source import DRAWN_FOLDER
from gossamer.node.changes.deciding import Proposal, change_plan, undo_change
from gossamer.node.changes.planning import ChangeRequest, plan_change
from gossamer.node.changes.undoing import plan_undoing
from gossamer.node.daemon.monitoring.tensorboard import TENSORBOARD_FOLDER
from gossamer.node.duties.supervision import AWAITS_UNDO
from gossamer.node.history.run_history import RunHistory
from gossamer.node.home.config import NodeConfig
from gossamer.node.home.folder import Home
from gossamer.node.mode import Mode
from gossamer.node.model import kept_branches
from gossamer.node.node import Node
from gossamer.node.planning.remaining_run import rest_of
from gossamer.node.rules.plans import change_rows, changes_of, tries_higher_rate, what_of
from gossamer.node.runs.lineage import training_after, training_before
from gossamer.node.runs.past_runs import PastRun
from gossamer.node.runs.plans import free_earlier_plans, stored_plans
from gossamer.node.runs.stored_run import StoredRun
from gossamer.node.runs.trained_data import read_trained_data
from gossamer.node.status import NodeStatus
from gossamer.training.spec.earlier import EarlierSpec
from gossamer.training.spec.run_spec import RunSpec
from gossamer.training.spec.withdrawals import WithdrawalSpec, withdrawing

POLL_S, RETRY_S = 2.0, 30.0
RUINED_STEPS = 20
"""A higher rate is undone once it has kept the training loss far too high for this many steps."""
EARLY_MERGES = 10
"""A plan that was still good after more merges is not undone unasked, because that would lose much training."""

log = structlog.get_logger()


class PlanKeeper:
    """``snapshot()`` returns the status, and brings ``history`` up to date."""

    def __init__(self, home: Home, node: Node[Mode], history: RunHistory, config: NodeConfig) -> None:
        self._config = config
        self._home = home
        self._node = node
        self._history = history
        self._run = PastRun(node.contact.run_id, node.spec, 0)

    async def change(self, planned: RunSpec, done: int, snapshot: Callable[[], NodeStatus]) -> RunSpec:
        """Raises GossamerError."""
        node, chain = self._node, self._node.mode.merge_chain()
        assert chain is not None
        run, earlier = (
            await StoredRun.read(node.runtime.disk, self._run),
            await training_before(self._home, node.spec),
        )
        conversations = (await read_trained_data(run.disk)).has_conversations

        def trained() -> EarlierSpec:
            snapshot()
            return training_after(
                dataclasses.replace(run, chain=chain, history=self._history), earlier, conversations
            )

        what = what_of(change_rows(rest_of(run, done), planned))
        return await change_plan(node, Proposal(planned, what, self._epochs_before(planned)), done, trained)

    async def undo(self, why: str = "") -> RunSpec:
        """Raises GossamerError."""
        undoing = await plan_undoing(self._home, self._run, self._node.runtime.wall_time_s())
        what = f"undoes the change at step {undoing.change.step:,}{why}, and returns to the weights from before it"
        planned, epochs = undoing.planned, changes_of(undoing.undone)[-1].epochs
        proposal = Proposal(planned, what, self._history.plans.epochs if planned.train.continues else epochs)
        return await undo_change(self._node, proposal, undoing.undone)

    def _epochs_before(self, planned: RunSpec) -> float:
        """An epoch is one of the first source."""
        history, present = self._history, self._node.spec.shared_data
        if planned.train.continues:
            return history.plans.epochs
        if present and planned.shared_data and present.label and present.label != planned.shared_data.label:
            return 0.0
        return history.plans.epochs + (history.epochs_of(history.own_peer) or 0.0)

    async def run(self, snapshot: Callable[[], NodeStatus]) -> None:
        node, is_freed = self._node, False
        while node.spec.follows and not node.is_stopping:
            status = snapshot()
            may_decide = status.is_steward or status.peer == node.spec.founder
            if not is_freed and (node.checkpoints.step or (status.is_keeper and status.last_merge)):
                spared = (TENSORBOARD_FOLDER, DRAWN_FOLDER, kept_branches.FOLDER)
                with contextlib.suppress(OSError):  # The next start tries again.
                    await in_thread(
                        partial(free_earlier_plans, self._home, node.spec, may_undo=may_decide, spared=spared)
                    )
                is_freed = True
            if may_decide and status.phase != "finished" and await self._repeat_withdrawals(snapshot):
                return
            if may_decide and self._is_ruined(status):
                try:
                    await self.undo(", which made the loss diverge")
                except GossamerError as error:
                    log.warning("cannot undo the change of plan", why=error.what, fix=error.fix)
                return
            await trio.sleep(POLL_S)

    async def _repeat_withdrawals(self, snapshot: Callable[[], NodeStatus]) -> bool:
        """Of two stewards that withdraw text at once, only one's plan wins. Return whether the other's is made good."""
        if not self._lost:
            return False
        request, now_s = ChangeRequest(repeated=self._lost), self._node.runtime.wall_time_s()
        try:
            with self._home.translate_errors():
                plan = await in_thread(plan_change, self._home, snapshot(), request, self._config, now_s)
                await self.change(plan.after, plan.done, snapshot)
        except GossamerError as error:
            log.info("a withdrawal is not yet part of the run's plan", why=error.what, fix=error.fix)
            await trio.sleep(RETRY_S)
            return False
        return True

    @cached_property
    def _lost(self) -> tuple[WithdrawalSpec, ...]:
        spec = self._node.spec
        known = (each for past in stored_plans(self._home, spec) for each in past.spec.withdrawals or ())
        return tuple(
            each for each in dict.fromkeys(withdrawing(known)) if each not in (spec.withdrawals or ())
        )

    def _is_ruined(self, status: NodeStatus) -> bool:
        """Return whether a loss spike needs repair, and the last good weights are those from before the change."""
        spikes, rollback = self._node.mode.provenance("live").curve.spikes, status.rollback
        if tries_higher_rate(self._node.spec) and self._node.losses.risen_steps >= RUINED_STEPS:
            return spikes.good_until <= EARLY_MERGES and status.phase != "finished"
        if rollback is None or rollback.last_height or status.phase == "finished":
            return False
        if changes_of(self._node.spec)[-1].undoes or not 0 <= spikes.good_until <= EARLY_MERGES:
            return False
        is_repairable = any(each.height in spikes.good_heights for each in rollback.merges)
        has_stopped = any(each.startswith(AWAITS_UNDO) for each in status.problems)
        return has_stopped or (spikes.has_diverged and not is_repairable)
