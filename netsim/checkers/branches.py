"""The ``combinations`` and ``fork-choice`` checkers: what becomes of two branches when their members meet."""

from collections.abc import Collection

import numpy as np
import torch

from gossamer.gossip.merge.messages import (
    WORK_MEMBERS_MAX,
    BranchHead,
    Combination,
    CommittedRecord,
    MergeRecord,
)
from gossamer.gossip.merge.rules.record import MergeRound, record_hash
from gossamer.netsim.checkers.base import BaseChecker, MachineView, ReportFailure, WorldView, short_hash
from gossamer.netsim.checkers.contributions import Values, partitions_of, split_partitions
from gossamer.netsim.checkers.record_graph import RecordGraph, claimed_tokens
from gossamer.netsim.world.trainer import trainer_of
from gossamer.node.weights.mode import WeightsNode
from gossamer.p2p.transport import PeerId
from gossamer.training.outer.partitions import Partitions
from gossamer.training.spec.schedules import Schedule

WORSE_FACTOR = 1.05
STRANGERS_RATIO_MAX = 4


class Combinations(BaseChecker):
    """A combination is the mean of two committed heads, each weighted by the kept tokens that the other lacks.

    Tokens are recounted from the contributions, so no branch can count twice. A branch may be dropped only if it
    clearly raises some member's loss. Strangers cap a rival's weight, and drop a branch for any rise, or unseen if a
    member disbelieves its tokens or has no held-out data, or a rollback has undone it. This checker also fills the
    ``graph``.
    """

    name = "combinations"

    def __init__(self, world: WorldView, report: ReportFailure, graph: RecordGraph) -> None:
        super().__init__(world, report)
        self._graph = graph
        self._unexamined: set[bytes] = set()
        """The heads that a member may refuse without an evaluation."""

    def attach(self, machine: MachineView, node: WeightsNode) -> None:
        def adding(committed: CommittedRecord) -> None:
            record = committed.record
            if self._graph.add(record) and (fault := self._fault(record, node)):
                self.fail(f"record {short_hash(record_hash(record))} {fault}", machine.number)

        def judged(is_believed: bool, branch: BranchHead, followers: Collection[PeerId]) -> None:
            if not is_believed or "curve" not in node.options.measures:
                self._unexamined.add(branch.record)

        def undone(is_undone: bool, head: BranchHead) -> None:
            if is_undone:
                self._unexamined.add(head.record)

        self.hook(node.mode.merger.rivals.is_undone).after(undone)
        self.hook(node.mode.merger.chain.add).before(adding)
        self.hook(node.mode.branches.believes).after(judged)

    def summary(self) -> dict[str, float]:
        combinations = sum(bool(record.combines) for record in self._graph.records.values())
        return {"forks": float(self._graph.forks), "combinations": float(combinations)}

    def _fault(self, record: MergeRecord, node: WeightsNode) -> str:
        graph = self._graph
        if not (record.work or record.combines):
            return "does not count its tokens"
        if len(record.work or ()) == WORK_MEMBERS_MAX:
            return ""  # The counts are then only estimates.
        if claimed_tokens(record) != graph.tokens[record_hash(record)]:
            return "miscounts its tokens, so a branch could be absorbed twice or never"
        if not record.combines:
            return ""
        if {record.parent, record.combines.branch.record} <= graph.records.keys():
            return self._combination_fault(record, record.combines, partitions_of(node))
        return (
            "combines a branch that was never committed"
            if all(each.honest for each in self.world.machines)
            else ""
        )

    def _combination_fault(
        self, record: MergeRecord, combination: Combination, partitions: Partitions
    ) -> str:
        heads = record.parent, combination.branch.record
        own, other = (self._graph.records[head] for head in heads)
        among_strangers = self.world.spec.distrusts_branches
        if among_strangers and combination.kept == "own":
            is_unchanged = (record.height - 1, record.point, record.results) == (
                own.height,
                own.point,
                own.results,
            )
            if not (is_unchanged and self._graph.is_refusal(record)):
                return "takes over a part of a refused branch"
            if combination.branch.record in self._unexamined:
                return ""
        elif (record.height, record.point) != (
            max(own.height, other.height) + 1,
            self._point_of(own, other, combination),
        ):
            return "does not continue the height and the merge point of both branches"
        leads = self._graph.kept_lead(*heads), self._graph.kept_lead(*reversed(heads))
        if among_strangers and leads[1] and leads[1] >= STRANGERS_RATIO_MAX * leads[0]:
            leads = 1, STRANGERS_RATIO_MAX
        keeps_own = combination.kept == "own" or (combination.kept == "both" and not leads[1])
        is_mean = combination.kept == "both" and all(leads)
        if not is_mean and record.results != (own if keeps_own else other).results:
            return "changes the weights of the only branch that counts"
        ours, theirs = self._weights_of(own, partitions), self._weights_of(other, partitions)
        if ours is None or theirs is None or not any(leads):
            return ""  # An accepted record may be committed long after the weights were released.
        total = ours.astype(np.float64) * leads[0] + theirs.astype(np.float64) * leads[1]
        mean = (total / sum(leads)).astype(np.float32)
        if is_mean and record.results != [
            self.ref_of(part.tobytes()) for part in split_partitions(partitions, mean)
        ]:
            return f"is not the mean of its branches, which have {leads[0]} and {leads[1]} tokens"
        if combination.kept != "both" and not self._is_worse(mean, than=ours if keeps_own else theirs):
            return "drops a branch that does no harm"
        return ""

    def _point_of(self, own: MergeRecord, other: MergeRecord, combination: Combination) -> int:
        """A minority that has ended early, or a branch that is dropped, does not end the run."""
        if self.world.spec.distrusts_branches and combination.kept == "both" and other.point >= own.point:
            return own.point
        if (points := MergeRound.after(own).points) != MergeRound.after(other).points:
            return own.point
        points = points or len(Schedule.of(self.world.spec).merge_points)
        going, ended = sorted((own, other), key=lambda record: record.point)
        if not going.point < points <= ended.point:
            return ended.point
        of_going, of_ended = (self._graph.tokens[record_hash(each)] for each in (going, ended))
        is_outvoted = ended.point > points and len(of_ended - of_going) < len(of_going - of_ended)
        return (
            going.point
            if is_outvoted or combination.kept == ("own" if going is own else "other")
            else ended.point
        )

    def _is_worse(self, weights: Values, *, than: Values) -> bool:
        factor = 1.0 if self.world.spec.distrusts_branches else WORSE_FACTOR
        losses = (trainer_of(node).learner.evaluate for _, node in self.running())
        return not all(
            loss(torch.from_numpy(weights)) <= factor * loss(torch.from_numpy(than)) for loss in losses
        )

    def _weights_of(self, record: MergeRecord, partitions: Partitions) -> Values | None:
        parts = []
        for ref, size in zip(record.results, partitions.sizes, strict=True):
            if (data := self.content_of(ref)) is None:
                return None
            parts.append(np.frombuffer(data, np.float32)[:size])
        return np.concatenate(parts)


class ForkChoice(BaseChecker):
    """A member leaves its branch only for a reason that all records confirm.

    The new head has all tokens of the old one, or strangers have refused that, or the member was away and it lacks
    only the last rotation and is far longer. A head is given up only if no healthy member in reach holds its weights.
    """

    name = "fork-choice"

    def __init__(self, world: WorldView, report: ReportFailure, graph: RecordGraph) -> None:
        super().__init__(world, report)
        self._graph = graph

    def attach(self, machine: MachineView, node: WeightsNode) -> None:
        chain, records = node.mode.merger.chain, self._graph.records
        head, was_away = chain.head, False

        def moving(*_: object, **__: object) -> None:
            nonlocal was_away
            was_away = node.mode.volunteering.is_stale

        def note_head(_: None = None) -> None:
            nonlocal head
            head = chain.head

        def giving_up(branch: list[CommittedRecord]) -> None:
            nonlocal head
            if holders := self._holders(machine, chain.head):
                self.fail(
                    f"gives up {short_hash(chain.head)}, which machine {holders[0]} holds", machine.number
                )
            head = b""

        def moved(_: object, branch: list[CommittedRecord]) -> None:
            is_switch = head in records and head not in (chain.head, branch[0].record.parent)
            if is_switch and (lost := self._lost_tokens(head, chain.head, was_away=was_away)):
                switch = f"leaves {short_hash(head)} for {short_hash(chain.head)}"
                self.fail(f"{switch}, which lacks {lost} of its tokens", machine.number)
            note_head()

        self.hook(node.mode.branches.before_moving).before(moving)
        self.hook(chain.load).after(note_head)
        self.hook(chain.add_branch).after(moved)
        self.hook(chain.replace_branch).after(moved)
        self.hook(node.mode.merger.give_up_head).before(giving_up)

    def _holders(self, machine: MachineView, head: bytes) -> list[int]:
        assert machine.weights_node is not None
        connected = machine.weights_node.contact.connections.peers()
        return [
            other.number
            for other, node in self.running()
            if node.mode.merges.stored == head
            and other.identity.peer in connected
            and not other.disk.has_flipped_bits()
        ]

    def _lost_tokens(self, old: bytes, new: bytes, *, was_away: bool) -> int:
        graph, spec = self._graph, self.world.spec
        is_stub = was_away and graph.is_stub(old, beside=new, merges=spec.model_shards)
        if spec.distrusts_branches and (is_stub or graph.has_refused(new, old)):
            return 0
        return graph.lead(old, new)
