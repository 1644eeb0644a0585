"""What members send each other where merges go by updates: how far each has come, and the average of that.

Owns the checker ``exact-updates``, the half of promise S2 that ``exact-average`` cannot see: there it is worked out
where an update leads to, here what must be in it. What a codec leaves out of a sum is owed to the next one, so the
debts of every life are kept here, too.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

import numpy as np
import torch

from gossamer.gossip.merge.messages import Contribution, MergeRecord, PieceResult
from gossamer.gossip.messages import ShardRef
from gossamer.netsim.checkers.base import Machine, Report, Watcher, World, short
from gossamer.netsim.checkers.contributions import (
    Pledges,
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

NOTHING = np.zeros(1, np.float32)
"""What is owed at first, whatever the size of a piece."""


class ExactUpdates(Watcher):
    """A contribution is the way from the anchor to the weights pledged, a sum the average of those, with all debts."""

    name = "exact-updates"

    def __init__(self, world: World, report: Report, pledges: Pledges) -> None:
        super().__init__(world, report)
        self._pledges = pledges
        self._updates = updates_of(world.spec.outer)

    def attach(self, machine: Machine, node: GossipNode) -> None:
        """See what this life contributes, what it sums, and which of its sums count."""
        if self._updates is None:
            return
        host, pieces, codec = node.merge_host, pieces_of(node), self._updates.codec
        spec = self.world.spec
        owes = spec.merge.replicas == 1
        owed: dict[int, Values | None] = {}
        """By piece, what the sums that counted have left out; None: not known, for an input was out of sight."""
        made: dict[ShardRef, tuple[int, Values | None]] = {}
        """What will be owed if the sum in that shard is the one that counts."""

        def contribute(parent: bytes, moved: Sequence[int]) -> Callable[[Contribution | None], None] | None:
            state = host.state
            if by_weights(spec, parent) or state is None:
                return None
            anchor = cut(pieces, state.anchor.numpy())

            def contributed(contribution: Contribution | None) -> None:
                pledge = contribution and self._pledges.find(parent, contribution)
                if not pledge:
                    return
                values = cut(pieces, pledge.values)
                way = [codec.encode(torch.from_numpy(anchor[piece] - values[piece])) for piece in moved]
                if pledge.contribution.inputs != list(map(name_of, way)):
                    self.fail(
                        f"a contribution to link {short(parent)} that does not lead to the weights pledged",
                        machine.number,
                    )

            return contributed

        def sum_piece(
            parent: bytes, piece: int, inputs: Sequence[tuple[PeerId, ShardRef, int]]
        ) -> Callable[[PieceResult], None] | None:
            if by_weights(spec, parent):
                return None
            before, link = owed.get(piece, NOTHING), node.merger.chain.link_after(parent)
            given = [data for _, ref, _ in inputs if (data := node.store.at_hand(ref)) is not None]

            def summed(result: PieceResult) -> None:
                if result.update is None or owed.get(piece, NOTHING) is not before:
                    return  # The link was decided meanwhile: this sum is of no use.
                if before is None or len(given) < len(inputs):
                    made[result.update] = piece, None
                    return
                told = [codec.decode(data, pieces.size(piece)).numpy() for data in given]
                new = newcomers_among(spec, [peer for peer, _, _ in inputs], link)
                due = average(told, [weight for _, _, weight in inputs], new) + before
                data = codec.encode(torch.from_numpy(due))
                if result.update != name_of(data):
                    self.fail(
                        f"the update of piece {piece} in link {short(parent)} is not the average of its inputs",
                        machine.number,
                    )
                if owes:
                    made[result.update] = piece, due - codec.decode(data, len(due)).numpy()

            return summed

        def settled(_: None, record: MergeRecord) -> None:
            owed.update(made[update] for update in record.updates if update in made)
            made.clear()

        self.watch(host, "contribute", contribute)
        self.watch(host, "sum_piece", sum_piece)
        self.after(host.values, "settle", settled)
