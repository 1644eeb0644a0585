"""The ``exact-updates`` checker: pseudo-gradients and their average are computed exactly.

This is the half of property S2 that ``exact-average`` does not cover. That checker applies a record's update,
and this one verifies the update's contents. Quantization error carries over to the next sum, so this checker
also tracks each incarnation's error-feedback residuals.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

import numpy as np
import torch

from gossamer.gossip.merge.messages import Contribution, MergeRecord, PieceResult
from gossamer.gossip.messages import ShardRef
from gossamer.netsim.checkers.base import Machine, Report, Watcher, World, short
from gossamer.netsim.checkers.contributions import (
    ContributionLog,
    Values,
    average,
    by_weights,
    cut,
    name_of,
    newcomers_among,
    pieces_of,
)
from gossamer.node.weights.gossip_node import GossipNode
from gossamer.p2p.transport import PeerId
from gossamer.training.outer.state import updates_of

ZERO_RESIDUAL = np.zeros(1, np.float32)
"""The initial residual. It broadcasts to a partition of any size."""


class ExactUpdates(Watcher):
    """A contribution is the global minus the member's weights, and an update is their average plus the residual."""

    name = "exact-updates"

    def __init__(self, world: World, report: Report, contributions: ContributionLog) -> None:
        super().__init__(world, report)
        self._contributions = contributions
        self._updates = updates_of(world.spec.outer)

    def attach(self, machine: Machine, node: GossipNode) -> None:
        if self._updates is None:
            return
        host, pieces, codec = node.merge_host, pieces_of(node), self._updates.codec
        spec = self.world.spec
        error_feedback = spec.merge.replicas == 1
        residuals: dict[int, Values | None] = {}
        """The residual of each partition after the committed sums. None if unknown because an input was not
        observed.
        """
        pending: dict[ShardRef, tuple[int, Values | None]] = {}
        """For each update blob, the partition and the residual that apply if that update is committed."""

        def contribute(parent: bytes, moved: Sequence[int]) -> Callable[[Contribution | None], None] | None:
            state = host.state
            if by_weights(spec, parent) or state is None:
                return None
            anchor = cut(pieces, state.anchor.numpy())

            def contributed(contribution: Contribution | None) -> None:
                observed = contribution and self._contributions.find(parent, contribution)
                if not observed:
                    return
                values = cut(pieces, observed.values)
                encoded = [codec.encode(torch.from_numpy(anchor[piece] - values[piece])) for piece in moved]
                if observed.contribution.inputs != list(map(name_of, encoded)):
                    self.fail(
                        f"the pseudo-gradient for round {short(parent)} does not match the node's weights",
                        machine.number,
                    )

            return contributed

        def sum_piece(
            parent: bytes, piece: int, inputs: Sequence[tuple[PeerId, ShardRef, int]]
        ) -> Callable[[PieceResult], None] | None:
            if by_weights(spec, parent):
                return None
            before, round_ = residuals.get(piece, ZERO_RESIDUAL), node.merger.chain.link_after(parent)
            given = [data for _, ref, _ in inputs if (data := node.store.at_hand(ref)) is not None]

            def summed(result: PieceResult) -> None:
                if result.update is None or residuals.get(piece, ZERO_RESIDUAL) is not before:
                    return  # The round was decided meanwhile, so this sum is unused.
                if before is None or len(given) < len(inputs):
                    pending[result.update] = piece, None
                    return
                decoded = [codec.decode(data, pieces.size(piece)).numpy() for data in given]
                new = newcomers_among(spec, [peer for peer, _, _ in inputs], round_)
                expected = average(decoded, [weight for _, _, weight in inputs], new) + before
                data = codec.encode(torch.from_numpy(expected))
                if result.update != name_of(data):
                    self.fail(
                        f"the update of partition {piece} in round {short(parent)} is not its inputs' average",
                        machine.number,
                    )
                if error_feedback:
                    pending[result.update] = piece, expected - codec.decode(data, len(expected)).numpy()

            return summed

        def settled(_: None, record: MergeRecord) -> None:
            residuals.update(pending[update] for update in record.updates if update in pending)
            pending.clear()

        self.hook(host.contribute).before(contribute)
        self.hook(host.sum_piece).before(sum_piece)
        self.hook(host.values.settle).after(settled)
