"""The ``rebase`` checker: after a merge, the live weights are the global weights plus the progress made since."""

from collections.abc import Callable

import torch

from gossamer.gossip.merge.messages import Contribution, MergeRecord
from gossamer.gossip.merge.rules.record import has_sums
from gossamer.netsim.checkers.base import BaseChecker, MachineView, ReportFailure, WorldView
from gossamer.netsim.checkers.contributions import ContributionLog, partitions_of
from gossamer.netsim.world.trainer import trainer_of
from gossamer.node.trainer.buffer_state import Change
from gossamer.node.weights.merging.live_weights import Move
from gossamer.node.weights.mode import WeightsNode
from gossamer.training.codecs.closing import codec_for
from gossamer.training.outer.rebasing import materialize
from gossamer.training.outer.state import ModelOuterState, outer_optimizer_of

ROUNDING = 1e-6


class Rebase(BaseChecker):
    """In an ordinary merge, ``live <- global weights + (live - own contribution)``, for every value.

    The contribution is what peers decode from its bytes. A node that is left out keeps all of its progress. The first
    merge after a start is not checked, because it may have a dead process's contribution.
    """

    name = "rebase"

    def __init__(self, world: WorldView, report: ReportFailure, contributions: ContributionLog) -> None:
        super().__init__(world, report)
        self._contributions = contributions
        self._updates = outer_optimizer_of(world.spec.outer)

    def attach(self, machine: MachineView, node: WeightsNode) -> None:
        host, trainer = node.mode.merge_host, trainer_of(node)
        is_starting = False

        def started(*_: object, **__: object) -> None:
            nonlocal is_starting
            is_starting = trainer.step > 0 or host.progress.has_offer

        def rebase(move: Move, change: Change | None) -> Callable[[None], None] | None:
            nonlocal is_starting
            record, before = move.after.record, trainer.observe()
            if record is None or move.after.state is None or before is None:
                return None
            if record.parent != host.head or not has_sums(record):
                return None
            was_starting, is_starting = is_starting, False
            if was_starting or host.live.is_refused or host.backstop.keeps_own(record):
                return None
            if (origin := self._origin(node, record)) is None:
                return None
            expected = _weights_of(node, move.after.state) + (before - origin)
            error = ROUNDING * float(before.abs().max() + expected.abs().max())

            def done(_: None) -> None:
                if (after := trainer.observe()) is not None and not (after - expected).abs().max() <= error:
                    self.fail("live weights are not the global weights plus the steps since", machine.number)

            return done

        def taken(*_: object, **options: object) -> None:
            if options["rebase"] and host.progress.based_on != host.head:
                self.fail("adopted global weights without rebasing its live weights", machine.number)

        self.hook(host.progress.started).after(started)
        self.hook(trainer.kill).after(started)  # Its successor may have no checkpoint to resume.
        self.hook(host.live.rebase).before(rebase)
        self.hook(host.take).after(taken)

    def _origin(self, node: WeightsNode, record: MergeRecord) -> torch.Tensor | None:
        """Return the weights that ``record`` has of the node, or None if they are unknown."""
        host, partitions = node.mode.merge_host, partitions_of(node)
        own = next((each for each in record.contributors if each.peer == host.local), None)
        origin = None if host.state is None else _weights_of(node, host.state)
        if own is None:
            return origin
        if (observed := self._contributions.find(record.parent, own)) is None:
            return None
        pending = host.progress.pending.get(record.parent)
        is_last = pending is not None and pending.is_final and record.point >= host.shape.rules.last_point
        if origin is None or is_last or not record.updates:
            return torch.from_numpy(observed.values.copy())
        decoded = self._decoded(node, own)
        if decoded is not None:
            origin[partitions.span_of(own.moved)] -= decoded
        return None if decoded is None else origin

    def _decoded(self, node: WeightsNode, own: Contribution) -> torch.Tensor | None:
        assert self._updates is not None
        partitions, parts = partitions_of(node), []
        for partition, ref in zip(own.moved, own.inputs, strict=True):
            if (data := self.content_of(ref)) is None:
                return None
            count = partitions.size(partition)
            parts.append(codec_for(self._updates.codec, count, [len(data)]).decode(data, count))
        return torch.cat(parts)


def _weights_of(node: WeightsNode, state: ModelOuterState) -> torch.Tensor:
    """Read partition by partition, so that the node's state stays lazy, as it is in production."""
    sized = zip(state.partitions, partitions_of(node).sizes, strict=True)
    return torch.cat([materialize(part.global_weights_at(slice(0, size))) for part, size in sized])
