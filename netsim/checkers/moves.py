"""The ``moves`` checker: a change of plan keeps the weights and the count of steps."""

from blake3 import blake3
from torch import Tensor

from gossamer.netsim.checkers.base import BaseChecker, MachineView, ReportFailure, WorldView
from gossamer.netsim.world.trainer import trainer_of
from gossamer.node.rules.plans import steps_before
from gossamer.node.runs.stored_run import step_at
from gossamer.node.weights.merging.host import Adoption
from gossamer.node.weights.mode import WeightsNode


class Moves(BaseChecker):
    """Every member enters a plan with the weights of the merge that it follows, as the members had adopted them."""

    name = "moves"

    def __init__(self, world: WorldView, report: ReportFailure) -> None:
        super().__init__(world, report)
        self._merges: dict[str, tuple[bytes, int]] = {}
        """The hash of each merge's weights, and its step since the run's beginning."""

    def attach(self, machine: MachineView, node: WeightsNode) -> None:
        spec, host = node.spec, node.mode.merge_host

        def adopted(_: object, adoption: Adoption) -> None:
            step = steps_before(spec) + step_at(spec, adoption.record.point)
            self._merges[adoption.record_hash.hex()] = _hash_of(adoption.global_weights), step

        self.hook(host.adopted).after(adopted)
        if not (spec.follows and spec.follows.changes and (before := self._merges.get(spec.follows.merge))):
            return
        self._merges.setdefault(host.genesis.hex(), (before[0], steps_before(spec)))
        if node.options.trains and _hash_of(trainer_of(node).learner.read()) != before[0]:
            self.fail("enters a plan with other weights than those of the merge before it", machine.number)
        if not spec.follows.changes[-1].undoes and steps_before(spec) != before[1]:
            self.fail(
                f"counts {steps_before(spec)} steps before a change, and not {before[1]}", machine.number
            )


def _hash_of(weights: Tensor) -> bytes:
    return blake3(weights.numpy().tobytes()).digest()
