"""The ``lost-work`` checker: the steps of an honest, running member end up in a committed merge."""

from dataclasses import dataclass

import trio

from gossamer.gossip.merge.messages import Contribution, MergeRecord
from gossamer.gossip.merge.rules.record import restored_height
from gossamer.gossip.merge.rules.work import dropped_tokens, work_of
from gossamer.netsim.checkers.base import BaseChecker, MachineView, ReportFailure, WorldView
from gossamer.netsim.world.trainer import trainer_of
from gossamer.node.weights.merging.host import Adoption
from gossamer.node.weights.mode import WeightsNode

MISSED_MERGES_MAX, MISSED_S_MAX = 12, 180.0
"""A member with a full interval of steps may wait for this many merges, or for this long if that is more."""
DISK_OPERATION_S_MAX = 0.5
"""A slower disk cannot keep up with frequent merges."""
DISK_BYTES_MIN = 1 << 20


@dataclass(slots=True)
class _Account:
    """What has become of the steps of one process."""

    settled_tokens: int = 0
    """The tokens that were merged or discarded when it last adopted a merge."""
    head: bytes | None = None
    height: int = 0
    dropped_tokens: int = 0
    own_tokens: int = 0
    """Its tokens in that merge, if records count them."""
    offered: int = 0
    """The weight of its latest contribution."""
    was_impaired: bool = False
    """Whether a fault has kept it from taking part since its steps were last merged."""
    waiting_since_s: float | None = None
    waiting_after: int = 0
    """The swarm's last merge at that time. A member that catches up adopts earlier ones, which it could not be in."""
    merges_missed: int = 0


class LostWork(BaseChecker):
    """Under the adaptive schedule, a member's steps are neither discarded nor left out of merge after merge.

    Bandwidth, speed, and pairs without a path that have a common neighbour are no excuse. Only these causes are:

    * The process ended, or the run did, before the next merge.
    * The defenses rejected the contribution, or rolled the run back.
    * The steps were based on weights that the swarm does not have: those of a process that has yet to adopt its first
      merge, or those of a dropped branch. A fork is no excuse if its branches are combined.
    * The member was impaired: by a restart, a network partition, a suspension, its traffic limit, a failing
      disk or its trainer's death.
    """

    name = "lost-work"

    def __init__(self, world: WorldView, report: ReportFailure) -> None:
        super().__init__(world, report)
        self._accounts: dict[int, _Account] = {}
        self._parents: dict[bytes, bytes] = {}

    def attach(self, machine: MachineView, node: WeightsNode) -> None:
        if self.world.spec.schedule.preset == "adaptive":
            self._accounts[machine.number] = _Account(was_impaired=machine.number in self._accounts)
            self.hook(node.mode.merge_host.adopted).after(
                lambda _, adoption: self._adopted(machine, node, adoption)
            )

            def killed(*_: object, **__: object) -> None:
                self._accounts[machine.number].was_impaired = True

            def offered(contribution: Contribution | None, *_: object, **__: object) -> None:
                if contribution is not None:
                    self._accounts[machine.number].offered = contribution.weight

            self.hook(node.mode.merge_host.contributions.contribute).after(offered)
            self.hook(trainer_of(node).kill).after(killed)

    def check(self, now_s: float) -> None:
        cut_off = self.world.network.cut_off_hosts()
        for machine, node in self.running():
            if (account := self._accounts.get(machine.number)) is None:
                continue
            is_offline = machine.identity.peer in cut_off or node.contact.reputation.pause_reason
            if is_offline or _is_failing(machine, node):
                account.was_impaired, account.waiting_since_s = True, None
            elif account.waiting_since_s is None and _has_full_interval(node):
                account.waiting_since_s, account.merges_missed = now_s, 0
                account.waiting_after = max(each.mode.merger.head_height for _, each in self.running())

    def _adopted(self, machine: MachineView, node: WeightsNode, adoption: Adoption) -> None:
        if machine.weights_node is not node:
            return  # The process has ended.
        account = self._accounts[machine.number]
        record, settled_tokens = adoption.record, node.mode.merge_host.progress.settled_weight
        self._parents[adoption.record_hash] = record.parent
        included = sum(entry.weight for entry in record.contributors if entry.peer == machine.identity.peer)
        tokens_before, account.own_tokens = (
            account.own_tokens,
            work_of(record.work or (), machine.identity.peer).tokens,
        )
        if not included and account.own_tokens > tokens_before:
            included = account.offered  # It has skipped the merge of that contribution.
        discarded = settled_tokens - account.settled_tokens - included
        if discarded > 0 and not (self._may_discard(account, record) or _is_failing(machine, node)):
            steps = discarded // node.spec.train.batch
            self.fail(f"discards {steps} of its steps at merge {record.height}", machine.number)
        if included or discarded > 0:
            account.waiting_since_s = None
        else:
            self._left_out(machine, account, record)
        if adoption.contributed and discarded <= 0:  # A restarted node also replays its predecessor's merges.
            account.was_impaired = _is_failing(machine, node)
        account.dropped_tokens = dropped_tokens(record.work or ())
        account.settled_tokens, account.head, account.height = (
            settled_tokens,
            adoption.record_hash,
            record.height,
        )

    def _may_discard(self, account: _Account, record: MergeRecord) -> bool:
        if account.head is None or account.was_impaired or restored_height(record):
            return True
        if record.work:
            missed_rollback = bool(record.review and record.review.rollback_height > account.height)
            return missed_rollback or dropped_tokens(record.work) > account.dropped_tokens
        ancestor: bytes | None = record.parent
        for _ in range(record.height - 1 - account.height):
            ancestor = self._parents.get(ancestor) if ancestor else None
        return ancestor != account.head

    def _left_out(self, machine: MachineView, account: _Account, record: MergeRecord) -> None:
        if account.waiting_since_s is not None and record.height > account.waiting_after:
            account.merges_missed += 1
            waited_s = trio.current_time() - account.waiting_since_s
            if (
                account.merges_missed > MISSED_MERGES_MAX * self.world.spec.model_shards
                and waited_s > MISSED_S_MAX
            ):
                self.fail(
                    f"is left out of {account.merges_missed} merges in {waited_s:.0f} s", machine.number
                )


def has_bad_disk(machine: MachineView) -> bool:
    disk = machine.disk
    is_full = disk.capacity_bytes - disk.used_bytes < DISK_BYTES_MIN
    return is_full or disk.operation_s > DISK_OPERATION_S_MAX


def _is_failing(machine: MachineView, node: WeightsNode) -> bool:
    return has_bad_disk(machine) or machine.compute.is_suspended or not node.mode.trainer.has_weights


def _has_full_interval(node: WeightsNode) -> bool:
    unmerged = node.mode.trainer.tokens - node.mode.merge_host.progress.settled
    return unmerged >= node.spec.exchange.every_steps * node.spec.train.batch
