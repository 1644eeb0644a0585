"""The ``plans`` checker: all members follow the last change of plan, and an undo returns to the right weights."""

from blake3 import blake3

from gossamer.gossip.merge.rules.record import restored_height
from gossamer.gossip.merge.rules.stewards import decisions_in
from gossamer.gossip.stewards.messages import Choice, RollBack, UsePlan
from gossamer.netsim.checkers.base import BaseChecker, MachineView, ReportFailure, WorldView
from gossamer.node.weights.merging.host import Adoption
from gossamer.node.weights.mode import WeightsNode


class Plans(BaseChecker):
    """The world keeps its own stack of the weights before each change, and does not ask which one an undo names."""

    name = "plans"

    def __init__(self, world: WorldView, report: ReportFailure) -> None:
        super().__init__(world, report)
        self._weights: dict[int, tuple[int, bytes]] = {}
        """The height and the hash of each machine's global weights."""
        self._before: list[bytes] = []
        self._awaited: dict[int, int] = {}
        """The place in ``_before`` for a machine that was still adopting its last merge when it made a change."""
        self._plans: list[UsePlan] = []
        self._undos: dict[RollBack, bytes] = {}
        """The weights to which each must return."""

    def attach(self, machine: MachineView, node: WeightsNode) -> None:
        stewardship = node.contact.stewardship

        def decided(_: object, /, choice: Choice, plan: bytes = b"") -> None:
            if isinstance(choice, UsePlan):
                self._plans.append(choice)
                if not node.spec.is_undoing:
                    height, digest = self._weights.get(machine.number, (0, b""))
                    if height < node.mode.merger.head_height:
                        self._awaited[machine.number] = len(self._before)
                    self._before.append(digest)
                elif rollback := stewardship.known.rollback:
                    self._undos[rollback.choice] = self._before.pop()
                else:
                    self.fail("undoes a change without a rollback", machine.number)

        def adopted(_: object, adoption: Adoption) -> None:
            record = adoption.record
            digest = blake3(adoption.global_weights.numpy().tobytes()).digest()
            self._weights[machine.number] = record.height, digest
            if (place := self._awaited.pop(machine.number, len(self._before))) < len(self._before):
                self._before[place] = digest
            rollback = decisions_in(record, node.mode.rules).rollback
            is_undo = rollback and record.review and record.review.rollback_height == record.height
            if rollback and is_undo and self._undos.get(rollback.choice, digest) != digest:
                self.fail(
                    f"returns to merge {restored_height(record)}, not to the one before the change",
                    machine.number,
                )

        self.hook(stewardship.decide).after(decided)
        self.hook(node.mode.merge_host.adopted).after(adopted)

    def finished(self, now_s: float) -> None:
        for number in self.world.core if self._plans else ():
            if (node := self.world.machines[number].weights_node) is None:
                continue
            carried, last = node.mode.merger.compliance.carried, max(self._plans, key=lambda each: each.rank)
            if carried.plan != last or not node.mode.switch.is_entered:
                self.fail("has not followed the change of plan", number)
            elif self._undos and not carried.rollback:
                self.fail("has not returned to the weights before the change", number)

    def summary(self) -> dict[str, float]:
        return {"plans": len(self._plans) + 1.0} if self._plans else {}
